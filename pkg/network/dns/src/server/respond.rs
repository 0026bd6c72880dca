//! Turns a message into its reply, or into a query for the upstreams.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use arc_swap::{ArcSwap, ArcSwapOption};
use futures::FutureExt;
use hickory_server::net::xfer::Protocol;
use tokio::sync::watch;

use super::domain_rules::{DomainRules, HeldReply, Hold, rule_name};
use crate::clients::Clients;
use crate::entries::{Entries, Resolution, Resolvers};
use crate::forward::{ExternalQuery, Forwarder, Source};
use crate::stats::{CacheHit, Counters, Domain};
use crate::wire::{
    self, Answer, CLASS_IN, Extended, Query, Rcode, RecordType, Refusal, Reply, TCP_MAX, encode,
    encode_header_only,
};
use crate::zone::{Question, Reason, Verdict, Zone};

/// The request handler, shared by all threads and connections.
pub(crate) struct Handler {
    pub(crate) zone: ArcSwap<Zone>,
    /// Whether the zone is complete.
    pub(crate) synced: watch::Sender<bool>,
    pub(crate) forwarder: Forwarder,
    pub(crate) custom: ArcSwapOption<CustomResolver>,
    pub(crate) clients: Arc<Clients>,
    pub(crate) domain_rules: OnceLock<DomainRules>,
}

// Part of the public API, through `Server` and `Publisher`. A `dyn DomainPolicy` has its own locks.
impl std::panic::UnwindSafe for Handler {}
impl std::panic::RefUnwindSafe for Handler {}

pub(crate) struct CustomResolver {
    pub(crate) entries: Arc<Entries>,
    /// One for each of the entries' lists of resolvers.
    pub(crate) forwarders: Vec<Forwarder>,
}

impl CustomResolver {
    pub(crate) fn new(entries: Arc<Entries>, default: &Forwarder) -> Self {
        let forwarders = entries
            .resolvers()
            .iter()
            .map(|list| default.with_upstreams(list.clone()))
            .collect();
        Self { entries, forwarders }
    }

    /// Starts the forwarders. Their health checks run until `stop` is cancelled.
    pub(crate) fn start(&self, stop: &tokio_util::sync::CancellationToken) {
        for forwarder in &self.forwarders {
            let upstreams = forwarder.start();
            let forwarder = forwarder.clone();
            let stop = stop.clone();
            svcnet_runtime::task::spawn(async move { forwarder.monitor(upstreams, stop).await });
        }
    }
}

/// A name to query upstream.
struct Upstream<'a> {
    forwarder: &'a Forwarder,
    /// The CNAME records from the queried name to this one. `None` if the name is unchanged or was rewritten.
    aliases: Option<Answer>,
    name: &'a [u8],
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Client {
    pub(super) address: SocketAddr,
    pub(super) protocol: Protocol,
}

pub(super) enum Outcome {
    Reply,
    /// The message gets no reply.
    Drop,
    /// [`PendingQuery::finish`] sends the reply.
    Pending(Box<PendingQuery>),
    /// [`HeldReply::finish`] sends the reply.
    Held(Box<HeldReply>),
}

/// A query that is waiting for an upstream.
pub(super) struct PendingQuery {
    external: ExternalQuery,
    protocol: Protocol,
    domain: Domain,
    /// Length of the query.
    length: usize,
    started: Instant,
    hold: Option<Hold>,
}

impl PendingQuery {
    /// Waits for the upstream, passes the reply to `send`, and counts it for the server's address.
    pub(super) async fn finish(self, handler: Arc<Handler>, address: SocketAddr, send: impl FnOnce(Vec<u8>)) {
        if let Some((reply, rcode)) = self.external.reply().await {
            if let Some(hold) = &self.hold {
                hold.allow(&reply).await;
            }

            let length = reply.len();
            send(reply);
            let mut counters = Counters::new(address, handler.zone_name(), self.protocol);
            counters.record_forwarded(self.domain, rcode, self.length, length, self.started.elapsed());
        }
    }
}

/// Upper bound on the wait for the zone before the first answer on inherited sockets.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);

impl Handler {
    /// The cluster zone, as a metric label.
    pub(super) fn zone_name(&self) -> String {
        self.zone.load().apex().to_string()
    }

    /// Waits until the zone is complete, for at most [`SYNC_TIMEOUT`].
    pub(super) async fn wait_until_synced(&self) {
        let mut synced = self.synced.subscribe();
        _ = tokio::time::timeout(SYNC_TIMEOUT, synced.wait_for(|synced| *synced)).await;
    }

    /// Answers a message, and applies the client's domain rules to the reply.
    #[inline]
    pub(super) fn respond(
        &self,
        zone: &Zone,
        message: &[u8],
        client: Client,
        counters: &mut Counters,
        out: &mut Vec<u8>,
    ) -> Outcome {
        let outcome = self.answer(zone, message, client, counters, out);
        let client = client.address.ip();
        if let Some(rules) = self.domain_rules.get()
            && rules.applies_to(client)
            && let Some(name) = self.name_for_rules(zone, message)
        {
            return hold_back(rules, client, name, outcome, out);
        }
        outcome
    }

    /// The queried name, unless its answer comes from the cluster zone, which tenants control.
    fn name_for_rules(&self, zone: &Zone, message: &[u8]) -> Option<String> {
        let query = Query::parse(message).ok()?;
        let question = Question {
            name: query.name(),
            record_type: query.record_type,
            rotation: 0,
        };

        let uses_zone = match &*self.custom.load() {
            Some(custom) => custom.entries.uses_zone(zone, question),
            None => false,
        };
        if uses_zone || question.name.ends_with(zone.apex().wire()) {
            return None;
        }
        rule_name(question.name)
    }

    /// Answers a message from the zone or the cache.
    fn answer(
        &self,
        zone: &Zone,
        message: &[u8],
        client: Client,
        counters: &mut Counters,
        out: &mut Vec<u8>,
    ) -> Outcome {
        let query = match Query::parse(message) {
            Ok(query) => query,
            Err(refusal) => return refuse(refusal, message, counters, out),
        };

        if self.try_refuse(&query, client, counters, out) {
            return Outcome::Reply;
        }

        let question = Question {
            name: query.name(),
            record_type: query.record_type,
            // The ID varies between queries, and is cheaper than a random number.
            rotation: u32::from(query.id()),
        };

        let custom = self.custom.load();
        let custom = custom.as_deref();
        let skips_entries = custom.is_none_or(|custom| !custom.entries.may_apply(question.name));
        let resolution = match custom {
            Some(custom) if !skips_entries => custom.entries.resolve(zone, question),
            Some(custom) => match zone.answer(question) {
                Verdict::Ours {
                    answer,
                    reason,
                    chase: None,
                } => Resolution::Local(answer, reason),
                _ => custom.entries.resolve(zone, question),
            },
            None => match zone.answer(question) {
                Verdict::Ours {
                    answer,
                    reason,
                    chase: None,
                } => Resolution::Local(answer, reason),
                Verdict::Ours {
                    answer,
                    chase: Some(name),
                    ..
                } => Resolution::Forward {
                    aliases: Some(answer),
                    name,
                    resolvers: Resolvers::Default,
                },
                Verdict::Elsewhere => {
                    let upstream = self.upstream(None, Resolvers::Default, None, query.name());
                    return self.forward(&query, upstream, client, counters, out);
                }
            },
        };

        let (answer, reason) = match resolution {
            Resolution::Local(answer, reason) => (answer, reason),
            Resolution::Forward {
                aliases,
                name,
                resolvers,
            } => {
                let upstream = self.upstream(custom, resolvers, aliases, name.wire());
                return self.forward(&query, upstream, client, counters, out);
            }
        };

        let is_cluster_name = skips_entries || question.name.ends_with(zone.apex().wire());
        let domain = if is_cluster_name {
            Domain::Cluster
        } else {
            Domain::Other
        };
        counters.record_request(domain, query.record_type);
        counters.record_response(domain, answer.rcode);
        tracing::trace!(?query, ?reason, "answered from the zone");

        let extended = extended_error(reason);
        let reply = Reply {
            answer: &answer,
            extended: extended.as_ref(),
        };
        encode(&query, reply, limit(&query, client.protocol), out);
        Outcome::Reply
    }

    /// Writes a refusal if the client or its query is not served, and returns whether it did.
    #[inline]
    fn try_refuse(
        &self,
        query: &Query<'_>,
        client: Client,
        counters: &mut Counters,
        out: &mut Vec<u8>,
    ) -> bool {
        let Some((rcode, extended)) = self.refusal(query, client.address.ip()) else {
            return false;
        };

        counters.record_request(Domain::Other, query.record_type);
        counters.record_response(Domain::Other, rcode);

        let reply = Reply {
            answer: &Answer::empty(rcode, false),
            extended: Some(&extended),
        };
        encode(query, reply, limit(query, client.protocol), out);
        true
    }

    fn upstream<'a>(
        &'a self,
        custom: Option<&'a CustomResolver>,
        resolvers: Resolvers,
        aliases: Option<Answer>,
        name: &'a [u8],
    ) -> Upstream<'a> {
        let forwarder = match (resolvers, custom) {
            (Resolvers::Listed(index), Some(custom)) => &custom.forwarders[index],
            _ => &self.forwarder,
        };
        Upstream {
            forwarder,
            aliases,
            name,
        }
    }

    /// Why a query is refused regardless of its name, if it is.
    fn refusal(&self, query: &Query<'_>, client: IpAddr) -> Option<(Rcode, Extended)> {
        let is_loop_probe = self.forwarder.is_loop_probe(query);
        // Any forwarder may have sent the probe, so let each one check its upstreams.
        if is_loop_probe && let Some(custom) = &*self.custom.load() {
            for forwarder in &custom.forwarders {
                forwarder.is_loop_probe(query);
            }
        }

        let (rcode, code, text) = if !self.clients.allows(client) {
            self.clients.record_refusal(client);
            (
                Rcode::Refused,
                PROHIBITED,
                "only clients in the cluster are served",
            )
        } else if query.edns.is_some_and(|edns| edns.version != 0) {
            (Rcode::BadVers, OTHER, "only EDNS version 0 is supported")
        } else if query.class != CLASS_IN {
            (Rcode::Refused, NOT_SUPPORTED, "only class IN is served")
        } else if is_loop_probe {
            (Rcode::Refused, PROHIBITED, "a probe for forwarding loops")
        } else if matches!(query.record_type, RecordType::AXFR | RecordType::IXFR) {
            (Rcode::Refused, PROHIBITED, "no zone transfer")
        } else if matches!(query.record_type, RecordType::OPT | RecordType::TSIG) {
            (Rcode::FormErr, OTHER, "OPT and TSIG are not valid query types")
        } else {
            return None;
        };
        Some((rcode, Extended { code, text }))
    }

    /// Answers from the cache, or makes the query wait for an upstream.
    fn forward(
        &self,
        query: &Query<'_>,
        upstream: Upstream<'_>,
        client: Client,
        counters: &mut Counters,
        out: &mut Vec<u8>,
    ) -> Outcome {
        let Upstream {
            forwarder,
            aliases,
            name,
        } = upstream;
        let lookup = forwarder.lookup(query, name);
        let cached = forwarder.cached(&lookup);
        // An ExternalName Service counts as a name of the cluster.
        let domain = if aliases.is_some() {
            Domain::Cluster
        } else {
            Domain::Other
        };

        counters.record_request(domain, query.record_type);
        counters.record_cache_lookup(match &cached {
            Some(response) if response.is_negative => Some(CacheHit::Denial),
            Some(_) => Some(CacheHit::Success),
            None => None,
        });

        let source = match cached {
            Some(response) => Source::Ready(Ok(response)),
            None => match forwarder.admit(client.address.ip()) {
                Ok(permit) => Source::Upstreams(forwarder.clone(), lookup, permit),
                Err(failure) => Source::Ready(Err(failure)),
            },
        };
        let is_pending = matches!(source, Source::Upstreams(..));

        let Ok(external) = ExternalQuery::new(query, client.address, client.protocol, aliases, source) else {
            return Outcome::Drop;
        };

        if is_pending {
            return Outcome::Pending(Box::new(PendingQuery {
                external,
                protocol: client.protocol,
                domain,
                length: query.bytes().len(),
                started: Instant::now(),
                hold: None,
            }));
        }

        let Some((reply, rcode)) = external.reply().now_or_never().flatten() else {
            return Outcome::Drop;
        };

        counters.record_response(domain, rcode);
        out.extend_from_slice(&reply);
        Outcome::Reply
    }
}

/// Delays a reply until its addresses are allowed. A client with too many delayed replies gets none, and
/// retries.
fn hold_back(
    rules: &DomainRules,
    client: IpAddr,
    name: String,
    outcome: Outcome,
    out: &mut Vec<u8>,
) -> Outcome {
    match outcome {
        Outcome::Reply => {
            let Some(resolved) = rules.unallowed(client, &name, out) else {
                return Outcome::Reply;
            };
            let reply = std::mem::take(out);
            match rules.hold(client, name) {
                Some(hold) => Outcome::Held(Box::new(hold.with_reply(resolved, reply))),
                None => Outcome::Drop,
            }
        }
        Outcome::Pending(mut pending) => {
            let Some(hold) = rules.hold(client, name) else {
                return Outcome::Drop;
            };
            pending.hold = Some(hold);
            Outcome::Pending(pending)
        }
        Outcome::Drop | Outcome::Held(_) => outcome,
    }
}

/// Codes of extended errors (RFC 8914).
const OTHER: u16 = 0;
const NOT_READY: u16 = 14;
const PROHIBITED: u16 = 18;
const NOT_SUPPORTED: u16 = 21;

fn limit(query: &Query<'_>, protocol: Protocol) -> usize {
    match protocol {
        Protocol::Udp => query.udp_limit(),
        _ => TCP_MAX,
    }
}

fn extended_error(reason: Reason) -> Option<Extended> {
    let (code, text) = match reason {
        Reason::NotSynced => (NOT_READY, "the cluster's Services are not known yet"),
        Reason::AliasLoop => (OTHER, "ExternalName Services form a loop"),
        Reason::Found | Reason::NoSuchType | Reason::Missing(_) => return None,
    };
    Some(Extended { code, text })
}

fn refuse(refusal: Refusal, message: &[u8], counters: &mut Counters, out: &mut Vec<u8>) -> Outcome {
    let rcode = match refusal {
        Refusal::Ignore => {
            counters.record_dropped();
            return Outcome::Drop;
        }
        Refusal::Malformed => Rcode::FormErr,
        Refusal::Opcode => Rcode::NotImp,
    };

    counters.record_request(Domain::Other, RecordType(0));
    counters.record_response(Domain::Other, rcode);
    encode_header_only(message, rcode, out);
    Outcome::Reply
}

/// Replies to a message that exceeds the receive buffer.
pub(super) fn reject_oversized(message: &[u8], counters: &mut Counters, out: &mut Vec<u8>) {
    let is_query = message.len() >= wire::HEADER && message[2] & 0x80 == 0;
    if is_query {
        refuse(Refusal::Malformed, message, counters, out);
    } else {
        counters.record_dropped();
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::Message;
    use proptest::prelude::*;

    use super::*;
    use crate::config::Config;
    use crate::server::Server;

    fn reply_to(message: &[u8], protocol: Protocol) -> Option<Vec<u8>> {
        let server = Server::new(Config {
            upstreams: Some(Vec::new()),
            ..Config::default()
        });
        let mut counters = Counters::new(([10, 96, 0, 10], 53).into(), "cluster.local.".into(), protocol);
        let mut out = Vec::new();
        let zone = server.handler.zone.load();
        let client = Client {
            address: ([10, 244, 1, 2], 40000).into(),
            protocol,
        };

        match server
            .handler
            .respond(&zone, message, client, &mut counters, &mut out)
        {
            Outcome::Reply => Some(out),
            Outcome::Drop => None,
            Outcome::Pending(_) | Outcome::Held(_) => panic!("there is no upstream"),
        }
    }

    const QUESTION: &[u8] = b"\x12\x34\x01\0\0\x01\0\0\0\0\0\x01\
        \x05_http\x04_tcp\x03web\x07default\x03svc\x07cluster\x05local\0\0\x21\0\x01\
        \0\0\x29\x04\xd0\0\0\0\0\0\0";

    #[test]
    fn responses_get_no_reply() {
        let mut message = QUESTION.to_vec();
        assert!(reply_to(&message, Protocol::Udp).is_some());

        message[2] |= 0x80;
        assert_eq!(
            reply_to(&message, Protocol::Udp),
            None,
            "two servers would answer each other forever"
        );
        assert_eq!(reply_to(&message[..11], Protocol::Udp), None);
    }

    proptest! {
        #[test]
        fn replies_to_any_message_are_valid(
            changes in prop::collection::vec((0..QUESTION.len(), any::<u8>()), 0..8),
            truncation in 0..QUESTION.len(),
            tail in prop::collection::vec(any::<u8>(), 0..40),
            tcp in any::<bool>(),
        ) {
            let mut message = QUESTION.to_vec();
            for (at, byte) in changes {
                message[at] = byte;
            }

            // One message in three is truncated, and one in two gets a tail.
            if truncation.is_multiple_of(3) {
                message.truncate(QUESTION.len() - truncation);
            }
            if !truncation.is_multiple_of(2) {
                message.extend_from_slice(&tail);
            }

            let protocol = if tcp { Protocol::Tcp } else { Protocol::Udp };
            if let Some(reply) = reply_to(&message, protocol) {
                prop_assert!(tcp || reply.len() <= wire::UDP_MAX);
                prop_assert_eq!(&reply[..2], &message[..2]);
                prop_assert!(reply[2] & 0x80 != 0);
                prop_assert!(Message::from_vec(&reply).is_ok(), "{:?}", reply);
            }
        }
    }
}
