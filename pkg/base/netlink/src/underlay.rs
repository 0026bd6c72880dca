//! The link and address that this node uses for traffic to other nodes.

mod choice;
#[cfg(test)]
mod tests;

use std::net::IpAddr;

pub use self::choice::{Choice, LinkSelector, Pattern};
use crate::addr::{Address, is_reachable};
pub use crate::compat::underlay::*;
use crate::link::{Kind, Link};
pub use crate::pod_mtu::{IPV6_MTU_MIN, TooSmallForIpv6, WIREGUARD_OVERHEAD, vxlan_overhead};
use crate::route::{Route, RouteFilter};
use crate::rt::{Answer, Rtnl, Socket};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Underlay {
    pub link: u32,
    pub name: String,
    pub address: IpAddr,
    pub mtu: u32,
}

impl Underlay {
    /// The pod MTU: this link's MTU less the VXLAN overhead, or the configured value if that is smaller. The
    /// kernel rejects a larger one.
    pub fn pod_mtu(&self, configured: Option<u32>) -> u32 {
        let mtu_max = self.mtu.saturating_sub(vxlan_overhead(self.address));
        configured.map_or(mtu_max, |configured| configured.min(mtu_max))
    }

    /// Why pods with this MTU get no IPv6 addresses, if so. `encapsulates` is false if their packets need no
    /// VXLAN.
    pub fn lacks_ipv6(&self, pod_mtu: u32, encapsulates: bool) -> Option<TooSmallForIpv6> {
        let overhead = if encapsulates {
            vxlan_overhead(self.address)
        } else {
            0
        };
        self.check_ipv6_mtu(pod_mtu, overhead)
    }

    /// [`Self::pod_mtu`] and [`Self::lacks_ipv6`] with WireGuard instead of VXLAN.
    pub fn with_wireguard(&self, configured: Option<u32>) -> (u32, Option<TooSmallForIpv6>) {
        let mtu_max = self.mtu.saturating_sub(WIREGUARD_OVERHEAD);
        let mtu = configured.map_or(mtu_max, |configured| configured.min(mtu_max));
        (mtu, self.check_ipv6_mtu(mtu, WIREGUARD_OVERHEAD))
    }

    fn check_ipv6_mtu(&self, pod_mtu: u32, overhead: u32) -> Option<TooSmallForIpv6> {
        if pod_mtu >= IPV6_MTU_MIN {
            return None;
        }

        Some(TooSmallForIpv6 {
            link: self.name.clone(),
            link_mtu: self.mtu,
            pod_mtu,
            overhead,
        })
    }
}

/// Why there is no underlay, possibly only temporarily. `available` lists the candidate links.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NoUnderlay {
    #[error("no link has the node's address {address} (--node-ip); available: {available}")]
    AddressNotHere { address: IpAddr, available: String },
    /// `flag` includes the value.
    #[error("no link matches {flag}; available: {available}")]
    NoSuchLink { flag: String, available: String },
    #[error("no route to {to} (--iface-can-reach) through a link to other hosts; available: {available}")]
    NoWay { to: IpAddr, available: String },
    #[error("link {0} has no address")]
    NoAddress(String),
    #[error("no link has an address")]
    NoLink,
    #[error(
        "there is no default route to choose among {0}: set the node's address (--node-ip) or its link \
         (--iface)"
    )]
    Ambiguous(String),
}

/// Finds the underlay among all links but `excluded`.
pub fn find<'a, S: Socket>(
    rt: &'a mut Rtnl<S>,
    choice: &'a Choice,
    excluded: &'a [&'a str],
) -> Answer<'a, S, Result<Underlay, NoUnderlay>> {
    rt.run(|mut rt| async move {
        let mut links = rt.links().await?;
        let tunnel_source = links.iter().find_map(|link| match &link.kind {
            Kind::Vxlan(vxlan) if excluded.contains(&link.name.as_str()) => vxlan.local,
            _ => None,
        });
        links.retain(|l| !excluded.contains(&l.name.as_str()));
        let mut routes = rt.routes(RouteFilter::default()).await?;
        let mut addresses = rt.addresses_by_preference(&routes).await?;

        let reach_route = match choice.reach {
            Some(to) => rt.route_to(to).await?,
            None => None,
        };
        if let Some(source) = reach_route.and_then(|route| route.source) {
            addresses.sort_by_key(|address| address.net.addr() != source);
        }

        let candidates = Candidates {
            links: &links,
            addresses: &addresses,
        };
        let routed = if choice.is_open() {
            routes.retain(|r| r.destination.prefix_len() == 0);
            candidates.default_route_link(&routes)
        } else {
            reach_route.map(|route| route.link)
        };

        Ok(match candidates.choose(choice, routed) {
            // Without a default route, a new link must not stop a node that already has an underlay.
            Err(error @ (NoUnderlay::Ambiguous(_) | NoUnderlay::NoLink)) => tunnel_source
                .and_then(|source| candidates.link_with_address(source))
                .map_or(Err(error), |link| candidates.underlay_on(link)),
            chosen => chosen,
        })
    })
}

/// The links and addresses from which the underlay is chosen.
struct Candidates<'a> {
    links: &'a [Link],
    /// On each link, the preferred source address comes first.
    addresses: &'a [Address],
}

impl Candidates<'_> {
    /// The link of the best usable default route. A router may advertise one on a link that never gets an
    /// address.
    fn default_route_link(&self, default_routes: &[Route]) -> Option<u32> {
        default_routes
            .iter()
            .filter_map(|route| {
                let link = self.links.iter().find(|l| l.index == route.link)?;
                let has_address = self.underlay_on(link).is_ok();
                let rank = (!has_address, route.destination.addr().is_ipv6(), route.metric);
                Some((rank, link.index))
            })
            .min()
            .map(|(_, link)| link)
    }

    /// `routed` is the link of the default route or of the route to [`Choice::reach`].
    fn choose(&self, choice: &Choice, routed: Option<u32>) -> Result<Underlay, NoUnderlay> {
        if let Some(address) = choice.address {
            return match self.link_with_address(address) {
                Some(link) => Ok(underlay(link, address)),
                None => Err(NoUnderlay::AddressNotHere {
                    address,
                    available: self.available(),
                }),
            };
        }

        for selector in &choice.interfaces {
            match selector {
                LinkSelector::Address(address) => {
                    if let Some(link) = self.link_with_address(*address) {
                        return Ok(underlay(link, *address));
                    }
                }
                LinkSelector::Name(name) => {
                    if let Some(link) = self.links.iter().find(|l| l.name == *name) {
                        return self.underlay_on(link);
                    }
                }
            }
        }

        if let Some(pattern) = &choice.pattern {
            for link in self.links.iter().filter(|l| !l.loopback) {
                let by_name = pattern.matches(&link.name);
                let found = self
                    .addresses_of(link)
                    .into_iter()
                    .find(|a| by_name || pattern.matches(&a.to_string()));
                if let Some(address) = found {
                    return Ok(underlay(link, address));
                }
            }
        }

        if let Some(to) = choice.reach {
            return self.choose_reaching(to, routed);
        }

        let flag = match &choice.pattern {
            Some(pattern) => format!("--iface-regex {}", pattern.text),
            None if choice.interfaces.is_empty() => return self.choose_default(routed),
            None => {
                let interfaces: Vec<String> = choice.interfaces.iter().map(LinkSelector::to_string).collect();
                format!("--iface {}", interfaces.join(","))
            }
        };
        Err(NoUnderlay::NoSuchLink {
            flag,
            available: self.available(),
        })
    }

    /// The link of the route to an address, preferably with an address of the same family.
    fn choose_reaching(&self, to: IpAddr, routed: Option<u32>) -> Result<Underlay, NoUnderlay> {
        let Some(link) = self.links.iter().find(|l| Some(l.index) == routed && !l.loopback) else {
            return Err(NoUnderlay::NoWay {
                to,
                available: self.available(),
            });
        };

        let addresses = self.addresses_of(link);
        match addresses.iter().find(|a| a.is_ipv4() == to.is_ipv4()) {
            Some(address) => Ok(underlay(link, *address)),
            None => self.underlay_on(link),
        }
    }

    /// The link of the default route, or the only link.
    fn choose_default(&self, routed: Option<u32>) -> Result<Underlay, NoUnderlay> {
        if let Some(link) = self.links.iter().find(|l| Some(l.index) == routed) {
            return self.underlay_on(link);
        }

        let (mut outer, inner): (Vec<&Link>, Vec<&Link>) = self
            .links
            .iter()
            .filter(|l| l.up && !l.loopback)
            .partition(|link| !link.is_inner_bridge(self.links));
        // On a booting host, Docker's bridge has an address before DHCP answers. A port's address is that of
        // its master.
        let may_get_address = outer
            .iter()
            .any(|l| l.lower_up && l.master.is_none() && l.kind != Kind::Veth);
        if !may_get_address {
            outer.extend(inner);
        }

        outer.retain(|link| self.underlay_on(link).is_ok());
        if outer.iter().any(|link| self.may_be_lan(link)) {
            outer.retain(|link| self.may_be_lan(link));
        }

        let mut candidates: Vec<_> = outer
            .into_iter()
            .filter_map(|l| self.underlay_on(l).ok())
            .collect();
        match candidates.len() {
            0 => Err(NoUnderlay::NoLink),
            1 => Ok(candidates.remove(0)),
            _ => {
                let names: Vec<String> = candidates.into_iter().map(|u| u.name).collect();
                Err(NoUnderlay::Ambiguous(names.join(", ")))
            }
        }
    }

    /// False for bridges of containers, tunnels and dummy links.
    fn may_be_lan(&self, link: &Link) -> bool {
        !link.no_arp && !matches!(link.kind, Kind::Vxlan(_)) && !link.is_inner_bridge(self.links)
    }

    fn link_with_address(&self, address: IpAddr) -> Option<&Link> {
        let link_with_address = self.addresses.iter().find(|a| a.net.addr() == address)?;
        self.links.iter().find(|l| l.index == link_with_address.link)
    }

    /// Addresses of the link that other nodes can reach, IPv4 first.
    fn addresses_of(&self, link: &Link) -> Vec<IpAddr> {
        let mut usable: Vec<IpAddr> = self
            .addresses
            .iter()
            .filter(|a| a.link == link.index)
            .map(|a| a.net.addr())
            .filter(|a| is_reachable(*a))
            .collect();
        usable.sort_by_key(IpAddr::is_ipv6);
        usable
    }

    fn underlay_on(&self, link: &Link) -> Result<Underlay, NoUnderlay> {
        let addresses = self.addresses_of(link);
        let first = addresses
            .first()
            .ok_or_else(|| NoUnderlay::NoAddress(link.name.clone()))?;
        Ok(underlay(link, *first))
    }

    /// The links to choose from, for the operator.
    fn available(&self) -> String {
        let links: Vec<String> = self
            .links
            .iter()
            .filter(|l| !l.loopback)
            .map(|l| self.describe(l))
            .collect();
        if links.is_empty() {
            "none".to_string()
        } else {
            links.join(", ")
        }
    }

    fn describe(&self, link: &Link) -> String {
        let addresses: Vec<String> = self.addresses_of(link).iter().map(IpAddr::to_string).collect();
        if addresses.is_empty() {
            format!("{} (no address)", link.name)
        } else {
            format!("{} ({})", link.name, addresses.join(", "))
        }
    }
}

fn underlay(link: &Link, address: IpAddr) -> Underlay {
    Underlay {
        link: link.index,
        name: link.name.clone(),
        address,
        mtu: link.mtu,
    }
}
