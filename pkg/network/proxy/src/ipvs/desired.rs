//! Converts frontends to IPVS virtual services.
//!
//! A frontend at an address is one virtual service, and a node port one for each address of the node. All
//! clients share the destinations of a virtual service, so policy `Local` works as in kube-proxy: if there
//! are local endpoints, all clients use them. Otherwise pods and this node use the others, and a rule of our
//! table drops connections from outside the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use svcnet_netlink::ipvs::{Flags, Persistence, Virtual};
use svcnet_netlink::nft::{Concat, Family, Fields};

use super::schedule::{self, MissingSchedulers};
use crate::model::{Action, Endpoint, Frontend, FrontendKey, Masquerade, Protocol};
use crate::nftables::elements::{self, FrontendKind, Key, List};

/// An element of our tables.
pub type ElementKey = elements::ElementKey<Virtual>;

impl Key for Virtual {
    fn family(self) -> Family {
        Family::of(self.ip)
    }

    fn kind(self) -> FrontendKind {
        FrontendKind::Address
    }

    fn concat(self) -> Concat {
        Concat::new().ip(self.ip).proto(self.protocol).port(self.port)
    }

    fn read(fields: &mut Fields<'_>, family: Family, _kind: FrontendKind) -> Option<Self> {
        Some(Self {
            ip: fields.ip(family == Family::Ip6)?,
            protocol: fields.proto()?,
            port: fields.port()?,
        })
    }
}

/// The host's state that the virtual services depend on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Host {
    /// The node addresses that serve node ports.
    pub node_ports_on: BTreeSet<IpAddr>,
    /// Addresses on other links. They must not also be added to our link.
    pub addresses: BTreeSet<IpAddr>,
    /// The addresses of the Node object.
    pub node: BTreeSet<IpAddr>,
    pub lacking: MissingSchedulers,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DesiredService {
    /// `namespace/service:port`.
    pub name: Arc<str>,
    pub scheduler: &'static str,
    pub flags: Flags,
    pub persistence: Option<Persistence>,
    /// Weight of each endpoint. With weight zero it keeps its connections and gets no new ones.
    pub destinations: BTreeMap<SocketAddr, u32>,
    /// Whether a removed endpoint keeps its connections until they close. UDP has no connections, and an SCTP
    /// client would reconnect to the removed endpoint ([`Protocol::outlives_endpoints`]).
    pub drains: bool,
    /// Whether the address belongs on our link.
    pub bound: bool,
    pub element_keys: BTreeSet<ElementKey>,
}

/// The frontend of a virtual service. A frontend at that address takes precedence over a node port.
pub(crate) fn frontend_of(
    at: Virtual,
    host: &Host,
    exists: impl Fn(&FrontendKey) -> bool,
) -> Option<FrontendKey> {
    let protocol = Protocol::from_number(at.protocol)?;
    FrontendKey::find(SocketAddr::new(at.ip, at.port), protocol, exists, |ip| {
        host.node_ports_on.contains(&ip)
    })
}

pub(crate) fn virtuals(key: FrontendKey, host: &Host) -> Vec<Virtual> {
    let protocol = key.protocol().number();
    let port = key.port();

    match key {
        FrontendKey::Address { ip, .. } => vec![Virtual { ip, protocol, port }],
        FrontendKey::NodePort { family, .. } => host
            .node_ports_on
            .iter()
            .filter(|ip| Family::of(**ip) == family)
            .map(|&ip| Virtual { ip, protocol, port })
            .collect(),
    }
}

pub(crate) fn desired_service(at: Virtual, frontend: &Frontend, host: &Host) -> DesiredService {
    let endpoints = endpoints(frontend);
    let scheduler = schedule::nearest(frontend.scheduler, endpoints, &host.lacking);
    let can_drain = schedule::can_drain(scheduler);

    // If an endpoint is in both lists, the later entry applies.
    let mut destinations = BTreeMap::new();
    if can_drain {
        for endpoint in &frontend.draining {
            destinations.insert(endpoint.at, 0);
        }
    }
    for endpoint in endpoints {
        if can_drain || endpoint.weight > 0 {
            destinations.insert(endpoint.at, u32::from(endpoint.weight));
        }
    }

    let prefix = if at.ip.is_ipv4() { 32 } else { 128 };
    let bound = matches!(frontend.key, FrontendKey::Address { .. }) && !host.addresses.contains(&at.ip);
    DesiredService {
        name: frontend.name.clone(),
        scheduler: scheduler.name(),
        flags: schedule::flags(scheduler),
        persistence: frontend
            .affinity_seconds
            .map(|seconds| Persistence { seconds, prefix }),
        destinations,
        drains: can_drain && !frontend.key.protocol().outlives_endpoints(),
        bound,
        element_keys: element_keys(at, frontend, endpoints, bound, host),
    }
}

/// The endpoints for all clients.
fn endpoints(frontend: &Frontend) -> &[Endpoint] {
    let outside = frontend.outside.as_ref().map_or(&[][..], Action::endpoints);
    if outside.is_empty() {
        frontend.action.endpoints()
    } else {
        outside
    }
}

fn element_keys(
    at: Virtual,
    frontend: &Frontend,
    endpoints: &[Endpoint],
    bound: bool,
    host: &Host,
) -> BTreeSet<ElementKey> {
    let mut element_keys = BTreeSet::from([ElementKey::Frontend(List::Frontends, at)]);
    if bound {
        element_keys.insert(ElementKey::Bound(at.ip));
    }

    if let Some(sources) = &frontend.sources {
        element_keys.insert(ElementKey::Frontend(List::Restricted, at));
        element_keys.extend(sources.iter().map(|net| ElementKey::Source(at, *net)));

        // The source of a connection to an address on a local link is that address itself.
        let allows_node = host
            .node
            .iter()
            .any(|ip| sources.iter().any(|net| net.contains(ip)));
        if allows_node && !sources.iter().any(|net| net.contains(&at.ip)) {
            element_keys.insert(ElementKey::Source(at, at.ip.into()));
        }
    }

    match (&frontend.action, &frontend.outside) {
        (Action::Reject, _) => {
            element_keys.insert(ElementKey::Frontend(List::Refused, at));
        }
        (Action::Drop, _) => {
            element_keys.insert(ElementKey::Frontend(List::Dropped, at));
        }
        (Action::Balance(_), Some(Action::Reject | Action::Drop)) => {
            element_keys.insert(ElementKey::Frontend(List::DroppedOutside, at));
        }
        (Action::Balance(_), Some(Action::Balance(_)) | None) => {}
    }

    // Connections from this node are always masqueraded, because their source is the service address.
    if frontend.masquerade == Masquerade::AllButPods {
        element_keys.insert(ElementKey::Frontend(List::Masquerade, at));
    }
    for endpoint in endpoints.iter().filter(|endpoint| endpoint.local) {
        element_keys.insert(ElementKey::Hairpin(endpoint.at.ip()));
    }

    element_keys
}

#[cfg(test)]
#[path = "desired_tests.rs"]
mod tests;
