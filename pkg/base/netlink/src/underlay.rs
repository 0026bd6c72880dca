//! The link and address that this node uses for traffic to other nodes.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use regex_automata::Input;
use regex_automata::dfa::Automaton;
use regex_automata::dfa::dense::{self, DFA};
use regex_automata::nfa::thompson;
use regex_automata::util::syntax;
use svcnet_sort::CompactSort as _;

use crate::addr::Address;
pub use crate::compat::underlay::*;
use crate::link::{Kind, Link};
pub use crate::pod_mtu::{IPV6_MTU_MIN, TooSmallForIpv6, WIREGUARD_OVERHEAD, vxlan_overhead};
use crate::route::{Route, RouteFilter};
use crate::rt::{Answer, Rtnl, Socket};

/// Limits the memory of compiling a regular expression.
const DFA_BYTES_MAX: usize = 1 << 20;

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

/// Selects a link by its name or by one of its addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkSelector {
    Address(IpAddr),
    Name(String),
}

impl FromStr for LinkSelector {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Ok(address) = text.parse() {
            return Ok(Self::Address(address));
        }

        // IFNAMSIZ, and the characters that the kernel rejects (dev_valid_name).
        let has_invalid_char = text.contains(|c: char| c.is_whitespace() || c == '/' || c == ':');
        if matches!(text, "" | "." | "..") || text.len() > 15 || has_invalid_char {
            return Err(format!(
                "{text:?} is neither a link name like eth0 nor an address"
            ));
        }

        Ok(Self::Name(text.to_string()))
    }
}

impl fmt::Display for LinkSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(f),
            Self::Name(name) => f.write_str(name),
        }
    }
}

/// A regular expression for names or addresses of links. It matches anywhere unless anchored.
#[derive(Clone)]
pub struct Pattern {
    text: String,
    dfa: DFA<Vec<u32>>,
}

impl Pattern {
    fn matches(&self, text: &str) -> bool {
        matches!(self.dfa.try_search_fwd(&Input::new(text)), Ok(Some(_)))
    }
}

impl FromStr for Pattern {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // Link names and addresses are practically always ASCII, and Unicode tables are large.
        let built = DFA::builder()
            .configure(dense::Config::new().determinize_size_limit(Some(DFA_BYTES_MAX)))
            .syntax(syntax::Config::new().unicode(false).utf8(false))
            .thompson(thompson::Config::new().utf8(false))
            .build(text);
        let dfa = built.map_err(|error| {
            let mut cause: &dyn std::error::Error = &error;
            while let Some(source) = cause.source() {
                cause = source;
            }
            format!("{text:?} is not a regular expression: {cause}")
        })?;

        let text = text.to_string();
        Ok(Self { text, dfa })
    }
}

impl fmt::Debug for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Pattern({:?})", self.text)
    }
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for Pattern {}

/// The operator's choice of the underlay. The first field that is set applies. The default is the link of the
/// default route, or the only link with an address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Choice {
    /// The node's address (`--node-ip`).
    pub address: Option<IpAddr>,
    /// The first of these links that exists (`--iface`).
    pub interfaces: Vec<LinkSelector>,
    /// The first link whose name or address matches (`--iface-regex`).
    pub pattern: Option<Pattern>,
    /// The link of the route to this address (`--iface-can-reach`).
    pub reach: Option<IpAddr>,
}

impl Choice {
    /// Whether the operator has chosen nothing.
    pub fn is_open(&self) -> bool {
        *self == Self::default()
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
        links.retain(|l| !excluded.contains(&l.name.as_str()));
        let mut routes = rt.routes(RouteFilter::default()).await?;
        let mut addresses = rt.addresses_by_preference(&routes).await?;

        let reach_route = match choice.reach {
            Some(to) => rt.route_to(to).await?,
            None => None,
        };
        if let Some(source) = reach_route.and_then(|route| route.source) {
            addresses.compact_sort_by_key(|address| address.net.addr() != source);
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

        Ok(candidates.choose(choice, routed))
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
        usable.compact_sort_by_key(IpAddr::is_ipv6);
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

fn is_reachable(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(a) => !a.is_loopback() && !a.is_link_local(),
        IpAddr::V6(a) => !a.is_loopback() && !a.is_unicast_link_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::link::Kind;

    fn link(index: u32, name: &str) -> Link {
        Link {
            index,
            name: name.into(),
            mac: None,
            mtu: 1500,
            up: true,
            lower_up: true,
            loopback: index == 1,
            no_arp: false,
            master: None,
            lower: None,
            peer_netns: None,
            kind: Kind::Device,
            port: None,
        }
    }

    fn veth_port(index: u32, master: u32) -> Link {
        Link {
            kind: Kind::Veth,
            master: Some(master),
            ..link(index, "veth1a2b")
        }
    }

    fn address(link: u32, net: &str) -> Address {
        Address {
            link,
            net: net.parse().unwrap(),
        }
    }

    fn route(link: u32, metric: u32) -> Route {
        Route {
            metric,
            ..Route::on_link("::/0".parse().unwrap(), link)
        }
    }

    fn by_address(text: &str) -> Choice {
        Choice {
            address: Some(text.parse().unwrap()),
            ..Choice::default()
        }
    }

    fn by_interface(text: &str) -> Choice {
        Choice {
            interfaces: text.split(',').map(|part| part.parse().unwrap()).collect(),
            ..Choice::default()
        }
    }

    fn by_pattern(text: &str) -> Choice {
        Choice {
            pattern: Some(text.parse().unwrap()),
            ..Choice::default()
        }
    }

    /// Chooses among `eth0` and `eth1`; `routed` is the link of the route.
    fn select(choice: &Choice, routed: Option<u32>) -> Result<Underlay, NoUnderlay> {
        let links = [link(1, "lo"), link(2, "eth0"), link(3, "eth1")];

        let addresses = [
            address(1, "127.0.0.1/8"),
            address(2, "fe80::1/64"),
            address(2, "fd00::2/64"),
            address(2, "172.30.0.11/24"),
            address(3, "192.168.1.5/24"),
        ];
        let candidates = Candidates {
            links: &links,
            addresses: &addresses,
        };

        candidates.choose(choice, routed)
    }

    fn select_error(choice: &Choice, routed: Option<u32>) -> String {
        select(choice, routed).unwrap_err().to_string()
    }

    fn selected(index: u32, name: &str, address: &str) -> Underlay {
        Underlay {
            link: index,
            name: name.to_string(),
            address: address.parse().unwrap(),
            mtu: 1500,
        }
    }

    fn eth0() -> Underlay {
        selected(2, "eth0", "172.30.0.11")
    }

    fn eth1() -> Underlay {
        selected(3, "eth1", "192.168.1.5")
    }

    #[test]
    fn an_address_then_the_default_route() {
        assert_eq!(select(&by_address("192.168.1.5"), Some(2)), Ok(eth1()));

        let error = select_error(&by_address("10.0.0.1"), None);
        assert!(
            error.starts_with("no link has the node's address 10.0.0.1 (--node-ip)"),
            "{error}"
        );

        assert_eq!(select(&Choice::default(), Some(3)), Ok(eth1()));

        let error = select_error(&Choice::default(), None);
        assert!(error.contains("choose among eth0, eth1"), "{error}");
        assert!(error.contains("--iface"), "{error}");

        let only = [link(1, "lo"), link(2, "eth0")];
        let address = Address {
            link: 2,
            net: "172.30.0.11/24".parse().unwrap(),
        };
        let candidates = Candidates {
            links: &only,
            addresses: &[address],
        };
        assert_eq!(candidates.choose(&Choice::default(), None).unwrap().name, "eth0");
    }

    /// Chooses between an uplink without an address and Docker's bridge.
    fn select_with_docker(uplink: Link) -> Result<String, NoUnderlay> {
        let bridge = Link {
            kind: Kind::Bridge,
            ..link(3, "docker0")
        };
        // The second port is one of svcnet's bridge, which is not among these links.
        let links = [link(1, "lo"), uplink, bridge, veth_port(4, 3), veth_port(5, 9)];
        let candidates = Candidates {
            links: &links,
            addresses: &[address(3, "172.17.0.1/16")],
        };

        candidates
            .choose(&Choice::default(), None)
            .map(|underlay| underlay.name)
    }

    #[test]
    fn a_bridge_of_containers_is_not_chosen_while_dhcp_is_pending() {
        assert_eq!(select_with_docker(link(2, "eth0")), Err(NoUnderlay::NoLink));

        let unplugged = Link {
            lower_up: false,
            ..link(2, "eth0")
        };
        assert_eq!(select_with_docker(unplugged), Ok("docker0".to_string()));

        // The host's own link is a port of the bridge.
        let uplink = Link {
            master: Some(3),
            ..link(2, "eth0")
        };
        assert_eq!(select_with_docker(uplink), Ok("docker0".to_string()));
    }

    #[test]
    fn a_default_route_on_a_link_without_address_counts_last() {
        let links = [link(2, "eth0"), link(3, "wlan0")];
        let address = Address {
            link: 2,
            net: "2001:db8::2/64".parse().unwrap(),
        };
        let candidates = Candidates {
            links: &links,
            addresses: &[address],
        };

        assert_eq!(
            candidates.default_route_link(&[route(3, 1), route(2, 1024)]),
            Some(2)
        );
        assert_eq!(candidates.default_route_link(&[route(3, 1)]), Some(3));
        assert_eq!(candidates.default_route_link(&[route(9, 1)]), None);
    }

    #[test]
    fn the_first_existing_interface() {
        assert_eq!(select(&by_interface("eth0"), None), Ok(eth0()));
        assert_eq!(select(&by_interface("wlan0,192.168.1.5,eth0"), None), Ok(eth1()));
        assert_eq!(
            select(&by_interface("fd00::2"), None),
            Ok(selected(2, "eth0", "fd00::2"))
        );
        assert_eq!(
            select_error(&by_interface("wlan0,10.1.1.1"), None),
            "no link matches --iface wlan0,10.1.1.1; available: eth0 (172.30.0.11, fd00::2), eth1 \
             (192.168.1.5)"
        );
    }

    #[test]
    fn an_expression_or_a_route() {
        assert_eq!(select(&by_pattern("^eth[1-9]$"), None), Ok(eth1()));
        assert_eq!(select(&by_pattern(r"^192\.168\."), None), Ok(eth1()));
        assert_eq!(select(&by_pattern(r"th\d"), None), Ok(eth0()));

        let error = select_error(&by_pattern("^th"), None);
        assert!(error.starts_with("no link matches --iface-regex ^th"), "{error}");

        let by_reach = Choice {
            reach: Some("192.168.7.1".parse().unwrap()),
            ..Choice::default()
        };
        assert_eq!(select(&by_reach, Some(3)), Ok(eth1()));

        let error = select_error(&by_reach, Some(1));
        assert!(error.starts_with("no route to 192.168.7.1"), "{error}");
    }

    #[test]
    fn invalid_links_and_expressions_are_refused() {
        assert!(
            "a b"
                .parse::<LinkSelector>()
                .unwrap_err()
                .contains("neither a link name")
        );
        assert!("much-too-long-for-a-link".parse::<LinkSelector>().is_err());

        let error = "eth(".parse::<Pattern>().unwrap_err();
        assert!(error.contains("is not a regular expression"), "{error}");
        assert!(error.contains("unclosed group"), "{error}");
    }
}
