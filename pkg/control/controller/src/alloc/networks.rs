//! Allocates ClusterIPs from all service networks: those of the command line, and those of ServiceCIDR
//! objects, which may change while the cluster runs (KEP-1880). Networks may overlap, but each address is
//! allocated once.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;

use super::addresses::{AddressAllocator, AddressRangeError};
use super::number_range::RangeRejection;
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
    fn is_open(&self) -> bool {
        self.owners.len() > self.terminating.len()
    }

    fn is_open_without(&self, owner: &Owner) -> bool {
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
    held: BTreeMap<IpAddr, u32>,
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
            all.open(&Owner::Flag, net)?;
        }

        Ok(all)
    }

    pub(super) fn check(&self, net: IpNet) -> Result<(), AddressRangeError> {
        AddressAllocator::new(net, &self.reserved).map(drop)
    }

    /// Starts to allocate from a network.
    pub(super) fn open(&mut self, owner: &Owner, net: IpNet) -> Result<(), AddressRangeError> {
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
        for address in self.held.keys() {
            _ = allocator.take(*address);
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
    pub(super) fn close(&mut self, owner: &Owner) {
        for network in &mut self.networks {
            network.owners.remove(owner);
            network.terminating.remove(owner);
        }

        self.networks.retain(|network| !network.owners.is_empty());
    }

    /// Returns an allocated address that no open network would contain if the owner were removed.
    pub(super) fn needed_for(&self, owner: &Owner) -> Option<IpAddr> {
        let own: Vec<&Network> = self
            .networks
            .iter()
            .filter(|network| network.owners.contains(owner))
            .collect();
        if own.iter().all(|network| network.is_open_without(owner)) {
            return None;
        }

        let others: Vec<&Network> = self
            .networks
            .iter()
            .filter(|network| network.is_open_without(owner))
            .collect();
        self.held
            .keys()
            .copied()
            .find(|address| any_contains(&own, *address) && !any_contains(&others, *address))
    }

    pub(super) fn has(&self, family: Family) -> bool {
        self.networks.iter().any(|network| network.has_family(family))
    }

    /// The networks of one family that assign new addresses.
    pub(super) fn open_nets(&self, family: Family) -> Vec<IpNet> {
        self.networks
            .iter()
            .filter(|network| network.is_open() && network.has_family(family))
            .map(|network| network.allocator.net())
            .collect()
    }

    /// Allocates a specific address.
    pub(super) fn take(&mut self, address: IpAddr) -> Result<(), RangeRejection> {
        let is_in_range = self
            .networks
            .iter()
            .any(|network| network.is_open() && network.allocator.contains(address));
        if !is_in_range {
            return Err(RangeRejection::OutOfRange);
        }

        self.claim(address)
    }

    /// Allocates an address that may be outside all networks.
    pub(super) fn claim(&mut self, address: IpAddr) -> Result<(), RangeRejection> {
        if self.held.contains_key(&address) {
            return Err(RangeRejection::Taken);
        }

        self.hold(address);
        Ok(())
    }

    /// Allocates any address of a family, from the first network with a free one. The search starts at
    /// `random`.
    pub(super) fn take_any(&mut self, family: Family, random: u64) -> Result<IpAddr, RangeRejection> {
        let address = self
            .networks
            .iter_mut()
            .filter(|network| network.is_open() && network.has_family(family))
            .find_map(|network| network.allocator.take_any(random).ok())
            .ok_or(RangeRejection::Full)?;

        self.hold(address);
        Ok(address)
    }

    fn hold(&mut self, address: IpAddr) {
        let holders = self.held.entry(address).or_default();
        *holders += 1;
        if *holders == 1 {
            for network in &mut self.networks {
                _ = network.allocator.take(address);
            }
        }
    }

    /// Marks an address of a stored object as allocated, even if it is outside all networks or taken.
    pub(super) fn restore(&mut self, address: IpAddr) -> Result<(), RangeRejection> {
        let taken = self.held.contains_key(&address);
        let outside = !self
            .networks
            .iter()
            .any(|network| network.allocator.contains(address));
        self.hold(address);

        match (outside, taken) {
            (true, _) => Err(RangeRejection::OutOfRange),
            (false, true) => Err(RangeRejection::Taken),
            (false, false) => Ok(()),
        }
    }

    pub(super) fn release(&mut self, address: IpAddr) {
        match self.held.get_mut(&address) {
            Some(holders) if *holders > 1 => *holders -= 1,
            Some(_) => {
                self.held.remove(&address);
                for network in &mut self.networks {
                    network.allocator.release(address);
                }
            }
            None => {}
        }
    }

    /// Applies a change by another server. Idempotent.
    pub(super) fn observe(&mut self, address: IpAddr, taken: bool) {
        if taken == self.held.contains_key(&address) {
            return;
        }

        if taken {
            self.hold(address);
        } else {
            self.held.insert(address, 1);
            self.release(address);
        }
    }

    pub(super) fn is_owner(&self, owner: &Owner, net: IpNet) -> bool {
        self.networks
            .iter()
            .any(|network| network.allocator.net() == net && network.owners.contains(owner))
    }

    pub(super) fn of(&self, owner: &Owner) -> Vec<IpNet> {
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
            .map(|network| (network.allocator.net(), network.allocator.taken()))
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

    fn networks(net: &str) -> Networks {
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
        let mut all = networks("10.0.0.0/30");
        let drawn: Vec<IpAddr> = (0..2).map(|_| all.take_any(Family::V4, 0).unwrap()).collect();
        assert_eq!(all.take_any(Family::V4, 0), Err(RangeRejection::Full));
        assert_eq!(all.take_any(Family::V6, 0), Err(RangeRejection::Full));
        assert_eq!(all.take(address("10.1.0.1")), Err(RangeRejection::OutOfRange));
        all.open(&object("more"), "10.1.0.0/28".parse().unwrap()).unwrap();
        assert_eq!(all.take(address("10.1.0.1")), Ok(()));
        assert_eq!(all.take_any(Family::V4, 0), Ok(address("10.1.0.2")));
        all.release(drawn[1]);
        assert_eq!(all.take_any(Family::V4, 0), Ok(drawn[1]));
    }

    #[test]
    fn addresses_outside_all_ranges_count_once_a_range_contains_them() {
        let mut all = networks("10.0.0.0/24");
        assert_eq!(all.restore(address("10.1.0.1")), Err(RangeRejection::OutOfRange));
        all.open(&object("old"), "10.1.0.0/30".parse().unwrap()).unwrap();
        assert_eq!(all.take(address("10.1.0.1")), Err(RangeRejection::Taken));
        assert_eq!(all.needed_for(&object("old")), Some(address("10.1.0.1")));
        all.release(address("10.1.0.1"));
        assert_eq!(all.needed_for(&object("old")), None);
    }

    #[test]
    fn a_terminating_range_gives_no_addresses_and_stays_while_it_is_needed() {
        let mut all = networks("10.0.0.0/30");
        let more = object("more");
        all.open(&more, "10.1.0.0/24".parse().unwrap()).unwrap();
        assert_eq!(all.take(address("10.1.0.7")), Ok(()));
        assert!(all.set_terminating(&more, true) && !all.set_terminating(&more, true));
        assert_eq!(all.take(address("10.1.0.8")), Err(RangeRejection::OutOfRange));
        assert_eq!(all.needed_for(&more), Some(address("10.1.0.7")));
        // A wider range replaces it.
        all.open(&object("wider"), "10.1.0.0/16".parse().unwrap())
            .unwrap();
        assert_eq!(all.needed_for(&more), None);
        all.close(&more);
        assert_eq!(all.take(address("10.1.0.7")), Err(RangeRejection::Taken));
        assert_eq!(all.take(address("10.1.0.8")), Ok(()));
    }

    #[test]
    fn the_default_object_shares_the_network_of_the_flag() {
        let mut all = networks("10.0.0.0/24");
        all.open(&object("kubernetes"), "10.0.0.0/24".parse().unwrap())
            .unwrap();
        let held = all.take_any(Family::V4, 0).unwrap();
        assert_eq!(all.usage().count(), 1);
        assert_eq!(all.needed_for(&object("kubernetes")), None);
        assert_eq!(all.needed_for(&Owner::Flag), None);
        all.close(&object("kubernetes"));
        assert_eq!(all.take(held), Err(RangeRejection::Taken));
    }

    #[derive(Debug, Clone)]
    enum Step {
        Any(u64),
        Name(u8),
        Release(usize),
        Open(usize),
        Close(usize),
        Leave(usize, bool),
    }

    const NETS: [&str; 4] = ["10.0.0.0/28", "10.0.0.8/29", "10.0.0.16/28", "10.0.0.0/27"];

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            any::<u64>().prop_map(Step::Any),
            (0u8..34).prop_map(Step::Name),
            (0usize..40).prop_map(Step::Release),
            (0usize..4).prop_map(Step::Open),
            (0usize..4).prop_map(Step::Close),
            (0usize..4, any::<bool>()).prop_map(|(at, on)| Step::Leave(at, on)),
        ];
        prop::collection::vec(step, 0..120)
    }

    proptest! {
        /// While overlapping networks come and go, no address is allocated twice, each is in an open network,
        /// and a range is full only when all of its addresses are allocated.
        #[test]
        fn no_address_is_allocated_twice(steps in steps()) {
            let mut all = networks("10.0.0.0/29");
            let mut held: Vec<IpAddr> = Vec::new();
            for step in steps {
                let assigned = match step {
                    Step::Any(random) => all.take_any(Family::V4, random),
                    Step::Name(last) => {
                        let requested = address(&format!("10.0.0.{last}"));
                        all.take(requested).map(|()| requested)
                    }
                    Step::Release(at) if at < held.len() => {
                        all.release(held.swap_remove(at));
                        continue;
                    }
                    Step::Release(_) => continue,
                    Step::Open(at) => {
                        all.open(&object(NETS[at]), NETS[at].parse().unwrap()).unwrap();
                        continue;
                    }
                    Step::Close(at) => {
                        all.close(&object(NETS[at]));
                        continue;
                    }
                    Step::Leave(at, on) => {
                        all.set_terminating(&object(NETS[at]), on);
                        continue;
                    }
                };
                let assigned = match assigned {
                    Ok(assigned) => assigned,
                    Err(RangeRejection::Full) => {
                        for net in all.open_nets(Family::V4) {
                            let last = net.hosts().count();
                            prop_assert_eq!(net.hosts().take(last).filter(|a| held.contains(a)).count(), last);
                        }
                        continue;
                    }
                    Err(_) => continue,
                };
                prop_assert!(!held.contains(&assigned), "{} twice", assigned);
                prop_assert!(all.open_nets(Family::V4).iter().any(|net| net.contains(&assigned)));
                held.push(assigned);
            }
            let distinct: BTreeSet<&IpAddr> = held.iter().collect();
            prop_assert_eq!(distinct.len(), held.len());
            prop_assert_eq!(all.held.len(), held.len());
        }
    }
}
