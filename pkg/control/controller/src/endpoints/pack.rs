//! Distributes endpoints over slices of limited length so that a change rewrites as few slices as possible
//! (k8s.io/endpointslice, reconciler.go).
//!
//! Endpoints stay in their slice. New ones go first into slices that are written anyway, then together into
//! the fullest slice with enough space, or else into new slices. Slices are never merged, as that would
//! rewrite many to save a few.

use std::collections::BTreeMap;

use super::model::{Endpoint, EndpointId};

pub(super) const SLICE_MAX: usize = 100;

/// The changes to the slices of one set of ports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Packing {
    pub(super) keep: Vec<String>,
    pub(super) update: Vec<(String, Vec<Endpoint>)>,
    pub(super) delete: Vec<String>,
    /// The endpoints of each new slice.
    pub(super) create: Vec<Vec<Endpoint>>,
}

pub(super) fn pack<'a>(
    existing: impl IntoIterator<Item = (&'a str, &'a [Endpoint])>,
    desired: impl IntoIterator<Item = Endpoint>,
) -> Packing {
    let mut remaining: BTreeMap<EndpointId, Endpoint> = BTreeMap::new();
    for endpoint in desired {
        remaining.entry(endpoint.id()).or_insert(endpoint);
    }

    let mut packing = Packing::default();
    let mut unchanged: Vec<(&str, &[Endpoint])> = Vec::new();
    for (name, endpoints) in existing {
        let kept: Vec<Endpoint> = endpoints
            .iter()
            .filter_map(|old| remaining.remove(&old.id()))
            .collect();
        if kept.is_empty() {
            packing.delete.push(name.to_string());
        } else if kept == endpoints && kept.len() <= SLICE_MAX {
            unchanged.push((name, endpoints));
        } else {
            packing.update.push((name.to_string(), kept));
        }
    }

    let mut remaining: Vec<Endpoint> = remaining.into_values().collect();
    // Existing slices may be longer than the limit.
    for (_, endpoints) in &mut packing.update {
        remaining.extend(endpoints.drain(endpoints.len().min(SLICE_MAX)..));
    }

    packing
        .update
        .sort_by_key(|(_, endpoints)| std::cmp::Reverse(endpoints.len()));
    for (_, endpoints) in &mut packing.update {
        let count = SLICE_MAX.saturating_sub(endpoints.len()).min(remaining.len());
        endpoints.extend(remaining.drain(..count));
    }

    // Reuse slices that lost all their endpoints.
    while !remaining.is_empty()
        && let Some(name) = packing.delete.pop()
    {
        let count = remaining.len().min(SLICE_MAX);
        let endpoints: Vec<Endpoint> = remaining.drain(..count).collect();
        packing.update.push((name, endpoints));
    }

    while remaining.len() >= SLICE_MAX {
        packing.create.push(remaining.drain(..SLICE_MAX).collect());
    }

    if !remaining.is_empty() {
        let fullest = unchanged
            .iter()
            .filter(|(_, endpoints)| endpoints.len() + remaining.len() <= SLICE_MAX)
            .max_by_key(|(_, endpoints)| endpoints.len())
            .copied();
        match fullest {
            Some((name, endpoints)) => {
                unchanged.retain(|(other, _)| *other != name);
                packing
                    .update
                    .push((name.to_string(), [endpoints, &remaining].concat()));
            }
            None => packing.create.push(remaining),
        }
    }

    packing.keep = unchanged.into_iter().map(|(name, _)| name.to_string()).collect();
    packing
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeSet, HashMap};

    use proptest::prelude::*;

    use super::*;
    use crate::endpoints::model::Hints;

    fn endpoint(number: u16) -> Endpoint {
        let [high, low] = number.to_be_bytes();
        Endpoint {
            address: [10, 0, high, low].into(),
            ready: true,
            serving: Some(true),
            terminating: Some(false),
            hostname: None,
            node: None,
            zone: None,
            hints: Hints::default(),
            target: None,
        }
    }

    /// The inverse of [`endpoint`].
    fn number_of(endpoint: &Endpoint) -> u16 {
        let std::net::IpAddr::V4(address) = endpoint.address else {
            panic!("{endpoint:?}");
        };
        let [_, _, high, low] = address.octets();
        u16::from_be_bytes([high, low])
    }

    type Slices = HashMap<String, Vec<Endpoint>>;

    fn pack_slices(slices: &Slices, desired: &BTreeSet<u16>) -> Packing {
        let mut existing: Vec<(&str, &[Endpoint])> =
            slices.iter().map(|(n, e)| (n.as_str(), e.as_slice())).collect();
        existing.sort_by_key(|(name, _)| *name);
        pack(existing, desired.iter().copied().map(endpoint))
    }

    fn apply(slices: &mut Slices, packing: Packing, created_count: &mut usize) {
        for name in packing.delete {
            slices.remove(&name);
        }
        slices.extend(packing.update);
        for endpoints in packing.create {
            *created_count += 1;
            slices.insert(format!("s{created_count}"), endpoints);
        }
    }

    fn writes(packing: &Packing) -> usize {
        packing.update.len() + packing.delete.len() + packing.create.len()
    }

    #[test]
    fn slices_are_filled_before_new_ones_are_created() {
        let mut slices = Slices::new();
        let mut created_count = 0;

        let packing = pack_slices(&slices, &(0..250).collect());
        let lengths: Vec<usize> = packing.create.iter().map(Vec::len).collect();
        assert_eq!(lengths, [100, 100, 50]);

        apply(&mut slices, packing, &mut created_count);
        let packing = pack_slices(&slices, &(0..251).collect());
        assert_eq!(writes(&packing), 1);
        let (_, updated) = &packing.update[0];
        assert_eq!(updated.len(), 51);
    }

    proptest! {
        #[test]
        fn each_endpoint_is_in_one_slice_and_few_slices_are_rewritten(
            steps in prop::collection::vec(prop::collection::btree_set(0u16..600, 0..12), 1..20),
            first in prop::collection::btree_set(0u16..600, 0..500),
        ) {
            let mut slices = Slices::new();
            let mut created_count = 0;
            let mut desired = first;

            for flips in steps {
                let packing = pack_slices(&slices, &desired);
                apply(&mut slices, packing, &mut created_count);

                let stored: Vec<u16> = slices.values().flatten().map(number_of).collect();
                prop_assert_eq!(stored.len(), desired.len());
                prop_assert_eq!(stored.into_iter().collect::<BTreeSet<_>>(), desired.clone());
                prop_assert!(slices.values().all(|endpoints| (1..=SLICE_MAX).contains(&endpoints.len())));

                let again = pack_slices(&slices, &desired);
                prop_assert_eq!(writes(&again), 0, "nothing to do at the fixed point");

                for number in &flips {
                    if !desired.remove(number) {
                        desired.insert(*number);
                    }
                }
                prop_assert!(writes(&pack_slices(&slices, &desired)) <= flips.len());
            }
        }
    }
}
