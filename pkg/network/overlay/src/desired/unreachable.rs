//! Why there is no route to a node's pods.

use std::fmt;

use svcnet_model::types::{CidrList, MacAddr, PodCidr};

/// Why a node's pods are not reachable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unreachable {
    /// The node has no InternalIP in the family of this node's VXLAN packets.
    NoAddress,
    NoPodCidr,
    /// Another node owns the pod CIDR.
    Claimed(PodCidr),
    /// The node's pod CIDR is outside the cluster CIDR.
    Outside(PodCidr, CidrList),
    /// The node's flannel uses another VNI.
    OtherVni(u16),
    /// The node's flannel announces the MAC address of another node's VXLAN link.
    SameMac(MacAddr),
    /// In mode `direct`: the node has no on-link address in the family of the pod CIDR.
    NotOnLink(PodCidr),
}

impl fmt::Display for Unreachable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoAddress => f.write_str("its Node has no InternalIP in this node's address family"),
            Self::NoPodCidr => f.write_str("its Node has no pod CIDR"),
            Self::Claimed(cidr) => write!(f, "its pod CIDR {cidr} is also assigned to another Node"),
            Self::Outside(cidr, cluster) => {
                write!(
                    f,
                    "its pod CIDR {cidr} is outside the cluster CIDR {cluster} and is ignored"
                )
            }
            Self::OtherVni(vni) => write!(
                f,
                "its flannel uses VNI {vni}: start svcnet with --vxlan-vni {vni} on all nodes"
            ),
            Self::SameMac(mac) => write!(
                f,
                "its flannel announces the MAC address {mac}, which belongs to another node: on one of \
                 them, delete flannel's interface and restart flannel"
            ),
            Self::NotOnLink(cidr) => write!(
                f,
                "--overlay direct: it is not on the same link as this node, which direct routes to its pod \
                    CIDR {cidr} need (--overlay auto encapsulates for such nodes)"
            ),
        }
    }
}
