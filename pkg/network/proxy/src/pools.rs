//! The endpoints of a Service port for each traffic policy, like kube-proxy's `CategorizeEndpoints`.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use svcnet_netlink::nft::Family;

use crate::model::{Action, Endpoint};
use crate::view::{NodeFacts, NodeHint, ServicePort, Slice, SliceEndpoint};
use crate::weights::Weights;

pub(crate) struct Pools {
    /// The endpoints for policy `Cluster`.
    cluster: Vec<Endpoint>,
    /// The endpoints for policy `Local`.
    local: Vec<Endpoint>,
    /// All serving endpoints, including those that get no new connections.
    serving: Vec<Endpoint>,
    /// Whether any endpoint is ready. If not, terminating endpoints that still serve are used instead.
    has_ready: bool,
    /// Whether a local endpoint is ready.
    has_ready_local: bool,
}

/// An endpoint that accepts new connections.
struct Candidate<'a> {
    slice: &'a SliceEndpoint,
    ready: bool,
    local: bool,
    serving_terminating: bool,
    weight: u16,
}

impl Candidate<'_> {
    fn endpoint(&self, at: SocketAddr) -> Endpoint {
        Endpoint {
            at,
            local: self.local,
            weight: self.weight,
        }
    }
}

type Candidates<'a> = BTreeMap<SocketAddr, Candidate<'a>>;

impl Pools {
    pub(crate) fn new<'a>(
        family: Family,
        port: &ServicePort,
        slices: impl Iterator<Item = &'a Slice>,
        weights: Option<&Weights>,
        node: &NodeFacts,
    ) -> Self {
        let mut all = candidates(family, port, slices);
        let serving = all.iter().map(|(at, c)| c.endpoint(*at)).collect();

        if let Some(weights) = weights {
            let weights = weights.of_port(&port.name);
            for (at, candidate) in &mut all {
                let slice = candidate.slice;
                candidate.weight = weights.of_socket(*at).unwrap_or_else(|| {
                    weights.of(
                        slice.pod.as_deref(),
                        &slice.ip.to_string(),
                        slice.node.as_deref(),
                        slice.zone.as_deref(),
                    )
                });
            }
            // An endpoint of weight zero counts as missing, so that others replace it by the usual rules.
            all.retain(|_, candidate| candidate.weight > 0);
        }

        let filter = TopologyFilter::by_hints(&all, node.zone.as_deref());
        Self {
            has_ready: all.values().any(|candidate| candidate.ready),
            has_ready_local: all.values().any(|candidate| candidate.ready && candidate.local),
            cluster: usable_endpoints(&all, |_| true, filter),
            local: usable_endpoints(&all, |candidate| candidate.local, TopologyFilter::Anywhere),
            serving,
        }
    }

    /// The action for policy `Cluster`.
    pub(crate) fn cluster(&self) -> Action {
        if self.cluster.is_empty() {
            Action::Reject
        } else {
            Action::Balance(self.cluster.clone())
        }
    }

    /// The action for policy `Local`.
    pub(crate) fn local(&self) -> Action {
        if !self.local.is_empty() {
            Action::Balance(self.local.clone())
        } else if self.cluster.is_empty() {
            Action::Reject
        } else {
            Action::Drop
        }
    }

    /// Whether other nodes have better endpoints: this node has none, or only a terminating one, which may
    /// refuse connections at any moment.
    pub(crate) fn prefers_remote_endpoints(&self) -> bool {
        !self.has_ready_local && !self.cluster.is_empty() && (self.has_ready || self.local.is_empty())
    }

    /// Endpoints that get no new connections from these actions but may keep existing ones. If policy `Local`
    /// applies to all clients, endpoints on other nodes may not.
    pub(crate) fn draining(
        &self,
        action: &Action,
        outside: Option<&Action>,
        is_local_only: bool,
    ) -> Box<[Endpoint]> {
        let outside = outside.map_or(&[][..], Action::endpoints);
        let active = action.endpoints().iter().chain(outside);

        self.serving
            .iter()
            .filter(|endpoint| endpoint.local || !is_local_only)
            .filter(|endpoint| !active.clone().any(|other| other.at == endpoint.at))
            .copied()
            .collect()
    }
}

/// Collects the endpoints of a port. Two slices may briefly list the same endpoint, which is ready if either
/// says so.
fn candidates<'a>(
    family: Family,
    port: &ServicePort,
    slices: impl Iterator<Item = &'a Slice>,
) -> Candidates<'a> {
    let mut all = Candidates::new();
    for slice in slices {
        let Some((_, _, number)) = slice
            .ports
            .iter()
            .find(|(name, protocol, _)| **name == *port.name && *protocol == port.protocol)
        else {
            continue;
        };

        for endpoint in slice.endpoints.iter().filter(|e| Family::of(e.ip) == family) {
            let new = Candidate {
                slice: endpoint,
                ready: endpoint.ready,
                local: endpoint.local,
                serving_terminating: endpoint.serving_terminating,
                weight: 1,
            };
            let candidate = all.entry(SocketAddr::new(endpoint.ip, *number)).or_insert(new);
            candidate.ready |= endpoint.ready;
            candidate.local |= endpoint.local;
            candidate.serving_terminating |= endpoint.serving_terminating;
        }
    }

    all
}

/// The ready endpoints that the topology allows or, if there are none, all terminating endpoints that still
/// serve (KEP-1669).
fn usable_endpoints(
    all: &Candidates<'_>,
    is_eligible: impl Fn(&Candidate<'_>) -> bool,
    topology: TopologyFilter<'_>,
) -> Vec<Endpoint> {
    let eligible = all.iter().filter(|(_, candidate)| is_eligible(candidate));
    let ready: Vec<Endpoint> = eligible
        .clone()
        .filter(|(_, candidate)| candidate.ready && topology.allows(candidate.slice))
        .map(|(at, candidate)| candidate.endpoint(*at))
        .collect();
    if !ready.is_empty() {
        return ready;
    }

    eligible
        .filter(|(_, candidate)| candidate.serving_terminating)
        .map(|(at, candidate)| candidate.endpoint(*at))
        .collect()
}

/// The endpoints that topology hints allow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TopologyFilter<'a> {
    Anywhere,
    ThisNode,
    Zone(&'a str),
}

impl<'a> TopologyFilter<'a> {
    /// Hints apply only if every ready endpoint has one and one of them is for this node or zone. Otherwise
    /// the few endpoints with a hint would get all the traffic.
    fn by_hints(all: &Candidates<'_>, zone: Option<&'a str>) -> Self {
        let ready = all.values().filter(|c| c.ready).map(|c| c.slice);

        let all_have_node_hints = ready.clone().all(|e| e.for_nodes != NodeHint::None);
        if all_have_node_hints && ready.clone().any(|e| e.for_nodes == NodeHint::Here) {
            return Self::ThisNode;
        }

        let all_have_zone_hints = ready.clone().all(|e| !e.for_zones.is_empty());
        match zone {
            Some(zone) if all_have_zone_hints && ready.clone().any(|e| Self::Zone(zone).allows(e)) => {
                Self::Zone(zone)
            }
            _ => Self::Anywhere,
        }
    }

    fn allows(self, endpoint: &SliceEndpoint) -> bool {
        match self {
            Self::Anywhere => true,
            Self::ThisNode => endpoint.for_nodes == NodeHint::Here,
            Self::Zone(zone) => endpoint.for_zones.iter().any(|name| **name == *zone),
        }
    }
}
