//! Echo requests of a given size that take the same path to a peer as packets of pods.

use std::net::IpAddr;

use svcnet_model::types::{MacAddr, Vni};
use svcnet_netlink::packet::echo::{self, TOKEN_LENGTH};
use svcnet_netlink::underlay::vxlan_overhead;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ProbePath {
    /// Through VXLAN, to the peer's VXLAN link.
    Encapsulated(VxlanPath),
    /// Without encapsulation, to the node.
    Direct { from: IpAddr, to: IpAddr },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VxlanPath {
    pub(crate) local: TunnelEndpoint,
    pub(crate) remote: TunnelEndpoint,
    pub(crate) port: u16,
    pub(crate) vni: Vni,
}

/// One node's side of a VXLAN tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TunnelEndpoint {
    /// The node's address on the underlay.
    pub(crate) outer: IpAddr,
    /// The IP address of the node's VXLAN link.
    pub(crate) inner: IpAddr,
    /// The MAC address of the node's VXLAN link.
    pub(crate) mac: MacAddr,
}

impl ProbePath {
    /// The smallest size to search for: every host accepts it (RFC 791, RFC 8200).
    pub(crate) fn size_min(&self) -> u32 {
        let destination = match self {
            Self::Encapsulated(path) => path.remote.outer,
            Self::Direct { to, .. } => *to,
        };
        if destination.is_ipv4() { 576 } else { 1280 }
    }

    /// An echo request with a total size of `size` bytes between the nodes.
    pub(crate) fn request(&self, id: u16, token: [u8; TOKEN_LENGTH], size: u32) -> Vec<u8> {
        let (from, to) = match self {
            Self::Encapsulated(path) => (path.local.inner, path.remote.inner),
            Self::Direct { from, to } => (*from, *to),
        };
        let overhead = match self {
            Self::Encapsulated(path) => vxlan_overhead(path.remote.outer),
            Self::Direct { .. } => 0,
        };

        let header = if to.is_ipv4() { 20 } else { 40 };
        let length = usize::try_from(size.saturating_sub(overhead + header)).unwrap_or_default();
        echo::request(id, token, length, (from, to))
    }
}

impl VxlanPath {
    /// The VXLAN datagram around an echo request (RFC 7348, section 5).
    pub(crate) fn datagram(&self, request: &[u8]) -> Vec<u8> {
        const HAS_VNI: u8 = 8;
        const ETHERTYPE_IPV4: u16 = 0x0800;
        const ETHERTYPE_IPV6: u16 = 0x86dd;

        let [_, vni_high, vni_middle, vni_low] = self.vni.get().to_be_bytes();
        let ethertype = if self.local.inner.is_ipv4() {
            ETHERTYPE_IPV4
        } else {
            ETHERTYPE_IPV6
        };

        let mut datagram = vec![HAS_VNI, 0, 0, 0, vni_high, vni_middle, vni_low, 0];
        datagram.extend(self.remote.mac.octets());
        datagram.extend(self.local.mac.octets());
        datagram.extend(ethertype.to_be_bytes());
        datagram.extend(echo::packet(request, (self.local.inner, self.remote.inner)));
        datagram
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::desired::vxlan_mac;

    fn endpoint(name: &str, outer: &str, inner: &str) -> TunnelEndpoint {
        TunnelEndpoint {
            outer: outer.parse().unwrap(),
            inner: inner.parse().unwrap(),
            mac: vxlan_mac(name),
        }
    }

    #[test]
    fn probes_have_the_requested_size() {
        // Headers of IP and UDP around the datagram.
        for (local, remote, outer) in [("172.30.0.11", "172.30.0.12", 28), ("fd00::1", "fd00::2", 48)] {
            for (inner_local, inner_remote) in [("10.244.1.0", "10.244.2.0"), ("fd00:1::", "fd00:2::")] {
                let path = VxlanPath {
                    local: endpoint("n1", local, inner_local),
                    remote: endpoint("n2", remote, inner_remote),
                    port: 8472,
                    vni: Vni::new(0x0001_0203).unwrap(),
                };
                let request = ProbePath::Encapsulated(path.clone()).request(7, [1; 8], 1500);
                let datagram = path.datagram(&request);

                assert_eq!(datagram.len() + outer, 1500, "{path:?}");
                assert_eq!(datagram[..8], [8, 0, 0, 0, 1, 2, 3, 0]);
                assert_eq!(datagram[8..14], vxlan_mac("n2").octets());
            }

            let from = local.parse().unwrap();
            let to = remote.parse().unwrap();
            let path = ProbePath::Direct { from, to };
            let header = if path.size_min() == 576 { 20 } else { 40 };
            assert_eq!(path.request(7, [1; 8], 1500).len() + header, 1500);
        }
    }
}
