//! Holds back the replies for pods with domain rules until the policy role has allowed their addresses.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::Message;
use hickory_proto::rr::{Name, RData};
use svcnet_dns_transport::{ClientQuota, Permit};
use svcnet_model::domain_policy::{DomainPolicy, ResolvedName};

use super::turns::Turns;
use crate::name::Labels;
use crate::wire::decode_response;

/// The longest chain of aliases that is followed.
const ALIASES_MAX: usize = 16;
/// The names of mDNS, which tenants can claim, in wire format.
const MDNS_DOMAIN: &[u8] = b"\x05local\0";

#[derive(Clone)]
pub(crate) struct DomainRules {
    policy: Arc<dyn DomainPolicy>,
    pending: ClientQuota,
    turns: Arc<Turns>,
    /// Whether transactions block the calling thread, because a process with additional threads could not fork
    /// the keeper.
    is_keeper: bool,
}

/// The obligation to allow the addresses of one reply before it is sent.
pub(super) struct Hold {
    rules: DomainRules,
    client: IpAddr,
    name: String,
    _permit: Permit,
}

/// A reply that is complete, but whose addresses are not allowed yet.
pub(super) struct HeldReply {
    hold: Hold,
    resolved: ResolvedName,
    reply: Vec<u8>,
}

impl DomainRules {
    pub(super) fn new(policy: Arc<dyn DomainPolicy>, pending_max: usize) -> Self {
        Self {
            policy,
            pending: ClientQuota::new(pending_max),
            turns: Arc::new(Turns::new()),
            is_keeper: false,
        }
    }

    /// The rules for the server that runs after shutdown.
    pub(super) fn for_keeper(&self, pending_max: usize) -> Self {
        Self {
            policy: self.policy.clone(),
            pending: ClientQuota::new(pending_max),
            turns: Arc::new(Turns::new()),
            is_keeper: true,
        }
    }

    #[inline]
    pub(super) fn applies_to(&self, client: IpAddr) -> bool {
        self.policy.applies_to(client)
    }

    /// Returns `None` if too many replies of this client are held.
    pub(super) fn hold(&self, client: IpAddr, name: String) -> Option<Hold> {
        let permit = self.pending.take(client)?;
        Some(Hold {
            rules: self.clone(),
            client,
            name,
            _permit: permit,
        })
    }

    /// The addresses of a reply, unless it may be sent at once.
    pub(super) fn unallowed(&self, client: IpAddr, name: &str, reply: &[u8]) -> Option<ResolvedName> {
        let resolved = resolved_name(client, name, reply)?;
        if self.policy.try_allow(&resolved) {
            return None;
        }
        Some(resolved)
    }

    pub(super) async fn wait_until_idle(&self) {
        self.pending.wait_until_idle().await;
    }

    async fn allow(&self, resolved: ResolvedName) {
        let queue = self
            .turns
            .queue_of(resolved.client, |client| self.applies_to(client));
        let mut budget = queue.lock().await;
        // An earlier lookup may have allowed the same addresses.
        if self.policy.try_allow(&resolved) {
            return;
        }

        let _turn = self.turns.wait(&mut budget, resolved.addresses.len()).await;
        if self.is_keeper {
            self.policy.allow(&resolved);
        } else {
            let policy = self.policy.clone();
            _ = svcnet_runtime::task::spawn_blocking(move || policy.allow(&resolved)).await;
        }
    }
}

impl Hold {
    /// Waits until a reply may be sent.
    pub(super) async fn allow(&self, reply: &[u8]) {
        if let Some(resolved) = self.rules.unallowed(self.client, &self.name, reply) {
            self.rules.allow(resolved).await;
        }
    }

    pub(super) fn with_reply(self, resolved: ResolvedName, reply: Vec<u8>) -> HeldReply {
        HeldReply {
            hold: self,
            resolved,
            reply,
        }
    }
}

impl HeldReply {
    pub(super) async fn finish(self, send: impl FnOnce(Vec<u8>)) {
        let Self {
            hold,
            resolved,
            reply,
        } = self;
        hold.rules.allow(resolved).await;
        send(reply);
    }
}

/// A name in wire format as text. `None` for a name that rules never cover: one of mDNS, or one with a label
/// that could be mistaken for several.
pub(super) fn rule_name(wire: &[u8]) -> Option<String> {
    if wire.ends_with(MDNS_DOMAIN) {
        return None;
    }

    let mut labels = Vec::new();
    for label in Labels::new(wire) {
        if !label
            .iter()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte))
        {
            return None;
        }
        labels.push(std::str::from_utf8(label).ok()?);
    }
    Some(labels.join("."))
}

/// The addresses at the end of the reply's chain of aliases. Unrelated records grant nothing.
fn resolved_name(client: IpAddr, name: &str, reply: &[u8]) -> Option<ResolvedName> {
    let message = decode_response(reply)?;
    let mut owner = message.queries.first()?.name();
    for _ in 0..ALIASES_MAX {
        let Some(target) = alias_of(&message, owner) else {
            break;
        };
        owner = target;
    }

    let mut addresses = Vec::new();
    let mut ttl = 0;
    for record in message.answers.iter().filter(|record| record.name == *owner) {
        match &record.data {
            RData::A(address) => addresses.push(IpAddr::V4(address.0)),
            RData::AAAA(address) => addresses.push(IpAddr::V6(address.0)),
            _ => continue,
        }
        // A TTL with the highest bit set counts as 0 (RFC 2181, 8).
        if i32::try_from(record.ttl).is_ok() {
            ttl = ttl.max(record.ttl);
        }
    }

    if addresses.is_empty() {
        return None;
    }
    let ttl = Duration::from_secs(ttl.into());
    Some(ResolvedName::new(client, name.to_string(), addresses, ttl))
}

fn alias_of<'a>(message: &'a Message, name: &Name) -> Option<&'a Name> {
    message.answers.iter().find_map(|record| match &record.data {
        RData::CNAME(target) if record.name == *name => Some(&target.0),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use hickory_proto::rr::Record;
    use hickory_proto::rr::rdata::CNAME;

    use super::*;

    const QUERY: &[u8] = b"\x12\x34\x01\0\0\x01\0\0\0\0\0\0\x03WWW\x07example\0\0\x01\0\x01";

    fn alias(name: &str, target: &str) -> Record {
        let target = CNAME(target.parse().unwrap());
        Record::from_rdata(name.parse().unwrap(), 600, RData::CNAME(target))
    }

    fn address(name: &str, host: u8, ttl: u32) -> Record {
        let address = Ipv4Addr::new(192, 0, 2, host);
        Record::from_rdata(name.parse().unwrap(), ttl, RData::A(address.into()))
    }

    fn resolve(answers: Vec<Record>) -> Option<ResolvedName> {
        let mut message = Message::from_vec(QUERY).unwrap().into_response();
        message.answers = answers;
        resolved_name([10, 0, 0, 1].into(), "www.example", &message.to_vec().unwrap())
    }

    #[test]
    fn only_the_addresses_at_the_end_of_the_aliases_count() {
        let resolved = resolve(vec![
            address("edge.test.", 1, 20),
            alias("cdn.test.", "edge.test."),
            alias("www.example.", "cdn.test."),
            address("edge.test.", 2, u32::MAX),
            address("unrelated.test.", 3, 900),
        ])
        .unwrap();
        assert_eq!(
            resolved.addresses,
            [IpAddr::from([192, 0, 2, 1]), IpAddr::from([192, 0, 2, 2])]
        );
        assert_eq!(resolved.ttl, Duration::from_secs(20));

        assert_eq!(resolve(vec![alias("www.example.", "www.example.")]), None);
    }

    #[test]
    fn ambiguous_names_and_those_of_mdns_have_no_text() {
        assert_eq!(rule_name(b"\x03www\x07example\0").as_deref(), Some("www.example"));
        assert_eq!(rule_name(b"\x0bwww.example\0"), None);
        assert_eq!(rule_name(b"\x03app\x05local\0"), None);
    }
}
