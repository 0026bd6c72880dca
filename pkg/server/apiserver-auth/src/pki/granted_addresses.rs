//! Limits the addresses for which one node gets certificates.
//!
//! A node could otherwise collect certificates for all unused addresses of its network, and wait until a
//! server takes one. The count is in memory, so it restarts with the server.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use svcnet_sync::Mutex;

/// Enough for a dual-stack node that is renumbered several times.
const PER_NODE_MAX: usize = 16;

#[derive(Debug, Default)]
pub struct GrantedAddresses(Mutex<HashMap<String, BTreeSet<IpAddr>>>);

impl GrantedAddresses {
    /// Records the address, unless the node has reached its limit with others.
    pub fn try_grant(&self, node: &str, address: IpAddr) -> bool {
        let mut nodes = self.0.lock();
        let granted = nodes.entry(node.to_string()).or_default();
        if granted.len() >= PER_NODE_MAX {
            return granted.contains(&address);
        }

        granted.insert(address);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: u8) -> IpAddr {
        IpAddr::from([192, 0, 2, last])
    }

    #[test]
    fn a_node_at_its_limit_keeps_its_addresses_and_gets_no_others() {
        let granted = GrantedAddresses::default();
        assert!((1..=16).all(|last| granted.try_grant("a", address(last))));

        assert!(!granted.try_grant("a", address(17)));
        assert!(granted.try_grant("a", address(1)));
        assert!(granted.try_grant("b", address(17)));
    }
}
