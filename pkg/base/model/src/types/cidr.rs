//! Networks of Services, of all pods, and of one node's pods.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;

use super::ParseError;

/// The network of one node's pods. Its host bits are zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct PodCidr(IpNet);

/// A network of ClusterIPs. Its host bits are zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ServiceCidr(IpNet);

macro_rules! cidr {
    ($name:ident, $expected:literal) => {
        impl $name {
            pub fn net(self) -> IpNet {
                self.0
            }

            pub fn contains(self, address: IpAddr) -> bool {
                self.0.contains(&address)
            }
        }

        impl TryFrom<IpNet> for $name {
            type Error = ParseError;

            fn try_from(net: IpNet) -> Result<Self, ParseError> {
                if net.trunc() == net {
                    Ok(Self(net))
                } else {
                    Err(ParseError::new(net, $expected))
                }
            }
        }

        impl FromStr for $name {
            type Err = ParseError;

            fn from_str(text: &str) -> Result<Self, ParseError> {
                let net = super::legacy::configured_network(text.trim())
                    .ok_or_else(|| ParseError::new(text, $expected))?;
                Self::try_from(net).map_err(|_| ParseError {
                    value: text.to_string(),
                    expected: format!(
                        "a network: host bits are set (did you mean {}?)",
                        net.trunc()
                    ),
                })
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

cidr!(PodCidr, "a network like 10.244.1.0/24");
cidr!(ServiceCidr, "a network like 10.96.0.0/12");

/// The host with this number, counted from 1 in both families. [`IpNet::hosts`] starts at the network's own
/// address for IPv6.
pub fn nth_host(net: IpNet, number: u32) -> Option<IpAddr> {
    let address: IpAddr = match net.network() {
        IpAddr::V4(network) => {
            let bits = network.to_bits().checked_add(number)?;
            IpAddr::V4(bits.into())
        }
        IpAddr::V6(network) => {
            let bits = network.to_bits().checked_add(number.into())?;
            IpAddr::V6(bits.into())
        }
    };

    if net.contains(&address) {
        Some(address)
    } else {
        None
    }
}

impl PodCidr {
    /// The first host: the address of the pods' bridge, which is their gateway.
    pub fn gateway(self) -> IpAddr {
        match self.0.network() {
            IpAddr::V4(a) => IpAddr::V4(u32::from(a).saturating_add(1).into()),
            IpAddr::V6(a) => IpAddr::V6(u128::from(a).saturating_add(1).into()),
        }
    }

    /// The last address, which is never assigned to a pod. The node's relays use it as the source address for
    /// pods on other nodes. `None` if the network is too small.
    pub fn relay(self) -> Option<IpAddr> {
        let last = self.0.broadcast();
        if last == self.0.network() || last == self.gateway() {
            return None;
        }
        Some(last)
    }

    /// The highest address that a pod could have: the node's agent sends and answers probes of the pod
    /// network with it. `None` if the network is too small.
    pub fn agent(self) -> Option<IpAddr> {
        let address = match self.relay()? {
            IpAddr::V4(last) => IpAddr::V4(u32::from(last).saturating_sub(1).into()),
            IpAddr::V6(last) => IpAddr::V6(u128::from(last).saturating_sub(1).into()),
        };
        if address == self.gateway() {
            return None;
        }
        Some(address)
    }
}

/// One network, or with dual stack one of each family, separated by a comma. The first is the primary one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CidrList {
    primary: IpNet,
    secondary: Option<IpNet>,
}

impl CidrList {
    /// The network for single-stack objects.
    pub fn primary(&self) -> IpNet {
        self.primary
    }

    /// The primary network comes first.
    pub fn iter(&self) -> impl Iterator<Item = IpNet> {
        std::iter::once(self.primary).chain(self.secondary)
    }

    pub fn contains(&self, address: IpAddr) -> bool {
        self.iter().any(|net| net.contains(&address))
    }

    /// Whether one of the networks contains all pods of a node.
    pub fn covers(&self, pods: PodCidr) -> bool {
        self.iter().any(|net| net.contains(&pods.net()))
    }

    pub fn of_family(&self, v6: bool) -> Option<IpNet> {
        self.iter().find(|net| matches!(net, IpNet::V6(_)) == v6)
    }

    /// The first network of each list that shares addresses with the other's.
    pub fn overlap(&self, other: &Self) -> Option<(IpNet, IpNet)> {
        self.iter().find_map(|a| {
            other
                .iter()
                .find(|b| a.contains(b) || b.contains(&a))
                .map(|b| (a, b))
        })
    }
}

impl FromStr for CidrList {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let mut nets = text
            .split(',')
            .map(|part| part.parse::<PodCidr>().map(PodCidr::net));
        let primary = nets
            .next()
            .ok_or_else(|| ParseError::new(text, "a network like 10.244.0.0/16"))??;
        let secondary = nets.next().transpose()?;

        let same_family =
            secondary.is_some_and(|s| matches!(s, IpNet::V6(_)) == matches!(primary, IpNet::V6(_)));
        if same_family || nets.next().is_some() {
            return Err(ParseError::new(
                text,
                "one network, or one IPv4 and one IPv6 network",
            ));
        }

        Ok(Self { primary, secondary })
    }
}

impl fmt::Display for CidrList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.primary.fmt(f)?;
        if let Some(net) = self.secondary {
            write!(f, ",{net}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_bits_are_rejected_with_a_hint() {
        let error = "10.244.1.7/24".parse::<PodCidr>().unwrap_err();
        assert!(
            error.to_string().contains("did you mean 10.244.1.0/24?"),
            "{error}"
        );
    }

    fn nth(net: &str, number: u32) -> Option<String> {
        nth_host(net.parse().unwrap(), number).map(|host| host.to_string())
    }

    #[test]
    fn hosts_are_counted_from_1_in_both_families() {
        assert_eq!(nth("10.96.0.0/12", 10).as_deref(), Some("10.96.0.10"));
        assert_eq!(nth("fd00:10:96::/112", 10).as_deref(), Some("fd00:10:96::a"));
        assert_eq!(nth("fd00:10:96::/112", 1).as_deref(), Some("fd00:10:96::1"));
        assert_eq!(nth("10.96.0.0/30", 4), None);
    }

    fn relay(net: &str) -> Option<String> {
        net.parse::<PodCidr>().unwrap().relay().map(|ip| ip.to_string())
    }

    fn agent(net: &str) -> Option<String> {
        net.parse::<PodCidr>().unwrap().agent().map(|ip| ip.to_string())
    }

    #[test]
    fn relays_have_the_last_address() {
        assert_eq!(relay("10.244.1.0/24").as_deref(), Some("10.244.1.255"));
        assert_eq!(
            relay("fd00:10:244:1::/64").as_deref(),
            Some("fd00:10:244:1:ffff:ffff:ffff:ffff")
        );
        assert_eq!(relay("10.244.1.0/31"), None);
        assert_eq!(relay("10.244.1.0/32"), None);

        assert_eq!(agent("10.244.1.0/24").as_deref(), Some("10.244.1.254"));
        assert_eq!(agent("10.244.1.0/29").as_deref(), Some("10.244.1.6"));
        assert_eq!(agent("10.244.1.0/30").as_deref(), Some("10.244.1.2"));
        assert_eq!(agent("10.244.1.0/31"), None);
    }

    #[test]
    fn lists_hold_one_network_per_family() {
        let list: CidrList = "10.96.0.0/12,fd00:96::/108".parse().unwrap();
        assert_eq!(list.iter().count(), 2);
        assert!("10.96.0.0/12,10.244.0.0/16".parse::<CidrList>().is_err());

        let pods: CidrList = "10.100.0.0/16".parse().unwrap();
        assert!(list.overlap(&pods).is_some());
    }
}
