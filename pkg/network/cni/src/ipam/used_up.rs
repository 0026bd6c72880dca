//! Pod networks without a free address, for commands that explain why pods do not start.

use std::net::IpAddr;

use svcnet_model::types::PodCidr;

use super::RangeSet;

/// Whether a node's pod CIDR is exhausted.
pub fn is_exhausted(network: PodCidr, is_taken: impl Fn(IpAddr) -> bool) -> bool {
    RangeSet::whole(network).next_free(None, is_taken).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_is_used_up_when_pods_have_all_its_addresses() {
        let network: PodCidr = "10.244.1.0/29".parse().unwrap();
        // Without the network's own address, the gateway, and the last one.
        let all: Vec<IpAddr> = (2..=6).map(|last| IpAddr::from([10, 244, 1, last])).collect();
        assert!(is_exhausted(network, |address| all.contains(&address)));
        assert!(!is_exhausted(network, |address| all[1..].contains(&address)));
    }
}
