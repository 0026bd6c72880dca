//! The connection of a case: as a query for `svcnet why`, and as real traffic.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::Context as _;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use serde_json::Value;
use svcnet_netlink::netns::NetNs;

use super::Random;
use super::client::{Request, resolve};
use super::world::{
    API_ADDRESS, CLIENT, Fixture, GATEWAY_ADDRESS, HOST_PORT, Lan, NODES, Node, Service, Site, ZONE_ADDRESS,
};

/// Connections over three equally likely paths. They miss a broken one with a probability of 0.03 %.
const ATTEMPTS_FOR_ALL_ENDPOINTS: usize = 20;
const CLUSTER_DNS: (Ipv4Addr, u16) = (Ipv4Addr::new(10, 96, 0, 10), 53);
const MDNS_GROUP: (Ipv4Addr, u16) = (Ipv4Addr::new(224, 0, 0, 251), 5353);
const API_PORT: u16 = 6443;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Pod(Node),
    Node(Node),
    Client,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    PodAddress,
    ClusterIp,
    Name,
    /// A name that an entry in `coredns-custom` rewrites.
    Alias,
    /// A name from a `hosts` entry there.
    Record,
    /// The LAN name of a LoadBalancer Service.
    LanName(Lan),
    NodePort(Node),
    /// A LoadBalancer Service on the addresses of the nodes.
    NodeAddress(Node),
    /// That Service on a node's secondary address, which is not in the Node's status.
    SecondAddress(Node),
    /// That Service on the API's virtual address.
    ApiAddress,
    /// The API server, on that address.
    Api,
    LoadBalancer,
    /// An address that all nodes advertise to the client with BGP.
    Routed,
    HostPort,
    Ingress(Site),
    Gateway,
    SecureGateway,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Connection {
    pub(super) source: Source,
    pub(super) target: Target,
    /// The node of the endpoint, or of one of them.
    pub(super) backend: Node,
    pub(super) service: Service,
}

impl Connection {
    pub(super) fn random(random: &mut Random) -> Self {
        let from = *NODES.choose(random).unwrap();
        let entry = *NODES.choose(random).unwrap();
        let backend = *NODES.choose(random).unwrap();

        let sources = [
            Source::Pod(from),
            Source::Pod(from),
            Source::Node(from),
            Source::Client,
            Source::Client,
        ];
        let source = *sources.choose(random).unwrap();

        let mut targets = vec![
            Target::NodePort(entry),
            Target::NodeAddress(entry),
            Target::LoadBalancer,
            Target::HostPort,
            Target::Ingress(Site::Plain),
            Target::Gateway,
            Target::SecondAddress(entry),
            *[Target::Api, Target::ApiAddress].choose(random).unwrap(),
            Target::Ingress(Site::Secure),
            *[Target::Ingress(Site::Issued), Target::SecureGateway]
                .choose(random)
                .unwrap(),
        ];
        match source {
            Source::Pod(_) => targets.extend([
                Target::PodAddress,
                Target::ClusterIp,
                Target::Name,
                Target::Alias,
                Target::Record,
            ]),
            Source::Node(_) => targets.extend([Target::PodAddress, Target::ClusterIp]),
            Source::Client => {
                targets.extend([Target::LoadBalancer, Target::Routed, Target::Routed]);
                for lan in [Lan::Mdns, Lan::Zone] {
                    targets.extend([
                        Target::LanName(lan),
                        Target::LanName(lan),
                        Target::Ingress(Site::Published(lan)),
                    ]);
                }
            }
        }

        Self {
            source,
            target: *targets.choose(random).unwrap(),
            backend,
            service: Service {
                node: random.random_bool(0.8).then_some(backend),
            },
        }
    }

    pub(super) fn uses_service(&self) -> bool {
        !matches!(self.target, Target::PodAddress | Target::HostPort | Target::Api)
    }

    /// The Service that the connection uses.
    pub(super) fn service_manifest(&self) -> Value {
        match self.target {
            Target::NodeAddress(_) | Target::SecondAddress(_) | Target::ApiAddress => {
                self.service.node_address_manifest()
            }
            Target::Routed => self.service.routed_manifest(),
            _ => self.service.manifest(),
        }
    }

    /// The name by which the client knows the target.
    pub(super) fn host(&self) -> String {
        match self.target {
            Target::Name => format!("{}.default.svc.cluster.local", self.service.name()),
            Target::Alias => self.service.alias(),
            Target::Record => self.service.record(),
            Target::LanName(lan) => self.service.lan_name(lan),
            Target::Ingress(site) => self.service.host(site),
            Target::Gateway | Target::SecureGateway => self.service.gateway_host(),
            Target::Api => API_ADDRESS.to_string(),
            _ => self.service.host(Site::Plain),
        }
    }

    pub(super) fn lan(&self) -> Option<Lan> {
        match self.target {
            Target::LanName(lan) | Target::Ingress(Site::Published(lan)) => Some(lan),
            _ => None,
        }
    }

    /// Where the client resolves that name, if it does.
    fn resolver(&self) -> Option<SocketAddr> {
        match (self.target, self.lan()) {
            (Target::Name | Target::Alias | Target::Record, _) => Some(CLUSTER_DNS.into()),
            (_, Some(Lan::Mdns)) => Some(MDNS_GROUP.into()),
            (_, Some(Lan::Zone)) => Some((ZONE_ADDRESS, 53).into()),
            (_, None) => None,
        }
    }

    pub(super) fn is_through_ingress(&self) -> bool {
        matches!(
            self.target,
            Target::Ingress(_) | Target::Gateway | Target::SecureGateway
        )
    }

    fn has_tls(&self) -> bool {
        match self.target {
            Target::Ingress(site) => site.has_tls(),
            target => matches!(target, Target::SecureGateway | Target::Api),
        }
    }

    /// Whether successive connections can take different paths.
    fn has_several_paths(&self) -> bool {
        let has_several_endpoints = self.uses_service() && self.service.node.is_none();
        match self.target {
            Target::Routed => true,
            // From inside the cluster, the address routes to the ingress of any node.
            _ if self.is_through_ingress() && self.source != Source::Client => true,
            _ => has_several_endpoints,
        }
    }

    /// The nodes that are known to be on its path.
    pub(super) fn nodes(&self) -> Vec<Node> {
        let mut nodes = vec![self.backend];
        if let Source::Pod(node) | Source::Node(node) = self.source {
            nodes.push(node);
        }
        if let Some(entry) = self.entry() {
            nodes.push(entry);
        }
        nodes
    }

    /// The node that has the target's address.
    pub(super) fn entry(&self) -> Option<Node> {
        match self.target {
            Target::NodePort(node) | Target::NodeAddress(node) | Target::SecondAddress(node) => Some(node),
            Target::ApiAddress | Target::Api => Some(NODES[0]),
            _ => None,
        }
    }

    pub(super) fn backend_pod(&self) -> String {
        match self.target {
            Target::HostPort => self.backend.host_port_pod(),
            _ => self.backend.pod(),
        }
    }

    /// `None` for a node: a fault that matches its address would cut it off from the API.
    pub(super) fn source_address(&self, fixture: &Fixture) -> Option<Ipv4Addr> {
        match self.source {
            Source::Pod(node) => Some(fixture.pod_ips[&node.pod()]),
            Source::Node(_) => None,
            Source::Client => Some(CLIENT),
        }
    }

    pub(super) fn member(&self) -> String {
        match self.source {
            Source::Pod(node) => node.pod(),
            Source::Node(node) => node.name(),
            Source::Client => "client".to_string(),
        }
    }

    pub(super) fn address(&self, fixture: &Fixture) -> SocketAddr {
        SocketAddr::from(match self.target {
            Target::PodAddress => (fixture.pod_ips[&self.backend.pod()], 80),
            Target::ClusterIp | Target::Name | Target::Alias | Target::Record => {
                (self.service.cluster_ip(), 80)
            }
            Target::NodePort(node) => (node.address(), self.service.node_port()),
            Target::LoadBalancer | Target::LanName(_) => (self.service.external_ip(), 80),
            Target::NodeAddress(node) => (node.address(), self.service.node_address_port()),
            Target::SecondAddress(node) => (node.second_address(), self.service.node_address_port()),
            Target::ApiAddress => (API_ADDRESS, self.service.node_address_port()),
            Target::Api => (API_ADDRESS, API_PORT),
            Target::SecureGateway => (GATEWAY_ADDRESS, 443),
            Target::Routed => (self.service.routed_ip(), 80),
            Target::Gateway => (GATEWAY_ADDRESS, 80),
            Target::HostPort => (self.backend.address(), HOST_PORT),
            Target::Ingress(site) if site.has_tls() => (fixture.ingress_ip, 443),
            Target::Ingress(_) => (fixture.ingress_ip, 80),
        })
    }

    /// The target as an argument of `svcnet why`.
    pub(super) fn why_target(&self, fixture: &Fixture) -> String {
        match self.target {
            Target::Name => format!("{}:80", self.service.name()),
            Target::Alias | Target::Record | Target::LanName(_) => format!("{}:80", self.host()),
            _ if self.is_through_ingress() && self.has_tls() => format!("https://{}/", self.host()),
            _ if self.is_through_ingress() => format!("http://{}/", self.host()),
            _ => self.address(fixture).to_string(),
        }
    }

    /// Makes new connections with an HTTP request each, and returns the first error.
    pub(super) fn attempt(&self, fixture: &Fixture, timeout: Duration) -> anyhow::Result<()> {
        // The verdict of `why` does not depend on the client's ARP cache.
        if self.source == Source::Client {
            crate::faults::shell(&fixture.lab, "client", "ip neighbour flush dev eth0");
        }
        let netns = NetNs::open(&fixture.lab.namespace(&self.member())).unwrap();
        netns.run(|| self.attempt_in_netns(fixture, timeout)).unwrap()
    }

    fn attempt_in_netns(&self, fixture: &Fixture, timeout: Duration) -> anyhow::Result<()> {
        let mut to = self.address(fixture);
        if let Some(resolver) = self.resolver() {
            // Each node is an endpoint of the zone's Service.
            for _ in 0..attempts(self.lan() == Some(Lan::Zone)) {
                let address = resolve(resolver, &format!("{}.", self.host()), timeout).context("DNS")?;
                to.set_ip(address.into());
            }
        }

        let request = Request {
            host: self.host(),
            path: if self.target == Target::Api { "/livez" } else { "/" },
            tls: if self.has_tls() {
                Some(fixture.tls.clone())
            } else {
                None
            },
        };
        for _ in 0..attempts(self.has_several_paths()) {
            request.send(to, timeout)?;
        }
        Ok(())
    }
}

fn attempts(has_several_paths: bool) -> usize {
    if has_several_paths {
        ATTEMPTS_FOR_ALL_ENDPOINTS
    } else {
        1
    }
}

impl fmt::Display for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.target == Target::Api {
            return write!(f, "{} -> Api", self.member());
        }
        let to = if self.uses_service() {
            self.service.name()
        } else {
            self.backend_pod()
        };
        write!(f, "{} -> {:?} of {to}", self.member(), self.target)
    }
}
