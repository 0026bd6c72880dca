//! The addresses that each pod may connect to, and the changes that a lookup requires. No I/O.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use svcnet_model::domain_policy::ResolvedName;
use svcnet_runtime::ops::shrink::Shrink as _;

use super::{Client, Clients};
use crate::desired::Name;
use crate::tiers::desired::domain_set_name;

/// An address stays allowed at least this long after its TTL: the JVM caches addresses for 30 seconds whatever
/// their TTL. A grant lasts for two margins, so that the lookups of the next 30 seconds need no transaction.
const MARGIN: Duration = Duration::from_secs(30);
/// How often the grants of open connections are renewed.
pub(super) const RENEWAL_INTERVAL: Duration = Duration::from_secs(15);
/// Longer TTLs are cut to this, as by Unbound.
const TTL_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// The maximum number of grants of a pod. Those that it has not resolved for longest make room.
const GRANTS_PER_POD_MAX: usize = 4096;

/// An element of a domain's set.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Key {
    pub(super) set: Name,
    pub(super) client: IpAddr,
    pub(super) address: IpAddr,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Grant {
    /// The id of the [`Client`].
    pub(super) owner: String,
    pub(super) name: String,
    pub(super) expires: Instant,
    /// `None` for a grant of another process, which counts as older than those of this one.
    pub(super) last_resolved: Option<Instant>,
}

#[derive(Debug, Default)]
pub(super) struct Changes {
    /// New grants, and those that are extended.
    pub(super) granted: Vec<(Key, Grant)>,
    pub(super) revoked: Vec<Key>,
}

/// The grants by their owner.
#[derive(Debug, Default)]
pub(super) struct Grants(HashMap<String, HashMap<Key, Grant>>);

impl Grants {
    pub(super) fn iter(&self) -> impl Iterator<Item = (&Key, &Grant)> {
        self.0.values().flatten()
    }

    /// The changes after which the client may connect to the resolved addresses for their TTL and the margin.
    /// Marks the existing grants as used.
    pub(super) fn plan(&mut self, client: &Client, resolved: &ResolvedName, now: Instant) -> Changes {
        let needed_until = now + resolved.ttl.min(TTL_MAX) + MARGIN;
        let keys = keys_of(client, resolved);
        let grants = self.0.entry(client.id.clone()).or_default();

        let mut changes = Changes::default();
        let mut count = grants.len();
        for key in &keys {
            match grants.get_mut(key) {
                Some(grant) if grant.expires >= needed_until => {
                    grant.last_resolved = Some(now);
                    continue;
                }
                Some(_) => {}
                None => count += 1,
            }

            let grant = Grant {
                owner: client.id.clone(),
                name: resolved.name.clone(),
                expires: needed_until + MARGIN,
                last_resolved: Some(now),
            };
            changes.granted.push((key.clone(), grant));
        }

        if count > GRANTS_PER_POD_MAX && !changes.granted.is_empty() {
            let mut others: Vec<(&Key, &Grant)> =
                grants.iter().filter(|(key, _)| !keys.contains(*key)).collect();
            others.sort_by_key(|(_, grant)| (grant.expires > now, grant.last_resolved, grant.expires));

            // Revoking an eighth at once spares the next lookups this sort.
            let excess = count - GRANTS_PER_POD_MAX + GRANTS_PER_POD_MAX / 8;
            changes.revoked = others
                .into_iter()
                .take(excess)
                .map(|(key, _)| key.clone())
                .collect();
        }
        changes
    }

    /// The grants that would have less than the margin left at the next renewal.
    pub(super) fn expiring(&self, now: Instant) -> impl Iterator<Item = (&Key, &Grant)> {
        let soon = now..now + MARGIN + RENEWAL_INTERVAL;
        self.iter()
            .filter(move |(_, grant)| soon.contains(&grant.expires))
    }

    /// Extends the expiring grants whose client has an open connection to their address.
    pub(super) fn plan_renewal(&self, connected: &BTreeSet<(IpAddr, IpAddr)>, now: Instant) -> Changes {
        let mut changes = Changes::default();
        for (key, grant) in self.expiring(now) {
            if connected.contains(&(key.client, key.address)) {
                let renewed = Grant {
                    expires: now + MARGIN * 3,
                    last_resolved: Some(now),
                    ..grant.clone()
                };
                changes.granted.push((key.clone(), renewed));
            }
        }
        changes
    }

    pub(super) fn record_renewal(&mut self, changes: Changes) {
        for (key, grant) in changes.granted {
            self.0.entry(grant.owner.clone()).or_default().insert(key, grant);
        }
    }

    /// Records changes that the kernel has accepted.
    pub(super) fn record(&mut self, client: &Client, changes: Changes, now: Instant) {
        let grants = self.0.entry(client.id.clone()).or_default();
        for key in &changes.revoked {
            grants.remove(key);
        }
        grants.extend(changes.granted);

        grants.retain(|_, grant| grant.expires > now);
        grants.shrink_if_sparse();
    }

    /// Keeps only the grants of `clients`, and adds those of theirs that the kernel has. Returns the kernel's
    /// other grants.
    pub(super) fn adopt(&mut self, observed: Vec<(Key, Grant)>, clients: &Clients, now: Instant) -> Vec<Key> {
        let mut sets: HashMap<IpAddr, BTreeSet<Name>> = HashMap::new();
        for (address, client) in clients {
            sets.insert(*address, client.domains.iter().map(domain_set_name).collect());
        }

        for grants in self.0.values_mut() {
            grants.retain(|key, grant| grant.expires > now && is_valid(key, grant, clients, &sets));
        }
        self.0.retain(|_, grants| !grants.is_empty());

        let mut stale = Vec::new();
        for (key, grant) in observed {
            if !is_valid(&key, &grant, clients, &sets) {
                stale.push(key);
                continue;
            }

            let expires = grant.expires;
            let grants = self.0.entry(grant.owner.clone()).or_default();
            let known = grants.entry(key).or_insert(grant);
            known.expires = expires;
        }
        stale
    }
}

/// Whether the owner of a grant still has its address, and a rule for its domain.
fn is_valid(key: &Key, grant: &Grant, clients: &Clients, sets: &HashMap<IpAddr, BTreeSet<Name>>) -> bool {
    clients
        .get(&key.client)
        .is_some_and(|client| client.id == grant.owner)
        && sets.get(&key.client).is_some_and(|sets| sets.contains(&key.set))
}

/// The elements that a lookup needs. A pod may resolve the addresses of one family over the other.
fn keys_of(client: &Client, resolved: &ResolvedName) -> BTreeSet<Key> {
    let mut keys = BTreeSet::new();
    for domain in client
        .domains
        .iter()
        .filter(|domain| domain.matches(&resolved.name))
    {
        let set = domain_set_name(domain);
        for &address in &resolved.addresses {
            for &own in &client.addresses {
                if own.is_ipv6() == address.is_ipv6() && keys.len() < GRANTS_PER_POD_MAX {
                    keys.insert(Key {
                        set: set.clone(),
                        client: own,
                        address,
                    });
                }
            }
        }
    }
    keys
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::sync::Arc;

    use super::*;
    use crate::tiers::DomainPattern;

    const POD: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1));

    fn client(id: &str, domain: &str) -> Client {
        Client {
            id: id.to_string(),
            addresses: vec![POD],
            domains: [DomainPattern::parse(domain).unwrap()].into(),
        }
    }

    fn resolved(name: &str, number: u32, ttl_seconds: u64) -> ResolvedName {
        let address = Ipv4Addr::from_bits(0xc612_0000 + number);
        ResolvedName::new(
            POD,
            name.to_string(),
            vec![address.into()],
            Duration::from_secs(ttl_seconds),
        )
    }

    /// Plans and records a lookup, and returns the number of elements that it has written.
    fn resolve(grants: &mut Grants, client: &Client, resolved: &ResolvedName, now: Instant) -> usize {
        let changes = grants.plan(client, resolved, now);
        let count = changes.granted.len();
        grants.record(client, changes, now);
        count
    }

    #[test]
    fn a_grant_is_extended_only_if_it_would_expire_within_the_margin() {
        let client = client("a", "*.example.com");
        let lookup = resolved("www.example.com", 1, 10);
        let mut grants = Grants::default();
        let start = Instant::now();

        assert_eq!(resolve(&mut grants, &client, &lookup, start), 1);
        assert_eq!(resolve(&mut grants, &client, &lookup, start + MARGIN), 0);
        assert_eq!(resolve(&mut grants, &client, &lookup, start + MARGIN * 2), 1);
        assert_eq!(
            resolve(&mut grants, &client, &resolved("example.com", 2, 10), start),
            0
        );
    }

    #[test]
    fn an_address_stays_allowed_while_it_has_a_connection() {
        let client = client("a", "example.com");
        let used = resolved("example.com", 1, 0);
        let connected = BTreeSet::from([(POD, used.addresses[0])]);
        let mut grants = Grants::default();
        let mut now = Instant::now();
        resolve(&mut grants, &client, &used, now);
        resolve(&mut grants, &client, &resolved("example.com", 2, 0), now);

        for _ in 0..100 {
            now += RENEWAL_INTERVAL;
            assert!(grants.iter().any(|(_, grant)| grant.expires >= now + MARGIN));
            grants.record_renewal(grants.plan_renewal(&connected, now));
        }

        let allowed = grants.iter().filter(|(_, grant)| grant.expires > now);
        assert_eq!(
            Vec::from_iter(allowed.map(|(key, _)| key.address)),
            used.addresses
        );
        let late = grants.plan_renewal(&connected, now + MARGIN * 4);
        assert_eq!(late.granted, [], "an expired grant needs a lookup");
    }

    #[test]
    fn a_huge_ttl_is_cut() {
        let now = Instant::now();
        let lookup = resolved("example.com", 1, u64::MAX);
        let changes = Grants::default().plan(&client("a", "example.com"), &lookup, now);
        let (_, grant) = &changes.granted[0];
        assert_eq!(grant.expires, now + TTL_MAX + MARGIN * 2);
    }

    #[test]
    fn a_full_pod_loses_the_addresses_that_it_has_not_resolved_for_longest() {
        let client = client("a", "example.com");
        let used = resolved("example.com", 0, 5);
        let mut grants = Grants::default();
        let start = Instant::now();
        resolve(&mut grants, &client, &used, start);

        for round in 1..100 {
            let now = start + Duration::from_millis(round.into());
            let mut many = resolved("example.com", 0, 3600);
            many.addresses = (0..100)
                .map(|host| Ipv4Addr::new(198, 19, round, host).into())
                .collect();

            assert_eq!(resolve(&mut grants, &client, &many, now), 100);
            assert_eq!(resolve(&mut grants, &client, &used, now), 0);
            assert!(grants.iter().count() <= GRANTS_PER_POD_MAX);
        }
    }

    #[test]
    fn only_the_same_pod_with_the_same_domain_keeps_a_grant() {
        let now = Instant::now();
        let lookup = resolved("example.com", 1, 60);
        let observed = Grants::default()
            .plan(&client("a", "example.com"), &lookup, now)
            .granted;

        for (id, domain, kept) in [
            ("a", "example.com", 1),
            ("b", "example.com", 0),
            ("a", "example.org", 0),
        ] {
            let clients = Clients::from([(POD, Arc::new(client(id, domain)))]);
            let mut grants = Grants::default();
            let stale = grants.adopt(observed.clone(), &clients, now);
            assert_eq!(grants.iter().count(), kept, "{id} {domain}");
            assert_eq!(stale.len(), 1 - kept, "{id} {domain}");
        }
    }
}
