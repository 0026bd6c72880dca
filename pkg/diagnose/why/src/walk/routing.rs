//! Queries the kernel for the route of a packet, and finds the rule, route or sysctl that causes a rejection.

use std::net::IpAddr;

use anyhow::Context as _;
use svcnet_netlink::addr::Address;
use svcnet_netlink::fib::{Decision, Flow, Kind, Lookup, NextHop, ReversePathFilter, forwarding_disabled_by};
use svcnet_netlink::link::Link;
use svcnet_netlink::route::{PROTOCOL_KERNEL, PROTOCOL_SVCNET, RouteFilter};
use svcnet_netlink::{Rtnl, rt};

use super::hooks::Skb;
use super::host::WalkError;
use super::{Loss, Packet, RouteOverride};

pub(super) struct Routing {
    pub(super) rtnl: Rtnl,
    pub(super) links: Vec<Link>,
    addresses: Vec<Address>,
}

impl Routing {
    pub(super) fn open() -> Result<Self, rt::Error> {
        let mut rtnl = Rtnl::open()?;
        Ok(Self {
            links: rtnl.links()?,
            addresses: rtnl.addresses(None)?,
            rtnl,
        })
    }

    pub(super) fn link(&self, index: u32) -> anyhow::Result<Link> {
        self.links
            .iter()
            .find(|link| link.index == index)
            .cloned()
            .with_context(|| format!("the link #{index} has just been created or deleted"))
    }

    pub(super) fn link_with_address(&self, address: IpAddr) -> Option<&Link> {
        let own = self.addresses.iter().find(|own| own.net.addr() == address)?;
        self.links.iter().find(|link| link.index == own.link)
    }

    pub(super) fn has_network_of(&self, link: u32, address: IpAddr) -> bool {
        self.addresses
            .iter()
            .any(|own| own.link == link && own.net.contains(&address))
    }

    fn links_with_network(&self, links: &[&Link], address: IpAddr) -> Vec<Link> {
        links
            .iter()
            .copied()
            .filter(|link| self.has_network_of(link.index, address))
            .cloned()
            .collect()
    }

    /// The links on which a packet from another host may arrive. `announced_links` holds the links on which
    /// the announcer replies for its destination; for an address of this host, the kernel replies.
    pub(super) fn arrival_links(
        &mut self,
        packet: &Packet,
        announced_links: &[String],
    ) -> Result<Vec<Link>, rt::Error> {
        let from = packet.from.ip();
        let return_route = self.route_to(from)?.map(|hop| hop.link);
        let links: Vec<&Link> = self
            .links
            .iter()
            .filter(|link| !link.loopback && link.up)
            .filter(|link| announced_links.is_empty() || announced_links.contains(&link.name))
            .collect();

        let mut found = self.links_with_network(&links, packet.to.ip());
        if found.is_empty() {
            found = self.links_with_network(&links, from);
        }

        if announced_links.is_empty() {
            // With reverse path filtering, the kernel answers ARP requests only on the link towards their
            // sender.
            found.sort_by_key(|link| Some(link.index) != return_route);
            found.truncate(1);
        } else if found.is_empty() {
            found = links.into_iter().cloned().collect();
        }

        Ok(found)
    }

    /// The links through which this host reaches these addresses.
    pub(super) fn links_towards(&mut self, addresses: &[IpAddr]) -> Result<Vec<Link>, rt::Error> {
        let mut indexes = Vec::new();
        for address in addresses {
            if let Some(hop) = self.route_to(*address)? {
                indexes.push(hop.link);
            }
        }
        let links = self.links.iter().filter(|link| indexes.contains(&link.index));
        Ok(links.cloned().collect())
    }

    /// An address that a host on the link could have: the one before the last of its network.
    pub(super) fn example_neighbour(&self, link: u32, reference: IpAddr) -> Option<IpAddr> {
        let network = self
            .global_addresses(reference)
            .filter(|own| own.link == link)
            .min_by_key(|own| !own.net.contains(&reference))?
            .net;

        network
            .hosts()
            .rev()
            .take(8)
            .skip(1)
            .find(|address| *address != reference && self.link_with_address(*address).is_none())
    }

    /// This host's global addresses in the family of `reference`.
    fn global_addresses(&self, reference: IpAddr) -> impl Iterator<Item = &Address> {
        self.addresses
            .iter()
            .filter(move |own| is_global(own.net.addr()) && own.net.addr().is_ipv6() == reference.is_ipv6())
    }

    /// The route of this host's own packets to an address.
    pub(super) fn route_to(&mut self, address: IpAddr) -> Result<Option<NextHop>, rt::Error> {
        Ok(match self.rtnl.fib_lookup(&Flow::to(address))? {
            Lookup::Found(hop) => Some(hop),
            Lookup::Rejected => None,
        })
    }

    pub(super) fn is_local(&mut self, address: IpAddr) -> Result<bool, rt::Error> {
        Ok(!address.is_unspecified() && self.route_to(address)?.is_some_and(|hop| hop.local))
    }

    /// The address that masquerading and redirection use on a link, like the kernel's `inet_select_addr`.
    pub(super) fn address_on(&self, link: u32, towards: IpAddr) -> Option<IpAddr> {
        self.global_addresses(towards)
            .min_by_key(|own| (own.link != link, !own.net.contains(&towards)))
            .map(|own| own.net.addr())
    }

    /// `bound` is the link that the sender is bound to.
    pub(super) fn route(&mut self, skb: &Skb, bound: Option<u32>) -> Result<NextHop, WalkError> {
        let flow = flow(skb, bound);
        // The kernel looks up routes only for local sources, but reroutes packets whose source a rule has
        // rewritten.
        let is_source_rewritten = match (flow.in_link, flow.source) {
            (None, Some(source)) => !self.is_local(source)?,
            _ => false,
        };
        let found = if is_source_rewritten {
            self.route_in_user_space(&flow)?
        } else {
            self.rtnl.fib_lookup(&flow)?
        };

        match found {
            Lookup::Found(hop) if hop.local => {
                let loopback = self.links.iter().find(|link| link.loopback);
                let link = loopback.map_or(hop.link, |link| link.index);
                Ok(NextHop { link, ..hop })
            }
            // An IPv6 lookup succeeds even if the host does not forward.
            Lookup::Found(hop) => match forwarding_disabled(skb) {
                Some(loss) => Err(WalkError::Lost(loss)),
                None => Ok(hop),
            },
            Lookup::Rejected => {
                let loss = self.explain_rejection(skb, &flow)?;
                Err(WalkError::Lost(loss))
            }
        }
    }

    fn route_in_user_space(&mut self, flow: &Flow) -> Result<Lookup, rt::Error> {
        let Some(route) = self.rtnl.fib_decision(flow)?.route else {
            return Ok(Lookup::Rejected);
        };

        Ok(match (route.kind, route.link) {
            (Kind::Unicast | Kind::Local, Some((link, _))) => Lookup::Found(NextHop {
                local: route.kind == Kind::Local,
                link,
                gateway: route.gateway,
                source: None,
            }),
            _ => Lookup::Rejected,
        })
    }

    /// Why the kernel has rejected a flow.
    fn explain_rejection(&mut self, skb: &Skb, flow: &Flow) -> anyhow::Result<Loss> {
        let to = flow.destination;
        let decision = self.rtnl.fib_decision(flow)?;
        let is_local = decision
            .route
            .as_ref()
            .is_some_and(|route| route.kind == Kind::Local);
        if !is_local && let Some(loss) = forwarding_disabled(skb) {
            return Ok(loss);
        }

        let Some((by, remedy)) = describe(&decision) else {
            // A link that is down has lost the routes to its networks.
            let down = self
                .links
                .iter()
                .find(|link| !link.up && self.has_network_of(link.index, to));
            return Ok(match down {
                Some(link) => Loss::LinkDown {
                    link: link.name.clone(),
                    no_carrier: false,
                },
                None => Loss::NoRoute { to },
            });
        };

        if decision.rejects() {
            return Ok(Loss::Rejected {
                to,
                by: Some(by),
                remedy: Some(remedy),
            });
        }

        let Some((link, from)) = skb.in_link.as_ref().zip(flow.source) else {
            anyhow::bail!("the kernel rejects packets to {to} despite {by}");
        };
        let link = link.name.clone();
        if self.is_local(from)? {
            return Ok(Loss::LocalSource { from, link });
        }

        if ReversePathFilter::of(&link).is_none() {
            anyhow::bail!("the kernel rejects packets from {from} to {to} on {link} despite {by}");
        }

        let reverse = Flow {
            source: Some(to),
            ..Flow::to(from)
        };
        let reverse_decision = self.rtnl.fib_decision(&reverse)?;
        let return_route = describe(&reverse_decision).map(|(by, _)| by);
        Ok(Loss::ReversePath {
            from,
            link,
            return_route,
        })
    }

    /// Finds the route of another program, if the packet takes that instead of a connected network or a route
    /// of svcnet.
    pub(super) fn find_route_override(
        &mut self,
        skb: &Skb,
        hop: NextHop,
        bound: Option<u32>,
    ) -> anyhow::Result<Option<RouteOverride>> {
        let to = skb.packet.to.ip();
        let mut own = Vec::new();
        for protocol in [PROTOCOL_KERNEL, PROTOCOL_SVCNET].map(Some) {
            own.extend(self.rtnl.routes(RouteFilter { link: None, protocol })?);
        }

        own.retain(|route| route.destination.contains(&to) && route.destination.prefix_len() > 0);

        let longest = own.iter().max_by_key(|route| route.destination.prefix_len());
        let uses_own_route = own
            .iter()
            .any(|route| route.link == hop.link && route.gateway == hop.gateway);
        if uses_own_route {
            return Ok(None);
        }
        let Some(expected) = longest else {
            return Ok(None);
        };

        let decision = self.rtnl.fib_decision(&flow(skb, bound))?;
        if decision.is_svcnet_route() {
            return Ok(None);
        }

        let expected = self.link(expected.link)?.name;
        Ok(describe(&decision).map(|(by, remedy)| RouteOverride {
            to,
            by,
            expected,
            remedy,
        }))
    }
}

fn is_global(address: IpAddr) -> bool {
    !address.is_loopback() && !matches!(address, IpAddr::V6(address) if address.is_unicast_link_local())
}

fn flow(skb: &Skb, bound: Option<u32>) -> Flow {
    let Packet {
        from, to, protocol, ..
    } = skb.packet;
    let source = if from.ip().is_unspecified() {
        None
    } else {
        Some(from.ip())
    };

    Flow {
        destination: to.ip(),
        source,
        in_link: skb.in_link.as_ref().map(|link| link.index),
        out_link: bound,
        mark: skb.mark,
        transport: Some((protocol, from.port(), to.port())),
    }
}

/// Describes the deciding route and rule, with the command that removes the non-default one.
fn describe(decision: &Decision) -> Option<(String, String)> {
    let by = match (decision.policy_rule(), &decision.route) {
        (Some(rule), Some(route)) => format!("the route `{route}`, selected by the rule `{rule}`"),
        (Some(rule), None) => format!("the rule `{rule}`"),
        (None, Some(route)) => format!("the route `{route}`"),
        (None, None) => return None,
    };
    let command = decision.delete_command()?;
    Some((by, command))
}

/// Drops a packet from another host if this host does not forward.
fn forwarding_disabled(skb: &Skb) -> Option<Loss> {
    let packet = skb.packet;
    let in_link = skb.in_link.as_ref()?;
    let sysctl = forwarding_disabled_by(&in_link.name, packet.to.is_ipv6())?;
    Some(Loss::ForwardingDisabled { packet, sysctl })
}
