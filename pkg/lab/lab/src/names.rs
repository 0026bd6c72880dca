//! Labs and their members: names, namespaces, addresses.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};
use svcnet_model::names::{dns_label, dns_label_1035};

/// The network of nodes and client.
pub const SEGMENT: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(172, 30, 0, 0), 24);
/// The segment's IPv6 network in a dual-stack lab.
pub const SEGMENT_V6: Ipv6Net = Ipv6Net::new_assert(Ipv6Addr::new(0xfd00, 0x172, 0x30, 0, 0, 0, 0, 0), 64);
/// Both networks of the segment.
pub const LAN: Network = Network {
    v4: SEGMENT,
    v6: SEGMENT_V6,
};
/// The lab that commands use without `--lab`.
pub const DEFAULT_LAB: &str = "lab";
/// Names the lab that commands without `--lab` act on. `svcnet lab exec` sets it.
pub const LAB_VARIABLE: &str = "SVCNET_LAB";

/// The name of the lab that commands without `--lab` act on. Not validated.
pub fn default_lab() -> String {
    std::env::var(LAB_VARIABLE)
        .ok()
        .filter(|name| !name.is_empty())
        .unwrap_or_else(|| DEFAULT_LAB.to_string())
}

/// A member's interface on the segment.
pub const MEMBER_LINK: &str = "eth0";
/// Keeps the addresses of nodes below the client's.
pub const NODES_MAX: u8 = 80;

/// A router's bridge port is named after its site, and the kernel limits interface names to this length.
const SITE_NAME_LENGTH_MAX: usize = 15;
const CLIENT_HOST: u8 = 100;
const NODE_HOST_BASE: u8 = 10;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    #[error(
        "{0:?} is not a valid lab name: use 1 to 20 characters of a-z, 0-9 and '-', starting with a letter"
    )]
    Lab(String),
    #[error(
        "{0:?} is not a member of a lab: n1, n2, …, client, lan, or the name of a pod (a-z, 0-9 and '-')"
    )]
    Member(String),
    #[error("{0:?} is not a node of a lab: n1 to n{NODES_MAX}")]
    Node(String),
    #[error("{0:?} cannot be used as a pod name: it is the name of another member")]
    Taken(String),
    #[error("a lab has 1 to {NODES_MAX} nodes, not {0}")]
    Count(u32),
    #[error("the server needs a node outside the sites: use --nodes 1 or more")]
    NoServer,
}

/// The name of a lab, which is also the prefix of its network namespaces.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LabName(String);

impl LabName {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The option to add to `svcnet lab VERB` in suggested commands; empty for the default lab.
    pub fn option(&self) -> String {
        if self.0 == DEFAULT_LAB && default_lab() == DEFAULT_LAB {
            String::new()
        } else {
            format!(" --lab {}", self.0)
        }
    }

    /// Name of a member's network namespace.
    pub fn netns(&self, member: &Member) -> String {
        format!("{}-{member}", self.0)
    }
}

impl FromStr for LabName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let is_valid = text.len() <= 20 && dns_label_1035(text).is_empty();
        if is_valid {
            Ok(Self(text.to_string()))
        } else {
            Err(NameError::Lab(text.to_string()))
        }
    }
}

impl fmt::Display for LabName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Which address families a lab's segment and cluster have.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Stack {
    #[default]
    Single,
    /// IPv4 and IPv6, with IPv4 as the primary family.
    Dual,
}

/// A layer-2 network. A host has the same number in both families.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Network {
    pub v4: Ipv4Net,
    pub v6: Ipv6Net,
}

impl Network {
    /// The addresses of a host, with the network's prefix length.
    pub fn addresses(self, number: u8, stack: Stack) -> Vec<IpNet> {
        let mut addresses = Vec::new();
        if let Ok(v4) = Ipv4Net::new(self.host(number), self.v4.prefix_len()) {
            addresses.push(IpNet::V4(v4));
        }
        if stack == Stack::Dual
            && let Ok(v6) = Ipv6Net::new(self.host_v6(number), self.v6.prefix_len())
        {
            addresses.push(IpNet::V6(v6));
        }

        addresses
    }

    fn host(self, number: u8) -> Ipv4Addr {
        let [a, b, c, _] = self.v4.network().octets();
        Ipv4Addr::new(a, b, c, number)
    }

    /// Uses the same digits as the IPv4 address: n1 is .11 and ::11.
    fn host_v6(self, number: u8) -> Ipv6Addr {
        let digits = [number / 100, number / 10 % 10, number % 10];
        let as_hex = digits
            .iter()
            .fold(0, |value, digit| value << 4 | u128::from(*digit));
        Ipv6Addr::from_bits(self.v6.network().to_bits() | as_hex)
    }
}

impl Stack {
    /// A member's addresses on the segment, with the segment's prefix length; empty for members without a
    /// cable.
    pub fn segment_addresses(self, member: &Member) -> Vec<IpNet> {
        let Some(v4) = member.segment_address() else {
            return Vec::new();
        };
        let [.., number] = v4.octets();
        LAN.addresses(number, self)
    }

    /// The value of `--node-ip` for a node on the segment.
    pub fn node_ips(self, node: NodeId) -> String {
        ip_list(&self.segment_addresses(&Member::Node(node)))
    }
}

/// A node's number, starting at 1. The first node runs the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(u8);

impl NodeId {
    pub const SERVER: Self = Self(1);

    pub fn first(count: u32) -> Result<Vec<Self>, NameError> {
        match u8::try_from(count) {
            Ok(count) if (1..=NODES_MAX).contains(&count) => Ok((1..=count).map(Self).collect()),
            _ => Err(NameError::Count(count)),
        }
    }

    pub fn number(self) -> u8 {
        self.0
    }

    /// The node's host number in its network: 11 for n1.
    pub fn host(self) -> u8 {
        NODE_HOST_BASE + self.0
    }

    /// The node's address on the segment.
    pub fn address(self) -> Ipv4Addr {
        LAN.host(self.host())
    }
}

impl FromStr for NodeId {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let number = text
            .strip_prefix('n')
            .filter(|digits| !digits.starts_with(['0', '+']));
        match number.and_then(|digits| digits.parse().ok()) {
            Some(number) if (1..=NODES_MAX).contains(&number) => Ok(Self(number)),
            _ => Err(NameError::Node(text.to_string())),
        }
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}", self.0)
    }
}

/// The name of a pod. It is unique in the lab, even across Kubernetes namespaces.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PodName(String);

impl PodName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for PodName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        match text.parse()? {
            Member::Pod(name) => Ok(name),
            _ => Err(NameError::Taken(text.to_string())),
        }
    }
}

impl fmt::Display for PodName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The name of a site and of its router.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct SiteName(String);

impl FromStr for SiteName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_unreserved = matches!(text.parse(), Ok(Member::Pod(_)))
            && !["lo", MEMBER_LINK, "all", "default"].contains(&text);
        if is_unreserved && text.len() <= SITE_NAME_LENGTH_MAX {
            return Ok(Self(text.to_string()));
        }

        Err(format!(
            "{text:?} is not a valid site name: use up to {SITE_NAME_LENGTH_MAX} characters of a-z, 0-9 \
             and '-', and not the name of a member or an interface, such as n2, client or eth0"
        ))
    }
}

impl TryFrom<String> for SiteName {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl fmt::Display for SiteName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A place where `lab exec` can run commands; each has its own network namespace.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Member {
    Node(NodeId),
    /// A host on the segment but outside the cluster.
    Client,
    /// The segment itself: the bridge that connects all cables.
    Lan,
    /// A site's router. Its name parses as a pod name, because only the lab knows its sites.
    Router(SiteName),
    Pod(PodName),
}

impl Member {
    /// The member's fixed address on the segment, in a lab without sites.
    pub fn segment_address(&self) -> Option<Ipv4Addr> {
        match self {
            Self::Node(node) => Some(node.address()),
            Self::Client => Some(LAN.host(CLIENT_HOST)),
            Self::Lan | Self::Router(_) | Self::Pod(_) => None,
        }
    }
}

impl FromStr for Member {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        if text == "client" {
            return Ok(Self::Client);
        }
        if text == "lan" {
            return Ok(Self::Lan);
        }
        if let Ok(node) = text.parse() {
            return Ok(Self::Node(node));
        }

        // n0 or n999 is more likely a mistyped node than a pod.
        let resembles_node = text
            .strip_prefix('n')
            .is_some_and(|rest| !rest.is_empty() && rest.bytes().all(|b| b.is_ascii_digit()));
        if resembles_node {
            return Err(NameError::Node(text.to_string()));
        }

        if dns_label(text).is_empty() {
            Ok(Self::Pod(PodName(text.to_string())))
        } else {
            Err(NameError::Member(text.to_string()))
        }
    }
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(node) => node.fmt(f),
            Self::Client => f.write_str("client"),
            Self::Lan => f.write_str("lan"),
            Self::Router(name) => name.fmt(f),
            Self::Pod(name) => name.fmt(f),
        }
    }
}

/// Serializes as text, so that names from files are validated like names on the command line.
macro_rules! serde_as_text {
    ($($name:ty),*) => {$(
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let text = <String as serde::Deserialize>::deserialize(deserializer)?;
                text.parse().map_err(serde::de::Error::custom)
            }
        }
    )*};
}

serde_as_text!(LabName, NodeId, PodName, Member);

/// Addresses as `--node-ip` takes them.
pub(crate) fn ip_list(addresses: &[IpNet]) -> String {
    let texts: Vec<String> = addresses.iter().map(|net| net.addr().to_string()).collect();
    texts.join(",")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn addresses_are_those_of_the_contract() {
        let nodes = NodeId::first(3).unwrap();
        assert_eq!(nodes[0].address(), Ipv4Addr::new(172, 30, 0, 11));
        assert_eq!(nodes[1].address(), Ipv4Addr::new(172, 30, 0, 12));
        assert_eq!(
            Member::Client.segment_address(),
            Some(Ipv4Addr::new(172, 30, 0, 100))
        );

        let lab: LabName = "lab".parse().unwrap();
        assert_eq!(lab.netns(&"n2".parse().unwrap()), "lab-n2");
        assert_eq!(lab.netns(&"web1".parse().unwrap()), "lab-web1");
    }

    #[test]
    fn a_dual_stack_lab_has_addresses_of_both_families() {
        let client: Vec<String> = Stack::Dual
            .segment_addresses(&Member::Client)
            .iter()
            .map(ToString::to_string)
            .collect();
        assert_eq!(client, ["172.30.0.100/24", "fd00:172:30::100/64"]);

        let n80: NodeId = "n80".parse().unwrap();
        assert_eq!(Stack::Dual.node_ips(n80), "172.30.0.90,fd00:172:30::90");
        assert_eq!(Stack::Single.node_ips(NodeId::SERVER), "172.30.0.11");
        assert!(Stack::Dual.segment_addresses(&Member::Lan).is_empty());
    }

    #[test]
    fn bad_names_are_refused() {
        for bad in ["", "-a", "a-", "A", "a/b", "1lab", "a.b", &"a".repeat(21)] {
            assert!(bad.parse::<LabName>().is_err(), "{bad:?}");
        }
        for bad in ["", "n0", "n01", "n81", "n999", "Web", "a_b", &"a".repeat(64)] {
            assert!(bad.parse::<Member>().is_err(), "{bad:?}");
        }

        assert_eq!(
            "client".parse::<PodName>(),
            Err(NameError::Taken("client".to_string()))
        );
        assert_eq!("n3".parse::<PodName>(), Err(NameError::Taken("n3".to_string())));
        assert_eq!("nginx".parse::<PodName>().unwrap().as_str(), "nginx");

        for count in [0, 81, 300] {
            assert!(NodeId::first(count).is_err(), "{count}");
        }
    }

    proptest! {
        #[test]
        fn members_print_as_they_parse(text in "[a-z][a-z0-9]{0,8}|n[1-9]|client|lan") {
            if let Ok(member) = text.parse::<Member>() {
                prop_assert_eq!(member.to_string(), text);
            }
        }

        #[test]
        fn no_two_nodes_share_an_address_or_take_the_clients(a in 1u32..=80, b in 1u32..=80) {
            let nodes = NodeId::first(80).unwrap();
            let a = nodes[a as usize - 1];
            let b = nodes[b as usize - 1];
            prop_assert_eq!(a.address() == b.address(), a == b);
            prop_assert_ne!(Some(a.address()), Member::Client.segment_address());
            prop_assert!(SEGMENT.contains(&a.address()));
        }
    }
}
