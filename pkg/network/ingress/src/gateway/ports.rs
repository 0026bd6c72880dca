//! Determines the ports on the nodes at which each Gateway is reachable.
//!
//! Each Gateway has a LoadBalancer Service. The Service routes to a port on the nodes that is dedicated to
//! this Gateway, so that a route is never reachable at another Gateway's address. While the Service has no
//! address, the listener's port on the nodes serves the Gateway that holds it, or else the oldest one.
//! Gateways without a Service share the address and the ports of the ingress. These are Gateways created
//! under earlier releases, and Gateways that request the address of the ingress.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fmt;
use std::ops::Range;

use svcnet_model::forwarded_port::ForwardedPort;
use svcnet_model::ingress_names::entrance_service;
use svcnet_model::types::{ObjectKey, Protocol as Transport};

use super::attach::{Attachments, GatewayListener};
use super::challenge_port::{self, CHALLENGE_PORT};
use super::forwards::{Forward, of_config_maps};
use crate::routing::entry_point::EntryPoint;
use crate::view::gateway::{Gateway, Listener, Object, Protocol};
use crate::view::{PortRef, Service, View};
use crate::{CONTROLLER, NAMESPACE};

/// The range from which Gateways get their dedicated ports on the nodes.
pub const PORTS: Range<u16> = 11_000..12_000;
/// The ports of the ingress.
pub const SHARED: [i64; 2] = [80, 443];
/// The target ports of the ingress Service.
const INGRESS_TARGET_PORTS: [u16; 2] = [10_080, 10_443];
/// The default of `--service-node-port-range`.
const NODE_PORTS: Range<u16> = 30_000..32_768;

#[derive(Debug, Default)]
pub struct GatewayPorts<'v> {
    /// The entry points of each listener port, by Gateway.
    listener_ports: BTreeMap<&'v ObjectKey, Vec<ListenerPort>>,
    /// The first port that each Gateway could not claim on the nodes, with its holder.
    conflicts: BTreeMap<&'v ObjectKey, (u16, Holder<'v>)>,
    /// The holder of each port on the nodes.
    holders: HashMap<(Transport, u16), Holder<'v>>,
    /// The ports on the nodes that the kernel must forward.
    pub forwarded: Vec<ForwardedPort>,
    /// All requests for ports on the nodes, whether granted or not, oldest first.
    requests: Vec<PortRequest<'v>>,
    /// The ports on the nodes that only answer ACME challenges.
    pub(super) challenge_targets: Vec<u16>,
    /// Whether any Service has an external address.
    has_load_balancer: bool,
}

#[derive(Debug)]
struct ListenerPort {
    port: i64,
    entry_points: Vec<EntryPoint>,
}

/// A port that is needed on the nodes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PortRequest<'v> {
    /// `None` for `tcp-services`, `udp-services` and the Gateways at the address of the ingress.
    pub(crate) gateway: Option<&'v ObjectKey>,
    pub(crate) protocol: Transport,
    pub(crate) port: u16,
    pub(crate) usage: PortUse,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PortUse {
    Listener,
    /// Port 80 or 443, on which the ingress listens anyway.
    Shared,
    Forwarded,
}

/// The holder of a port on the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Holder<'v> {
    Gateway(&'v ObjectKey),
    Ingress,
    NodePorts,
}

/// The name of a Gateway's Service.
pub fn service_name(gateway: &str) -> String {
    svcnet_model::ingress_names::service_name(gateway)
}

/// The key of a Gateway's Service.
pub(crate) fn service_key(gateway: &ObjectKey) -> ObjectKey {
    ObjectKey::new(&gateway.namespace, service_name(&gateway.name))
}

/// The label value that identifies a Gateway. The Gateway's name may be too long for a label.
pub fn label_value(gateway: &str) -> String {
    svcnet_model::ingress_names::label_value(gateway)
}

/// The Service of a Gateway, if it exists.
pub fn service<'v>(view: &'v View, gateway: &ObjectKey) -> Option<&'v Service> {
    let service = view.services.get(&service_key(gateway))?;
    if service.gateway.as_ref() == Some(&label_value(&gateway.name)) {
        Some(service)
    } else {
        None
    }
}

/// Whether a Gateway shares the address of the ingress.
pub fn shares_address(view: &View, key: &ObjectKey, gateway: &Object<Gateway>) -> bool {
    gateway.spec.has_address && service(view, key).is_none()
}

/// Whether clients reach a Gateway at the node addresses, because its Service will not get an address.
pub fn uses_nodes(view: &View, service: &Service) -> bool {
    GatewayPorts::new(has_load_balancer(view)).uses_nodes(service)
}

pub(super) fn has_load_balancer(view: &View) -> bool {
    view.services
        .iter()
        .any(|(_, service)| !service.external.is_empty())
}

/// The first listener at each port of a Gateway.
pub(super) fn ports<'a, 'v>(
    attached: &'a Attachments<'v>,
    gateway: &'a ObjectKey,
) -> impl Iterator<Item = &'a GatewayListener<'v>> {
    let mut seen = HashSet::new();
    attached.of(gateway).filter(move |gateway_listener| {
        gateway_listener.has_port() && seen.insert(gateway_listener.listener.socket())
    })
}

/// Gives each port on the nodes to the oldest Gateway that requests it.
pub fn gateway_ports<'v>(view: &'v View, attached: &Attachments<'v>) -> GatewayPorts<'v> {
    assign(view, attached, GatewayPorts::new(has_load_balancer(view)))
}

/// Like [`gateway_ports`], but the current `holders`, as reported by the nodes, keep their ports.
pub(crate) fn gateway_ports_with_holders<'v, 'h>(
    view: &'v View,
    attached: &Attachments<'v>,
    has_load_balancer: bool,
    holders: impl IntoIterator<Item = &'h ForwardedPort>,
) -> GatewayPorts<'v> {
    let by_age = assign(view, attached, GatewayPorts::new(has_load_balancer));
    let holders: BTreeSet<&ForwardedPort> = holders.into_iter().collect();
    if holders.is_empty() {
        return by_age;
    }

    let mut retained = GatewayPorts::new(has_load_balancer);
    for request in by_age.requests {
        let port = ForwardedPort {
            port: request.port,
            protocol: request.protocol,
            service: request.service(),
        };
        if holders.contains(&port) {
            let holder = request.gateway.map_or(Holder::Ingress, Holder::Gateway);
            retained
                .holders
                .entry((port.protocol, port.port))
                .or_insert(holder);
        }
    }
    assign(view, attached, retained)
}

fn assign<'v>(
    view: &'v View,
    attached: &Attachments<'v>,
    mut assigned: GatewayPorts<'v>,
) -> GatewayPorts<'v> {
    let mut gateways: Vec<_> = view
        .gateway
        .own_gateways()
        .map(|(key, gateway)| (!shares_address(view, key, gateway), gateway.created, key))
        .collect();
    gateways.sort();

    // The owner of a Gateway can edit its Service, and must not receive the traffic of an entrance.
    let mut targets = entrance_ports(view);
    assigned.add_config_maps(view);

    for (has_own_address, _, key) in gateways {
        let service = service(view, key);
        let uses_node_addresses = service.is_some_and(|service| assigned.uses_nodes(service));
        for GatewayListener { listener, .. } in ports(attached, key) {
            let (protocol, port) = listener.socket();
            if !listener.is_proxied() {
                if uses_node_addresses && assigned.claim(key, listener) {
                    assigned.forwarded.push(ForwardedPort {
                        port,
                        protocol,
                        service: service_key(key),
                    });
                }
                continue;
            }

            let target = service.and_then(|service| service.target(listener.port));
            let mut entry_points = Vec::new();
            if let Some(target) = target
                && targets.insert(target)
            {
                assigned.request(Some(key), protocol, target, PortUse::Listener);
                entry_points.push(EntryPoint::Gateway(target));
            }

            if !has_own_address {
                assigned.request(None, protocol, port, PortUse::Shared);
                assigned
                    .holders
                    .entry((protocol, port))
                    .or_insert(Holder::Gateway(key));
                entry_points.push(EntryPoint::Ingress);
            } else if uses_node_addresses && assigned.claim(key, listener) {
                let is_shared = SHARED.contains(&listener.port);
                entry_points.push(if is_shared {
                    EntryPoint::Ingress
                } else {
                    EntryPoint::Gateway(port)
                });
            }

            assigned
                .listener_ports
                .entry(key)
                .or_default()
                .push(ListenerPort {
                    port: listener.port,
                    entry_points,
                });
        }
    }

    for (key, gateway) in view.gateway.own_gateways() {
        if challenge_port::is_needed_in_service(view, attached, key, &gateway.spec)
            && let Some(target) = service(view, key).and_then(|service| service.target(CHALLENGE_PORT.into()))
            && targets.insert(target)
        {
            assigned.request(Some(key), Transport::Tcp, target, PortUse::Listener);
            assigned.challenge_targets.push(target);
        }
    }

    assigned
}

/// The ports on the nodes that the Services of entrances route to.
fn entrance_ports(view: &View) -> HashSet<u16> {
    let mut ports = HashSet::new();
    for name in view.entrances() {
        if let Some(service) = view.services.get(&entrance_service(name)) {
            ports.extend(SHARED.into_iter().filter_map(|port| service.target(port)));
        }
    }
    ports
}

impl<'v> GatewayPorts<'v> {
    fn new(has_load_balancer: bool) -> Self {
        Self {
            has_load_balancer,
            ..Self::default()
        }
    }

    /// See [`uses_nodes`].
    pub(super) fn uses_nodes(&self, service: &Service) -> bool {
        service.external.is_empty() && (service.is_refused || !self.has_load_balancer)
    }

    pub fn of(&self, gateway: &ObjectKey, port: i64) -> &[EntryPoint] {
        self.listener_ports
            .get(gateway)
            .into_iter()
            .flatten()
            .find(|listener| listener.port == port)
            .map_or(&[], |listener| listener.entry_points.as_slice())
    }

    /// The port that a Gateway could not claim on the nodes, and its holder.
    pub fn holder(&self, gateway: &ObjectKey) -> Option<(u16, Holder<'v>)> {
        self.conflicts.get(gateway).copied()
    }

    pub(crate) fn requests(&self) -> &[PortRequest<'v>] {
        &self.requests
    }

    fn request(&mut self, gateway: Option<&'v ObjectKey>, protocol: Transport, port: u16, usage: PortUse) {
        self.requests.push(PortRequest {
            gateway,
            protocol,
            port,
            usage,
        });
    }

    /// Whether the listener's Gateway holds the listener's port on the nodes.
    pub(super) fn holds_node_port(&self, gateway_listener: &GatewayListener<'_>) -> bool {
        self.holders.get(&gateway_listener.listener.socket())
            == Some(&Holder::Gateway(gateway_listener.gateway))
    }

    /// Claims the ports of `tcp-services` and `udp-services`.
    fn add_config_maps(&mut self, view: &View) {
        let (forwards, _) = of_config_maps(view);
        let key = ObjectKey::new(NAMESPACE, CONTROLLER);
        if forwards.is_empty() {
            return;
        }
        let service = view.services.get(&key);
        if !service.is_some_and(|service| self.uses_nodes(service)) {
            return;
        }

        for Forward { protocol, port, .. } in forwards {
            if reserved_for(protocol, port).is_some() {
                continue;
            }

            self.request(None, protocol, port, PortUse::Forwarded);
            let holder = *self.holders.entry((protocol, port)).or_insert(Holder::Ingress);
            if holder == Holder::Ingress {
                self.forwarded.push(ForwardedPort {
                    port,
                    protocol,
                    service: key.clone(),
                });
            }
        }
    }

    /// Claims a listener's port on the nodes for its Gateway, unless the port is taken.
    fn claim(&mut self, gateway: &'v ObjectKey, listener: &Listener) -> bool {
        let (protocol, port) = listener.socket();
        let requester = Holder::Gateway(gateway);
        let holder = match reserved_for(protocol, port) {
            Some(holder) if !listener.matches_ingress_port() => holder,
            _ => {
                self.request(Some(gateway), protocol, port, listener.port_use());
                *self.holders.entry((protocol, port)).or_insert(requester)
            }
        };

        if holder != requester {
            self.conflicts.entry(gateway).or_insert((port, holder));
        }
        holder == requester
    }
}

impl PortRequest<'_> {
    /// The Service that represents the requester.
    pub(crate) fn service(&self) -> ObjectKey {
        self.gateway
            .map_or_else(|| ObjectKey::new(NAMESPACE, CONTROLLER), service_key)
    }
}

fn reserved_for(protocol: Transport, port: u16) -> Option<Holder<'static>> {
    let is_ingress_port =
        SHARED.contains(&port.into()) || INGRESS_TARGET_PORTS.contains(&port) || PORTS.contains(&port);
    if NODE_PORTS.contains(&port) {
        Some(Holder::NodePorts)
    } else if protocol == Transport::Tcp && is_ingress_port {
        Some(Holder::Ingress)
    } else {
        None
    }
}

impl fmt::Display for Holder<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Gateway(gateway) => write!(f, "{gateway} claimed it first"),
            Self::Ingress => f.write_str("it is reserved for the ingress"),
            Self::NodePorts => f.write_str("it is reserved for node ports"),
        }
    }
}

impl Listener {
    pub(super) fn socket(&self) -> (Transport, u16) {
        let transport = if self.protocol == Protocol::Udp {
            Transport::Udp
        } else {
            Transport::Tcp
        };
        (transport, u16::try_from(self.port).unwrap_or_default())
    }

    fn port_use(&self) -> PortUse {
        if self.matches_ingress_port() {
            PortUse::Shared
        } else if self.is_proxied() {
            PortUse::Listener
        } else {
            PortUse::Forwarded
        }
    }

    /// Whether the ingress serves the listener's protocol at the listener's port.
    pub(super) fn matches_ingress_port(&self) -> bool {
        matches!(
            (self.protocol, self.port),
            (Protocol::Http, 80) | (Protocol::Https | Protocol::Passthrough | Protocol::Tls, 443)
        )
    }

    /// Whether svcnet accepts the listener's connections. TCP and UDP traffic goes directly to the pods.
    pub fn is_proxied(&self) -> bool {
        matches!(
            self.protocol,
            Protocol::Http | Protocol::Https | Protocol::Passthrough | Protocol::Tls
        )
    }
}

impl Service {
    /// The port on the nodes that a port of a Gateway's Service routes to.
    pub fn target(&self, port: i64) -> Option<u16> {
        let service_port = self
            .ports
            .iter()
            .find(|candidate| candidate.protocol == Transport::Tcp && i64::from(candidate.number) == port)?;
        match service_port.target {
            PortRef::Number(target) => u16::try_from(target).ok().filter(|target| PORTS.contains(target)),
            PortRef::Name(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_services_are_valid_and_distinct() {
        assert_eq!(service_name("web"), "svcnet-gateway-web");

        let dotted = service_name("a.b");
        let long = service_name(&"x".repeat(253));
        assert!(dotted.starts_with("svcnet-gateway-a-b-"));
        assert_ne!(dotted, service_name("a-b"));
        assert_eq!(long.len(), 63);
        assert_eq!(label_value("a.b"), "a.b");
        assert_eq!(label_value(&"x".repeat(253)).len(), 63);
        assert_ne!(long, service_name(&"x".repeat(252)));
    }
}
