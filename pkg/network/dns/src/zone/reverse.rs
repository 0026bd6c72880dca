//! The index from addresses to names, for reverse lookups. It covers ClusterIPs and the endpoints of all
//! Services.
//!
//! A change of a Service with thousands of endpoints usually replaces one EndpointSlice. Only the endpoints
//! of such slices are compared; the others are at most searched for an address that has moved between slices.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use super::facts::{Key, Kind, SliceFacts};
use super::table::{Change, Entry};
use super::{ServiceEntry, Zone, wide};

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

impl AddressEntry {
    /// The names of the highest precedence.
    pub(super) fn best(&self) -> impl Iterator<Item = &AddressName> {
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
    let mut touched = BTreeMap::<[u8; 16], BTreeSet<AddressName>>::new();
    let observed = |address: &[u8; 16]| -> BTreeSet<AddressName> {
        let entry = zone.addresses.get(address);
        entry.into_iter().flat_map(|e| e.names.iter().cloned()).collect()
    };
    for change in services {
        let (key, after) = match change {
            Change::Put(entry) => (entry.key(), Some(&**entry)),
            Change::Remove(key) => (&**key, None),
        };
        let before = zone.services.get(key).map(|entry| &**entry);
        let (removed, added) = difference(before, after);
        for (address, name) in removed {
            let names = touched.entry(address).or_insert_with(|| observed(&address));
            names.remove(&name);
        }
        for (address, name) in added {
            let names = touched.entry(address).or_insert_with(|| observed(&address));
            names.insert(name);
        }
    }
    let changes = touched.into_iter().map(|(address, names)| {
        if names.is_empty() {
            return Change::Remove(address.into());
        }
        let names = names.into_iter().collect();
        Change::Put(Arc::new(AddressEntry { address, names }))
    });
    changes.collect()
}

/// The names that a changed Service loses and gains.
fn difference(before: Option<&ServiceEntry>, after: Option<&ServiceEntry>) -> (Names, Names) {
    let slices = |entry: Option<&ServiceEntry>| -> HashSet<*const SliceFacts> {
        let slices = entry.into_iter().flat_map(|entry| entry.slices.iter());
        slices.map(Arc::as_ptr).collect()
    };
    let shared: HashSet<_> = match (before, after) {
        (Some(old), Some(new)) if old.facts.publish_not_ready == new.facts.publish_not_ready => {
            slices(before).intersection(&slices(after)).copied().collect()
        }
        _ => HashSet::new(),
    };
    let changed = |entry: Option<&ServiceEntry>| -> Names {
        entry
            .into_iter()
            .flat_map(|entry| names(entry, |slice| !shared.contains(&Arc::as_ptr(slice))))
            .collect()
    };
    let (old, new) = (changed(before), changed(after));
    let mut removed: Names = old.difference(&new).cloned().collect();
    let added = new.difference(&old).cloned().collect();
    if let Some(after) = after.filter(|_| !removed.is_empty() && !shared.is_empty()) {
        for kept in names(after, |slice| shared.contains(&Arc::as_ptr(slice))) {
            removed.remove(&kept);
        }
    }
    (removed, added)
}

/// The names of a Service's ClusterIPs, and of its endpoints in some slices.
fn names(
    entry: &ServiceEntry,
    is_included: impl Fn(&Arc<SliceFacts>) -> bool,
) -> impl Iterator<Item = ([u8; 16], AddressName)> {
    let is_service = matches!(entry.facts.kind, Kind::ClusterIp(_));
    let own = entry.addresses().filter(move |_| is_service);
    let own = own.map(|address| (wide(address), AddressName::Service(entry.key.clone())));
    let slices = entry.slices.iter().filter(move |slice| is_included(slice));
    let endpoints = slices.flat_map(|slice| slice.endpoints.iter());
    let published = endpoints.filter(|endpoint| endpoint.ready || entry.facts.publish_not_ready);
    own.chain(published.map(|endpoint| {
        let key = entry.key.clone();
        let name = match &endpoint.hostname {
            Some(hostname) => AddressName::Hostname(key, hostname.clone()),
            None => AddressName::Address(key),
        };
        (wide(endpoint.address), name)
    }))
}
