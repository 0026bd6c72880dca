//! Reads the kernel's links, routes and neighbours to locate the source and destination of a flow.

use std::collections::HashMap;
use std::net::IpAddr;

use svcnet_model::wellknown::{BRIDGE_NAME, OWN_LINKS, VXLAN_NAME};
use svcnet_netlink::fib::{self, Lookup};
use svcnet_netlink::link::{Kind, Link, Mac, Vxlan};
use svcnet_netlink::qdisc::QdiscKind;
use svcnet_netlink::underlay::{self, Choice};
use svcnet_netlink::{Rtnl, rt};

/// Identifies svcnet's filters: "sv" in ASCII.
pub(crate) const FILTER_PRIORITY: u16 = 0x7376;

/// The links that flows use, besides those of pods.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Links {
    pub(crate) bridge: Option<Interface>,
    pub(crate) vxlan: Option<VxlanLink>,
    /// `None` unless the underlay is an Ethernet link.
    pub(crate) underlay: Option<Interface>,
    /// Whether another program filters or shapes the packets that arrive on the underlay. The cache would
    /// bypass that.
    pub(crate) is_underlay_filtered: bool,
    /// Whether the bridge has a qdisc or filters of another program, which the cache would bypass too.
    pub(crate) is_bridge_shaped: bool,
    /// Whether the VXLAN link has such a qdisc or filters.
    pub(crate) is_vxlan_shaped: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Interface {
    pub(crate) index: u32,
    pub(crate) mac: Mac,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VxlanLink {
    pub(crate) interface: Interface,
    pub(crate) settings: Vxlan,
}

/// How the node reaches an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Location {
    /// A pod of this node, behind this port of the bridge.
    Pod { link: u32, neighbour: Neighbour },
    Tunnel {
        /// The peer's VXLAN link.
        neighbour: Neighbour,
        peer: IpAddr,
        /// The next hop to the peer, if that is on the underlay.
        next_hop: Option<Neighbour>,
    },
    /// A host or a pod of another node, which is routed over the underlay.
    Direct { neighbour: Neighbour },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Neighbour {
    pub(crate) address: IpAddr,
    pub(crate) mac: Mac,
}

impl Location {
    /// The neighbour entries that this location depends on.
    pub(crate) fn neighbours(&self) -> impl Iterator<Item = Neighbour> {
        let (first, second) = match *self {
            Self::Pod { neighbour, .. } | Self::Direct { neighbour } => (neighbour, None),
            Self::Tunnel {
                neighbour, next_hop, ..
            } => (neighbour, next_hop),
        };
        std::iter::once(first).chain(second)
    }
}

impl Interface {
    fn of(link: &Link) -> Option<Self> {
        if link.loopback || link.no_arp {
            return None;
        }

        Some(Self {
            index: link.index,
            mac: link.mac?,
        })
    }
}

impl Links {
    /// The VXLAN link, if the cache can do its encapsulation.
    pub(crate) fn offloadable_vxlan(&self) -> Option<Interface> {
        let vxlan = self.vxlan.as_ref()?;
        let local = vxlan.settings.local?;
        if self.underlay.is_some() && local.is_ipv4() {
            Some(vxlan.interface)
        } else {
            None
        }
    }

    pub(crate) fn read(rt: &mut Rtnl, choice: &Choice) -> Result<Self, rt::Error> {
        let underlay = match underlay::find(rt, choice, &OWN_LINKS)? {
            Ok(underlay) => rt.link_at(underlay.link)?.as_ref().and_then(Interface::of),
            Err(_) => None,
        };
        let vxlan = rt.link(VXLAN_NAME)?.and_then(|link| match &link.kind {
            Kind::Vxlan(settings) => Some(VxlanLink {
                interface: Interface::of(&link)?,
                settings: settings.clone(),
            }),
            _ => None,
        });

        let filters = match underlay {
            Some(underlay) => rt.traffic_filters(underlay.index)?,
            None => Vec::new(),
        };

        let bridge = rt.link(BRIDGE_NAME)?.as_ref().and_then(Interface::of);
        let is_bridge_shaped = match bridge {
            Some(bridge) => is_shaped(rt, bridge.index)?,
            None => false,
        };
        let is_vxlan_shaped = match &vxlan {
            Some(vxlan) => is_shaped(rt, vxlan.interface.index)?,
            None => false,
        };

        Ok(Self {
            bridge,
            vxlan,
            underlay,
            is_underlay_filtered: filters
                .iter()
                .any(|filter| filter.is_ingress && filter.priority != FILTER_PRIORITY),
            is_bridge_shaped,
            is_vxlan_shaped,
        })
    }
}

/// Looks up locations, and caches them for one batch of work.
pub(crate) struct Locator<'a> {
    rt: &'a mut Rtnl,
    links: &'a Links,
    cache: HashMap<IpAddr, Option<Location>>,
}

impl<'a> Locator<'a> {
    pub(crate) fn new(rt: &'a mut Rtnl, links: &'a Links) -> Self {
        Self {
            rt,
            links,
            cache: HashMap::new(),
        }
    }

    /// `None` for addresses whose packets must take the normal path.
    pub(crate) fn locate(&mut self, address: IpAddr) -> Result<Option<Location>, rt::Error> {
        if let Some(cached) = self.cache.get(&address) {
            return Ok(*cached);
        }

        let location = match self.read(address) {
            Err(error) if error.is_gone() => None,
            other => other?,
        };
        self.cache.insert(address, location);
        Ok(location)
    }

    fn read(&mut self, address: IpAddr) -> Result<Option<Location>, rt::Error> {
        let Some((link, neighbour)) = self.next_hop(address)? else {
            return Ok(None);
        };

        let Links {
            bridge,
            vxlan,
            underlay,
            ..
        } = self.links;
        if bridge.is_some_and(|bridge| bridge.index == link) {
            let Some(port) = self.rt.bridge_port(link, neighbour.mac)? else {
                return Ok(None);
            };
            if neighbour.address != address || !self.is_plain_pod_link(port)? {
                return Ok(None);
            }
            return Ok(Some(Location::Pod {
                link: port,
                neighbour,
            }));
        }

        let underlay = underlay.map(|underlay| underlay.index);
        if vxlan.as_ref().is_some_and(|vxlan| vxlan.interface.index == link) {
            let Some(peer) = self.rt.tunnel_endpoint(link, neighbour.mac)? else {
                return Ok(None);
            };
            let next_hop = match self.next_hop(peer)? {
                Some((link, next_hop)) if underlay == Some(link) => Some(next_hop),
                _ => None,
            };
            return Ok(Some(Location::Tunnel {
                neighbour,
                peer,
                next_hop,
            }));
        }

        if underlay == Some(link) {
            return Ok(Some(Location::Direct { neighbour }));
        }
        Ok(None)
    }

    /// The outgoing link and the resolved next hop of an address.
    fn next_hop(&mut self, to: IpAddr) -> Result<Option<(u32, Neighbour)>, rt::Error> {
        let hop = match self.rt.fib_lookup(&fib::Flow::to(to))? {
            Lookup::Found(hop) if !hop.local => hop,
            _ => return Ok(None),
        };
        let address = hop.gateway.unwrap_or(to);
        let mac = self.rt.neighbour_mac(hop.link, address)?;
        Ok(mac.map(|mac| (hop.link, Neighbour { address, mac })))
    }

    /// Whether a link is a veth into another namespace, without bandwidth limits or filters of other
    /// programs.
    fn is_plain_pod_link(&mut self, index: u32) -> Result<bool, rt::Error> {
        let Some(link) = self.rt.link_at(index)? else {
            return Ok(false);
        };
        if link.kind != Kind::Veth || link.peer_netns.is_none() || !link.lower_up {
            return Ok(false);
        }

        Ok(!is_shaped(self.rt, index)?)
    }
}

/// Whether a virtual link has a queue, or filters of other programs.
fn is_shaped(rt: &mut Rtnl, link: u32) -> Result<bool, rt::Error> {
    let has_queue = rt
        .qdiscs(link)?
        .iter()
        .any(|qdisc| !qdisc.is(QdiscKind::NoQueue) && !qdisc.is(QdiscKind::Clsact));
    let filters = rt.traffic_filters(link)?;

    Ok(has_queue || filters.iter().any(|filter| filter.priority != FILTER_PRIORITY))
}
