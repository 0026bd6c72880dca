//! Policy routing for diagnosis: the rules and routes of all programs, tables and types.
//!
//! [`Rtnl::fib_lookup`] returns the kernel's decision about a flow. The kernel reports a rejection only as an
//! error number, so [`Rtnl::fib_decision`] repeats the lookup in user space to find the responsible rule and
//! route. If those accept the packet, the cause is a kernel parameter: see [`forwarding_disabled_by`] and
//! [`ReversePathFilter`].

mod parameters;

use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use futures::FutureExt as _;
use ipnet::IpNet;
use netlink_packet_route::route::{RouteAttribute, RouteFlags, RouteMessage, RouteType, RouteVia};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

pub use self::parameters::{ReversePathFilter, forwarding_disabled_by};
use crate::ip_protocol::{TCP, UDP};
use crate::link::Link;
use crate::route::{LOCAL, MAIN, PROTOCOL_SVCNET, Packet, RouteLookup, ip_of, table_of};
use crate::rt::{Blocking, Error, Rtnl, Socket as _};

/// The number of the table `default` (`RT_TABLE_DEFAULT`).
const DEFAULT: u32 = 253;

/// The fields of a packet that routing depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flow {
    pub destination: IpAddr,
    /// `None` lets the kernel choose the source of a locally generated packet.
    pub source: Option<IpAddr>,
    /// The index of the incoming link. `None` for a locally generated packet.
    pub in_link: Option<u32>,
    /// Index of the link that the sender is bound to.
    pub out_link: Option<u32>,
    pub mark: u32,
    /// IP protocol, source port and destination port.
    pub transport: Option<(u8, u16, u16)>,
}

impl Flow {
    /// A packet that this host sends.
    pub fn to(destination: IpAddr) -> Self {
        Self {
            destination,
            source: None,
            in_link: None,
            out_link: None,
            mark: 0,
            transport: None,
        }
    }
}

/// The kernel's decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lookup {
    /// A route of the type [`Kind::Unicast`] or [`Kind::Local`].
    Found(NextHop),
    /// There is no route, a rule or route rejects the flow, forwarding is disabled, or the source is invalid.
    Rejected,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NextHop {
    /// Whether the packet is for this host.
    pub local: bool,
    pub link: u32,
    pub gateway: Option<IpAddr>,
    /// The source address that the kernel selects, if the flow has none.
    pub source: Option<IpAddr>,
}

/// The type of a route, or the action of a rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Kind {
    Unicast,
    Local,
    Blackhole,
    Unreachable,
    Prohibit,
    Throw,
    Other,
}

impl Kind {
    pub fn rejects(self) -> bool {
        matches!(self, Self::Blackhole | Self::Unreachable | Self::Prohibit)
    }

    /// Returns the name that `ip` prints.
    pub fn word(self) -> &'static str {
        match self {
            Self::Unicast => "unicast",
            Self::Local => "local",
            Self::Blackhole => "blackhole",
            Self::Unreachable => "unreachable",
            Self::Prohibit => "prohibit",
            Self::Throw => "throw",
            Self::Other => "other",
        }
    }
}

/// A route of any table and type. It prints the arguments of `ip route del`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AnyRoute {
    pub table: u32,
    pub kind: Kind,
    pub destination: IpNet,
    pub gateway: Option<IpAddr>,
    /// The link's index and name. For a multipath route, that of the first next hop.
    pub link: Option<(u32, String)>,
    pub metric: u32,
    pub protocol: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Action {
    Lookup(u32),
    /// Continues at the rule with this priority.
    Goto(u32),
    Reject(Kind),
    Nop,
}

/// A routing rule of any program. It prints the arguments of `ip rule del`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AnyRule {
    pub ipv6: bool,
    pub priority: u32,
    pub action: Action,
    pub protocol: u8,
    pub inverted: bool,
    pub from: Option<IpNet>,
    pub to: Option<IpNet>,
    pub in_link: Option<String>,
    pub out_link: Option<String>,
    /// The firewall mark to match, and its mask.
    pub mark: Option<(u32, u32)>,
    pub ip_protocol: Option<u8>,
    pub source_ports: Option<RangeInclusive<u16>>,
    pub ports: Option<RangeInclusive<u16>>,
    /// The UID range that the rule selects. Lookups are made as root.
    pub users: Option<RangeInclusive<u32>>,
    /// Whether it also selects by TOS, tunnel ID or VRF, which a [`Flow`] never has.
    pub has_other_selectors: bool,
    pub suppress_prefix_length: Option<u32>,
}

/// The rule and the route that apply to a flow. Without a rule, no table has a route for it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Decision {
    pub rule: Option<AnyRule>,
    /// None if the rule itself rejects the flow.
    pub route: Option<AnyRoute>,
}

impl Decision {
    /// Whether the flow has no route, or a rule or route rejects it.
    pub fn rejects(&self) -> bool {
        self.route.as_ref().is_none_or(|route| route.kind.rejects())
    }

    pub fn is_svcnet_route(&self) -> bool {
        self.route
            .as_ref()
            .is_some_and(|route| route.protocol == PROTOCOL_SVCNET)
    }

    /// The rule, unless it is one of the kernel's own.
    pub fn policy_rule(&self) -> Option<&AnyRule> {
        self.rule.as_ref().filter(|rule| !rule.is_builtin())
    }

    /// The command that deletes the policy rule, or else the route.
    pub fn delete_command(&self) -> Option<String> {
        match self.policy_rule() {
            Some(rule) => Some(rule.delete_command()),
            None => self.route.as_ref().map(AnyRoute::delete_command),
        }
    }
}

impl Rtnl {
    /// Queries the kernel, like `ip route get`. The source of a locally generated packet must be a local
    /// address.
    pub fn fib_lookup(&mut self, flow: &Flow) -> Result<Lookup, Error> {
        let message = RouteNetlinkMessage::GetRoute(lookup_message(flow));
        let found = self.get(
            "look up the route to",
            flow.destination,
            message,
            |response| match response {
                RouteNetlinkMessage::NewRoute(route) => next_hop(&route),
                _ => None,
            },
        );

        let found = found.map(|found| match found {
            Ok(hop) => Ok(hop.map_or(Lookup::Rejected, Lookup::Found)),
            Err(error) => RouteLookup::from_error(error).map(|_| Lookup::Rejected),
        });
        Blocking::output(found.boxed())
    }

    /// Finds the rule and the route that apply to a flow. Ignores forwarding and reverse path filtering.
    pub fn fib_decision(&mut self, flow: &Flow) -> Result<Decision, Error> {
        let destination = flow.destination;
        let links = self.links()?;
        let routes = self.any_routes(move |route| route.destination.contains(&destination))?;
        let mut rules = self.any_rules()?;
        rules.retain(|rule| rule.ipv6 == destination.is_ipv6());

        if rules.is_empty() {
            // A kernel without policy routing lists no rules.
            for table in [LOCAL, MAIN] {
                rules.push(AnyRule::new(destination.is_ipv6(), Action::Lookup(table)));
            }
        }

        Ok(decide(&rules, &routes, &links, flow))
    }

    /// The rules of both families, in the order in which they apply.
    pub fn any_rules(&mut self) -> Result<Vec<AnyRule>, Error> {
        self.rules(AnyRule::read)
    }

    /// The routes of both families that `is_wanted` accepts.
    pub fn any_routes(
        &mut self,
        is_wanted: impl Fn(&AnyRoute) -> bool + Send + Sync,
    ) -> Result<Vec<AnyRoute>, Error> {
        let links = self.links()?;

        let mut found = Vec::new();
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let mut message = RouteMessage::default();
            message.header.address_family = family;
            let message = RouteNetlinkMessage::GetRoute(message);

            let routes = self.dump("list", "routes", message, |response| match response {
                // A kernel without IPv6 responds with the routes of all families.
                RouteNetlinkMessage::NewRoute(route) if route.header.address_family == family => {
                    AnyRoute::read(&route, &links).filter(&is_wanted)
                }
                _ => None,
            })?;
            found.extend(routes);
        }

        Ok(found)
    }
}

fn lookup_message(flow: &Flow) -> RouteMessage {
    let packet = Packet {
        destination: flow.destination,
        source: flow.source,
        in_link: flow.in_link,
        mark: flow.mark,
    };
    let mut message = packet.message();

    let attributes = &mut message.attributes;
    if let Some(link) = flow.out_link {
        attributes.push(RouteAttribute::Oif(link));
    }

    // The kernel rejects other protocols here.
    if let Some((protocol @ (TCP | UDP), from, to)) = flow.transport {
        attributes.extend([
            RouteAttribute::IpProtocol(protocol.into()),
            RouteAttribute::Sport(from),
            RouteAttribute::Dport(to),
        ]);
    }

    message
}

fn next_hop(message: &RouteMessage) -> Option<NextHop> {
    let local = match message.header.kind {
        RouteType::Unicast => false,
        RouteType::Local => true,
        _ => return None,
    };

    let mut hop = NextHop {
        local,
        link: 0,
        gateway: None,
        source: None,
    };
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Oif(link) => hop.link = *link,
            RouteAttribute::Gateway(address) => hop.gateway = ip_of(address),
            RouteAttribute::Via(RouteVia::Inet6(address)) => hop.gateway = Some((*address).into()),
            RouteAttribute::PrefSource(address) => hop.source = ip_of(address),
            _ => {}
        }
    }

    Some(hop)
}

fn decide(rules: &[AnyRule], routes: &[AnyRoute], links: &[Link], flow: &Flow) -> Decision {
    let mut skip_to = 0;
    for rule in rules {
        if rule.priority < skip_to || !rule.matches(flow, links) {
            continue;
        }

        let route = match rule.action {
            Action::Nop => continue,
            Action::Goto(priority) => {
                skip_to = priority;
                continue;
            }
            Action::Reject(_) => None,
            Action::Lookup(table) => match best_route(routes, table, flow) {
                Some(route) if route.kind != Kind::Throw && !rule.suppresses(route) => Some(route.clone()),
                _ => continue,
            },
        };

        let rule = Some(rule.clone());
        return Decision { rule, route };
    }

    Decision::default()
}

/// Returns the route of a table with the longest prefix and the lowest metric.
fn best_route<'a>(routes: &'a [AnyRoute], table: u32, flow: &Flow) -> Option<&'a AnyRoute> {
    routes
        .iter()
        .filter(|route| route.table == table)
        .filter(|route| match (flow.out_link, &route.link) {
            (Some(bound), Some((link, _))) => bound == *link,
            _ => true,
        })
        .min_by_key(|route| (std::cmp::Reverse(route.destination.prefix_len()), route.metric))
}

fn link_name(links: &[Link], index: Option<u32>) -> Option<&str> {
    let link = links.iter().find(|link| Some(link.index) == index)?;
    Some(&link.name)
}

impl AnyRoute {
    fn read(message: &RouteMessage, links: &[Link]) -> Option<Self> {
        let header = &message.header;
        if header.flags.contains(RouteFlags::Cloned) {
            return None;
        }

        let mut destination: IpAddr = match header.address_family {
            AddressFamily::Inet => [0; 4].into(),
            _ => [0; 16].into(),
        };

        let mut link = None;
        let mut gateway = None;
        let mut metric = 0;
        for attribute in &message.attributes {
            match attribute {
                RouteAttribute::Destination(address) => destination = ip_of(address)?,
                RouteAttribute::Gateway(address) => gateway = ip_of(address),
                RouteAttribute::Oif(index) => link = Some(*index),
                RouteAttribute::MultiPath(hops) => link = hops.first().map(|hop| hop.interface_index),
                RouteAttribute::Priority(found) => metric = *found,
                _ => {}
            }
        }

        let kind = match header.kind {
            RouteType::Unicast => Kind::Unicast,
            RouteType::Local => Kind::Local,
            RouteType::BlackHole => Kind::Blackhole,
            RouteType::Unreachable => Kind::Unreachable,
            RouteType::Prohibit => Kind::Prohibit,
            RouteType::Throw => Kind::Throw,
            _ => Kind::Other,
        };

        // Rejecting routes of IPv6 point to lo.
        let link = links
            .iter()
            .find(|found| Some(found.index) == link && !kind.rejects());

        Some(Self {
            table: table_of(message),
            kind,
            destination: IpNet::new(destination, header.destination_prefix_length).ok()?,
            gateway,
            link: link.map(|link| (link.index, link.name.clone())),
            metric,
            protocol: header.protocol.into(),
        })
    }

    pub fn delete_command(&self) -> String {
        let family = if self.destination.addr().is_ipv6() {
            " -6"
        } else {
            ""
        };
        format!("ip{family} route del {self}")
    }
}

impl fmt::Display for AnyRoute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.kind != Kind::Unicast {
            write!(f, "{} ", self.kind.word())?;
        }

        match self.destination.prefix_len() {
            0 => f.write_str("default")?,
            length if length == self.destination.max_prefix_len() => self.destination.addr().fmt(f)?,
            _ => self.destination.fmt(f)?,
        }

        if let Some(gateway) = self.gateway {
            write!(f, " via {gateway}")?;
        }
        if let Some((_, name)) = &self.link {
            write!(f, " dev {name}")?;
        }
        if self.table != MAIN {
            write!(f, " table {}", table_name(self.table))?;
        }

        Ok(())
    }
}

impl AnyRule {
    fn new(ipv6: bool, action: Action) -> Self {
        Self {
            ipv6,
            priority: 0,
            action,
            protocol: 0,
            inverted: false,
            from: None,
            to: None,
            in_link: None,
            out_link: None,
            mark: None,
            ip_protocol: None,
            source_ports: None,
            ports: None,
            users: None,
            has_other_selectors: false,
            suppress_prefix_length: None,
        }
    }

    fn read(message: &RuleMessage) -> Option<Self> {
        let header = &message.header;
        if !matches!(header.family, AddressFamily::Inet | AddressFamily::Inet6) {
            return None;
        }

        let mut rule = Self::new(header.family == AddressFamily::Inet6, Action::Nop);
        rule.inverted = header.flags.contains(RuleFlags::Invert);
        rule.has_other_selectors = header.tos != 0;

        let mut table = header.table.into();
        let mut target = 0;
        let mut mark = None;
        let mut mask = None;

        for attribute in &message.attributes {
            match attribute {
                RuleAttribute::Source(address) => rule.from = IpNet::new(*address, header.src_len).ok(),
                RuleAttribute::Destination(address) => rule.to = IpNet::new(*address, header.dst_len).ok(),
                RuleAttribute::IifName(name) => rule.in_link = Some(name.clone()),
                RuleAttribute::OifName(name) => rule.out_link = Some(name.clone()),
                RuleAttribute::Priority(priority) => rule.priority = *priority,
                RuleAttribute::Protocol(protocol) => rule.protocol = (*protocol).into(),
                RuleAttribute::IpProtocol(protocol) => rule.ip_protocol = (*protocol).try_into().ok(),
                RuleAttribute::SourcePortRange(range) => rule.source_ports = Some(range.start..=range.end),
                RuleAttribute::DestinationPortRange(range) => rule.ports = Some(range.start..=range.end),
                RuleAttribute::UidRange(range) => rule.users = Some(range.start..=range.end),
                // The kernel reports -1 for rules without it.
                RuleAttribute::SuppressPrefixLen(length) if *length != u32::MAX => {
                    rule.suppress_prefix_length = Some(*length);
                }
                RuleAttribute::TunId(_) | RuleAttribute::L3MDev => rule.has_other_selectors = true,
                RuleAttribute::Table(found) => table = *found,
                RuleAttribute::Goto(priority) => target = *priority,
                RuleAttribute::FwMark(found) => mark = Some(*found),
                RuleAttribute::FwMask(found) => mask = Some(*found),
                _ => {}
            }
        }

        if mark.is_some() || mask.is_some() {
            rule.mark = Some((mark.unwrap_or(0), mask.unwrap_or(u32::MAX)));
        }

        rule.action = match header.action {
            RuleAction::ToTable => Action::Lookup(table),
            RuleAction::Goto => Action::Goto(target),
            RuleAction::BlackHole => Action::Reject(Kind::Blackhole),
            RuleAction::Unreachable => Action::Reject(Kind::Unreachable),
            RuleAction::Prohibit => Action::Reject(Kind::Prohibit),
            _ => Action::Nop,
        };

        Some(rule)
    }

    fn matches(&self, flow: &Flow, links: &[Link]) -> bool {
        let (protocol, source_port, port) = flow.transport.unwrap_or_default();
        // Locally generated packets count as arriving on lo.
        let in_link = link_name(links, flow.in_link).unwrap_or("lo");
        let out_link = link_name(links, flow.out_link);

        let addresses_match = self
            .from
            .is_none_or(|net| flow.source.is_some_and(|source| net.contains(&source)))
            && self.to.is_none_or(|net| net.contains(&flow.destination));
        let links_match = self.in_link.as_deref().is_none_or(|link| link == in_link)
            && self.out_link.as_deref().is_none_or(|link| Some(link) == out_link);
        let mark_matches = self
            .mark
            .is_none_or(|(mark, mask)| (mark ^ flow.mark) & mask == 0);
        let transport_matches = self.ip_protocol.is_none_or(|wanted| wanted == protocol)
            && self
                .source_ports
                .as_ref()
                .is_none_or(|range| range.contains(&source_port))
            && self.ports.as_ref().is_none_or(|range| range.contains(&port));
        let includes_root = self.users.as_ref().is_none_or(|range| range.contains(&0));

        let is_selected = addresses_match
            && links_match
            && mark_matches
            && transport_matches
            && includes_root
            && !self.has_other_selectors;

        is_selected != self.inverted
    }

    /// Whether `suppress_prefixlength` makes the rule ignore a route.
    fn suppresses(&self, route: &AnyRoute) -> bool {
        let length = u32::from(route.destination.prefix_len());
        !route.kind.rejects() && self.suppress_prefix_length.is_some_and(|limit| length <= limit)
    }

    /// Whether it is one of the rules that the kernel creates for the tables local, main and default.
    pub fn is_builtin(&self) -> bool {
        matches!(
            (self.priority, self.action),
            (0, Action::Lookup(LOCAL | MAIN))
                | (32766, Action::Lookup(MAIN))
                | (32767, Action::Lookup(DEFAULT))
        )
    }

    pub fn delete_command(&self) -> String {
        format!("ip{} rule del {self}", if self.ipv6 { " -6" } else { "" })
    }
}

impl fmt::Display for AnyRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "pref {}", self.priority)?;
        if self.inverted {
            f.write_str(" not")?;
        }

        match self.from {
            Some(net) => write!(f, " from {net}")?,
            None => f.write_str(" from all")?,
        }
        if let Some(net) = self.to {
            write!(f, " to {net}")?;
        }
        if let Some((mark, mask)) = self.mark {
            write!(f, " fwmark {mark:#x}/{mask:#x}")?;
        }
        if let Some(link) = &self.in_link {
            write!(f, " iif {link}")?;
        }
        if let Some(link) = &self.out_link {
            write!(f, " oif {link}")?;
        }

        if let Some(protocol) = self.ip_protocol {
            write!(f, " ipproto {protocol}")?;
        }
        if let Some(range) = &self.source_ports {
            write!(f, " sport {}-{}", range.start(), range.end())?;
        }
        if let Some(range) = &self.ports {
            write!(f, " dport {}-{}", range.start(), range.end())?;
        }
        if let Some(range) = &self.users {
            write!(f, " uidrange {}-{}", range.start(), range.end())?;
        }

        match self.action {
            Action::Lookup(table) => write!(f, " lookup {}", table_name(table))?,
            Action::Goto(priority) => write!(f, " goto {priority}")?,
            Action::Reject(kind) => write!(f, " {}", kind.word())?,
            Action::Nop => f.write_str(" nop")?,
        }
        if let Some(length) = self.suppress_prefix_length {
            write!(f, " suppress_prefixlength {length}")?;
        }

        Ok(())
    }
}

fn table_name(table: u32) -> String {
    match table {
        LOCAL => "local".to_string(),
        MAIN => "main".to_string(),
        DEFAULT => "default".to_string(),
        other => other.to_string(),
    }
}
