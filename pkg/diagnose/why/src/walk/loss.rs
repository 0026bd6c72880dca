//! The reasons for which a host drops a packet, and their descriptions.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use svcnet_firewall::{Obstacle, Owner};

use super::Packet;
use crate::reason::{OVERLAY_HINT, Reason, list, reason};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Loss {
    Dropped {
        packet: Packet,
        obstacle: Box<Obstacle>,
    },
    NoRoute {
        to: IpAddr,
    },
    /// Rejected by a blackhole, unreachable or prohibit route or rule.
    Rejected {
        to: IpAddr,
        by: String,
        remedy: String,
    },
    ForwardingDisabled {
        packet: Packet,
        sysctl: String,
    },
    ReversePath {
        from: IpAddr,
        link: String,
        /// The route or rule for packets to the source, if there is one.
        back: Option<String>,
    },
    /// The source address belongs to this host.
    LocalSource {
        from: IpAddr,
        link: String,
    },
    LinkDown {
        link: String,
        no_carrier: bool,
    },
    /// State of the pod network is missing or wrong, as the text describes.
    Overlay(String),
    NoNeighbour {
        address: IpAddr,
        link: String,
    },
    PortClosed {
        at: SocketAddr,
        protocol: String,
        /// The addresses that have this port open.
        bound: Vec<SocketAddr>,
    },
    Loop {
        packet: Packet,
    },
}

/// A route of another program that overrides a connected network or a route of svcnet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Detour {
    pub(crate) to: IpAddr,
    pub(crate) by: String,
    /// The link of the overridden route.
    pub(crate) expected: String,
    pub(crate) remedy: String,
}

impl Detour {
    pub(crate) fn reason(&self, node: &str) -> Reason {
        let Self { to, by, expected, .. } = self;
        reason!(
            RouteAstray,
            {node, to, route: by, link: expected},
            "{node} sends packets for {to} along {by}, which overrides its route through {expected}"
        )
        .hint(format!("on {node}: {}", self.remedy))
    }
}

impl Loss {
    /// `host` is the node, or the pod on it, that drops the packet. `target` is what the client connects to.
    pub(crate) fn reason(&self, node: &str, host: &str, target: SocketAddr) -> Reason {
        match self {
            Self::Dropped { packet, obstacle } => dropped(node, host, target, packet, obstacle),
            Self::NoRoute { to } => reason!(RouteMissing, {node, to}, "{host} has no route to {to}")
                .hint(format!("on {host}: ip route get {to}; ip route show table all")),
            Self::Rejected { to, by, remedy } => {
                reason!(RouteRefuses, {node, to, by}, "a route on {host} rejects packets to {to}: {by}")
                    .hint(format!("on {host}: {remedy}"))
            }
            Self::ForwardingDisabled { packet, sysctl } => reason!(
                ForwardingDisabled,
                {node, sysctl},
                "{host} does not forward packets from {packet}: {sysctl} is 0"
            )
            .hint(format!(
                "on {host}: sysctl -w {sysctl}=1, and remove the setting from /etc/sysctl.d"
            )),
            Self::ReversePath { from, link, back } => {
                let back = back.as_ref().map_or_else(
                    || "it has no route back".to_string(),
                    |back| format!("replies would take {back}"),
                );
                reason!(
                    ReversePathFilter,
                    {node, from, link},
                    "rp_filter on {host} drops packets from {from} that arrive on {link}: {back}"
                )
                .hint(format!(
                    "on {host}: route {from} through {link}, or use loose filtering: sysctl -w net.ipv4.conf.all.rp_filter=2"
                ))
            }
            Self::LocalSource { from, link } => reason!(
                SourceIsLocal,
                {node, from, link},
                "{host} drops packets from {from} that arrive on {link}, because it has that address itself"
            )
            .hint(format!(
                "on {host}: ip address show to {from}; ip route show table local"
            )),
            Self::LinkDown { link, no_carrier } => {
                Reason::link_down(host, link, *no_carrier).with_detail("node", node.into())
            }
            Self::Overlay(what) => {
                reason!(OverlayBroken, {node, what}, "on {host}, {what}").hint(OVERLAY_HINT)
            }
            Self::NoNeighbour { address, link } => reason!(
                NeighbourFailed,
                {node, address, link},
                "{host} cannot resolve the neighbour {address} on {link}"
            )
            .hint(format!("check that the host with {address} is up and connected")),
            Self::PortClosed { at, protocol, bound } => {
                let port = at.port();
                let others = list(bound);
                let text = match bound[..] {
                    [] => format!("no process on {host} listens on port {port}/{protocol}"),
                    _ => format!("no process on {host} listens on {at}/{protocol}, only on {others}"),
                };
                reason!(PortClosed, {node, endpoint: at, port, protocol}, "{text}")
                    .hint(format!("on {host}: ss -lntup"))
            }
            Self::Loop { packet } => {
                reason!(RoutingLoop, { node }, "packets from {packet} loop through {host}")
                    .hint("ip rule; ip route show table all")
            }
        }
    }
}

fn dropped(node: &str, host: &str, to: SocketAddr, packet: &Packet, obstacle: &Obstacle) -> Reason {
    if obstacle.owner != Owner::Svcnet {
        let what = if packet.is_reply {
            "replies from"
        } else {
            "packets for"
        };
        return reason!(Dropped, {node, to, obstacle}, "on {host}, {what} {to} are {obstacle}");
    }

    let Obstacle {
        table, chain, rule, ..
    } = obstacle;
    if table == svcnet_policy::layout::TABLE {
        return reason!(
            DeniedByNetworkPolicy,
            {node, obstacle},
            "the NetworkPolicy rules on {host} drop packets from {packet} (chain {chain})"
        )
        .hint("kubectl get networkpolicies -A; policies must allow the source address that the pod sees");
    }

    reason!(
        DroppedBySvcnet,
        {node, to, obstacle},
        "svcnet's table {table} on {host} drops packets from {packet} (chain {chain}: {rule})"
    )
    .hint(format!(
        "svcnet status --node {node}; svcnet proxy diff --node {node}"
    ))
}
