//! The index from addresses to names, for reverse lookups. It covers ClusterIPs and the endpoints of all
//! Services.
//!
//! A change of a Service with thousands of endpoints usually replaces one EndpointSlice. Only the endpoints
//! of such slices are compared; the others are at most searched for an address that has moved between slices.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use super::facts::{Key, Kind, SliceFacts};
use super::table::{Change, Entry};
use super::{ServiceEntry, Zone, to_ipv6_octets};

/// The names of an address.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct AddressEntry {
    address: [u8; 16],
    /// The names, sorted and never empty.
    names: Box<[AddressName]>,
}

/// A name of an address, in order of precedence. As in its forward records, an endpoint is named by its
/// hostname if it has one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AddressName {
    /// The ClusterIP of a Service.
    Service(Key),
    /// An endpoint with a hostname.
    Hostname(Key, Box<str>),
    /// An endpoint that is named after its address.
    Address(Key),
}

type Names = BTreeSet<([u8; 16], AddressName)>;
/// EndpointSlices by identity.
type SliceSet = HashSet<*const SliceFacts>;

impl AddressEntry {
    /// The names of the highest precedence.
    pub(super) fn preferred_names(&self) -> impl Iterator<Item = &AddressName> {
        let kind = self.names.first().map(std::mem::discriminant);
        self.names
            .iter()
            .take_while(move |name| Some(std::mem::discriminant(*name)) == kind)
    }
}

impl Entry for AddressEntry {
    fn key(&self) -> &[u8] {
        &self.address
    }
}

/// The changes to the index that follow from changes to Services.
pub(super) fn changes(zone: &Zone, services: &[Change<ServiceEntry>]) -> Vec<Change<AddressEntry>> {
    let mut changed = BTreeMap::<[u8; 16], BTreeSet<AddressName>>::new();
    for change in services {
        let (key, after) = match change {
            Change::Put(entry) => (entry.key(), Some(&**entry)),
            Change::Remove(key) => (&**key, None),
        };

        let before = zone.services.get(key).map(|entry| &**entry);
        let (removed, added) = difference(before, after);

        for (address, name) in removed {
            let names = changed
                .entry(address)
                .or_insert_with(|| observed_names(zone, &address));
            names.remove(&name);
        }
        for (address, name) in added {
            let names = changed
                .entry(address)
                .or_insert_with(|| observed_names(zone, &address));
            names.insert(name);
        }
    }

    changed
        .into_iter()
        .map(|(address, names)| {
            if names.is_empty() {
                return Change::Remove(address.into());
            }
            let names = names.into_iter().collect();
            Change::Put(Arc::new(AddressEntry { address, names }))
        })
        .collect()
}

fn observed_names(zone: &Zone, address: &[u8; 16]) -> BTreeSet<AddressName> {
    match zone.addresses.get(address) {
        Some(entry) => entry.names.iter().cloned().collect(),
        None => BTreeSet::new(),
    }
}

/// The names that a changed Service loses and gains.
fn difference(before: Option<&ServiceEntry>, after: Option<&ServiceEntry>) -> (Names, Names) {
    let shared: SliceSet = match (before, after) {
        (Some(old), Some(new)) if old.facts.publish_not_ready == new.facts.publish_not_ready => {
            slice_set(old).intersection(&slice_set(new)).copied().collect()
        }
        _ => HashSet::new(),
    };

    let old = unshared_names(before, &shared);
    let new = unshared_names(after, &shared);
    let mut removed: Names = old.difference(&new).cloned().collect();
    let added = new.difference(&old).cloned().collect();

    if let Some(after) = after
        && !removed.is_empty()
        && !shared.is_empty()
    {
        for kept in names(after, |slice| shared.contains(&Arc::as_ptr(slice))) {
            removed.remove(&kept);
        }
    }
    (removed, added)
}

fn slice_set(entry: &ServiceEntry) -> SliceSet {
    entry.slices.iter().map(Arc::as_ptr).collect()
}

fn unshared_names(entry: Option<&ServiceEntry>, shared: &SliceSet) -> Names {
    match entry {
        Some(entry) => names(entry, |slice| !shared.contains(&Arc::as_ptr(slice))).collect(),
        None => Names::new(),
    }
}

/// The names of a Service's ClusterIPs, and of its endpoints in some slices.
fn names(
    entry: &ServiceEntry,
    is_included: impl Fn(&Arc<SliceFacts>) -> bool,
) -> impl Iterator<Item = ([u8; 16], AddressName)> {
    let cluster_ips = match &entry.facts.kind {
        Kind::ClusterIp(addresses) => &addresses[..],
        _ => &[],
    };
    let service_names = cluster_ips
        .iter()
        .map(|&address| (to_ipv6_octets(address), AddressName::Service(entry.key.clone())));

    let endpoint_names = entry
        .slices
        .iter()
        .filter(move |slice| is_included(slice))
        .flat_map(|slice| slice.endpoints.iter())
        .filter(|endpoint| endpoint.ready || entry.facts.publish_not_ready)
        .map(|endpoint| {
            let key = entry.key.clone();
            let name = match &endpoint.hostname {
                Some(hostname) => AddressName::Hostname(key, hostname.clone()),
                None => AddressName::Address(key),
            };
            (to_ipv6_octets(endpoint.address), name)
        });
    service_names.chain(endpoint_names)
}
