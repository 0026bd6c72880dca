//! The responder of one link (RFC 6762). It does no I/O: the caller passes the time and the messages.
//!
//! A name is probed before it is used. If another host has it, the responder cannot choose another name as a
//! host would: it stays silent, and probes again later. Several nodes may answer for a name, because
//! identical records do not conflict.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::NULL;
use hickory_proto::rr::{DNSClass, RData, Record, RecordType};

use super::wire::Packets;
use crate::records::{self, address_record};

pub(crate) const PORT: u16 = 5353;
/// The TTL of records, in seconds (section 10).
const TTL: u32 = 120;
/// The TTL for resolvers that do not implement mDNS, and so miss changes (section 6.7).
const LEGACY_TTL: u32 = 10;
/// The class IN with the bit that replaces cached records (section 10.2).
const CACHE_FLUSH: DNSClass = DNSClass::Unknown(0x8001);
/// The bit in the class of a question that requests a unicast response (section 5.4).
const UNICAST_RESPONSE: u16 = 0x8000;
/// The number of full packets after which multicasts pause. Longer bursts overflow the receive buffers of all
/// hosts, including this one, which then misses the responses to its probes.
const BURST_PACKETS: usize = 8;
const BURST_PAUSE: Duration = Duration::from_millis(20);
const PROBES: u8 = 3;
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// The minimum interval between multicasts of a record, except in defence against a probe (section 6).
const RESPONSE_INTERVAL: Duration = Duration::from_secs(1);
const CONFLICT_RETRY: Duration = Duration::from_secs(10);

pub(crate) type Addresses = BTreeSet<IpAddr>;

#[derive(Debug, Default)]
pub(crate) struct Responder {
    names: BTreeMap<String, NameState>,
    withdrawn: BTreeMap<String, Withdrawn>,
    /// The end of the pause after the last burst.
    paused_until: Option<Instant>,
}

/// A name that this node no longer answers, but that clients may have cached. It need not have moved to
/// another node: a deleted Service can lose its endpoints, and so its address, before its name.
#[derive(Debug)]
struct Withdrawn {
    goodbye: Message,
    cached_until: Instant,
}

#[derive(Debug)]
struct NameState {
    addresses: Addresses,
    phase: Phase,
    /// When to send the next probe or response.
    due: Option<Instant>,
    last_sent: Option<Instant>,
    /// The host that answered the last probes.
    conflict: Option<IpAddr>,
    responses: ProbeResponses,
}

/// What the responses to the current probes contain, besides conflicting addresses.
#[derive(Debug, Default)]
struct ProbeResponses {
    /// A host that has records of another type or address family. Probes ask for all types, so it has the
    /// name (section 8.1).
    other_owner: Option<IpAddr>,
    /// Whether a response has the same addresses. The other records then describe the same host, as when
    /// Avahi publishes the node's name, possibly in a separate packet for each family.
    has_same_addresses: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The number of probes sent.
    Probing(u8),
    /// The first of two announcements is due.
    Announcing,
    Established,
}

impl Responder {
    /// Replaces the names. Returns goodbye messages for the removed names once they no longer exist. Until
    /// then, they may have moved to another node.
    pub(crate) fn set_names(
        &mut self,
        names: BTreeMap<String, Addresses>,
        exists: impl Fn(&str) -> bool,
        now: Instant,
    ) -> Vec<Message> {
        let mut before = std::mem::take(&mut self.names);
        for (name, addresses) in names {
            let state = match before.remove(&name) {
                Some(same) if same.addresses == addresses => same,
                old => NameState {
                    addresses,
                    // A changed record is announced without probing (section 8.4).
                    phase: if old.is_some_and(|old| old.is_usable()) {
                        Phase::Announcing
                    } else {
                        Phase::Probing(0)
                    },
                    due: Some(now),
                    last_sent: None,
                    conflict: None,
                    responses: ProbeResponses::default(),
                },
            };
            self.names.insert(name, state);
        }

        for (name, state) in before {
            if state.is_usable() {
                let withdrawn = Withdrawn {
                    goodbye: state.response(&name, 0),
                    cached_until: now + Duration::from_secs(TTL.into()),
                };
                self.withdrawn.insert(name, withdrawn);
            }
        }
        self.withdrawn.retain(|_, withdrawn| now < withdrawn.cached_until);

        let mut goodbyes = Packets::default();
        for (_, withdrawn) in self.withdrawn.extract_if(.., |name, _| !exists(name)) {
            goodbyes.push(withdrawn.goodbye);
        }
        goodbyes.into_messages()
    }

    pub(crate) fn has_names(&self) -> bool {
        !self.names.is_empty()
    }

    /// Until when a removed name may still need a goodbye.
    pub(crate) fn goodbye_deadline(&self) -> Option<Instant> {
        self.withdrawn
            .values()
            .map(|withdrawn| withdrawn.cached_until)
            .max()
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        let due = self.names.values().filter_map(|state| state.due).min()?;
        Some(self.paused_until.map_or(due, |end| end.max(due)))
    }

    /// The names in use.
    pub(crate) fn published(&self) -> impl Iterator<Item = &String> {
        self.names
            .iter()
            .filter(|(_, state)| state.is_usable())
            .map(|(name, _)| name)
    }

    /// The names that other hosts have, with those hosts.
    pub(crate) fn conflicts(&self) -> impl Iterator<Item = (&String, IpAddr)> {
        self.names
            .iter()
            .filter_map(|(name, state)| Some((name, state.conflict?)))
    }

    /// The next burst of the multicasts that are due.
    pub(crate) fn poll(&mut self, now: Instant) -> Vec<Message> {
        if self.paused_until.is_some_and(|end| now < end) {
            return Vec::new();
        }

        // Clients wait for responses, so those precede probes.
        let mut due = BTreeMap::new();
        for (name, state) in &mut self.names {
            if let Some(at) = state.due
                && at <= now
            {
                due.insert((state.needs_probe(), at, name), state);
            }
        }

        let mut packets = Packets::default();
        for ((_, _, name), state) in due {
            if let Some(host) = state.responses.owner() {
                state.yield_to(host, now);
                continue;
            }

            packets.push(state.advance(name, now));
            if packets.count() > BURST_PACKETS {
                self.paused_until = Some(now + BURST_PAUSE);
                break;
            }
        }
        packets.into_messages()
    }

    /// Handles a message. Returns the unicast reply, if the sender requests one or does not implement mDNS.
    pub(crate) fn receive(&mut self, message: &Message, from: SocketAddr, now: Instant) -> Option<Message> {
        let metadata = &message.metadata;
        if metadata.op_code != OpCode::Query || metadata.response_code != ResponseCode::NoError {
            return None;
        }

        match (metadata.message_type, from.port()) {
            (MessageType::Query, PORT) => return self.receive_query(message, now),
            (MessageType::Query, _) => return self.legacy_reply(message),
            (MessageType::Response, PORT) => self.receive_response(message, from.ip(), now),
            (MessageType::Response, _) => {}
        }
        None
    }

    fn receive_response(&mut self, message: &Message, from: IpAddr, now: Instant) {
        // Other nodes send NSEC records for the same names, and a TTL of 0 gives a record up.
        let claims = message
            .all_sections()
            .filter(|record| record.ttl > 0 && record.record_type() != RecordType::NSEC);
        let mut by_name = BTreeMap::<String, Addresses>::new();
        for record in claims {
            let remote = by_name.entry(records::key(&record.name)).or_default();
            remote.extend(record.data.ip_addr());
        }

        for (name, remote) in by_name {
            let Some(state) = self.names.get_mut(&name) else {
                continue;
            };
            if !state.conflicts_with(&remote) {
                state.note_response(&remote, from);
                continue;
            }

            match state.phase {
                // The response may be outdated: the probes decide (section 9).
                Phase::Announcing | Phase::Established => {
                    state.restart_probing(state.not_before(RESPONSE_INTERVAL, now))
                }
                Phase::Probing(0) => {}
                Phase::Probing(_) => state.yield_to(from, now),
            }
        }
    }

    fn receive_query(&mut self, message: &Message, now: Instant) -> Option<Message> {
        let proposed = addresses(message.authorities.iter(), 0);
        let known = addresses(message.answers.iter(), TTL / 2);
        let mut unicast = Packets::default();
        let mut answered = BTreeSet::new();

        for question in &message.queries {
            let name = records::key(&question.name);
            let Some(state) = self.names.get_mut(&name) else {
                continue;
            };
            let proposed = proposed.get(&name);

            if state.is_usable() {
                if known
                    .get(&name)
                    .is_some_and(|known| state.is_known(question, known))
                {
                    continue;
                }

                // The reply is a single packet, because its recipient may be spoofed. The multicast follows
                // anyway, since the reply may be rate limited or have no route.
                if requests_unicast(question) && unicast.count() <= 1 && answered.insert(name.clone()) {
                    unicast.push(state.response(&name, TTL));
                }

                let interval = if proposed.is_some() {
                    PROBE_INTERVAL
                } else {
                    RESPONSE_INTERVAL
                };
                let at = state.not_before(interval, now);
                state.due = Some(state.due.map_or(at, |due| due.min(at)));
            } else if state.phase != Phase::Probing(0)
                && proposed.is_some_and(|remote| *remote > state.addresses)
            {
                // Of two hosts that probe at once, the one with the later records wins (section 8.2).
                state.restart_probing(now + RESPONSE_INTERVAL);
            }
        }

        let mut reply = unicast.into_messages().into_iter().next()?;
        reply.metadata.id = message.metadata.id;
        Some(reply)
    }

    fn legacy_reply(&self, query: &Message) -> Option<Message> {
        let [question] = &query.queries[..] else {
            return None;
        };
        let state = self
            .names
            .get(&records::key(&question.name))
            .filter(|state| state.is_usable())?;

        let mut reply = Message::response(query.metadata.id, OpCode::Query);
        reply.metadata.authoritative = true;
        reply.queries.push(question.clone());
        for address in state.answers(question) {
            reply
                .answers
                .push(address_record(&question.name, LEGACY_TTL, address));
        }

        Some(reply)
    }
}

impl ProbeResponses {
    fn owner(&self) -> Option<IpAddr> {
        if self.has_same_addresses {
            None
        } else {
            self.other_owner
        }
    }
}

impl NameState {
    fn is_usable(&self) -> bool {
        !matches!(self.phase, Phase::Probing(_))
    }

    fn restart_probing(&mut self, at: Instant) {
        self.phase = Phase::Probing(0);
        self.due = Some(at);
        self.responses = ProbeResponses::default();
    }

    /// Whether the next message is a probe.
    fn needs_probe(&self) -> bool {
        matches!(self.phase, Phase::Probing(sent) if sent < PROBES)
    }

    fn yield_to(&mut self, host: IpAddr, now: Instant) {
        self.conflict = Some(host);
        self.restart_probing(now + CONFLICT_RETRY);
    }

    /// Records a response for this name whose addresses, if it has any, do not conflict.
    fn note_response(&mut self, remote: &Addresses, from: IpAddr) {
        if self.is_usable() || self.phase == Phase::Probing(0) {
            return;
        }

        if remote.is_disjoint(&self.addresses) {
            self.responses.other_owner = Some(from);
        } else {
            self.responses.has_same_addresses = true;
        }
    }

    /// The addresses that answer the question.
    fn answers(&self, question: &Query) -> impl Iterator<Item = IpAddr> {
        self.addresses
            .iter()
            .copied()
            .filter(|address| is_queried(question, *address))
    }

    /// Whether the question has answers, and the querier knows all of them (section 7.1).
    fn is_known(&self, question: &Query, known: &Addresses) -> bool {
        let mut answers = self.answers(question).peekable();
        answers.peek().is_some() && answers.all(|address| known.contains(&address))
    }

    fn not_before(&self, interval: Duration, now: Instant) -> Instant {
        self.last_sent.map_or(now, |sent| now.max(sent + interval))
    }

    /// Whether another host has different addresses of a family that this name has too.
    fn conflicts_with(&self, remote: &Addresses) -> bool {
        [IpAddr::is_ipv4, IpAddr::is_ipv6]
            .into_iter()
            .any(|is_of_family| {
                let local: Vec<IpAddr> = self.addresses.iter().copied().filter(is_of_family).collect();
                let remote: Vec<IpAddr> = remote.iter().copied().filter(is_of_family).collect();
                !local.is_empty() && !remote.is_empty() && local != remote
            })
    }

    fn advance(&mut self, name: &str, now: Instant) -> Message {
        self.last_sent = Some(now);
        match self.phase {
            Phase::Probing(sent) if sent < PROBES => {
                self.phase = Phase::Probing(sent + 1);
                self.due = Some(now + PROBE_INTERVAL);
            }
            Phase::Probing(_) | Phase::Announcing => {
                self.phase = Phase::Established;
                self.due = Some(now + RESPONSE_INTERVAL);
            }
            Phase::Established => self.due = None,
        }

        if self.is_usable() {
            self.conflict = None;
            return self.response(name, TTL);
        }

        // The probe does not request a unicast response, which Avahi would receive instead.
        let name = records::name(name);
        let mut probe = Message::new(0, MessageType::Query, OpCode::Query);
        for address in &self.addresses {
            probe.authorities.push(address_record(&name, TTL, *address));
        }
        probe.queries.push(Query::query(name, RecordType::ANY));
        probe
    }

    /// All addresses, and an NSEC record so that clients do not wait for other types (section 6.1).
    fn response(&self, name: &str, ttl: u32) -> Message {
        let name = records::name(name);
        let mut response = Message::response(0, OpCode::Query);
        response.metadata.authoritative = true;
        for address in &self.addresses {
            response.answers.push(address_record(&name, ttl, *address));
        }

        // The NSEC data consists of the name itself, window 0, and a bitmap with A (type 1) and AAAA (type
        // 28).
        let labels = name
            .iter()
            .flat_map(|label| std::iter::once(label.len() as u8).chain(label.iter().copied()));
        let a_bit = if self.addresses.iter().any(IpAddr::is_ipv4) {
            0x40
        } else {
            0
        };
        let has_aaaa = self.addresses.iter().any(IpAddr::is_ipv6);
        let bitmap = if has_aaaa {
            vec![0, 0, 4, a_bit, 0, 0, 0x08]
        } else {
            vec![0, 0, 1, a_bit]
        };

        let nsec = RData::Unknown {
            code: RecordType::NSEC,
            rdata: NULL::with(labels.chain(bitmap).collect()),
        };
        response
            .additionals
            .push(Record::from_rdata(name.clone(), ttl, nsec));

        for record in response.answers.iter_mut().chain(&mut response.additionals) {
            record.dns_class = CACHE_FLUSH;
        }

        response
    }
}

fn requests_unicast(question: &Query) -> bool {
    u16::from(question.query_class) & UNICAST_RESPONSE != 0
}

fn is_queried(question: &Query, address: IpAddr) -> bool {
    let record_type = if address.is_ipv4() {
        RecordType::A
    } else {
        RecordType::AAAA
    };
    [record_type, RecordType::ANY].contains(&question.query_type)
}

/// The addresses by name, of the records with at least this TTL.
fn addresses<'a>(records: impl Iterator<Item = &'a Record>, ttl_min: u32) -> BTreeMap<String, Addresses> {
    let mut all = BTreeMap::<String, Addresses>::new();
    for record in records.filter(|record| record.ttl >= ttl_min) {
        if let Some(address) = record.data.ip_addr() {
            all.entry(records::key(&record.name)).or_default().insert(address);
        }
    }
    all
}

#[cfg(test)]
mod tests;
