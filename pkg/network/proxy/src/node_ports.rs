//! The node's addresses for node ports (`--nodeport-addresses`).

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use svcnet_model::types::legacy;

/// All addresses, or those in some networks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NodePortAddresses {
    all: bool,
    primary: bool,
    networks: Vec<IpNet>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not all, primary, localhost or a CIDR such as 192.168.0.0/16")]
pub struct BadNodePortAddresses(String);

impl NodePortAddresses {
    /// The CIDRs of these addresses, or `None` for all addresses. `node` holds the addresses of the Node
    /// object.
    pub fn networks(&self, node: &[IpAddr]) -> Option<Vec<IpNet>> {
        if self.all {
            return None;
        }

        let mut networks = self.networks.clone();
        if self.primary {
            networks.extend(node.iter().copied().map(IpNet::from));
        }
        networks.sort();
        networks.dedup();
        Some(networks)
    }

    /// Whether node ports are served on an address that is not the node's own.
    pub fn answers_on(&self, address: IpAddr) -> bool {
        self.all || self.networks.iter().any(|net| net.contains(&address))
    }
}

impl TryFrom<String> for NodePortAddresses {
    type Error = BadNodePortAddresses;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<NodePortAddresses> for String {
    fn from(addresses: NodePortAddresses) -> Self {
        addresses.to_string()
    }
}

impl Default for NodePortAddresses {
    fn default() -> Self {
        Self {
            all: true,
            primary: false,
            networks: Vec::new(),
        }
    }
}

impl FromStr for NodePortAddresses {
    type Err = BadNodePortAddresses;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut addresses = Self {
            all: false,
            ..Self::default()
        };

        let mut parts = text
            .split(',')
            .map(str::trim)
            .filter(|part| !part.is_empty())
            .peekable();
        if parts.peek().is_none() {
            return Ok(Self::default());
        }

        for part in parts {
            match part {
                "all" => addresses.all = true,
                "primary" => addresses.primary = true,
                "localhost" => {
                    let loopback = [
                        IpNet::new_assert([127, 0, 0, 0].into(), 8),
                        IpAddr::V6(std::net::Ipv6Addr::LOCALHOST).into(),
                    ];
                    addresses.networks.extend(loopback);
                }
                network => {
                    let parsed = legacy::configured_network(network)
                        .ok_or_else(|| BadNodePortAddresses(network.into()))?;
                    addresses.networks.push(parsed.trunc());
                }
            }
        }

        Ok(addresses)
    }
}

impl fmt::Display for NodePortAddresses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.all {
            return f.write_str("all");
        }

        let mut parts = Vec::new();
        if self.primary {
            parts.push("primary".to_string());
        }
        parts.extend(self.networks.iter().map(ToString::to_string));
        f.write_str(&parts.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn networks_of(text: &str) -> Option<Vec<IpNet>> {
        let addresses: NodePortAddresses = text.parse().unwrap();
        addresses.networks(&["192.0.2.1".parse().unwrap(), "fd00::1".parse().unwrap()])
    }

    fn cidrs(cidrs: &[&str]) -> Vec<IpNet> {
        cidrs.iter().map(|cidr| cidr.parse().unwrap()).collect()
    }

    #[test]
    fn octets_may_have_leading_zeros() {
        assert_eq!(networks_of("192.168.010.0/24"), Some(cidrs(&["192.168.10.0/24"])));
    }

    #[test]
    fn node_port_addresses_select_networks() {
        assert_eq!(networks_of(""), None);
        assert_eq!(networks_of("all"), None);
        assert_eq!(networks_of("10.0.0.5/8,all"), None);
        assert_eq!(
            networks_of("primary").unwrap(),
            cidrs(&["192.0.2.1/32", "fd00::1/128"])
        );
        assert_eq!(
            networks_of("localhost").unwrap(),
            cidrs(&["127.0.0.0/8", "::1/128"])
        );
        assert_eq!(
            networks_of("10.0.0.5/8, primary ,fd00::/16").unwrap(),
            cidrs(&["10.0.0.0/8", "192.0.2.1/32", "fd00::/16", "fd00::1/128"])
        );
        assert_eq!(networks_of("10.0.0.5/8").unwrap(), cidrs(&["10.0.0.0/8"]));

        let error = "eth0".parse::<NodePortAddresses>().unwrap_err();
        assert_eq!(
            error.to_string(),
            "\"eth0\" is not all, primary, localhost or a CIDR such as 192.168.0.0/16"
        );
    }
}
