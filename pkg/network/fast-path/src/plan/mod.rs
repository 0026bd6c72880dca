//! Decides which flows to cache, and for how long. This module does no I/O.

#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use svcnet_netlink::conntrack::{Entry, Tuple};

use crate::abi::{Exit, Flow, Ingress, Macs, Observation, Tunnel, Usage};
use crate::view::{Interface, Links, Location, Neighbour, VxlanLink};

/// A flow without packets leaves the cache after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The conntrack state of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Connection {
    pub(crate) original: Tuple,
    pub(crate) reply: Tuple,
    /// Whether the connection is open, and conntrack does not need to see its data.
    pub(crate) is_cacheable: bool,
}

/// The locations of the sender and the receiver of a flow's packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Locations {
    pub(crate) from: Location,
    pub(crate) to: Location,
}

/// The component that adds the VXLAN header to a flow's packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encapsulation {
    ByCache,
    ByLink,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Renewal {
    /// Restart the conntrack timeout, as the flow's packets would have.
    Refresh,
    Keep,
    Remove,
}

impl Connection {
    pub(crate) fn of(entry: &Entry) -> Self {
        Self {
            original: entry.original,
            reply: entry.reply,
            is_cacheable: entry.can_be_offloaded(),
        }
    }

    /// Whether the client or the server is a pod. A node that is also a router forwards other connections too.
    pub(crate) fn has_pod(&self, pods: &[IpNet]) -> bool {
        let client = self.original.source.ip();
        let server = self.reply.source.ip();
        pods.iter()
            .any(|pods| pods.contains(&client) || pods.contains(&server))
    }

    /// The tuple with which an observed packet arrived. A packet leaves with the inverse of the opposite
    /// direction's tuple.
    pub(crate) fn ingress_tuple(&self, observed: &Observation) -> Option<Tuple> {
        if !self.is_cacheable {
            None
        } else if self.reply.inverse() == observed.tuple {
            Some(self.original)
        } else if self.original.inverse() == observed.tuple {
            Some(self.reply)
        } else {
            None
        }
    }
}

/// The flow for an observed packet. `None` if its packets must take the normal path.
pub(crate) fn flow(
    observed: &Observation,
    connection: &Connection,
    locations: &Locations,
    links: &Links,
    encapsulation: Encapsulation,
) -> Option<Flow> {
    if is_shaped(locations.from, links) || is_shaped(locations.to, links) {
        return None;
    }
    // If the new VXLAN header did not fit, the cache could not restore the one that it has removed.
    if matches!(locations.from, Location::Tunnel { .. }) && matches!(locations.to, Location::Tunnel { .. }) {
        return None;
    }

    Some(Flow {
        tuple: connection.ingress_tuple(observed)?,
        ingress: ingress(locations.from, links)?,
        exit: exit(observed, locations.to, links, encapsulation)?,
        observed: *observed,
        is_self_test: false,
    })
}

/// Whether cached packets would bypass a qdisc or a filter. Those that leave by the underlay pass its qdisc.
fn is_shaped(end: Location, links: &Links) -> bool {
    match end {
        Location::Pod { .. } => links.is_bridge_shaped,
        Location::Tunnel { .. } => links.is_vxlan_shaped,
        Location::Direct { .. } => false,
    }
}

/// Packets must arrive on the path by which replies leave. That keeps anti-spoofing and the guard on the
/// VXLAN port in effect.
fn ingress(from: Location, links: &Links) -> Option<Ingress> {
    let (link, interface, neighbour, tunnel) = match from {
        Location::Pod { link, neighbour } => (link, links.bridge?, neighbour, None),
        Location::Direct { .. } if links.is_underlay_filtered => return None,
        Location::Direct { neighbour } => {
            let underlay = links.underlay?;
            (underlay.index, underlay, neighbour, None)
        }
        Location::Tunnel {
            neighbour,
            peer,
            next_hop,
        } => {
            let VxlanLink { interface, settings } = links.vxlan.as_ref()?;
            let tunnel = match (peer, settings.local, next_hop) {
                (IpAddr::V4(peer), Some(IpAddr::V4(local)), Some(_)) if !links.is_underlay_filtered => {
                    Some(Tunnel {
                        source: peer,
                        destination: local,
                    })
                }
                _ => None,
            };
            (interface.index, *interface, neighbour, tunnel)
        }
    };

    let macs = Macs {
        destination: interface.mac,
        source: neighbour.mac,
    };
    Some(Ingress { link, macs, tunnel })
}

fn macs(interface: &Interface, neighbour: Neighbour) -> Macs {
    Macs {
        destination: neighbour.mac,
        source: interface.mac,
    }
}

/// The observed packet must have left by the path that the kernel's tables specify.
fn exit(observed: &Observation, to: Location, links: &Links, encapsulation: Encapsulation) -> Option<Exit> {
    let (exit, link, neighbour) = match to {
        Location::Pod { link, neighbour } => (Exit::Pod(link), links.bridge?, neighbour),
        Location::Direct { neighbour } => (Exit::Link, links.underlay?, neighbour),
        Location::Tunnel {
            neighbour,
            peer,
            next_hop,
        } => {
            let vxlan = &links.vxlan.as_ref()?.interface;
            // Over IPv6 the outer UDP header needs a checksum, which the cache cannot compute.
            match next_hop {
                Some(next_hop) if encapsulation == Encapsulation::ByCache && peer.is_ipv4() => {
                    let header = &observed.header;
                    if header.tunnel().destination != peer || header.inner_macs() != macs(vxlan, neighbour) {
                        return None;
                    }
                    (Exit::Encapsulated, links.underlay?, next_hop)
                }
                _ => (Exit::Link, *vxlan, neighbour),
            }
        }
    };

    let matches_observation = observed.link == link.index
        && observed.header.macs() == macs(&link, neighbour)
        && observed.is_encapsulated == (exit == Exit::Encapsulated);
    if !matches_observation {
        return None;
    }
    Some(exit)
}

/// Decides whether a flow stays in the cache. `connection` is `None` if conntrack no longer has it. `idle`
/// is the time since `before` was read.
pub(crate) fn renewal(
    flow: &Flow,
    connection: Option<&Connection>,
    before: Usage,
    now: Usage,
    idle: Duration,
) -> Renewal {
    let ingress_tuple = connection.and_then(|connection| connection.ingress_tuple(&flow.observed));
    if ingress_tuple != Some(flow.tuple) || now.is_closing {
        Renewal::Remove
    } else if now.packets != before.packets {
        Renewal::Refresh
    } else if idle < IDLE_TIMEOUT {
        Renewal::Keep
    } else {
        Renewal::Remove
    }
}
