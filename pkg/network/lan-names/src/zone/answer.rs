//! Computes the responses of the zone, without I/O. There is no recursion: other names are refused.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hickory_proto::op::{Edns, Header, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{NS, SOA};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable as _, BinDecoder};

use crate::records::{self, address_record};
use crate::view::Names;

/// The TTL of all answers, including negative ones, in seconds.
const TTL: u32 = 30;
/// The maximum size of a UDP reply. It is small enough to avoid fragmentation.
const UDP_MAX: u16 = 1232;

#[derive(Debug)]
pub(crate) struct Zone {
    apex: String,
    /// All names that exist. Those that only have children have no addresses. `None` until the view is
    /// complete.
    names: Option<BTreeMap<String, BTreeSet<IpAddr>>>,
}

/// The name and its ancestors.
fn ancestors(name: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(name), |name| name.split_once('.').map(|(_, parent)| parent))
}

pub(crate) fn is_within(name: &str, apex: &str) -> bool {
    ancestors(name).any(|ancestor| ancestor == apex)
}

fn existing_names(apex: &str, names: &Names) -> BTreeMap<String, BTreeSet<IpAddr>> {
    let mut all = BTreeMap::from([(apex.to_string(), BTreeSet::new())]);
    let claimed = names.entries.keys().chain(&names.without_addresses);

    for name in claimed.filter(|name| is_within(name, apex)) {
        for existing in ancestors(name).take_while(|ancestor| *ancestor != apex) {
            all.entry(existing.to_string()).or_default();
        }
        if let Some(entry) = names.entries.get(name) {
            all.insert(name.clone(), entry.addresses.clone());
        }
    }

    all
}

/// The addresses of a name. A wildcard applies below the closest name that exists (RFC 4592).
fn lookup<'a>(names: &'a BTreeMap<String, BTreeSet<IpAddr>>, name: &str) -> Option<&'a BTreeSet<IpAddr>> {
    if let Some(addresses) = names.get(name) {
        return Some(addresses);
    }

    let closest = ancestors(name).find(|parent| names.contains_key(*parent))?;
    names.get(&format!("*.{closest}"))
}

/// Decodes the questions and the OPT record. Other records are skipped: some are expensive to decode.
fn parse_query(bytes: &[u8]) -> Option<Message> {
    let mut decoder = BinDecoder::new(bytes);
    let Header { metadata, counts } = Header::read(&mut decoder).ok()?;
    let mut query = Message::new(metadata.id, metadata.message_type, metadata.op_code);
    query.metadata = metadata;
    query.queries = Message::read_queries(&mut decoder, counts.queries.into()).ok()?;

    for _ in (0..counts.answers)
        .chain(0..counts.authorities)
        .chain(0..counts.additionals)
    {
        let mut start = decoder.clone(decoder.index().try_into().ok()?);
        Name::read(&mut decoder).ok()?;
        if RecordType::read(&mut decoder).ok()? == RecordType::OPT {
            let edns = Edns::from(&Record::read(&mut start).ok()?);
            if query.edns.replace(edns).is_some() {
                return None;
            }
        }

        // The class and the TTL.
        decoder.read_slice(6).ok()?;
        let length = decoder.read_u16().ok()?.unverified();
        decoder.read_slice(length.into()).ok()?;
    }
    Some(query)
}

impl Zone {
    pub(crate) fn new(apex: &str, names: Option<&Names>) -> Self {
        Self {
            apex: apex.to_string(),
            names: names.map(|names| existing_names(apex, names)),
        }
    }

    /// Encodes the reply to a message. Returns `None` if the message is not a query.
    pub(crate) fn respond(&self, bytes: &[u8], is_udp: bool) -> Option<Vec<u8>> {
        let query = parse_query(bytes)?;
        if query.metadata.message_type != MessageType::Query {
            return None;
        }

        let mut reply = Message::response(query.metadata.id, query.metadata.op_code);
        reply.metadata.recursion_desired = query.metadata.recursion_desired;
        if query.edns.is_some() {
            let mut edns = Edns::new();
            edns.set_max_payload(UDP_MAX);
            reply.edns = Some(edns);
        }

        reply.metadata.response_code = match &query.queries[..] {
            _ if query.metadata.op_code != OpCode::Query => ResponseCode::NotImp,
            _ if query.version() != 0 => ResponseCode::BADVERS,
            [question] => {
                reply.queries.push(question.clone());
                self.answer(question, &mut reply)
            }
            _ => ResponseCode::FormErr,
        };

        let encoded = reply.to_vec().ok()?;
        if is_udp && encoded.len() > query.max_payload().min(UDP_MAX).into() {
            return reply.truncate().to_vec().ok();
        }
        Some(encoded)
    }

    fn answer(&self, question: &Query, reply: &mut Message) -> ResponseCode {
        let key = records::key(&question.name);
        let query_type = question.query_type;
        let is_transfer = matches!(query_type, RecordType::AXFR | RecordType::IXFR);
        if question.query_class != DNSClass::IN || is_transfer || !is_within(&key, &self.apex) {
            return ResponseCode::Refused;
        }
        let Some(names) = &self.names else {
            return ResponseCode::ServFail;
        };

        let found = lookup(names, &key);
        for address in found.into_iter().flatten() {
            reply.answers.push(address_record(&question.name, TTL, *address));
        }
        if key == self.apex {
            reply.answers.extend([self.soa(), self.name_server()]);
        }
        if query_type != RecordType::ANY {
            reply.answers.retain(|record| record.record_type() == query_type);
        }

        reply.metadata.authoritative = true;
        if reply.answers.is_empty() {
            reply.authorities.push(self.soa());
        }

        if found.is_some() {
            ResponseCode::NoError
        } else {
            ResponseCode::NXDomain
        }
    }

    /// The NS record. Resolvers are configured with the server's address, so it names the apex, as in other
    /// locally served zones (RFC 6303, section 3).
    fn name_server(&self) -> Record {
        let apex = records::name(&self.apex);
        Record::from_rdata(apex.clone(), TTL, RData::NS(NS(apex)))
    }

    /// The SOA record. There are no zone transfers, so only its TTL matters.
    fn soa(&self) -> Record {
        let apex = records::name(&self.apex);
        let mailbox = records::name(&format!("hostmaster.{}", self.apex));
        Record::from_rdata(
            apex.clone(),
            TTL,
            RData::SOA(SOA::new(apex, mailbox, 1, 7200, 1800, 86400, TTL)),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::{Entry, Owner};

    fn entry(address_count: u8) -> Entry {
        Entry {
            addresses: (1..=address_count).map(|last| [10, 0, 0, last].into()).collect(),
            owner: Owner {
                kind: "Ingress",
                key: String::new(),
            },
        }
    }

    /// Sends a query for A records over UDP, and returns the reply.
    fn query(zone: &Zone, name: &str) -> Message {
        let mut query = Message::query();
        query
            .queries
            .push(Query::query(records::name(name), RecordType::A));

        let bytes = zone.respond(&query.to_vec().unwrap(), true).unwrap();
        let reply = Message::from_vec(&bytes).unwrap();
        assert!(!reply.metadata.recursion_available);
        reply
    }

    #[test]
    fn only_the_opt_record_of_a_query_is_decoded() {
        let header = b"\0\x01\0\0\0\x01\0\0\0\0\0\x02";
        let question = b"\x04test\0\0\x01\0\x01";
        let malformed_nsec = b"\0\0\x2f\0\x01\0\0\0\0\0\x01\xff";
        let opt = b"\0\0\x29\x04\0\0\0\0\0\0\0";

        let query = parse_query(&[&header[..], question, malformed_nsec, opt].concat()).unwrap();
        assert_eq!((query.queries.len(), query.max_payload()), (1, 1024));
        assert!(parse_query(&[&header[..], question, opt, opt].concat()).is_none());
    }

    #[test]
    fn names_exist_as_in_a_zone_file() {
        let entries = [
            ("a.b.lab.test", 1),
            ("*.apps.lab.test", 2),
            ("big.lab.test", 32),
            ("other.test", 1),
        ];
        let names = Names {
            entries: entries
                .map(|(name, count)| (name.to_string(), entry(count)))
                .into(),
            without_addresses: vec!["idle.apps.lab.test".to_string()],
            ..Names::default()
        };
        let zone = Zone::new("lab.test", Some(&names));

        for (name, rcode, answer_count, is_truncated) in [
            ("A.b.lab.test", ResponseCode::NoError, 1, false),
            ("b.lab.test", ResponseCode::NoError, 0, false),
            ("c.b.lab.test", ResponseCode::NXDomain, 0, false),
            ("x.y.apps.lab.test", ResponseCode::NoError, 2, false),
            ("idle.apps.lab.test", ResponseCode::NoError, 0, false),
            ("big.lab.test", ResponseCode::NoError, 0, true),
            ("other.test", ResponseCode::Refused, 0, false),
        ] {
            let reply = query(&zone, name);
            assert_eq!(reply.metadata.response_code, rcode, "{name}");
            assert_eq!(reply.answers.len(), answer_count, "{name}");
            assert_eq!(reply.metadata.truncation, is_truncated, "{name}");
        }

        let unsynced = Zone::new("lab.test", None);
        let reply = query(&unsynced, "a.b.lab.test");
        assert_eq!(reply.metadata.response_code, ResponseCode::ServFail);
    }
}
