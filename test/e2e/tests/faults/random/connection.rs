//! The connection of a case: as a question for `svcnet why`, and for real.

use std::fmt;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use serde_json::Value;
use svcnet_netlink::netns::NetNs;

use super::Random;
use super::world::{CLIENT, GATEWAY_ADDRESS, HOST_PORT, NODES, Node, Service, World};

/// Connections over three equally likely paths. They miss a broken one with a probability of 0.03 %.
const ATTEMPTS_FOR_ALL_ENDPOINTS: usize = 20;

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
    /// A name from an entry in `coredns-custom`.
    Alias,
    NodePort(Node),
    /// A LoadBalancer Service on the addresses of the nodes.
    NodeAddress(Node),
    LoadBalancer,
    /// An address that all nodes advertise to the client with BGP.
    Routed,
    HostPort,
    Ingress,
    Gateway,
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
        let [from, entry, backend] = [(); 3].map(|()| *NODES.choose(random).unwrap());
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
            Target::Ingress,
            Target::Gateway,
        ];
        match source {
            Source::Pod(_) => {
                targets.extend([Target::PodAddress, Target::ClusterIp, Target::Name, Target::Alias])
            }
            Source::Node(_) => targets.extend([Target::PodAddress, Target::ClusterIp]),
            Source::Client => targets.extend([Target::LoadBalancer, Target::Routed, Target::Routed]),
        }
        Self {
            source,
            target: *targets.choose(random).unwrap(),
            backend,
            service: Service(random.random_bool(0.8).then_some(backend)),
        }
    }

    pub(super) fn uses_service(&self) -> bool {
        !matches!(self.target, Target::PodAddress | Target::HostPort)
    }

    /// The Service that the connection uses.
    pub(super) fn service_manifest(&self) -> Value {
        match self.target {
            Target::NodeAddress(_) => self.service.node_address_manifest(),
            Target::Routed => self.service.routed_manifest(),
            _ => self.service.manifest(),
        }
    }

    fn host(&self) -> String {
        match self.target {
            Target::Gateway => self.service.gateway_host(),
            _ => self.service.host(),
        }
    }

    /// The name that the client resolves first.
    fn dns_name(&self) -> Option<String> {
        match self.target {
            Target::Name => Some(format!("{}.default.svc.cluster.local.", self.service.name())),
            Target::Alias => Some(format!("{}.", self.service.alias())),
            _ => None,
        }
    }

    /// Whether successive connections can take different paths.
    fn has_several_paths(&self) -> bool {
        let has_several_endpoints = self.uses_service() && self.service.0.is_none();
        match self.target {
            Target::Routed => true,
            // From inside the cluster, the address routes to the ingress of any node.
            Target::Ingress | Target::Gateway if self.source != Source::Client => true,
            _ => has_several_endpoints,
        }
    }

    /// The nodes that are known to be on its path.
    pub(super) fn nodes(&self) -> Vec<Node> {
        let mut nodes = vec![self.backend];
        if let Source::Pod(node) | Source::Node(node) = self.source {
            nodes.push(node);
        }
        if let Target::NodePort(node) | Target::NodeAddress(node) = self.target {
            nodes.push(node);
        }
        nodes
    }

    pub(super) fn backend_pod(&self) -> String {
        match self.target {
            Target::HostPort => self.backend.host_port_pod(),
            _ => self.backend.pod(),
        }
    }

    /// `None` for a node: a fault that matches its address would cut it off from the API.
    pub(super) fn source_address(&self, world: &World) -> Option<Ipv4Addr> {
        match self.source {
            Source::Pod(node) => Some(world.pod_ips[&node.pod()]),
            Source::Node(_) => None,
            Source::Client => Some(CLIENT),
        }
    }

    fn member(&self) -> String {
        match self.source {
            Source::Pod(node) => node.pod(),
            Source::Node(node) => node.name(),
            Source::Client => "client".to_string(),
        }
    }

    pub(super) fn address(&self, world: &World) -> SocketAddr {
        SocketAddr::from(match self.target {
            Target::PodAddress => (world.pod_ips[&self.backend.pod()], 80),
            Target::ClusterIp | Target::Name | Target::Alias => (self.service.cluster_ip(), 80),
            Target::NodePort(node) => (node.address(), self.service.node_port()),
            Target::LoadBalancer => (self.service.external_ip(), 80),
            Target::NodeAddress(node) => (node.address(), self.service.node_address_port()),
            Target::Routed => (self.service.routed_ip(), 80),
            Target::Gateway => (GATEWAY_ADDRESS, 80),
            Target::HostPort => (self.backend.address(), HOST_PORT),
            Target::Ingress => (world.ingress_ip, 80),
        })
    }

    /// The arguments of `svcnet why`.
    pub(super) fn question(&self, world: &World) -> [String; 2] {
        let target = match self.target {
            Target::Name => format!("{}:80", self.service.name()),
            Target::Alias => format!("{}:80", self.service.alias()),
            Target::Ingress | Target::Gateway => format!("http://{}/", self.host()),
            _ => self.address(world).to_string(),
        };
        [self.member(), target]
    }

    /// Makes new connections with an HTTP request each, and returns the first error.
    pub(super) fn attempt(&self, world: &World, timeout: Duration) -> Result<(), String> {
        // `why` answers for any client, whatever its ARP cache holds.
        if self.source == Source::Client {
            crate::shell(&world.lab, "client", "ip neighbour flush dev eth0");
        }
        let attempts = if self.has_several_paths() {
            ATTEMPTS_FOR_ALL_ENDPOINTS
        } else {
            1
        };

        let netns = NetNs::open(&world.lab.namespace(&self.member())).unwrap();
        let result = netns.run(|| {
            if let Some(name) = self.dns_name() {
                resolve(&name, timeout).context("DNS")?;
            }
            (0..attempts).try_for_each(|_| request(self.address(world), &self.host(), timeout))
        });
        result.unwrap().map_err(|error| format!("{error:#}"))
    }
}

impl fmt::Display for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let to = if self.uses_service() {
            self.service.name()
        } else {
            self.backend_pod()
        };
        write!(f, "{} -> {:?} of {to}", self.member(), self.target)
    }
}

fn resolve(name: &str, timeout: Duration) -> anyhow::Result<()> {
    let name = Name::from_ascii(name)?;
    let mut query = Message::query();
    query.add_query(Query::query(name, RecordType::A));

    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.connect("10.96.0.10:53")?;
    socket.set_read_timeout(Some(timeout))?;
    socket.send(&query.to_vec()?)?;
    let mut response = [0; 512];
    let length = socket.recv(&mut response)?;
    ensure!(
        !Message::from_vec(&response[..length])?.answers.is_empty(),
        "no record"
    );
    Ok(())
}

fn request(to: SocketAddr, host: &str, timeout: Duration) -> anyhow::Result<()> {
    let mut stream = TcpStream::connect_timeout(&to, timeout).context("connect")?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n").as_bytes())?;

    let mut status = [0; "HTTP/1.1 200".len()];
    stream.read_exact(&mut status).context("response")?;
    ensure!(status.ends_with(b" 200"), "{}", String::from_utf8_lossy(&status));
    Ok(())
}
