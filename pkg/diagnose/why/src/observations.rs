//! The observed state of a node, as plain data: [`crate::gather`] collects it, [`crate::confirm`] evaluates
//! it. Agents send it as JSON, so new fields need a default.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use svcnet_firewall::Obstacle;
use svcnet_netlink::link::Mac;
use svcnet_netlink::neigh::Resolution;
use svcnet_overlay::wireguard::PeerStatus;
use svcnet_proxy::Mode;
use svcnet_readiness::Fault;

use crate::reason::{Reason, reason};
use crate::walk::{Loss, OverlayFault};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observations {
    pub node: String,
    pub agent: AgentState,
    /// The answer of the DNS server on the client's node, if queried.
    pub dns: Option<DnsAnswer>,
    /// The frontend's state, if this node translates the connection.
    pub frontend: Option<FrontendState>,
    /// The path to each endpoint, in their order.
    pub paths: Vec<Path>,
    /// The source address of this node for the target, if it is the client.
    pub own_source: Option<IpAddr>,
    /// How replies to a client outside the cluster leave this node, if it translates the connection.
    pub reply: Option<ReplyRoute>,
    /// The endpoint in the kernel's entry for the session affinity of the client.
    pub affinity: Option<SocketAddr>,
    /// Existing connections of the client, by client address and endpoint.
    pub connections: Vec<(SocketAddr, SocketAddr)>,
    /// Endpoints in pods where no process listens on the port, with the ports that are open there.
    pub closed_ports: Vec<(SocketAddr, Vec<u16>)>,
    /// The result of a real connection.
    pub probe: Option<ProbeResult>,
    /// The firewall rule that dropped the packets of that connection.
    pub obstacle: Option<Obstacle>,
    /// The node of the obstacle, if it is not this one.
    pub obstacle_node: Option<String>,
    /// The faults by `namespace/name` of the client or an endpoint.
    pub pod_faults: Vec<(String, PodFault)>,
    /// The path MTUs, in bytes, of nodes for which they are below the link MTU.
    pub path_mtus: BTreeMap<String, u32>,
    /// The nodes on the path that did not respond, and why. This node may be one of them.
    pub unasked: BTreeMap<String, String>,
    /// Faults of the pod network that the agent's probes found.
    pub faults: Vec<Fault>,
    /// The paths to the other nodes, if the agent has WireGuard.
    #[serde(default)]
    pub wireguard: BTreeMap<String, PeerStatus>,
}

impl Observations {
    pub fn on(node: impl Into<String>, agent: AgentState) -> Self {
        Self {
            node: node.into(),
            agent,
            dns: None,
            frontend: None,
            paths: Vec::new(),
            own_source: None,
            reply: None,
            affinity: None,
            connections: Vec::new(),
            closed_ports: Vec::new(),
            probe: None,
            obstacle: None,
            obstacle_node: None,
            pod_faults: Vec::new(),
            path_mtus: BTreeMap::new(),
            unasked: BTreeMap::new(),
            faults: Vec::new(),
            wireguard: BTreeMap::new(),
        }
    }

    /// Whether a real connection has just succeeded.
    pub(crate) fn is_connected(&self) -> bool {
        matches!(self.probe, Some(ProbeResult::Connected { .. }))
    }

    /// Whether a real connection has just succeeded, to this endpoint or to an unknown one.
    pub(crate) fn has_reached(&self, at: SocketAddr) -> bool {
        match self.probe {
            Some(ProbeResult::Connected { endpoint, .. }) => endpoint.is_none_or(|endpoint| endpoint == at),
            _ => false,
        }
    }

    /// A copy that has the path to only one endpoint.
    pub(crate) fn with_single_endpoint(&self, index: usize) -> Self {
        Self {
            paths: self.paths.get(index).cloned().into_iter().collect(),
            ..self.clone()
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AgentState {
    /// The agent did not respond, for this reason.
    Silent(String),
    Runs {
        roles: Vec<String>,
        /// Roles that are not ready, and why.
        not_ready: Vec<(String, String)>,
    },
}

impl AgentState {
    /// Why the agent does not respond.
    pub fn silence(&self) -> Option<String> {
        match self {
            Self::Silent(why) => Some(why.clone()),
            Self::Runs { .. } => None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DnsAnswer {
    /// The resolved addresses; empty if the name does not exist.
    Answered(Vec<IpAddr>),
    Silent {
        server: IpAddr,
        why: String,
    },
}

/// The state of a frontend in the kernel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FrontendState {
    /// The frontend is as expected, with optional details.
    Held(Option<String>),
    /// Something that all frontends need is missing or wrong.
    Missing(String),
    /// The frontend differs. Holds the operations that would repair it.
    Differs(Vec<String>),
    /// The proxy cannot serve it in its mode, and why.
    Impossible(Mode, String),
    /// The kernel matches the proxy's desired state, but the proxy's endpoints differ from the API's, or it
    /// lacks the frontend.
    Outdated(Option<Vec<SocketAddr>>),
    /// The frontend could not be checked.
    Unknown(String),
}

/// A fault inside the network namespace of a pod.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all_fields = "camelCase")]
pub enum PodFault {
    LinkDown { link: String, at_host: bool },
    AddressMissing { address: IpAddr },
    RouteMissing { to: IpAddr },
    MtuTooLarge { link: String, mtu: u32, at_host: u32 },
    LoopbackOnly { at: SocketAddr },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Path {
    /// The link that svcnet uses for the endpoint, if it does.
    pub wanted: Option<ExpectedLink>,
    pub route: Route,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedLink {
    pub name: String,
    /// `None` if it does not exist.
    pub link: Option<LinkState>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkState {
    pub name: String,
    pub up: bool,
    pub carrier: bool,
}

impl LinkState {
    pub(crate) fn loss(&self) -> Option<Loss> {
        if self.up && self.carrier {
            return None;
        }
        Some(Loss::LinkDown {
            link: self.name.clone(),
            no_carrier: self.up,
        })
    }
}

/// What the kernel does with a packet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Route {
    /// The packet is delivered locally.
    Here,
    Along(Box<Hop>),
    NoRoute,
    /// A route rejects the packet.
    Refused,
    /// The route could not be determined.
    Unknown(String),
}

impl Route {
    /// Converts the route to `to` into the result of the simulation, if it drops packets.
    pub(crate) fn loss(&self, to: IpAddr) -> Option<Loss> {
        let hop = match self {
            Self::Here | Self::Unknown(_) => return None,
            Self::NoRoute => return Some(Loss::NoRoute { to }),
            Self::Refused => {
                return Some(Loss::Rejected {
                    to,
                    by: None,
                    remedy: None,
                });
            }
            Self::Along(hop) => hop,
        };
        if let Some(loss) = hop.link.loss() {
            return Some(loss);
        }

        let link = hop.link.name.clone();
        let address = hop.next;
        match (&hop.tunnel, hop.resolution) {
            (None, Some(Resolution::Failed)) => Some(Loss::NoNeighbour { address, link }),
            (None, _) => None,
            (Some(tunnel), Some(Resolution::Permanent(mac) | Resolution::Found(mac))) => {
                match tunnel.destination {
                    Some(remote) => tunnel.below.loss(remote),
                    None => Some(Loss::Overlay(OverlayFault::NoForwardingEntry { link, mac })),
                }
            }
            (Some(_), _) => Some(Loss::Overlay(OverlayFault::NoNeighbourEntry { link, address })),
        }
    }

    pub(crate) fn hop(&self) -> Option<&Hop> {
        match self {
            Self::Along(hop) => Some(hop),
            _ => None,
        }
    }
}

/// The routes of a connection from outside the cluster, in both directions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplyRoute {
    /// The link with the network of the address that the client connects to.
    pub arrives_on: String,
    pub leaves_through: String,
    /// `None` if the client is on that link.
    pub gateway: Option<IpAddr>,
}

impl ReplyRoute {
    /// Reports replies that leave through another link than requests arrive on. `missing` is what that link
    /// needs.
    pub(crate) fn asymmetry_reason(&self, node: &str, client: IpAddr, to: IpAddr, missing: &str) -> Reason {
        let arrives = &self.arrives_on;
        let leaves = &self.leaves_through;
        let how = match self.gateway {
            Some(gateway) => format!("gateway {gateway}"),
            None => "without a gateway".to_string(),
        };

        reason!(
            ReplyLeavesElsewhere,
            {client, to, node, arrives, leaves, gateway: self.gateway},
            "requests for {to} arrive on {arrives}, but {node} sends the replies to {client} through \
             {leaves} ({how}), where routers may drop them"
        )
        .hint(format!(
            "add {missing} for {arrives} on {node}, which svcnet uses for such replies: ip route add \
             default via ROUTER dev {arrives} metric 1000"
        ))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hop {
    pub gateway: Option<IpAddr>,
    pub link: LinkState,
    /// The source address of this node on this route.
    pub source: Option<IpAddr>,
    /// The gateway, or else the destination.
    pub next: IpAddr,
    /// The link-layer address of the next hop.
    #[serde(with = "resolution")]
    pub resolution: Option<Resolution>,
    /// The tunnel, if the link belongs to the overlay.
    pub tunnel: Option<Tunnel>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tunnel {
    /// The remote address from the neighbour's forwarding entry.
    pub destination: Option<IpAddr>,
    /// The route to that destination.
    pub below: Route,
}

/// The result of a real connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProbeResult {
    /// The endpoint is known if conntrack has the connection.
    Connected {
        took_us: u128,
        endpoint: Option<SocketAddr>,
    },
    /// The connection was refused.
    Refused,
    Failed(String),
    /// The connection could not be probed from here, for this reason.
    Impossible(String),
}

/// Serializes the type of the netlink crate.
mod resolution {
    use serde::{Deserializer, Serializer};

    use super::{Deserialize, Mac, Resolution, Serialize};

    #[derive(Serialize, Deserialize)]
    #[serde(remote = "Resolution")]
    enum Definition {
        Permanent(Mac),
        Found(Mac),
        Asking,
        Failed,
        NotNeeded,
    }

    #[derive(Serialize, Deserialize)]
    struct Wrapper(#[serde(with = "Definition")] Resolution);

    pub(super) fn serialize<S: Serializer>(value: &Option<Resolution>, to: S) -> Result<S::Ok, S::Error> {
        value.map(Wrapper).serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Resolution>, D::Error> {
        Ok(Option::<Wrapper>::deserialize(from)?.map(|wrapper| wrapper.0))
    }
}
