//! Sites: private networks with nodes, each behind a NAT router on the lab's segment, as in a home or a shop.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};

use crate::names::{NODES_MAX, Network, NodeId, SiteName, Stack};

/// All sites use the same addresses, as most homes do.
pub const NETWORK: Network = Network {
    v4: Ipv4Net::new_assert(Ipv4Addr::new(192, 168, 1, 0), 24),
    v6: Ipv6Net::new_assert(Ipv6Addr::new(0xfd00, 0x192, 0x168, 1, 0, 0, 0, 0), 64),
};
/// The router's number in its site.
pub const GATEWAY_HOST: u8 = 1;
const SITES_MAX: u8 = 20;
/// On the segment, routers have the numbers 101 to 220: above the client, and below the address pools of the
/// examples.
const ROUTER_HOST_FIRST: u8 = 101;
const ROUTER_HOSTS: u8 = 6 * SITES_MAX;

/// How a router chooses the external port of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PortMapping {
    /// The internal port, if it is free. Nodes behind two such routers can connect directly.
    Preserving,
    /// A random port for each destination (symmetric NAT).
    Random,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Site {
    pub name: SiteName,
    pub nodes: u8,
    pub ports: PortMapping,
}

impl FromStr for Site {
    type Err = String;

    /// Parses `NAME=NODES[,strict]`.
    fn from_str(text: &str) -> Result<Self, String> {
        let (name, rest) = text.split_once('=').unwrap_or((text, ""));
        let (nodes, ports) = match rest.strip_suffix(",strict") {
            Some(nodes) => (nodes, PortMapping::Random),
            None => (rest, PortMapping::Preserving),
        };
        let nodes = nodes
            .parse()
            .ok()
            .filter(|nodes| (1..NODES_MAX).contains(nodes))
            .ok_or_else(|| {
                format!(
                    "use NAME=NODES or NAME=NODES,strict, with 1 to {} nodes, as in home=2",
                    NODES_MAX - 1
                )
            })?;

        Ok(Self {
            name: name.parse()?,
            nodes,
            ports,
        })
    }
}

/// The sites of a lab. They contain its last nodes, in order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Vec<Site>")]
pub struct Sites(Vec<Site>);

impl TryFrom<Vec<Site>> for Sites {
    type Error = String;

    fn try_from(sites: Vec<Site>) -> Result<Self, String> {
        if sites.len() > usize::from(SITES_MAX) {
            return Err(format!("a lab has up to {SITES_MAX} sites, not {}", sites.len()));
        }

        for (index, site) in sites.iter().enumerate() {
            if sites[..index].iter().any(|earlier| earlier.name == site.name) {
                return Err(format!(
                    "duplicate site name {}: give each site its own name",
                    site.name
                ));
            }
        }

        Ok(Self(sites))
    }
}

impl Sites {
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Site> {
        self.0.iter()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The number of nodes behind NAT.
    pub fn nodes(&self) -> u32 {
        self.iter().map(|site| u32::from(site.nodes)).sum()
    }

    pub fn find(&self, name: &str) -> Option<&Site> {
        self.iter().find(|site| site.name.to_string() == name)
    }

    /// The site of a node in a lab of `total` nodes; none for a node on the segment.
    pub fn of(&self, node: NodeId, total: u32) -> Option<&Site> {
        let mut preceding_nodes = total;
        for site in self.iter().rev() {
            preceding_nodes = preceding_nodes.saturating_sub(site.nodes.into());
            if u32::from(node.number()) > preceding_nodes {
                return Some(site);
            }
        }

        None
    }

    /// A router's initial host number on the segment.
    pub fn router_host(&self, name: &SiteName) -> Option<u8> {
        self.iter()
            .zip(ROUTER_HOST_FIRST..)
            .find(|(site, _)| site.name == *name)
            .map(|(_, host)| host)
    }
}

/// A router's next host number. No other router ever uses it.
pub fn next_router_host(host: u8) -> u8 {
    ROUTER_HOST_FIRST + (host.saturating_sub(ROUTER_HOST_FIRST) + SITES_MAX) % ROUTER_HOSTS
}

/// The router's addresses in its site.
pub fn gateways(stack: Stack) -> Vec<IpNet> {
    NETWORK.addresses(GATEWAY_HOST, stack)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sites(texts: &[&str]) -> Result<Sites, String> {
        let sites: Result<Vec<Site>, String> = texts.iter().map(|text| text.parse()).collect();
        sites?.try_into()
    }

    #[test]
    fn sites_have_the_last_nodes() {
        let sites = sites(&["home=2", "shop=1,strict"]).unwrap();
        let home = Some(sites.find("home").unwrap());
        let shop = Some(sites.find("shop").unwrap());

        let nodes = NodeId::first(5).unwrap();
        let by_node: Vec<Option<&Site>> = nodes.into_iter().map(|node| sites.of(node, 5)).collect();

        assert_eq!(by_node, [None, None, home, home, shop]);
        assert_eq!(sites.find("shop").unwrap().ports, PortMapping::Random);
    }

    #[test]
    fn bad_sites_are_refused_with_the_remedy() {
        for (texts, expected) in [
            (&["home"][..], "as in home=2"),
            (&["home=0"], "1 to 79 nodes"),
            (&["home=300"], "1 to 79 nodes"),
            (&["home=1,loose"], "NAME=NODES,strict"),
            (&["n2=1"], "not the name of a member"),
            (&["eth0=1"], "or an interface"),
            (&["Home=1"], "a-z"),
            (&["a-rather-long-name=1"], "up to 15 characters"),
            (&["home=1", "home=2"], "duplicate site name home"),
        ] {
            let error = sites(texts).unwrap_err();
            assert!(error.contains(expected), "{texts:?}: {error}");
        }
    }

    #[test]
    fn routers_never_take_each_others_addresses() {
        let mut owners = std::collections::BTreeMap::new();
        for first in ROUTER_HOST_FIRST..ROUTER_HOST_FIRST + SITES_MAX {
            let mut host = first;
            for _ in 0..10 {
                assert_eq!(*owners.entry(host).or_insert(first), first);
                assert!((101..=220).contains(&host));
                assert_ne!(next_router_host(host), host);
                host = next_router_host(host);
            }
        }
    }
}
