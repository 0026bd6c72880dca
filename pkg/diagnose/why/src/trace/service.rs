//! Determines the address and port of a connection to a Service, and the node that translates it.

use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::{Node, Service};
use serde_json::json;
use svcnet_api::forwarded_port::ForwardedPort;
use svcnet_api::metallb::refusal;
use svcnet_api::node_addresses;
use svcnet_api::read::node;
use svcnet_api::read::service::{self, ServicePort};
use svcnet_api::wellknown::LABEL_SERVICE_PROXY_NAME;
use svcnet_proxy::{FrontendKey, Protocol};

use super::target::outside;
use super::{DnsExpected, Origin, Stopped, TraceResult, Tracer};
use crate::args::{PortArg, TargetArg};
use crate::check::Stage;
use crate::cluster::{key, name};
use crate::findings::node_address_remedy;
use crate::names;
use crate::reason::{Reason, reason};

/// The maximum length of a chain of ExternalNames.
const HOPS_MAX: usize = 8;

/// How the client addresses a Service.
#[derive(Debug, Clone)]
pub(super) enum AddressedBy {
    Address(IpAddr),
    /// By name, with an address of the client's family.
    Name,
}

impl Tracer<'_> {
    pub(super) fn service(
        &mut self,
        origin: &Origin,
        ask: &TargetArg,
        service: &Service,
        by: &AddressedBy,
        hops: usize,
    ) -> Result<TraceResult, Stopped> {
        let shown = key(&service.metadata);
        self.facts.service = Some(shown.clone());
        if let Some(leads_to) = service::external_name(service) {
            return self.external_name(origin, ask, &shown, leads_to, hops);
        }
        if service::is_headless(service) {
            return self.headless(origin, ask, service);
        }
        let addresses: Vec<IpAddr> = service::cluster_ips(service).collect();
        if matches!(by, AddressedBy::Name) {
            self.named(service, &addresses);
        }
        if let Some(proxy) = label(service, LABEL_SERVICE_PROXY_NAME) {
            let reason = reason!(
                "OtherProxy",
                {service: shown, proxy},
                "the Service {shown} is assigned to another proxy, {proxy:?}"
            )
            .hint("remove the label service.kubernetes.io/service-proxy-name so that svcnet serves it");
            return Err((Stage::Frontend, reason));
        }
        if addresses.is_empty() {
            let reason = Reason::no_service_address(&shown, "cluster IP yet", "ClusterIp");
            return Err((
                Stage::Frontend,
                reason.hint("kubectl describe svc shows the allocator's Events"),
            ));
        }
        let port = port_of(service, ask).map_err(|reason| (Stage::Frontend, reason))?;
        let (at, node) = self.place(origin, service, port, by)?;
        self.frontend(origin, service, port, at, node)
    }

    /// Adds the name step and the expected DNS response.
    fn named(&mut self, service: &Service, addresses: &[IpAddr]) {
        let (namespace, called) = (
            crate::cluster::namespace(&service.metadata),
            name(&service.metadata),
        );
        let dns = format!("{called}.{namespace}.svc.{}", self.cluster.domain);
        let listed: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        let text = if listed.is_empty() {
            format!("the Service {namespace}/{called}")
        } else {
            format!("the Service {namespace}/{called}: {dns} is {}", listed.join(", "))
        };
        self.ok(Stage::Name, text);
        if !addresses.is_empty() {
            self.dns = Some(DnsExpected {
                name: dns,
                addresses: addresses.to_vec(),
            });
        }
    }

    fn external_name(
        &mut self,
        origin: &Origin,
        ask: &TargetArg,
        shown: &str,
        leads_to: &str,
        hops: usize,
    ) -> Result<TraceResult, Stopped> {
        self.ok(
            Stage::Name,
            format!("the Service {shown} is an ExternalName: DNS resolves it to {leads_to}"),
        );
        let inside = leads_to
            .trim_end_matches('.')
            .ends_with(&format!(".{}", self.cluster.domain));
        if inside && hops < HOPS_MAX {
            let named = names::of_dns(leads_to, &self.cluster.domain).map_err(|why| (Stage::Name, why))?;
            if let Some(named) = named {
                return self.by_dns(origin, ask, leads_to, &named, hops + 1);
            }
        }
        Ok(outside(leads_to))
    }

    /// The address of the connection, and the node that translates it.
    pub(super) fn place(
        &mut self,
        origin: &Origin,
        service: &Service,
        port: ServicePort<'_>,
        by: &AddressedBy,
    ) -> Result<(TargetAddress, Option<String>), Stopped> {
        let own_node = origin.node().map(str::to_string);
        let outside = own_node.is_none();
        let shown = key(&service.metadata);
        let balanced: Vec<IpAddr> = service::load_balancer_ips(service).collect();
        match by {
            AddressedBy::Address(address)
                if outside && service::cluster_ips(service).any(|ip| ip == *address) =>
            {
                Err((
                    Stage::Frontend,
                    Reason::only_inside(&format!("the Service {shown}"), &address.to_string()),
                ))
            }
            AddressedBy::Address(address) if outside && balanced.contains(address) => {
                let node = self.announced(&shown, *address)?;
                Ok((TargetAddress::Address(*address), node))
            }
            AddressedBy::Address(address) => Ok((
                TargetAddress::Address(*address),
                own_node.or_else(|| self.announcer(&shown)),
            )),
            AddressedBy::Name if !outside => {
                let all: Vec<IpAddr> = service::cluster_ips(service).collect();
                let fits = |ip: &&IpAddr| origin.address(ip.is_ipv6()).is_some();
                let address = all.iter().find(fits).or(all.first()).copied();
                Ok((
                    TargetAddress::Address(address.unwrap_or_else(|| IpAddr::from([0, 0, 0, 0]))),
                    own_node,
                ))
            }
            AddressedBy::Name if node_addresses::is_in_use(service) => {
                self.facts.is_node_load_balancer = true;
                self.node_address(service)
            }
            AddressedBy::Name => match (balanced.first(), port.node_port) {
                (Some(address), _) => {
                    let node = self.announced(&shown, *address)?;
                    Ok((TargetAddress::Address(*address), node))
                }
                (None, Some(_)) => {
                    let unassigned = self.cluster.unassigned.get(&shown);
                    if let Some(why) = unassigned.map(|(cause, _)| cause.as_str()).or(refusal(service)) {
                        let text = format!("no LoadBalancer address yet: {why}; its node port is reachable");
                        self.ok(Stage::Frontend, text);
                    }
                    self.any_node(&shown, port)
                }
                (None, None) => {
                    let forwarded = self.forwarding_node(&shown, port);
                    forwarded.ok_or_else(|| (Stage::Frontend, self.outside_reason(service)))
                }
            },
        }
    }

    /// The first address of a Service that uses the nodes' addresses, and its node.
    fn node_address(&self, service: &Service) -> Result<(TargetAddress, Option<String>), Stopped> {
        let published = service::load_balancer_ingress(service).iter();
        let found = published
            .filter_map(|ingress| ingress.ip.as_ref()?.parse().ok())
            .find_map(|address: IpAddr| {
                let node = self
                    .cluster
                    .nodes
                    .iter()
                    .find(|node| node::internal_ips(node).any(|ip| ip == address))?;
                Some((
                    TargetAddress::Address(address),
                    Some(name(&node.metadata).to_string()),
                ))
            });
        found.ok_or_else(|| {
            let why = node_addresses::refusal(service).unwrap_or("no controller has handled it");
            let reason = Reason::no_service_address(
                &key(&service.metadata),
                &format!("node's address: {why}"),
                "LoadBalancer",
            );
            (
                Stage::Frontend,
                reason.hint(node_address_remedy(self.cluster, service)),
            )
        })
    }

    /// The node that announces the address, if known.
    fn announced(&mut self, service: &str, address: IpAddr) -> Result<Option<String>, Stopped> {
        self.facts.announced = Some(address);
        let omitted = self.cluster.unannounced.get(service);
        let Some((_, why)) = omitted.filter(|(omitted, _)| *omitted == address) else {
            let node = self.announcer(service);
            return match node.as_ref().and_then(|node| self.cluster.node_down(node)) {
                // The announcers are queried in that case.
                Some(why) if !self.is_lenient => {
                    Err((Stage::Announce, announcer_down(service, address, node, &why)))
                }
                _ => Ok(node),
            };
        };
        let reason = reason!(
            "NotAnnounced",
            {service, address, why},
            "no node announces {address} of the Service {service}: {why}"
        )
        .hint(
            "an L2Advertisement or a BGPAdvertisement must select it: \
             kubectl -n metallb-system get l2advertisements,bgpadvertisements -o yaml",
        );
        Err((Stage::Announce, reason))
    }

    /// Why a Service has no address for clients outside the cluster.
    fn outside_reason(&self, service: &Service) -> Reason {
        let shown = key(&service.metadata);
        if !service::is_load_balancer(service) {
            let listed: Vec<String> = service::cluster_ips(service).map(|ip| ip.to_string()).collect();
            return Reason::only_inside(&format!("the Service {shown}"), &listed.join(", "));
        }
        let mut reason = Reason::no_service_address(&shown, "LoadBalancer address yet", "LoadBalancer");
        let told = refusal(service);
        if let Some(told) = told {
            reason.details["told"] = json!(told);
        }
        match (self.cluster.unassigned.get(&shown), told) {
            (Some((cause, remedy)), _) => {
                reason.text = format!("the Service {shown} has no LoadBalancer address: {cause}");
                reason.hint(remedy)
            }
            (None, Some(told)) => {
                reason.text += &format!(": {told}");
                reason.hint("kubectl describe svc shows the allocator's Events")
            }
            (None, None) => reason.hint(
                "check that svcnet server (or svcnet controller) is running: it assigns the \
                    addresses",
            ),
        }
    }

    fn announcer(&self, service: &str) -> Option<String> {
        self.cluster.announcers.get(service).cloned()
    }

    /// A node port on the first node that is up, for a client that only knows the name of the Service.
    fn any_node(
        &self,
        shown: &str,
        port: ServicePort<'_>,
    ) -> Result<(TargetAddress, Option<String>), Stopped> {
        let mut nodes = self.cluster.nodes.iter();
        let node = nodes
            .find(|node| self.cluster.node_down(name(&node.metadata)).is_none())
            .and_then(|node| {
                Some((
                    TargetAddress::of_node(node, port)?,
                    name(&node.metadata).to_string(),
                ))
            });
        node.map(|(place, node)| (place, Some(node)))
            .ok_or_else(|| no_node_port(shown))
    }

    /// A node that forwards the port of a Gateway's listener itself, because the Gateway has no address.
    fn forwarding_node(&self, shown: &str, port: ServicePort<'_>) -> Option<(TargetAddress, Option<String>)> {
        let is_wanted = |forwarded: ForwardedPort| {
            (forwarded.port, forwarded.protocol) == (port.number, port.protocol)
                && forwarded.service.to_string() == shown
        };
        let node = self
            .cluster
            .nodes
            .iter()
            .find(|node| ForwardedPort::of(node).any(is_wanted))?;
        let place = TargetAddress::NodePort {
            node: node::addresses(node).next()?,
            port: port.number,
        };
        Some((place, Some(name(&node.metadata).to_string())))
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) enum TargetAddress {
    Address(IpAddr),
    NodePort { node: IpAddr, port: u16 },
}

impl TargetAddress {
    fn of_node(node: &Node, port: ServicePort<'_>) -> Option<Self> {
        Some(Self::NodePort {
            node: node::addresses(node).next()?,
            port: port.node_port?,
        })
    }

    pub(super) fn key(self, protocol: Protocol, port: u16) -> FrontendKey {
        match self {
            Self::Address(ip) => FrontendKey::Address { ip, protocol, port },
            Self::NodePort { node, port } => FrontendKey::NodePort {
                family: svcnet_netlink::nft::Family::of(node),
                protocol,
                port,
            },
        }
    }

    pub(super) fn socket(self, port: u16) -> SocketAddr {
        match self {
            Self::Address(ip) => SocketAddr::new(ip, port),
            Self::NodePort { node, port } => SocketAddr::new(node, port),
        }
    }
}

fn no_node_port(service: &str) -> Stopped {
    let reason = Reason::no_service_address(service, "node port", "NodePort");
    (
        Stage::Frontend,
        reason.hint("set its type to NodePort or LoadBalancer"),
    )
}

/// The requested port, for messages.
pub(super) fn requested_port(ask: &TargetArg) -> String {
    ask.port
        .as_ref()
        .map_or_else(|| "(none was given)".to_string(), ToString::to_string)
}

pub(crate) fn announcer_down(service: &str, address: IpAddr, node: Option<String>, why: &str) -> Reason {
    let node = node.unwrap_or_default();
    reason!(
        "AnnouncerDown",
        {service, address, node, why},
        "{address} of the Service {service} is announced by the node {node}, which is down: {why}"
    )
    .hint(
        "another node takes over the address within seconds; if none does, svcnet status shows which \
         nodes are not ready",
    )
}

fn label<'a>(service: &'a Service, of: &str) -> Option<&'a str> {
    let labels = service.metadata.labels.as_ref()?;
    labels.get(of).map(String::as_str)
}

/// Resolves the requested port.
pub(super) fn port_of<'a>(service: &'a Service, ask: &TargetArg) -> Result<ServicePort<'a>, Reason> {
    let ports: Vec<ServicePort<'_>> = service::ports(service).collect();
    let fits = |port: &&ServicePort<'_>| {
        let is_asked = match &ask.port {
            Some(PortArg::Number(number)) => port.number == *number,
            Some(PortArg::Name(called)) => port.name == called,
            None => ports.len() == 1,
        };
        is_asked && ask.protocol.is_none_or(|protocol| protocol == port.protocol)
    };
    let fitting = ports.iter().filter(fits).min_by_key(|port| port.protocol);
    fitting.copied().ok_or_else(|| {
        let asked = match (&ask.port, ask.protocol) {
            (Some(port), Some(protocol)) => format!("{port}/{protocol}"),
            _ => requested_port(ask),
        };
        let ports: Vec<String> = ports.iter().map(port_text).collect();
        Reason::no_such_port(&key(&service.metadata), &asked, &ports)
    })
}

fn port_text(port: &ServicePort<'_>) -> String {
    let text = format!("{}/{}", port.number, port.protocol);
    match port.name {
        "" => text,
        called => format!("{text} ({called})"),
    }
}
