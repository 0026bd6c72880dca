//! Keys of objects.

use std::sync::Arc;

/// A set of objects of one kind, as an index into the specs that the store was opened with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Collection(pub(crate) u16);

/// A collection of the store.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CollectionSpec {
    /// The collection's name on disk, such as `endpointslices.discovery.k8s.io`. Must not contain NUL.
    pub name: String,
    /// Whether values are kept only in memory, except for [durable](crate::Template::durable) ones.
    pub volatile: bool,
    /// Whether values are encrypted on disk, if the store has keys.
    pub encrypted: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Key {
    pub collection: Collection,
    path: Arc<str>,
}

impl Key {
    /// The namespace is empty for cluster-scoped objects. Neither part may contain a `/`.
    pub fn new(collection: Collection, namespace: &str, name: &str) -> Self {
        Self {
            collection,
            path: format!("{namespace}/{name}").into(),
        }
    }

    pub(crate) fn at(collection: Collection, path: Arc<str>) -> Self {
        Self { collection, path }
    }

    /// `NAMESPACE/NAME`. Lists are in this order.
    pub fn path(&self) -> &Arc<str> {
        &self.path
    }
}

/// The namespace and the name in a path.
pub(crate) fn split(path: &str) -> (&str, &str) {
    path.split_once('/').unwrap_or(("", path))
}

/// Checks that a text can be the path of an object.
pub(crate) fn object_path(text: &str) -> Option<&str> {
    let (_, name) = text.split_once('/')?;
    if name.is_empty() || name.contains('/') {
        return None;
    }
    Some(text)
}
