//! Allocates ClusterIPs from all service networks: those of the command line, and those of ServiceCIDR
//! objects, which may change while the cluster runs (KEP-1880). Networks may overlap, but each address is
//! allocated once.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;

use super::addresses::{AddressAllocator, AddressRangeError};
use super::number_range::AllocationError;
use crate::family::Family;

/// The source of a network.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Owner {
    /// `--service-cluster-ip-range`.
    Flag,
    /// The name of a ServiceCIDR.
    Object(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Network {
    owners: BTreeSet<Owner>,
    /// Owners that are being deleted, from which nothing new is allocated.
    terminating: BTreeSet<Owner>,
    allocator: AddressAllocator,
}

impl Network {
    fn is_active(&self) -> bool {
        self.owners.len() > self.terminating.len()
    }

    fn is_active_without(&self, owner: &Owner) -> bool {
        self.owners
            .iter()
            .any(|other| other != owner && !self.terminating.contains(other))
    }

    fn has_family(&self, family: Family) -> bool {
        Family::of(self.allocator.net().network()) == family
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Networks {
    /// The networks in order of creation, starting with those of the command line.
    networks: Vec<Network>,
    /// The number of Services with each address: stored Services may share one. Includes addresses outside
    /// all networks, because a network that contains them may be added.
    refcounts: BTreeMap<IpAddr, u32>,
    reserved: Vec<IpAddr>,
}

impl Networks {
    /// The networks of the command line. `reserved` addresses are only assigned on request.
    pub(super) fn new(
        nets: impl Iterator<Item = IpNet>,
        reserved: &[IpAddr],
    ) -> Result<Self, AddressRangeError> {
        let mut all = Self {
            reserved: reserved.to_vec(),
            ..Self::default()
        };

        for net in nets {
            all.add(&Owner::Flag, net)?;
        }

        Ok(all)
    }

    pub(super) fn check(&self, net: IpNet) -> Result<(), AddressRangeError> {
        AddressAllocator::new(net, &self.reserved).map(drop)
    }

    /// Starts to allocate from a network.
    pub(super) fn add(&mut self, owner: &Owner, net: IpNet) -> Result<(), AddressRangeError> {
        if let Some(network) = self
            .networks
            .iter_mut()
            .find(|network| network.allocator.net() == net)
        {
            network.owners.insert(owner.clone());
            network.terminating.remove(owner);
            return Ok(());
        }

        let mut allocator = AddressAllocator::new(net, &self.reserved)?;
        for address in self.refcounts.keys() {
            _ = allocator.allocate(*address);
        }

        self.networks.push(Network {
            owners: BTreeSet::from([owner.clone()]),
            terminating: BTreeSet::new(),
            allocator,
        });

        Ok(())
    }

    /// Stops or resumes allocation from the networks of an owner. Returns whether anything has changed.
    pub(super) fn set_terminating(&mut self, owner: &Owner, terminating: bool) -> bool {
        let mut changed = false;
        for network in self
            .networks
            .iter_mut()
            .filter(|network| network.owners.contains(owner))
        {
            changed |= if terminating {
                network.terminating.insert(owner.clone())
            } else {
                network.terminating.remove(owner)
            };
        }
        changed
    }

    /// Removes an owner, and the networks that have no other owner.
    pub(super) fn remove(&mut self, owner: &Owner) {
        for network in &mut self.networks {
            network.owners.remove(owner);
            network.terminating.remove(owner);
        }

        self.networks.retain(|network| !network.owners.is_empty());
    }

    /// Returns an allocated address that no active network would contain if the owner were removed.
    pub(super) fn blocking_address(&self, owner: &Owner) -> Option<IpAddr> {
        let own: Vec<&Network> = self
            .networks
            .iter()
            .filter(|network| network.owners.contains(owner))
            .collect();
        if own.iter().all(|network| network.is_active_without(owner)) {
            return None;
        }

        let others: Vec<&Network> = self
            .networks
            .iter()
            .filter(|network| network.is_active_without(owner))
            .collect();
        self.refcounts
            .keys()
            .copied()
            .find(|address| any_contains(&own, *address) && !any_contains(&others, *address))
    }

    pub(super) fn has_family(&self, family: Family) -> bool {
        self.networks.iter().any(|network| network.has_family(family))
    }

    /// The networks of one family that assign new addresses.
    pub(super) fn active_nets(&self, family: Family) -> Vec<IpNet> {
        self.networks
            .iter()
            .filter(|network| network.is_active() && network.has_family(family))
            .map(|network| network.allocator.net())
            .collect()
    }

    /// Allocates a specific address.
    pub(super) fn allocate(&mut self, address: IpAddr) -> Result<(), AllocationError> {
        let is_in_range = self
            .networks
            .iter()
            .any(|network| network.is_active() && network.allocator.contains(address));
        if !is_in_range {
            return Err(AllocationError::OutOfRange);
        }

        self.claim(address)
    }

    /// Allocates an address that may be outside all networks.
    pub(super) fn claim(&mut self, address: IpAddr) -> Result<(), AllocationError> {
        if self.refcounts.contains_key(&address) {
            return Err(AllocationError::AlreadyAllocated);
        }

        self.add_reference(address);
        Ok(())
    }

    /// Allocates any address of a family, from the first network with a free one. The search starts at
    /// `random`.
    pub(super) fn allocate_next(&mut self, family: Family, random: u64) -> Result<IpAddr, AllocationError> {
        let address = self
            .networks
            .iter_mut()
            .filter(|network| network.is_active() && network.has_family(family))
            .find_map(|network| network.allocator.allocate_next(random).ok())
            .ok_or(AllocationError::Full)?;

        self.add_reference(address);
        Ok(address)
    }

    fn add_reference(&mut self, address: IpAddr) {
        let holders = self.refcounts.entry(address).or_default();
        *holders += 1;
        if *holders == 1 {
            for network in &mut self.networks {
                _ = network.allocator.allocate(address);
            }
        }
    }

    /// Marks an address of a stored object as allocated, even if it is outside all networks or in use.
    pub(super) fn restore(&mut self, address: IpAddr) -> Result<(), AllocationError> {
        let is_duplicate = self.refcounts.contains_key(&address);
        let is_out_of_range = !self
            .networks
            .iter()
            .any(|network| network.allocator.contains(address));
        self.add_reference(address);

        if is_out_of_range {
            Err(AllocationError::OutOfRange)
        } else if is_duplicate {
            Err(AllocationError::AlreadyAllocated)
        } else {
            Ok(())
        }
    }

    pub(super) fn release(&mut self, address: IpAddr) {
        match self.refcounts.get_mut(&address) {
            Some(holders) if *holders > 1 => *holders -= 1,
            Some(_) => {
                self.refcounts.remove(&address);
                for network in &mut self.networks {
                    network.allocator.release(address);
                }
            }
            None => {}
        }
    }

    /// Applies a change by another server. The call is idempotent.
    pub(super) fn observe(&mut self, address: IpAddr, is_allocated: bool) {
        if is_allocated == self.refcounts.contains_key(&address) {
            return;
        }

        if is_allocated {
            self.add_reference(address);
        } else {
            self.refcounts.insert(address, 1);
            self.release(address);
        }
    }

    pub(super) fn is_owner(&self, owner: &Owner, net: IpNet) -> bool {
        self.networks
            .iter()
            .any(|network| network.allocator.net() == net && network.owners.contains(owner))
    }

    pub(super) fn owned_by(&self, owner: &Owner) -> Vec<IpNet> {
        self.networks
            .iter()
            .filter(|network| network.owners.contains(owner))
            .map(|network| network.allocator.net())
            .collect()
    }

    /// Each network with its number of allocated addresses.
    pub(super) fn usage(&self) -> impl Iterator<Item = (IpNet, u64)> {
        self.networks
            .iter()
            .map(|network| (network.allocator.net(), network.allocator.allocated()))
    }
}

fn any_contains(networks: &[&Network], address: IpAddr) -> bool {
    networks.iter().any(|network| network.allocator.contains(address))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn networks_of_flag(net: &str) -> Networks {
        Networks::new([net.parse().unwrap()].into_iter(), &[]).unwrap()
    }

    fn object(name: &str) -> Owner {
        Owner::Object(name.to_string())
    }

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn when_a_range_is_full_the_next_one_is_used() {
        let mut networks = networks_of_flag("10.0.0.0/30");
        let assigned: Vec<IpAddr> = (0..2)
            .map(|_| networks.allocate_next(Family::V4, 0).unwrap())
            .collect();
        assert_eq!(networks.allocate_next(Family::V4, 0), Err(AllocationError::Full));
        assert_eq!(networks.allocate_next(Family::V6, 0), Err(AllocationError::Full));
        assert_eq!(
            networks.allocate(address("10.1.0.1")),
            Err(AllocationError::OutOfRange)
        );

        networks
            .add(&object("more"), "10.1.0.0/28".parse().unwrap())
            .unwrap();
        assert_eq!(networks.allocate(address("10.1.0.1")), Ok(()));
        assert_eq!(networks.allocate_next(Family::V4, 0), Ok(address("10.1.0.2")));

        networks.release(assigned[1]);
        assert_eq!(networks.allocate_next(Family::V4, 0), Ok(assigned[1]));
    }

    #[test]
    fn addresses_outside_all_ranges_count_once_a_range_contains_them() {
        let mut networks = networks_of_flag("10.0.0.0/24");
        assert_eq!(
            networks.restore(address("10.1.0.1")),
            Err(AllocationError::OutOfRange)
        );

        networks
            .add(&object("old"), "10.1.0.0/30".parse().unwrap())
            .unwrap();
        assert_eq!(
            networks.allocate(address("10.1.0.1")),
            Err(AllocationError::AlreadyAllocated)
        );
        assert_eq!(
            networks.blocking_address(&object("old")),
            Some(address("10.1.0.1"))
        );

        networks.release(address("10.1.0.1"));
        assert_eq!(networks.blocking_address(&object("old")), None);
    }

    #[test]
    fn a_terminating_range_gives_no_addresses_and_stays_while_it_is_needed() {
        let mut networks = networks_of_flag("10.0.0.0/30");
        let more = object("more");
        networks.add(&more, "10.1.0.0/24".parse().unwrap()).unwrap();
        assert_eq!(networks.allocate(address("10.1.0.7")), Ok(()));

        assert!(networks.set_terminating(&more, true));
        assert!(!networks.set_terminating(&more, true));
        assert_eq!(
            networks.allocate(address("10.1.0.8")),
            Err(AllocationError::OutOfRange)
        );
        assert_eq!(networks.blocking_address(&more), Some(address("10.1.0.7")));

        // A wider range replaces it.
        networks
            .add(&object("wider"), "10.1.0.0/16".parse().unwrap())
            .unwrap();
        assert_eq!(networks.blocking_address(&more), None);

        networks.remove(&more);
        assert_eq!(
            networks.allocate(address("10.1.0.7")),
            Err(AllocationError::AlreadyAllocated)
        );
        assert_eq!(networks.allocate(address("10.1.0.8")), Ok(()));
    }

    #[test]
    fn the_default_object_shares_the_network_of_the_flag() {
        let mut networks = networks_of_flag("10.0.0.0/24");
        networks
            .add(&object("kubernetes"), "10.0.0.0/24".parse().unwrap())
            .unwrap();
        let allocated = networks.allocate_next(Family::V4, 0).unwrap();

        assert_eq!(networks.usage().count(), 1);
        assert_eq!(networks.blocking_address(&object("kubernetes")), None);
        assert_eq!(networks.blocking_address(&Owner::Flag), None);

        networks.remove(&object("kubernetes"));
        assert_eq!(
            networks.allocate(allocated),
            Err(AllocationError::AlreadyAllocated)
        );
    }

    #[derive(Debug, Clone)]
    enum Step {
        AllocateNext(u64),
        Allocate(u8),
        Release(usize),
        Add(usize),
        Remove(usize),
        SetTerminating(usize, bool),
    }

    const NETS: [&str; 4] = ["10.0.0.0/28", "10.0.0.8/29", "10.0.0.16/28", "10.0.0.0/27"];

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            any::<u64>().prop_map(Step::AllocateNext),
            (0u8..34).prop_map(Step::Allocate),
            (0usize..40).prop_map(Step::Release),
            (0usize..4).prop_map(Step::Add),
            (0usize..4).prop_map(Step::Remove),
            (0usize..4, any::<bool>())
                .prop_map(|(index, is_terminating)| Step::SetTerminating(index, is_terminating)),
        ];
        prop::collection::vec(step, 0..120)
    }

    proptest! {
        /// While overlapping networks are added and removed, no address is allocated twice, each is in an
        /// active network, and a range is full only when all of its addresses are allocated.
        #[test]
        fn no_address_is_allocated_twice(steps in steps()) {
            let mut networks = networks_of_flag("10.0.0.0/29");
            let mut allocated: Vec<IpAddr> = Vec::new();

            for step in steps {
                let assigned = match step {
                    Step::AllocateNext(random) => networks.allocate_next(Family::V4, random),
                    Step::Allocate(last) => {
                        let requested = address(&format!("10.0.0.{last}"));
                        networks.allocate(requested).map(|()| requested)
                    }
                    Step::Release(index) if index < allocated.len() => {
                        networks.release(allocated.swap_remove(index));
                        continue;
                    }
                    Step::Release(_) => continue,
                    Step::Add(index) => {
                        networks.add(&object(NETS[index]), NETS[index].parse().unwrap()).unwrap();
                        continue;
                    }
                    Step::Remove(index) => {
                        networks.remove(&object(NETS[index]));
                        continue;
                    }
                    Step::SetTerminating(index, is_terminating) => {
                        networks.set_terminating(&object(NETS[index]), is_terminating);
                        continue;
                    }
                };

                let assigned = match assigned {
                    Ok(assigned) => assigned,
                    Err(AllocationError::Full) => {
                        for net in networks.active_nets(Family::V4) {
                            let size = net.hosts().count();
                            let used = net.hosts().filter(|host| allocated.contains(host)).count();
                            prop_assert_eq!(used, size);
                        }
                        continue;
                    }
                    Err(_) => continue,
                };

                prop_assert!(!allocated.contains(&assigned), "{} twice", assigned);
                prop_assert!(networks.active_nets(Family::V4).iter().any(|net| net.contains(&assigned)));
                allocated.push(assigned);
            }

            let distinct: BTreeSet<&IpAddr> = allocated.iter().collect();
            prop_assert_eq!(distinct.len(), allocated.len());
            prop_assert_eq!(networks.refcounts.len(), allocated.len());
        }
    }
}
