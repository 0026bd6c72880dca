//! Distinguishes hosts with the same name, such as cloned machines.
//!
//! A clone has the host name, /etc/machine-id and data directory of its original. It differs in its boot (the
//! kernel's boot_id, and the network namespace for containers that share a kernel) and in its MAC address,
//! which must be unique on a network. A host keeps its MAC address over a reboot or a new installation, and
//! its boot when its link or address changes. So two identities belong to the same host if either part is
//! equal.

use std::fmt;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::str::FromStr;

use sha2::{Digest as _, Sha256};
use svcnet_netlink::Rtnl;
use svcnet_netlink::link::{Mac, mac_text};

use crate::digest::hex;

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
const NETNS: &str = "/proc/self/ns/net";
/// The length of the hash that identifies a boot.
const BOOT_BYTES: usize = 8;
const UNKNOWN: &str = "-";

/// The identity of a host. Its text form is `3f1c0a9b5d2e7788 02:00:00:00:00:0b 192.0.2.11`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostId {
    boot: String,
    mac: Option<String>,
    address: Option<IpAddr>,
}

impl HostId {
    /// The identity of this host, which others reach at `address`.
    pub fn this(address: Option<IpAddr>) -> Self {
        let mac = address.and_then(mac_of);
        Self {
            boot: boot_hash(),
            mac: mac.map(|mac| mac_text(mac).to_string()),
            address,
        }
    }

    pub fn is_same_host(&self, other: &Self) -> bool {
        let is_same_mac = self.mac.is_some() && self.mac == other.mac;
        self.boot == other.boot || is_same_mac
    }

    pub fn address(&self) -> Option<IpAddr> {
        self.address
    }
}

impl fmt::Display for HostId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let address = self.address.map(|address| address.to_string());
        let mac = self.mac.as_deref().unwrap_or(UNKNOWN);
        write!(f, "{} {mac} {}", self.boot, address.as_deref().unwrap_or(UNKNOWN))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid host identity")]
pub struct NoHostId;

impl FromStr for HostId {
    type Err = NoHostId;

    fn from_str(text: &str) -> Result<Self, NoHostId> {
        let words: Vec<&str> = text.split(' ').collect();
        let [boot, mac, address] = words[..] else {
            return Err(NoHostId);
        };
        if boot.is_empty() {
            return Err(NoHostId);
        }

        Ok(Self {
            boot: boot.to_string(),
            mac: if mac == UNKNOWN {
                None
            } else {
                Some(mac.to_string())
            },
            address: address.parse().ok(),
        })
    }
}

/// Another host uses this node's name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "another host{address_suffix} runs as node {node:?}: stop svcnet there, or give this one a name of its \
     own (--node-name). An agent also needs a new token for that name: `svcnet token create --role join \
     --node NAME` on the server creates it"
)]
pub struct NameTaken {
    node: String,
    /// The other host's address, formatted as in ` (192.0.2.11)`.
    address_suffix: String,
}

impl NameTaken {
    pub fn new(node: &str, host: Option<&HostId>) -> Self {
        let address = host.and_then(HostId::address);
        Self {
            node: node.to_string(),
            address_suffix: address.map_or(String::new(), |address| format!(" ({address})")),
        }
    }
}

fn boot_hash() -> String {
    let mut hash = Sha256::new();
    hash.update(std::fs::read(BOOT_ID).unwrap_or_default());
    let network = std::fs::metadata(NETNS).map_or(0, |meta| meta.ino());
    hash.update(network.to_le_bytes());
    hex(&hash.finalize()[..BOOT_BYTES])
}

fn mac_of(address: IpAddr) -> Option<Mac> {
    let mut rtnl = Rtnl::open().ok()?;
    let addresses = rtnl.addresses(None).ok()?;
    let assigned = addresses.iter().find(|known| known.net.addr() == address)?;
    let link = rtnl.link_at(assigned.link).ok().flatten()?;
    link.mac
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(text: &str) -> HostId {
        text.parse().unwrap()
    }

    #[test]
    fn a_host_is_recognised_and_a_clone_is_not() {
        let original = host("aa 02:00:00:00:00:01 192.0.2.11");
        let rebooted_elsewhere = host("bb 02:00:00:00:00:01 192.0.2.77");
        let on_another_link = host("aa 02:00:00:00:00:09 198.51.100.1");
        let clone = host("cc 02:00:00:00:00:02 192.0.2.11");

        assert!(original.is_same_host(&rebooted_elsewhere));
        assert!(original.is_same_host(&on_another_link));
        assert!(!original.is_same_host(&clone));
        assert!(!host("aa - -").is_same_host(&host("bb - -")));

        assert_eq!(original.to_string().parse(), Ok(original));
        assert_eq!("aa".parse::<HostId>(), Err(NoHostId));
    }

    #[test]
    fn this_host_has_an_identity() {
        let this = HostId::this(None);
        assert_eq!(this.boot.len(), 2 * BOOT_BYTES);
        assert!(this.is_same_host(&HostId::this(None)));
    }
}
