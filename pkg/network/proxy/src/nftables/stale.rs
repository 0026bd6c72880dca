//! Clears conntrack entries that a change made stale.
//!
//! UDP and SCTP entries ([`Protocol::outlives_endpoints`]) are stale if they point to an endpoint that the
//! client may no longer use. They are also stale if they were untranslated and the frontend now has endpoints
//! or rejects traffic, because only the first packet of a connection traverses our chains. Draining endpoints
//! keep their connections.
//!
//! TCP entries are stale if they are unreplied. For two minutes, the kernel translates retransmissions like
//! the first packet, even those of a later connection from the same port, so the client would keep trying a
//! removed endpoint. Hosts have many TCP connections, so these are checked at most once a second
//! ([`StaleConnections::take_tcp`]).
//!
//! The check runs after the commit, when new connections are translated correctly, and only after changes
//! that can make entries stale: its cost grows with the number of connections.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use svcnet_netlink::conntrack::{self, Entry};
use svcnet_netlink::nft::{Error, Family, Socket};
use svcnet_netlink::{Rtnl, rt};

use super::plan::{RemovedEndpoint, State};
use crate::model::{Action, Endpoint, Frontend, FrontendKey, Protocol};

/// The connections to check after a change.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct StaleConnections {
    /// Whether to check the connections of all frontends, changed or not.
    check_all: bool,
    /// Frontends whose connections to check, with the endpoints that they lost.
    changed: BTreeMap<FrontendKey, BTreeSet<SocketAddr>>,
}

/// The state needed to check a connection.
struct CheckContext<'a> {
    state: &'a State,
    pods: &'a [IpNet],
    node_addresses: HashSet<IpAddr>,
}

impl CheckContext<'_> {
    fn is_node_address(&self, ip: IpAddr) -> bool {
        is_node_address(&self.node_addresses, ip)
    }
}

/// The endpoints for clients outside the cluster.
fn external_endpoints(frontend: Option<&Frontend>) -> &[Endpoint] {
    frontend.map_or(&[], |f| f.outside.as_ref().unwrap_or(&f.action).endpoints())
}

/// The endpoints for all other clients.
fn internal_endpoints(frontend: Option<&Frontend>) -> &[Endpoint] {
    frontend.map_or(&[], |f| f.action.endpoints())
}

fn has_endpoints(frontend: Option<&Frontend>) -> bool {
    frontend.is_some_and(|frontend| matches!(frontend.action, Action::Balance(_)))
}

fn removed_endpoints(before: &[Endpoint], after: &[Endpoint]) -> BTreeSet<SocketAddr> {
    let after: BTreeSet<SocketAddr> = after.iter().map(|e| e.at).collect();
    before
        .iter()
        .map(|e| e.at)
        .filter(|at| !after.contains(at))
        .collect()
}

impl StaleConnections {
    /// Adds the connections that the change of a frontend may make stale.
    pub(crate) fn add(&mut self, key: FrontendKey, before: Option<&Frontend>, after: Option<&Frontend>) {
        let mut removed = removed_endpoints(internal_endpoints(before), internal_endpoints(after));
        removed.extend(removed_endpoints(
            external_endpoints(before),
            external_endpoints(after),
        ));
        let drained = before.map_or(&[][..], |f| &f.draining);
        let drained = removed_endpoints(drained, after.map_or(&[], |f| &f.draining));

        // Connections from before the first endpoint, or before the frontend, are not translated.
        let is_new = before.is_none() && after.is_some();
        if !removed.is_empty()
            || !drained.is_empty()
            || is_new
            || (has_endpoints(after) && !has_endpoints(before))
        {
            self.changed
                .insert(key, removed.union(&drained).copied().collect());
        }
    }

    /// Checks all connections after a full comparison, given the endpoints that the plan removes. Changes
    /// made while the proxy was not running are otherwise unknown.
    pub(crate) fn for_all_frontends(removed: Vec<RemovedEndpoint>) -> Self {
        let mut stale = Self {
            check_all: true,
            ..Self::default()
        };
        for (key, at) in removed {
            stale.changed.entry(key).or_default().insert(at);
        }
        stale
    }

    /// Splits off the TCP connections, to be checked later.
    pub(crate) fn take_tcp(&mut self) -> Self {
        let (tcp, others) = std::mem::take(&mut self.changed)
            .into_iter()
            .partition(|(key, _)| key.protocol() == Protocol::Tcp);
        self.changed = others;
        Self {
            changed: tcp,
            ..Self::default()
        }
    }

    pub(crate) fn merge(&mut self, other: Self) {
        self.check_all |= other.check_all;
        for (key, at) in other.changed {
            self.changed.entry(key).or_default().extend(at);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Deletes stale entries, and returns their number.
    pub(crate) fn clear(
        &self,
        socket: &mut Socket,
        links: &mut Rtnl,
        state: &State,
        pods: &[IpNet],
    ) -> Result<usize, Error> {
        let mut cleared = 0;
        for family in [Family::Ip, Family::Ip6] {
            let protocols: Vec<u8> = Protocol::ALL
                .into_iter()
                .filter(|protocol| self.covers(family, *protocol))
                .map(Protocol::number)
                .collect();
            if protocols.is_empty() {
                continue;
            }

            let context = CheckContext {
                state,
                pods,
                node_addresses: node_addresses(links).unwrap_or_default(),
            };
            let entries = if protocols == [Protocol::Tcp.number()] {
                conntrack::list_unanswered(socket, family, |entry| self.is_stale(entry, &context))?
            } else {
                conntrack::list_of(socket, family, &protocols, |entry| self.is_stale(entry, &context))?
            };

            for entry in entries {
                if conntrack::delete(socket, &entry)? {
                    cleared += 1;
                }
            }
        }

        Ok(cleared)
    }

    /// Whether any connection of this family and protocol must be checked.
    fn covers(&self, family: Family, protocol: Protocol) -> bool {
        self.check_all
            || self
                .changed
                .keys()
                .any(|key| key.family() == family && key.protocol() == protocol)
    }

    fn is_stale(&self, entry: &Entry, context: &CheckContext<'_>) -> bool {
        let Some(protocol) = Protocol::from_number(entry.original.protocol) else {
            return false;
        };
        if !protocol.outlives_endpoints() && !entry.is_unanswered() {
            return false;
        }

        let key = FrontendKey::find(
            entry.original.destination,
            protocol,
            |key| self.changed.contains_key(key) || (self.check_all && context.state.frontend(key).is_some()),
            |ip| context.is_node_address(ip),
        );
        let Some(key) = key else {
            return false;
        };

        let at = entry.reply.source;
        let Some(frontend) = context.state.frontend(&key) else {
            return self
                .changed
                .get(&key)
                .is_some_and(|removed| removed.contains(&at));
        };

        let client = entry.original.source.ip();
        let is_inside =
            context.pods.iter().any(|net| net.contains(&client)) || context.is_node_address(client);
        let is_local_only = frontend.outside.is_some() && !is_inside;
        let active = if is_local_only {
            external_endpoints(Some(frontend))
        } else {
            internal_endpoints(Some(frontend))
        };
        let draining = frontend.draining.iter().filter(|e| e.local || !is_local_only);

        // Without endpoints, every entry is stale: new connections are refused and leave none.
        !active.iter().chain(draining).any(|e| e.at == at)
    }
}

/// Deletes the conntrack entries of translated connections to these frontends, for protocols whose
/// connections outlive their endpoints.
pub(crate) fn flush_entries(
    frontends: &HashSet<FrontendKey>,
    socket: &mut Socket,
    links: &mut Rtnl,
) -> Result<usize, Error> {
    let addresses = node_addresses(links).unwrap_or_default();
    let mut cleared = 0;
    for family in [Family::Ip, Family::Ip6] {
        for protocol in Protocol::ALL.into_iter().filter(|p| p.outlives_endpoints()) {
            let entries = conntrack::list(socket, family, protocol.number(), |entry| {
                let to = entry.original.destination;
                let key = FrontendKey::find(
                    to,
                    protocol,
                    |key| frontends.contains(key),
                    |ip| is_node_address(&addresses, ip),
                );
                entry.reply.source != to && key.is_some()
            })?;

            for entry in entries {
                if conntrack::delete(socket, &entry)? {
                    cleared += 1;
                }
            }
        }
    }

    Ok(cleared)
}

/// Whether `ip` belongs to this host, given its [`node_addresses`].
pub(crate) fn is_node_address(addresses: &HashSet<IpAddr>, ip: IpAddr) -> bool {
    ip.is_loopback() || addresses.contains(&ip)
}

/// All addresses of this host.
pub(crate) fn node_addresses(links: &mut Rtnl) -> Result<HashSet<IpAddr>, rt::Error> {
    Ok(links
        .addresses(None)?
        .into_iter()
        .map(|address| address.net.addr())
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Endpoint, Masquerade};

    fn frontend(endpoints: &[&str]) -> Frontend {
        let key = FrontendKey::Address {
            ip: "10.96.0.1".parse().unwrap(),
            protocol: Protocol::Udp,
            port: 53,
        };
        let endpoints: Vec<Endpoint> = endpoints
            .iter()
            .map(|at| Endpoint {
                at: at.parse().unwrap(),
                local: false,
                weight: 1,
            })
            .collect();
        Frontend {
            key,
            name: "a/b".into(),
            action: if endpoints.is_empty() {
                Action::Reject
            } else {
                Action::Balance(endpoints)
            },
            outside: None,
            scheduler: crate::Scheduler::Random,
            affinity_seconds: None,
            masquerade: Masquerade::ByServiceNetwork,
            inside: true,
            sources: None,
            draining: Box::default(),
        }
    }

    fn stale(before: Option<&Frontend>, after: Option<&Frontend>) -> StaleConnections {
        let mut stale = StaleConnections::default();
        stale.add(frontend(&[]).key, before, after);
        stale
    }

    #[test]
    fn only_removed_endpoints_leave_stale_connections() {
        let none = frontend(&[]);
        let one = frontend(&["10.0.0.1:53"]);
        let two = frontend(&["10.0.0.1:53", "10.0.0.2:53"]);
        let empty = StaleConnections::default();

        assert_eq!(stale(Some(&one), Some(&two)), empty, "an endpoint more");
        assert_ne!(stale(None, Some(&none)), empty, "a new service without endpoints");
        assert_eq!(stale(Some(&none), Some(&none)), empty, "it still has none");
        assert_ne!(stale(Some(&two), Some(&one)), empty, "an endpoint less");
        assert_ne!(stale(Some(&none), Some(&one)), empty, "the first endpoint");
        assert_ne!(stale(None, Some(&one)), empty, "a new service with endpoints");
        assert_ne!(stale(Some(&one), Some(&none)), empty, "the last endpoint is gone");
        assert_ne!(stale(Some(&one), None), empty, "the service is gone");

        let draining = Frontend {
            draining: two
                .endpoints()
                .filter(|e| e.at == "10.0.0.2:53".parse().unwrap())
                .collect(),
            ..one.clone()
        };
        assert_ne!(stale(Some(&draining), Some(&one)), empty, "one has drained");

        let policy_local = Frontend {
            outside: Some(Action::Drop),
            ..one.clone()
        };
        assert_ne!(stale(Some(&one), Some(&policy_local)), empty, "policy Local");
    }
}
