//! The stored objects that large lists keep in memory until their clients have read them.
//!
//! Such an object takes no additional memory until the store replaces it. A new list is pinned, instead of
//! being charged in full, only while few pinned objects have been replaced. All pins together therefore keep
//! little more than one earlier state of the store.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};

use svcnet_store::{Collection, Entry, Range, Store};
use svcnet_sync::Mutex;

#[derive(Debug, Default)]
pub(super) struct Pins {
    lists: Mutex<Vec<Weak<PinnedList>>>,
}

/// Counts until it is dropped.
#[derive(Debug)]
pub(super) struct PinnedList {
    collection: Collection,
    versions: Vec<Version>,
}

/// Identifies one version of an object in its collection, without keeping it in memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Version {
    revision: u64,
    bytes: usize,
}

impl Version {
    fn of(entry: &Entry) -> Self {
        Self {
            revision: entry.revision,
            bytes: entry.value.len(),
        }
    }
}

impl Pins {
    pub(super) fn pin(&self, collection: Collection, entries: &[Entry]) -> Arc<PinnedList> {
        let versions = entries.iter().map(Version::of).collect();
        let list = Arc::new(PinnedList { collection, versions });

        let mut lists = self.lists.lock();
        lists.retain(|list| list.strong_count() > 0);
        lists.push(Arc::downgrade(&list));
        list
    }

    /// The size of the pinned objects that the store no longer has.
    pub(super) fn replaced_bytes(&self, store: &Store) -> usize {
        let lists: Vec<_> = self.lists.lock().iter().filter_map(Weak::upgrade).collect();
        let mut pinned: HashMap<Collection, HashSet<Version>> = HashMap::new();
        for list in lists {
            pinned.entry(list.collection).or_default().extend(&list.versions);
        }

        for (collection, versions) in &mut pinned {
            if let Ok(current) = store.list(*collection, &Range::default(), None) {
                for (_, entry) in &current.entries {
                    versions.remove(&Version::of(entry));
                }
            }
        }
        pinned.values().flatten().map(|version| version.bytes).sum()
    }
}
