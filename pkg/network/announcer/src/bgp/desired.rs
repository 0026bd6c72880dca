//! The sessions of this node, and the routes for each. Pure.
//!
//! There is no election: every node that can serve an address advertises it, and the router balances.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use svcnet_api::metallb::bgp::{Advertisement, Attributes, CommunityRef, Peer};
use svcnet_api::metallb::layer2::Pool;
use svcnet_api::types::ObjectKey;
use svcnet_api::wellknown::NAMESPACE_METALLB;
use svcnet_runtime::Index;
use svcnet_runtime::feature::{Problem, ProblemId};

use super::view::{Configuration, Configured, Kind};
use crate::view::{Node, NodeFault, Service, ServingEndpoints, View};

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Desired {
    /// By name of the BGPPeer.
    pub(super) sessions: BTreeMap<String, Session>,
    /// For each address that a BGPAdvertisement selects: the peers that get it from this node, or why none does.
    pub(super) addresses: BTreeMap<IpAddr, Result<BTreeSet<String>, &'static str>>,
    /// The addresses of this node.
    pub(super) own: Vec<IpAddr>,
    pub(super) problems: Vec<Problem>,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Session {
    pub(super) peer: Peer,
    pub(super) routes: BTreeMap<IpNet, Route>,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Route {
    pub(super) attributes: Attributes,
    /// Whether only the ingress serves the prefix.
    pub(super) needs_ingress: bool,
}

/// A valid advertisement whose communities are known.
struct Usable<'a> {
    key: &'a ObjectKey,
    advertisement: &'a Advertisement,
    attributes: Attributes,
}

impl Desired {
    /// `class` is the `loadBalancerClass` of the Services to advertise.
    pub(crate) fn new(view: &View, bgp: &Configuration, class: Option<&str>) -> Self {
        let mut desired = Self::default();
        let is_used = !bgp.peers.is_empty() || !bgp.advertisements.is_empty();
        let Some(node) = view.own_node().filter(|_| is_used) else {
            return desired;
        };
        desired.own.clone_from(&node.addresses);
        desired.add_errors(Kind::Peer, &bgp.peers);
        desired.add_errors(Kind::Advertisement, &bgp.advertisements);
        desired.add_errors(Kind::Community, &bgp.communities);
        desired.add_sessions(bgp, node);

        let advertisements = desired.usable(bgp);
        let reach = view.reach();
        for (key, service) in view
            .services
            .iter()
            .filter(|(_, service)| service.class.as_deref() == class)
        {
            for &address in &service.addresses {
                let Some(pool) = Pool::of(view.pools.iter().map(|(_, pool)| pool), address) else {
                    continue;
                };
                let selecting = advertisements
                    .iter()
                    .filter(|one| one.advertisement.selects(pool, &service.labels));
                let mut selecting: Vec<&Usable<'_>> = selecting.collect();
                if selecting.is_empty() {
                    continue;
                }

                let reach = reach.get(&(key.namespace.as_str(), key.name.as_str(), address.is_ipv6()));
                selecting.retain(|one| one.advertisement.selects_node(&node.labels));
                let outcome = match obstacle(node, service, reach.copied().unwrap_or_default()) {
                    Some(obstacle) => Err(obstacle),
                    None if selecting.is_empty() => Err("its BGPAdvertisements select other nodes"),
                    None => desired.add_routes((address, pool), &selecting, service.is_ingress),
                };
                // One of the Services that share an address is enough.
                if !matches!(desired.addresses.get(&address), Some(Ok(_))) {
                    desired.addresses.insert(address, outcome);
                }
            }
        }
        desired
    }

    fn add_problem(&mut self, kind: Kind, key: &ObjectKey, text: &str) {
        let kind = kind.resource().kind;
        let remedy = format!(
            "kubectl -n {} edit {} {}",
            key.namespace,
            kind.to_lowercase(),
            key.name
        );
        let cause = format!("{kind} {key}: {text}");
        let problem = Problem::new(
            ProblemId::BgpMisconfigured,
            (kind, &key.to_string()),
            cause,
            &remedy,
        );
        if !self.problems.contains(&problem) {
            self.problems.push(problem);
        }
    }

    fn add_errors<T>(&mut self, kind: Kind, index: &Index<Configured<T>>) {
        for (key, Configured { valid, error }) in index.iter() {
            let Some(error) = error else { continue };
            let effect = if valid.is_some() {
                "its last valid state stays in effect"
            } else {
                "it has no effect"
            };
            self.add_problem(kind, key, &format!("{error}; {effect}"));
        }
    }

    fn add_sessions(&mut self, bgp: &Configuration, node: &Node) {
        for (key, peer) in bgp.peers.iter() {
            let Some(peer) = peer.valid.as_ref().filter(|peer| peer.selects_node(&node.labels)) else {
                continue;
            };
            let is_same = |other: &Peer| (other.address, other.source) == (peer.address, peer.source);
            if let Some((other, _)) = self.sessions.iter().find(|(_, session)| is_same(&session.peer)) {
                let text = format!(
                    "has no effect on nodes that {other} selects too, because both have the same addresses"
                );
                self.add_problem(Kind::Peer, key, &text);
                continue;
            }

            let cidrs = bgp
                .pod_cidrs
                .iter()
                .filter(|cidr| peer.advertises_pod_network && peer.carries(cidr.addr()));
            let route = Route {
                attributes: Attributes::default(),
                needs_ingress: false,
            };
            let session = Session {
                peer: peer.session_settings(),
                routes: cidrs.map(|cidr| (*cidr, route.clone())).collect(),
            };
            self.sessions.insert(key.name.clone(), session);
        }
    }

    /// An advertisement with an unknown community is not used: the community may restrict propagation.
    fn usable<'a>(&mut self, bgp: &'a Configuration) -> Vec<Usable<'a>> {
        let mut usable = Vec::new();
        for (key, advertisement) in bgp.advertisements.iter() {
            let Some(advertisement) = &advertisement.valid else {
                continue;
            };
            for name in advertisement.peers() {
                if bgp.peers.get(&ObjectKey::new(NAMESPACE_METALLB, name)).is_none() {
                    self.add_problem(
                        Kind::Advertisement,
                        key,
                        &format!("spec.peers: there is no BGPPeer {name:?}"),
                    );
                }
            }

            let communities = advertisement.communities.iter().map(|community| match community {
                CommunityRef::Value(value) => Ok(*value),
                CommunityRef::Alias(name) => bgp.aliases.get(name).copied().ok_or(name),
            });
            match communities.collect() {
                Ok(communities) => {
                    let mut attributes = Attributes::default();
                    (attributes.local_preference, attributes.communities) =
                        (advertisement.local_preference, communities);
                    usable.push(Usable {
                        key,
                        advertisement,
                        attributes,
                    });
                }
                Err(name) => {
                    let text = format!("spec.communities: no Community defines {name:?}; it has no effect");
                    self.add_problem(Kind::Advertisement, key, &text);
                }
            }
        }
        usable
    }

    /// Returns the peers that get a route.
    fn add_routes(
        &mut self,
        (address, pool): (IpAddr, &Pool),
        advertisements: &[&Usable<'_>],
        needs_ingress: bool,
    ) -> Result<BTreeSet<String>, &'static str> {
        let mut peers = BTreeSet::new();
        for Usable {
            key,
            advertisement,
            attributes,
        } in advertisements
        {
            let prefix = advertisement.prefix(address, pool).unwrap_or_else(|aggregate| {
                let text = format!(
                    "the aggregate {aggregate} exceeds the pool, so its addresses are advertised one by one"
                );
                self.add_problem(Kind::Advertisement, key, &text);
                address.into()
            });

            for (name, session) in &mut self.sessions {
                let is_listed = advertisement.peers().is_empty() || advertisement.peers().contains(name);
                if !is_listed || !session.peer.carries(address) {
                    continue;
                }
                let route = session.routes.entry(prefix).or_insert_with(|| Route {
                    attributes: Attributes::default(),
                    needs_ingress,
                });
                route.needs_ingress &= needs_ingress;
                route.attributes.communities.extend(&attributes.communities);
                route.attributes.local_preference =
                    route.attributes.local_preference.max(attributes.local_preference);
                peers.insert(name.clone());
            }
        }
        if peers.is_empty() {
            return Err("no BGPPeer of its advertisements selects this node and carries its address family");
        }
        Ok(peers)
    }
}

/// Why clients should not use this node. As in MetalLB, only a failed pod network counts among the Node's
/// conditions: a node that has merely lost the API server keeps forwarding.
fn obstacle(node: &Node, service: &Service, reach: ServingEndpoints) -> Option<&'static str> {
    if node.is_excluded() {
        Some("this node is excluded from external load balancers by its label")
    } else if !reach.anywhere {
        Some("its Service has no ready endpoint")
    } else if service.local && !reach.here {
        Some("externalTrafficPolicy is Local and this node has no ready endpoint")
    } else if node.health.fault == Some(NodeFault::PodNetwork) {
        Some("this node's pod network is not ready")
    } else {
        None
    }
}

#[cfg(test)]
#[path = "desired_tests.rs"]
mod tests;
