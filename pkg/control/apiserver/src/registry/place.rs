//! Where the objects of a kind are in the store.
//!
//! Each built-in kind has a collection. The store's collections are fixed when it opens, so custom resources
//! share [`SHARED_COLLECTIONS`] of them, under the paths `PLURAL.GROUP:NAMESPACE/NAME`. Snapshots, salvage
//! and etcd therefore cover them without knowing their definitions.

use svcnet_api::Kind;
use svcnet_fnv::{BASIS_32, fnv1a_32};
use svcnet_store::{Collection, Event, Key, ListError, Range, Snapshot, Store};

/// The number of collections for custom resources, which is part of the store's format. Kinds in one
/// collection share its history, and wake each other's watches.
const SHARED_COLLECTIONS: u32 = 16;

#[derive(Debug, Clone)]
pub(crate) struct Location {
    pub(crate) collection: Collection,
    /// Empty for built-in kinds.
    prefix: String,
}

impl Location {
    pub(super) fn built_in(collection: Collection) -> Self {
        Self {
            collection,
            prefix: String::new(),
        }
    }

    /// `shared` are the collections of [`shared_names`].
    pub(super) fn custom(shared: &[Collection], kind: &Kind) -> Self {
        let resource = kind.resource();
        Self {
            collection: shared[shard(&resource)],
            prefix: resource + ":",
        }
    }

    pub(super) fn key(&self, namespace: &str, name: &str) -> Key {
        if self.prefix.is_empty() {
            return Key::new(self.collection, namespace, name);
        }
        Key::new(self.collection, &format!("{}{namespace}", self.prefix), name)
    }

    pub(crate) fn list(&self, store: &Store, range: &Range, at: Option<u64>) -> Result<Snapshot, ListError> {
        store.list_prefixed(self.collection, &self.prefix, range, at)
    }

    /// Whether a change of the collection concerns this kind and namespace. An empty namespace matches all.
    pub(crate) fn matches_event(&self, event: &Event, namespace: &str) -> bool {
        event
            .namespace()
            .strip_prefix(&self.prefix)
            .is_some_and(|own| namespace.is_empty() || own == namespace)
    }
}

/// The names of the collections of custom resources.
pub(super) fn shared_names() -> impl Iterator<Item = String> {
    (0..SHARED_COLLECTIONS).map(|index| format!("customresources-{index:x}"))
}

/// `PLURAL.GROUP` of the custom resource at a path.
pub(super) fn resource_of(path: &str) -> &str {
    path.split_once(':').map_or("", |(resource, _)| resource)
}

/// 32-bit FNV-1a, folded. Part of the store's format.
fn shard(resource: &str) -> usize {
    let hash = fnv1a_32(BASIS_32, resource.as_bytes());
    usize::try_from((hash ^ (hash >> 16)) % SHARED_COLLECTIONS).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn collection(resource: &str) -> String {
        shared_names().nth(shard(resource)).unwrap()
    }

    /// Stored objects would be lost if these changed.
    #[test]
    fn the_collection_of_a_resource_is_fixed() {
        assert_eq!(collection("certificates.cert-manager.io"), "customresources-2");
        assert_eq!(collection("widgets.example.com"), "customresources-1");
    }
}
