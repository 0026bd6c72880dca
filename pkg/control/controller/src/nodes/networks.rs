//! Divides the cluster CIDR among the nodes.

use std::net::IpAddr;

use ipnet::IpNet;
use svcnet_model::types::CidrList;

use crate::alloc::slots::Slots;
use crate::family::{add, to_bits};

/// Prefix length of a node's IPv4 network.
const PREFIX_V4: u8 = 24;
/// Prefix length of a node's IPv6 network.
const PREFIX_V6: u8 = 64;

/// A cluster network that is too small for a single node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("cluster CIDR {0} is too small: each node needs a /{PREFIX_V4} (IPv4) or a /{PREFIX_V6} (IPv6)")]
pub struct NetworkTooSmall(IpNet);

/// The node networks in use, by address family.
#[derive(Debug, Clone)]
pub(super) struct NodeNetworks {
    families: Vec<FamilyNetworks>,
}

#[derive(Debug, Clone)]
struct FamilyNetworks {
    net: IpNet,
    /// Prefix length of a node's network.
    prefix: u8,
    count: u64,
    slots: Slots,
    /// The slot at which the next search starts. It follows the last assigned slot, so that a freed network
    /// is reused as late as possible: caches may still contain its routes.
    next: u64,
}

impl NodeNetworks {
    pub(super) fn new(cluster: &CidrList) -> Result<Self, NetworkTooSmall> {
        let families = cluster
            .iter()
            .map(FamilyNetworks::new)
            .collect::<Result<_, _>>()?;
        Ok(Self { families })
    }

    /// One free network of each family, if all families have one.
    pub(super) fn allocate(&mut self) -> Option<Vec<IpNet>> {
        let slots: Vec<u64> = self
            .families
            .iter()
            .map(FamilyNetworks::next_free)
            .collect::<Option<_>>()?;
        self.families
            .iter_mut()
            .zip(slots)
            .map(|(family, slot)| family.allocate(slot))
            .collect()
    }

    /// Allocates exactly these networks, if they are free and there is one per family.
    pub(super) fn allocate_exact(&mut self, nets: &[IpNet]) -> Option<Vec<IpNet>> {
        let mut allocated = Vec::new();
        for family in &self.families {
            let net = nets.iter().find(|net| family.is_free(**net))?;
            allocated.push(*net);
        }

        for net in &allocated {
            self.occupy(*net);
        }
        Some(allocated)
    }

    /// Marks a network as used, and returns whether it was free. Networks outside the cluster CIDR are
    /// ignored.
    pub(super) fn occupy(&mut self, net: IpNet) -> bool {
        let mut is_free = true;
        for family in &mut self.families {
            for slot in family.slots_of(net) {
                is_free &= family.slots.insert(slot);
            }
        }
        is_free
    }

    pub(super) fn release(&mut self, net: IpNet) {
        for family in &mut self.families {
            for slot in family.slots_of(net) {
                family.slots.remove(slot);
            }
        }
    }
}

impl FamilyNetworks {
    fn new(net: IpNet) -> Result<Self, NetworkTooSmall> {
        let prefix = match net {
            IpNet::V4(_) => PREFIX_V4,
            IpNet::V6(_) => PREFIX_V6,
        };
        let bits = prefix.checked_sub(net.prefix_len()).ok_or(NetworkTooSmall(net))?;
        let count = 1u64.checked_shl(u32::from(bits)).unwrap_or(u64::MAX);

        Ok(Self {
            net,
            prefix,
            count,
            slots: Slots::new(count),
            next: 0,
        })
    }

    /// Whether `net` is exactly one of the node networks, and not in use.
    fn is_free(&self, net: IpNet) -> bool {
        let slots = self.slots_of(net);
        self.network(slots.start) == Some(net) && !slots.is_empty() && !self.slots.contains(slots.start)
    }

    fn next_free(&self) -> Option<u64> {
        self.slots.free_from(&(0..self.count), self.next)
    }

    fn allocate(&mut self, slot: u64) -> Option<IpNet> {
        self.slots.insert(slot);
        self.next = (slot + 1) % self.count;
        self.network(slot)
    }

    /// Number of address bits within a node's network.
    fn host_bits(&self) -> u8 {
        self.net.max_prefix_len() - self.prefix
    }

    fn network(&self, slot: u64) -> Option<IpNet> {
        let offset = u128::from(slot) << self.host_bits();
        IpNet::new(add(self.net.network(), offset), self.prefix).ok()
    }

    /// The slots that a network overlaps: one, or more for a larger network that a user assigned.
    fn slots_of(&self, net: IpNet) -> std::ops::Range<u64> {
        if !self.net.contains(&net) && !net.contains(&self.net) {
            return 0..0;
        }

        let end = self.slot_of(net.broadcast()).saturating_add(1);
        self.slot_of(net.network())..end.min(self.count)
    }

    fn slot_of(&self, address: IpAddr) -> u64 {
        let offset = to_bits(address).saturating_sub(to_bits(self.net.network()));
        u64::try_from(offset >> self.host_bits()).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn networks(cluster: &str) -> NodeNetworks {
        NodeNetworks::new(&cluster.parse().unwrap()).unwrap()
    }

    fn texts(nets: Option<Vec<IpNet>>) -> Vec<String> {
        nets.unwrap().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_node_gets_a_network_of_each_family() {
        let mut all = networks("10.244.0.0/16,fd00:244::/48");
        assert_eq!(texts(all.allocate()), ["10.244.0.0/24", "fd00:244::/64"]);
        assert_eq!(texts(all.allocate()), ["10.244.1.0/24", "fd00:244:0:1::/64"]);
    }

    #[test]
    fn freed_networks_are_reused_last() {
        let mut all = networks("10.244.0.0/22");
        let assigned: Vec<IpNet> = (0..4).flat_map(|_| all.allocate().unwrap()).collect();
        assert_eq!(all.allocate(), None);

        all.release(assigned[2]);
        assert_eq!(all.allocate().unwrap(), [assigned[2]]);
    }

    #[test]
    fn nothing_is_taken_while_a_family_is_exhausted() {
        let mut all = networks("10.244.0.0/16,fd00::/64");
        all.allocate().unwrap();
        assert_eq!(all.allocate(), None);

        all.release("fd00::/64".parse().unwrap());
        assert_eq!(texts(all.allocate()), ["10.244.1.0/24", "fd00::/64"]);
    }

    fn parse_nets(texts: [&str; 2]) -> [IpNet; 2] {
        texts.map(|text| text.parse::<IpNet>().unwrap())
    }

    #[test]
    fn a_node_may_keep_its_network_while_it_is_free() {
        let mut all = networks("10.244.0.0/16,fd00:244::/48");

        // Bridges list the families in any order.
        let requested = parse_nets(["fd00:244:0:7::/64", "10.244.7.0/24"]);
        let allocated = all.allocate_exact(&requested).unwrap();
        assert_eq!(texts(Some(allocated)), ["10.244.7.0/24", "fd00:244:0:7::/64"]);
        assert_eq!(all.allocate_exact(&requested), None, "another node has them");

        assert_eq!(
            all.allocate_exact(&parse_nets(["10.244.8.0/25", "fd00:244:0:8::/64"])),
            None
        );
        assert_eq!(
            all.allocate_exact(&parse_nets(["10.99.8.0/24", "fd00:244:0:8::/64"])),
            None
        );
        assert_eq!(all.allocate_exact(&requested[..1]), None);
        assert_eq!(texts(all.allocate()), ["10.244.0.0/24", "fd00:244::/64"]);
    }

    #[test]
    fn networks_that_users_assign_are_in_use() {
        let mut all = networks("10.244.0.0/16");
        assert!(all.occupy("10.244.0.0/23".parse().unwrap()));
        assert!(!all.occupy("10.244.1.0/25".parse().unwrap()), "overlaps");
        assert!(
            all.occupy("192.168.0.0/24".parse().unwrap()),
            "not of the cluster"
        );
        assert_eq!(texts(all.allocate()), ["10.244.2.0/24"]);

        let net: IpNet = "10.244.0.0/25".parse().unwrap();
        assert_eq!(
            NodeNetworks::new(&"10.244.0.0/25".parse().unwrap()).err(),
            Some(NetworkTooSmall(net))
        );
    }

    proptest! {
        #[test]
        fn no_network_is_assigned_twice(
            steps in prop::collection::vec(any::<(bool, prop::sample::Index)>(), 0..100),
        ) {
            let mut all = networks("10.244.0.0/20");
            let mut allocated: Vec<IpNet> = Vec::new();

            for (is_allocation, index) in steps {
                if is_allocation || allocated.is_empty() {
                    match all.allocate() {
                        Some(nets) => {
                            prop_assert!(!allocated.contains(&nets[0]));
                            allocated.extend(nets);
                        }
                        None => prop_assert_eq!(allocated.len(), 16),
                    }
                } else {
                    all.release(allocated.swap_remove(index.index(allocated.len())));
                }
            }
        }
    }
}
