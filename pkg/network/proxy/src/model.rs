//! Frontends and their endpoints, independent of the backend.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
pub(crate) use svcnet_model::types::Protocol;
use svcnet_netlink::nft::Family;

use crate::scheduler::Scheduler;

/// Whether the address is only valid together with a link. Every IPv6 link has one, including those of pods.
pub(crate) fn is_link_local(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

/// An address and port that clients connect to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FrontendKey {
    /// A ClusterIP, LoadBalancer address or external IP with a port.
    Address {
        ip: IpAddr,
        protocol: Protocol,
        port: u16,
    },
    /// A port on every address of this node.
    NodePort {
        family: Family,
        protocol: Protocol,
        port: u16,
    },
}

impl FrontendKey {
    pub fn family(self) -> Family {
        match self {
            Self::Address { ip, .. } => Family::of(ip),
            Self::NodePort { family, .. } => family,
        }
    }

    pub fn protocol(self) -> Protocol {
        let (Self::Address { protocol, .. } | Self::NodePort { protocol, .. }) = self;
        protocol
    }

    pub fn port(self) -> u16 {
        let (Self::Address { port, .. } | Self::NodePort { port, .. }) = self;
        port
    }

    /// The address; `None` for a node port.
    pub(crate) fn ip(self) -> Option<IpAddr> {
        match self {
            Self::Address { ip, .. } => Some(ip),
            Self::NodePort { .. } => None,
        }
    }

    /// The existing frontend for a connection to `at`: the one at that address, or else the node port if `at`
    /// is an address of this node.
    pub(crate) fn find(
        at: SocketAddr,
        protocol: Protocol,
        exists: impl Fn(&Self) -> bool,
        is_node_address: impl FnOnce(IpAddr) -> bool,
    ) -> Option<Self> {
        let ip = at.ip();
        let port = at.port();
        let address = Self::Address { ip, protocol, port };
        if exists(&address) {
            return Some(address);
        }

        let family = Family::of(ip);
        let node_port = Self::NodePort {
            family,
            protocol,
            port,
        };
        if exists(&node_port) && is_node_address(ip) {
            return Some(node_port);
        }
        None
    }
}

impl fmt::Display for FrontendKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address { ip, protocol, port } => write!(f, "{} {protocol}", SocketAddr::new(*ip, *port)),
            Self::NodePort {
                family,
                protocol,
                port,
            } => write!(f, "{family} node port {port} {protocol}"),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Endpoint {
    /// Address and port of the pod.
    pub at: SocketAddr,
    /// Whether the endpoint is on this node.
    pub local: bool,
    /// The endpoint's share of new connections relative to the others; the default is 1.
    pub weight: u16,
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.at, if self.local { " (local)" } else { "" })?;
        if self.weight == 1 {
            return Ok(());
        }
        write!(f, " weight {}", self.weight)
    }
}

/// The action for new connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Forward to one of these; never empty.
    Balance(Vec<Endpoint>),
    /// Refuse, because there is no endpoint.
    Reject,
    /// Drop, because the traffic policy is Local and only other nodes have endpoints. A retry may succeed.
    Drop,
}

impl Action {
    pub fn endpoints(&self) -> &[Endpoint] {
        match self {
            Self::Balance(endpoints) => endpoints,
            Self::Reject | Self::Drop => &[],
        }
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Balance(endpoints) => {
                let all: Vec<String> = endpoints.iter().map(ToString::to_string).collect();
                write!(f, "to {}", all.join(", "))
            }
            Self::Reject => f.write_str("refused: no endpoints"),
            Self::Drop => f.write_str("dropped: endpoints only on other nodes"),
        }
    }
}

/// The clients whose source address is replaced by this node's, so that replies return through it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Masquerade {
    /// All clients except pods, by one rule for the whole Service CIDR.
    ByServiceNetwork,
    AllButPods,
    /// Only this node: policy `Local` preserves client addresses.
    OwnOnly,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frontend {
    pub key: FrontendKey,
    /// `namespace/service:port`
    pub name: Arc<str>,
    /// The action for all clients, or only for pods and this node if `outside` is set.
    pub action: Action,
    /// The action for clients outside the cluster, if different.
    pub outside: Option<Action>,
    pub scheduler: Scheduler,
    /// Timeout of session affinity.
    pub affinity_seconds: Option<u32>,
    pub masquerade: Masquerade,
    /// Whether the address is a ClusterIP, whose other ports are refused.
    pub inside: bool,
    /// The only networks from which clients may connect. They do not overlap.
    pub sources: Option<Box<[IpNet]>>,
    /// Endpoints that get no new connections but keep existing ones. Only set for protocols whose stale
    /// connections are cleared ([`Protocol::outlives_endpoints`]).
    pub draining: Box<[Endpoint]>,
}

impl Frontend {
    pub fn endpoints(&self) -> impl Iterator<Item = Endpoint> + '_ {
        let outside = self.outside.as_ref().map_or(&[][..], Action::endpoints);
        self.action.endpoints().iter().chain(outside).copied()
    }
}

impl fmt::Display for Frontend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({}) {}", self.key, self.name, self.action)?;

        if let Some(outside) = &self.outside {
            write!(f, "; external clients {outside}")?;
        }
        if self.scheduler != Scheduler::Random {
            write!(f, "; scheduler {}", self.scheduler)?;
        }
        if let Some(seconds) = self.affinity_seconds {
            write!(f, "; session affinity {seconds} s")?;
        }

        if let Some(sources) = &self.sources {
            write!(f, "; only clients in")?;
            for net in sources {
                write!(f, " {net}")?;
            }
        }

        if !self.draining.is_empty() {
            write!(f, "; draining")?;
            for endpoint in &self.draining {
                write!(f, " {}", endpoint.at)?;
            }
        }

        Ok(())
    }
}
