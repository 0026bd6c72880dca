//! Queries the kernel for the route of a packet, and finds the rule, route or sysctl that causes a rejection.

use std::net::IpAddr;

use anyhow::Context as _;
use svcnet_netlink::addr::Address;
use svcnet_netlink::fib::{Action, Decision, Flow, Kind, Lookup, NextHop};
use svcnet_netlink::link::Link;
use svcnet_netlink::route::{PROTOCOL_KERNEL, PROTOCOL_SVCNET, RouteFilter};
use svcnet_netlink::{Rtnl, rt, sysctl};
use svcnet_sort::CompactSort as _;

use super::hooks::Skb;
use super::host::Stop;
use super::{Detour, Loss, Packet};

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
        let found = self.links.iter().find(|link| link.index == index);
        found
            .cloned()
            .with_context(|| format!("the link #{index} has just been created or deleted"))
    }

    pub(super) fn link_with(&self, address: IpAddr) -> Option<&Link> {
        let own = self.addresses.iter().find(|own| own.net.addr() == address)?;
        self.links.iter().find(|link| link.index == own.link)
    }

    pub(super) fn has_network_of(&self, link: u32, address: IpAddr) -> bool {
        let mut networks = self.addresses.iter().filter(|own| own.link == link);
        networks.any(|own| own.net.contains(&address))
    }

    /// The links on which a packet from another host may arrive. `announcing` holds the links on which the
    /// announcer replies for its destination; for an address of this host, the kernel replies.
    pub(super) fn arrival_links(
        &mut self,
        packet: &Packet,
        announcing: &[String],
    ) -> Result<Vec<Link>, rt::Error> {
        let (from, to) = (packet.from.ip(), packet.to.ip());
        let back = self.route_to(from)?.map(|hop| hop.link);
        let links = self.links.iter().filter(|link| !link.loopback && link.up);
        let links: Vec<&Link> = links
            .filter(|link| announcing.is_empty() || announcing.contains(&link.name))
            .collect();
        let on_network = |address: IpAddr| -> Vec<Link> {
            let found = links
                .iter()
                .filter(|link| self.has_network_of(link.index, address));
            found.copied().cloned().collect()
        };

        let mut found = on_network(to);
        if found.is_empty() {
            found = on_network(from);
        }
        if announcing.is_empty() {
            // With reverse path filtering, the kernel answers ARP requests only on the link towards their
            // sender.
            found.compact_sort_by_key(|link| Some(link.index) != back);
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
            indexes.extend(self.route_to(*address)?.map(|hop| hop.link));
        }
        let links = self.links.iter().filter(|link| indexes.contains(&link.index));
        Ok(links.cloned().collect())
    }

    /// An address that a host on the link could have: the one before the last of its network.
    pub(super) fn example_neighbour(&self, link: u32, like: IpAddr) -> Option<IpAddr> {
        let networks = self.addresses.iter().filter(|own| own.link == link);
        let networks =
            networks.filter(|own| is_global(own.net.addr()) && own.net.addr().is_ipv6() == like.is_ipv6());
        let network = networks.min_by_key(|own| !own.net.contains(&like))?.net;
        let mut hosts = network.hosts().rev().take(8).skip(1);
        hosts.find(|address| *address != like && self.link_with(*address).is_none())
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
        let of_family = self
            .addresses
            .iter()
            .filter(|own| own.net.addr().is_ipv6() == towards.is_ipv6());
        let global = of_family.filter(|own| is_global(own.net.addr()));
        let best = global.min_by_key(|own| (own.link != link, !own.net.contains(&towards)));
        best.map(|own| own.net.addr())
    }

    /// `bound` is the link that the sender is bound to.
    pub(super) fn route(&mut self, skb: &Skb, bound: Option<u32>) -> Result<NextHop, Stop> {
        let flow = flow(skb, bound);
        // The kernel looks up routes only for local sources, but reroutes packets whose source a rule has
        // rewritten.
        let is_replaced = match (flow.in_link, flow.source) {
            (None, Some(source)) => !self.is_local(source)?,
            _ => false,
        };
        let found = if is_replaced {
            self.route_in_user_space(&flow)?
        } else {
            self.rtnl.fib_lookup(&flow)?
        };

        match found {
            Lookup::Found(hop) => {
                // An IPv6 lookup succeeds even if the host does not forward.
                if let Some(loss) = forwarding_disabled(skb).filter(|_| !hop.local) {
                    return Err(Stop::Lost(loss));
                }
                let loopback = self.links.iter().find(|link| link.loopback && hop.local);
                let link = loopback.map_or(hop.link, |link| link.index);
                Ok(NextHop { link, ..hop })
            }
            Lookup::Rejected => Err(Stop::Lost(self.rejection(skb, &flow)?)),
        }
    }

    fn route_in_user_space(&mut self, flow: &Flow) -> Result<Lookup, rt::Error> {
        let route = self.rtnl.fib_decision(flow)?.route;
        let route = route.filter(|route| matches!(route.kind, Kind::Unicast | Kind::Local));
        let hop = route.and_then(|route| {
            Some(NextHop {
                local: route.kind == Kind::Local,
                link: route.link?.0,
                gateway: route.gateway,
                source: None,
            })
        });
        Ok(hop.map_or(Lookup::Rejected, Lookup::Found))
    }

    /// Why the kernel has rejected a flow.
    fn rejection(&mut self, skb: &Skb, flow: &Flow) -> anyhow::Result<Loss> {
        let to = flow.destination;
        let decision = self.rtnl.fib_decision(flow)?;
        let is_local = decision
            .route
            .as_ref()
            .is_some_and(|route| route.kind == Kind::Local);
        if let Some(loss) = forwarding_disabled(skb).filter(|_| !is_local) {
            return Ok(loss);
        }

        let Some((by, remedy)) = describe(&decision) else {
            // A link that is down has lost the routes to its networks.
            let mut down = self.links.iter().filter(|link| !link.up);
            return Ok(match down.find(|link| self.has_network_of(link.index, to)) {
                Some(link) => Loss::LinkDown {
                    link: link.name.clone(),
                    no_carrier: false,
                },
                None => Loss::NoRoute { to },
            });
        };
        if decision.route.is_none_or(|route| route.kind.rejects()) {
            return Ok(Loss::Rejected { to, by, remedy });
        }

        let (Some(link), Some(from)) = (&skb.in_link, flow.source) else {
            anyhow::bail!("the kernel rejects packets to {to} despite {by}");
        };
        let link = link.name.clone();
        if self.is_local(from)? {
            return Ok(Loss::LocalSource { from, link });
        }
        let is_filtering = |name: &str| {
            let value = sysctl::read(&format!("net/ipv4/conf/{name}/rp_filter"));
            value.is_ok_and(|value| value != "0")
        };
        if !is_filtering("all") && !is_filtering(&link) {
            anyhow::bail!("the kernel rejects packets from {from} to {to} on {link} despite {by}");
        }
        let reverse = Flow {
            source: Some(to),
            ..Flow::to(from)
        };
        let back = describe(&self.rtnl.fib_decision(&reverse)?).map(|(by, _)| by);
        Ok(Loss::ReversePath { from, link, back })
    }

    /// Finds the route of another program, if the packet takes that instead of a connected network or a route
    /// of svcnet.
    pub(super) fn detour(
        &mut self,
        skb: &Skb,
        hop: NextHop,
        bound: Option<u32>,
    ) -> anyhow::Result<Option<Detour>> {
        let to = skb.packet.to.ip();
        let mut own = Vec::new();
        for protocol in [PROTOCOL_KERNEL, PROTOCOL_SVCNET].map(Some) {
            own.extend(self.rtnl.routes(RouteFilter { link: None, protocol })?);
        }
        own.retain(|route| route.destination.contains(&to) && route.destination.prefix_len() > 0);
        let longest = own.iter().max_by_key(|route| route.destination.prefix_len());
        let is_taken = own
            .iter()
            .any(|route| (route.link, route.gateway) == (hop.link, hop.gateway));
        let Some(expected) = longest.filter(|_| !is_taken) else {
            return Ok(None);
        };

        let mut decision = self.rtnl.fib_decision(&flow(skb, bound))?;
        if decision
            .route
            .take_if(|route| route.protocol == PROTOCOL_SVCNET)
            .is_some()
        {
            return Ok(None);
        }
        let expected = self.link(expected.link)?.name;
        Ok(describe(&decision).map(|(by, remedy)| Detour {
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
    Flow {
        destination: to.ip(),
        source: Some(from.ip()).filter(|source| !source.is_unspecified()),
        in_link: skb.in_link.as_ref().map(|link| link.index),
        out_link: bound,
        mark: skb.mark,
        transport: Some((protocol, from.port(), to.port())),
    }
}

/// Describes the deciding route and rule, with the command that removes the non-default one.
fn describe(decision: &Decision) -> Option<(String, String)> {
    let rule = decision.rule.as_ref()?;
    Some(match (&decision.route, rule.action) {
        (Some(route), Action::Lookup(_)) if rule.is_builtin() => {
            (format!("the route `{route}`"), route.delete_command())
        }
        (Some(route), _) => (
            format!("the route `{route}`, selected by the rule `{rule}`"),
            rule.delete_command(),
        ),
        (None, _) => (format!("the rule `{rule}`"), rule.delete_command()),
    })
}

/// Drops a packet from another host if this host does not forward.
fn forwarding_disabled(skb: &Skb) -> Option<Loss> {
    let link = &skb.in_link.as_ref()?.name;
    let is_off = |name: &str| sysctl::read(name).is_ok_and(|value| value == "0");
    let sysctl = if skb.packet.to.is_ipv6() {
        // Linux 6.17 added force_forwarding, which overrides the global setting for a link.
        let is_forced =
            sysctl::read(&format!("net/ipv6/conf/{link}/force_forwarding")).is_ok_and(|value| value == "1");
        (is_off("net/ipv6/conf/all/forwarding") && !is_forced)
            .then(|| "net.ipv6.conf.all.forwarding".to_string())?
    } else if !is_off(&format!("net/ipv4/conf/{link}/forwarding")) {
        return None;
    } else if is_off("net/ipv4/ip_forward") {
        "net.ipv4.ip_forward".to_string()
    } else {
        // sysctl writes the dots of a link's name as slashes.
        format!("net.ipv4.conf.{}.forwarding", link.replace('.', "/"))
    };
    let packet = skb.packet;
    Some(Loss::ForwardingDisabled { packet, sysctl })
}
