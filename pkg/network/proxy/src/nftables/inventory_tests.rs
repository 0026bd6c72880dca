//! Reading by key must result in the same plan as a dump.

use svcnet_netlink::nft::Error;

use super::*;
use crate::nftables::elements::SetId;
use crate::nftables::inventory::{Sets, Visit};
use crate::nftables::observe::sets_in_read_order;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kernel {
    Counting,
    WithoutCounts,
    OutOfMemory,
}

struct FakeSets<'a> {
    model: &'a Model,
    kernel: Kernel,
    family: Family,
    /// The sets of which a dump returned an element.
    dumped: BTreeSet<SetId>,
}

impl FakeSets<'_> {
    fn keys(&self, set: SetId) -> Vec<ElementKey> {
        let keys = self.model.elements.keys().copied();
        keys.filter(|key| key.family() == self.family && key.set() == set)
            .collect()
    }

    fn visit(&self, keys: &[ElementKey], each: Visit<'_>) {
        for key in keys {
            if let Some((value, name)) = self.model.elements.get(key) {
                each(*key, *value, (!name.is_empty()).then_some(name));
            }
        }
    }
}

impl Sets for FakeSets<'_> {
    const LARGE: usize = 1;

    fn family(&self) -> Family {
        self.family
    }

    fn count(&self, set: SetId) -> Option<usize> {
        (self.kernel != Kernel::WithoutCounts).then(|| self.keys(set).len())
    }

    fn dump(&mut self, set: SetId, each: Visit<'_>) -> Result<(), Error> {
        let keys = self.keys(set);
        self.dumped.extend(keys.first().map(|key| key.set()));
        self.visit(&keys, each);
        Ok(())
    }

    fn look_up(&mut self, _: SetId, keys: &[ElementKey], each: Visit<'_>) -> Result<(), Error> {
        if self.kernel == Kernel::OutOfMemory {
            self.visit(&keys[..keys.len() / 2], each);
            return Err(Error::Receive(std::io::ErrorKind::OutOfMemory.into()));
        }
        self.visit(keys, each);
        Ok(())
    }
}

fn read(model: &Model, kernel: Kernel, desired: &BTreeMap<u8, FrontendSpec>) -> (Inventory, BTreeSet<SetId>) {
    let timeouts = model
        .affinity_timeouts
        .iter()
        .map(|(_, seconds)| *seconds)
        .collect();
    let mut inventory = model.inventory(desired);
    let mut dumped = BTreeSet::new();
    for family in [Family::Ip, Family::Ip6] {
        let mut sets = FakeSets {
            model,
            kernel,
            family,
            dumped,
        };
        for set in sets_in_read_order(&timeouts) {
            inventory.read(&mut sets, set).unwrap();
        }
        dumped = sets.dumped;
    }
    (inventory, dumped)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn lookups_and_the_sweep_equal_a_dump(
        initial in btree_map(0u8..12, spec(), 1..10),
        desired in btree_map(0u8..12, spec(), 0..10),
        damage in vec(any::<prop::sample::Index>(), 0..8),
        kernel in prop::sample::select(vec![Kernel::Counting, Kernel::WithoutCounts, Kernel::OutOfMemory]),
    ) {
        let (mut model, _) = from_scratch(&initial);
        let keys = Vec::from_iter(model.elements.keys().copied());
        for index in &damage {
            model.elements.remove(index.get(&keys));
        }

        let (inventory, _) = read(&model, kernel, &desired);
        let mut orphans = Vec::from_iter(model.elements.keys().copied());
        orphans.retain(|key| {
            let mut maps = inventory.unverified.iter();
            maps.any(|map| (map.family, map.set) == (key.family(), key.set()) && !map.keys.contains(key))
        });
        prop_assert!(orphans.is_empty() || !damage.is_empty(), "the proxy leaves no orphans");

        let (_, mut plan, _) = converge(inventory);
        prop_assert!(plan.adds.iter().all(|(key, _, _)| !orphans.contains(key)));

        let (_, mut expected, _) = converge(model.observed(&desired));
        plan.deletes.extend(orphans);
        plan.deletes.sort();
        expected.deletes.sort();
        prop_assert_eq!(plan, expected);
    }

    #[test]
    fn a_restart_avoids_dumps(
        initial in btree_map(0u8..12, spec(), 0..10),
        desired in btree_map(0u8..12, spec(), 0..10),
    ) {
        let (model, _) = from_scratch(&initial);
        let (_, dumped) = read(&model, Kernel::Counting, &initial);
        prop_assert!(dumped.is_subset(&[SetId::Hairpins, SetId::ClusterIps, SetId::Sources].into()));

        for kernel in [Kernel::Counting, Kernel::WithoutCounts] {
            let (inventory, dumped) = read(&model, kernel, &desired);
            prop_assert!(!dumped.iter().any(|set| matches!(set, SetId::Endpoints(_))));
            prop_assert!(inventory.unverified.is_empty() || kernel == Kernel::WithoutCounts);
        }
    }
}
