//! The addresses that nodes use only inside the tunnels. They are derived from a node's pod CIDR, so they
//! need no allocator.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use svcnet_model::types::PodCidr;

/// The bits of an address that identify the node. Kubernetes allows 2^16 pod CIDRs in a cluster.
const NODE_BITS: u8 = 22;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AddressKind {
    /// The target of probes on the direct channel: 254.0.0.0/10.
    Direct,
    /// The target of probes on the relayed channel: 254.64.0.0/10.
    Relayed,
    /// Sends and receives the encrypted packets of the relayed channel: 254.128.0.0/10.
    Transit,
}

impl AddressKind {
    /// The address of the node whose first pod CIDR is `pods`.
    pub(super) fn address(self, pods: PodCidr) -> IpAddr {
        let net = pods.net();
        let bits = match net.network() {
            IpAddr::V4(address) => u128::from(u32::from(address)),
            IpAddr::V6(address) => u128::from(address),
        };

        let subnet = bits.checked_shr((net.max_prefix_len() - net.prefix_len()).into());
        // Avoid the first and the last address of the network.
        let node = (subnet.unwrap_or(0) as u32 % (1 << NODE_BITS)) % ((1 << NODE_BITS) - 2) + 1;
        Ipv4Addr::from((254 << 24) | ((self as u32) << NODE_BITS) | node).into()
    }

    /// Like [`Self::address`], with the prefix that routes the addresses of all nodes to the link.
    pub(super) fn on_link(self, pods: PodCidr) -> IpNet {
        IpNet::new_assert(self.address(pods), 32 - NODE_BITS)
    }
}
