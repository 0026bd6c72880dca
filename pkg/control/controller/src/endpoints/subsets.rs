//! The subsets of an Endpoints object in canonical form: addresses that serve the same ports together, in a
//! fixed order (k8s.io/kubernetes, pkg/api/v1/endpoints: RepackSubsets), up to the limit of one object.

use std::collections::BTreeMap;

use super::model::{Address, Port, Subset};

/// Maximum number of addresses in one Endpoints object. EndpointSlices list all of them.
pub(super) const ADDRESSES_MAX: usize = 1000;

/// One address that serves one port, or none.
pub(super) struct SubsetEntry {
    pub(super) address: Address,
    pub(super) port: Option<Port>,
    pub(super) ready: bool,
}

type AddressId = (std::net::IpAddr, String);

/// Groups addresses by the ports that they serve.
pub(super) fn repack(entries: impl IntoIterator<Item = SubsetEntry>) -> Vec<Subset> {
    let mut addresses: BTreeMap<AddressId, Address> = BTreeMap::new();
    let mut by_port: BTreeMap<Option<Port>, BTreeMap<AddressId, bool>> = BTreeMap::new();

    for SubsetEntry { address, port, ready } in entries {
        let uid = address.target.as_ref().map(|target| target.uid.clone());
        let id = (address.ip, uid.unwrap_or_default());

        let readiness = by_port.entry(port).or_default();
        let is_ready = readiness.entry(id.clone()).or_default();
        *is_ready |= ready;
        addresses.entry(id).or_insert(address);
    }

    let mut by_addresses: BTreeMap<BTreeMap<AddressId, bool>, Vec<Port>> = BTreeMap::new();
    for (port, ids) in by_port {
        let ports = by_addresses.entry(ids).or_default();
        if let Some(port) = port {
            ports.push(port);
        }
    }

    let mut subsets = Vec::with_capacity(by_addresses.len());
    for (ids, ports) in by_addresses {
        let mut subset = Subset {
            ready: Vec::new(),
            not_ready: Vec::new(),
            ports,
        };
        for (id, is_ready) in ids {
            let Some(address) = addresses.get(&id) else {
                continue;
            };
            if is_ready {
                subset.ready.push(address.clone());
            } else {
                subset.not_ready.push(address.clone());
            }
        }
        subsets.push(subset);
    }

    subsets.sort_by(|a, b| a.ports.cmp(&b.ports));
    subsets
}

/// Keeps at most [`ADDRESSES_MAX`] addresses, ready ones first, from each subset in proportion. True if there
/// were more.
pub(super) fn truncate(subsets: &mut Vec<Subset>) -> bool {
    let ready: usize = subsets.iter().map(|subset| subset.ready.len()).sum();
    let not_ready: usize = subsets.iter().map(|subset| subset.not_ready.len()).sum();
    if ready + not_ready <= ADDRESSES_MAX {
        return false;
    }

    shorten(
        subsets.iter_mut().map(|subset| &mut subset.ready),
        ready,
        ADDRESSES_MAX,
    );

    let limit = ADDRESSES_MAX.saturating_sub(ready);
    shorten(
        subsets.iter_mut().map(|subset| &mut subset.not_ready),
        not_ready,
        limit,
    );

    subsets.retain(|subset| !subset.ready.is_empty() || !subset.not_ready.is_empty());
    true
}

fn shorten<'a>(lists: impl Iterator<Item = &'a mut Vec<Address>>, total: usize, limit: usize) {
    if total <= limit {
        return;
    }

    let mut seen = 0;
    let mut kept = 0;
    for list in lists {
        // Use the cumulative share, minus what earlier lists kept, so that rounding errors do not add up.
        seen += list.len();
        let share = seen * limit / total - kept;
        list.truncate(share);
        kept += list.len();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use svcnet_model::types::Protocol;

    use super::*;

    fn port(number: i32) -> Port {
        Port {
            name: format!("p{number}"),
            number,
            protocol: Protocol::Tcp,
            app_protocol: None,
        }
    }

    fn address(number: u16) -> Address {
        let [high, low] = number.to_be_bytes();
        Address {
            ip: [10, 0, high, low].into(),
            hostname: None,
            node: None,
            target: None,
        }
    }

    fn entry(address_number: u16, port_number: i32, ready: bool) -> SubsetEntry {
        SubsetEntry {
            address: address(address_number),
            port: Some(port(port_number)),
            ready,
        }
    }

    /// A subset, with each address given by its number.
    fn subset(ready: &[u16], not_ready: &[u16], ports: &[i32]) -> Subset {
        Subset {
            ready: ready.iter().copied().map(address).collect(),
            not_ready: not_ready.iter().copied().map(address).collect(),
            ports: ports.iter().copied().map(port).collect(),
        }
    }

    #[test]
    fn addresses_with_the_same_ports_form_a_subset() {
        let subsets = repack([
            entry(2, 80, true),
            entry(1, 80, true),
            entry(1, 443, true),
            entry(2, 443, true),
            entry(3, 80, false),
            entry(3, 443, false),
            entry(3, 9000, false),
        ]);
        assert_eq!(
            subsets,
            [subset(&[1, 2], &[3], &[443, 80]), subset(&[], &[3], &[9000])]
        );
    }

    #[test]
    fn endpoints_without_ports_are_kept() {
        let mut one = entry(1, 0, true);
        one.port = None;
        assert_eq!(repack([one]), [subset(&[1], &[], &[])]);
    }

    #[test]
    fn ready_addresses_come_first() {
        let all = (0..800)
            .map(|n| entry(n, 80, true))
            .chain((800..1200).map(|n| entry(n, 80, false)));
        let mut subsets = repack(all);

        assert!(truncate(&mut subsets));
        assert_eq!(subsets[0].ready.len(), 800);
        assert_eq!(subsets[0].not_ready.len(), 200);

        let mut few = repack((0..1000).map(|n| entry(n, 80, true)));
        assert!(!truncate(&mut few));
    }

    proptest! {
        #[test]
        fn truncation_keeps_as_many_as_allowed(sizes in prop::collection::vec((0u16..700, 0u16..700), 1..5)) {
            let mut all = Vec::new();
            for (n, (ready, not_ready)) in sizes.iter().enumerate() {
                let base = u16::try_from(n).unwrap() * 2000;
                let number = 80 + i32::try_from(n).unwrap();
                all.extend((0..*ready).map(|i| entry(base + i, number, true)));
                all.extend((0..*not_ready).map(|i| entry(base + 1000 + i, number, false)));
            }

            let total = all.len();
            let ready = all.iter().filter(|entry| entry.ready).count();

            let mut subsets = repack(all);
            prop_assert_eq!(truncate(&mut subsets), total > ADDRESSES_MAX);

            let kept: usize = subsets.iter().map(|s| s.ready.len() + s.not_ready.len()).sum();
            let kept_ready: usize = subsets.iter().map(|s| s.ready.len()).sum();
            prop_assert_eq!(kept, total.min(ADDRESSES_MAX));
            prop_assert_eq!(kept_ready, ready.min(ADDRESSES_MAX));
        }
    }
}
