//! Computes this node's BGP sessions and the routes of each, without I/O.
//!
//! There is no election: every node that can serve an address advertises it, and the router balances.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use svcnet_model::metallb::bgp::{AS_TRANS, Advertisement, Attributes, CommunityRef, Peer, RemoteAsn};
use svcnet_model::metallb::layer2::Pool;
use svcnet_model::types::ObjectKey;
use svcnet_model::wellknown::NAMESPACE_METALLB;
use svcnet_runtime::Index;
use svcnet_runtime::feature::{Problem, ProblemId};

use super::reason::NotAdvertised;
use super::rules::Attracted;
use super::view::{ConfigEntry, Configuration, Kind};
use crate::view::{Node, NodeFault, Service, ServingEndpoints, View};

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Desired {
    /// The sessions, by the name of their BGPPeer.
    pub(super) sessions: BTreeMap<String, Session>,
    /// The addresses that a BGPAdvertisement selects.
    pub(super) addresses: BTreeMap<IpAddr, Address>,
    /// The addresses of this node.
    pub(super) own: Vec<IpAddr>,
    advertisements: Vec<ResolvedAdvertisement>,
    /// The number of addresses that share each source. An aggregate is advertised while it has any.
    sources: BTreeMap<Source, usize>,
    /// The number of addresses in each oversized aggregate.
    oversized: BTreeMap<OversizedAggregate, usize>,
    /// The problems that do not depend on Services.
    invalid: Vec<Problem>,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Session {
    pub(super) peer: Peer,
    pod_cidrs: Vec<IpNet>,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Address {
    /// The peers that get the address from this node, or why none does.
    pub(super) peers: Result<BTreeSet<String>, NotAdvertised>,
    sources: BTreeSet<Source>,
    oversized: BTreeSet<OversizedAggregate>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Route {
    pub(super) attributes: Attributes,
    /// Whether only the ingress serves the prefix.
    pub(super) needs_ingress: bool,
}

/// A reason to advertise a prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Source {
    prefix: IpNet,
    /// An index into [`Desired::advertisements`].
    advertisement: usize,
    needs_ingress: bool,
}

/// An aggregate that exceeds its pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct OversizedAggregate {
    /// An index into [`Desired::advertisements`].
    advertisement: usize,
    prefix: IpNet,
}

/// A valid advertisement whose communities are known.
#[derive(Debug, Clone, PartialEq)]
struct ResolvedAdvertisement {
    key: ObjectKey,
    advertisement: Advertisement,
    attributes: Attributes,
}

impl Desired {
    /// `class` is the `loadBalancerClass` of the Services to advertise.
    pub(super) fn new(view: &View, bgp: &Configuration, class: Option<&str>) -> Self {
        let mut desired = Self::default();
        if bgp.peers.is_empty() && bgp.advertisements.is_empty() {
            return desired;
        }

        let Some(node) = view.own_node() else {
            return desired;
        };

        desired.own.clone_from(&node.addresses);
        desired.add_errors(Kind::Peer, &bgp.peers);
        desired.add_errors(Kind::Advertisement, &bgp.advertisements);
        desired.add_errors(Kind::Community, &bgp.communities);
        desired.add_sessions(bgp, node);
        desired.advertisements = desired.resolve_advertisements(bgp);

        let addresses: BTreeSet<IpAddr> = view
            .services
            .iter()
            .flat_map(|(_, service)| &service.addresses)
            .copied()
            .collect();
        for address in addresses {
            desired.update(view, class, address);
        }

        desired
    }

    /// Recomputes one address. Returns the prefixes whose routes may differ, or `None` if nothing has
    /// changed.
    pub(super) fn update(&mut self, view: &View, class: Option<&str>, address: IpAddr) -> Option<Vec<IpNet>> {
        let new = self.address(view, class, address);
        if self.addresses.get(&address) == new.as_ref() {
            return None;
        }

        let mut prefixes = Vec::new();
        if let Some(old) = self.addresses.remove(&address) {
            prefixes.extend(old.sources.iter().map(|source| source.prefix));
            subtract(&mut self.sources, &old.sources);
            subtract(&mut self.oversized, &old.oversized);
        }

        if let Some(new) = new {
            prefixes.extend(new.sources.iter().map(|source| source.prefix));
            add(&mut self.sources, &new.sources);
            add(&mut self.oversized, &new.oversized);
            self.addresses.insert(address, new);
        }

        Some(prefixes)
    }

    pub(super) fn source_count(&self) -> usize {
        self.sources.len()
    }

    /// The prefixes for which the session `name` may have a [route](Self::route), some of them repeatedly.
    pub(super) fn prefixes(&self, name: &str) -> impl Iterator<Item = IpNet> {
        let pod_cidrs = self
            .sessions
            .get(name)
            .into_iter()
            .flat_map(|session| &session.pod_cidrs);
        pod_cidrs
            .copied()
            .chain(self.sources.keys().map(|source| source.prefix))
    }

    /// The route of the session `name` to a prefix, which combines the attributes of all its advertisements.
    pub(super) fn route(&self, name: &str, prefix: IpNet) -> Option<Route> {
        let session = self.sessions.get(name)?;
        let mut combined = None;
        if session.pod_cidrs.contains(&prefix) {
            combined = Some(Route::default());
        }

        let first = Source {
            prefix,
            advertisement: 0,
            needs_ingress: false,
        };
        let sources = self
            .sources
            .range(first..)
            .map(|(source, _)| source)
            .take_while(|source| source.prefix == prefix);

        for source in sources {
            let resolved = &self.advertisements[source.advertisement];
            if !resolved.applies_to(name, session, prefix.addr()) {
                continue;
            }

            let route = combined.get_or_insert_with(|| Route {
                attributes: Attributes::default(),
                needs_ingress: true,
            });
            route.needs_ingress &= source.needs_ingress;

            let attributes = &mut route.attributes;
            attributes.communities.extend(&resolved.attributes.communities);
            attributes.local_preference = attributes
                .local_preference
                .max(resolved.attributes.local_preference);
        }

        combined
    }

    /// The destinations for which routers send packets to this node.
    pub(super) fn attracted(&self) -> Attracted {
        let mut addresses = BTreeSet::new();
        let mut aggregates = BTreeSet::new();
        for (address, state) in &self.addresses {
            if state.peers.is_err() {
                continue;
            }

            addresses.insert(*address);
            for source in &state.sources {
                if source.prefix != IpNet::from(*address) {
                    aggregates.insert(source.prefix);
                }
            }
        }

        Attracted {
            addresses,
            aggregates: IpNet::aggregate(&Vec::from_iter(aggregates)),
            exits: BTreeSet::new(),
        }
    }

    pub(super) fn problems(&self) -> Vec<Problem> {
        let mut problems = self.invalid.clone();
        for oversized in self.oversized.keys() {
            let aggregate = oversized.prefix;
            let text = format!(
                "the aggregate {aggregate} exceeds the pool, so its addresses are advertised one by one"
            );
            problems.push(problem(
                Kind::Advertisement,
                &self.advertisements[oversized.advertisement].key,
                &text,
            ));
        }

        problems
    }

    /// Returns `None` if no advertisement selects the address.
    fn address(&self, view: &View, class: Option<&str>, address: IpAddr) -> Option<Address> {
        if self.advertisements.is_empty() {
            return None;
        }

        let node = view.own_node()?;
        let pool = Pool::of(view.pools.iter().map(|(_, pool)| pool), address)?;

        let mut peers = None;
        let mut sources = BTreeSet::new();
        let mut oversized = BTreeSet::new();
        for (key, service) in view.services_of(address) {
            let mut selecting: Vec<(usize, &ResolvedAdvertisement)> =
                self.advertisements.iter().enumerate().collect();
            selecting.retain(|(_, resolved)| resolved.advertisement.selects(pool, &service.labels));
            if service.class.as_deref() != class || selecting.is_empty() {
                continue;
            }

            selecting.retain(|(_, resolved)| resolved.advertisement.selects_node(&node.labels));
            let outcome = match ineligibility(node, service, view.serving_endpoints(key, address)) {
                Some(ineligibility) => Err(ineligibility),
                None if selecting.is_empty() => Err(NotAdvertised::NodeSelector),
                None => {
                    for &(index, resolved) in &selecting {
                        let prefix = match resolved.advertisement.prefix(address, pool) {
                            Ok(prefix) => prefix,
                            Err(aggregate) => {
                                oversized.insert(OversizedAggregate {
                                    advertisement: index,
                                    prefix: aggregate,
                                });
                                address.into()
                            }
                        };

                        sources.insert(Source {
                            prefix,
                            advertisement: index,
                            needs_ingress: service.is_ingress,
                        });
                    }

                    self.peers(address, &selecting)
                }
            };

            // One of the Services that share an address is enough.
            if !matches!(peers, Some(Ok(_))) {
                peers = Some(outcome);
            }
        }

        Some(Address {
            peers: peers?,
            sources,
            oversized,
        })
    }

    /// The peers to which these advertisements send an address.
    fn peers(
        &self,
        address: IpAddr,
        advertisements: &[(usize, &ResolvedAdvertisement)],
    ) -> Result<BTreeSet<String>, NotAdvertised> {
        let mut peers = BTreeSet::new();
        for (name, session) in &self.sessions {
            if advertisements
                .iter()
                .any(|(_, resolved)| resolved.applies_to(name, session, address))
            {
                peers.insert(name.clone());
            }
        }

        if peers.is_empty() {
            return Err(NotAdvertised::NoPeer);
        }
        Ok(peers)
    }

    fn add_problem(&mut self, kind: Kind, key: &ObjectKey, text: &str) {
        let problem = problem(kind, key, text);
        if !self.invalid.contains(&problem) {
            self.invalid.push(problem);
        }
    }

    fn add_errors<T>(&mut self, kind: Kind, index: &Index<ConfigEntry<T>>) {
        for (key, ConfigEntry { valid, error }) in index.iter() {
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
            let Some(peer) = &peer.valid else { continue };
            if !peer.selects_node(&node.labels) {
                continue;
            }

            let duplicate = self.sessions.iter().find(|(_, session)| {
                session.peer.address == peer.address && session.peer.source == peer.source
            });
            if let Some((other, _)) = duplicate {
                let text = format!(
                    "has no effect on nodes that {other} selects too, because both have the same addresses"
                );
                self.add_problem(Kind::Peer, key, &text);
                continue;
            }

            let as_trans = u32::from(AS_TRANS);
            if peer.local_asn == as_trans || peer.remote_asn == RemoteAsn::Exactly(as_trans) {
                let text = format!("the AS number {AS_TRANS} is reserved, and routers may refuse it");
                let mut warning = problem(Kind::Peer, key, &text);
                warning.id = ProblemId::BgpAsnReserved;
                self.invalid.push(warning);
            }

            let mut pod_cidrs: Vec<IpNet> = Vec::new();
            if peer.advertises_pod_network {
                pod_cidrs.clone_from(&bgp.pod_cidrs);
                pod_cidrs.retain(|cidr| peer.carries(cidr.addr()));
            }

            let session = Session {
                peer: peer.session_settings(),
                pod_cidrs,
            };
            self.sessions.insert(key.name.clone(), session);
        }
    }

    /// An advertisement with an unknown community is not used: the community may restrict propagation.
    fn resolve_advertisements(&mut self, bgp: &Configuration) -> Vec<ResolvedAdvertisement> {
        let mut resolved = Vec::new();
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
                    attributes.local_preference = advertisement.local_preference;
                    attributes.communities = communities;

                    resolved.push(ResolvedAdvertisement {
                        key: key.clone(),
                        advertisement: advertisement.clone(),
                        attributes,
                    });
                }
                Err(name) => {
                    let text = format!("spec.communities: no Community defines {name:?}; it has no effect");
                    self.add_problem(Kind::Advertisement, key, &text);
                }
            }
        }

        resolved
    }
}

impl ResolvedAdvertisement {
    /// Whether the advertisement sends an address to the session `name`.
    fn applies_to(&self, name: &str, session: &Session, address: IpAddr) -> bool {
        let peers = self.advertisement.peers();
        let is_listed = peers.is_empty() || peers.iter().any(|peer| peer == name);
        is_listed && session.peer.carries(address)
    }
}

fn add<K: Ord + Copy>(counts: &mut BTreeMap<K, usize>, keys: &BTreeSet<K>) {
    for key in keys {
        *counts.entry(*key).or_default() += 1;
    }
}

fn subtract<K: Ord>(counts: &mut BTreeMap<K, usize>, keys: &BTreeSet<K>) {
    for key in keys {
        match counts.get_mut(key) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                counts.remove(key);
            }
        }
    }
}

fn problem(kind: Kind, key: &ObjectKey, text: &str) -> Problem {
    let kind = kind.resource().kind;
    let remedy = format!(
        "kubectl -n {} edit {} {}",
        key.namespace,
        kind.to_lowercase(),
        key.name
    );
    let cause = format!("{kind} {key}: {text}");
    Problem::new(
        ProblemId::BgpMisconfigured,
        (kind, &key.to_string()),
        cause,
        &remedy,
    )
}

/// Why clients should not use this node. As in MetalLB, only a failed pod network counts among the Node's
/// conditions: a node that has merely lost the API server keeps forwarding.
fn ineligibility(node: &Node, service: &Service, endpoints: ServingEndpoints) -> Option<NotAdvertised> {
    if node.is_excluded() {
        Some(NotAdvertised::Excluded)
    } else if !endpoints.has_any {
        Some(NotAdvertised::NoReadyEndpoint)
    } else if service.local && !endpoints.has_local {
        Some(NotAdvertised::NoLocalEndpoint)
    } else if node.health.fault == Some(NodeFault::PodNetwork) {
        Some(NotAdvertised::PodNetworkNotReady)
    } else {
        None
    }
}

#[cfg(test)]
#[path = "desired_tests.rs"]
mod tests;
