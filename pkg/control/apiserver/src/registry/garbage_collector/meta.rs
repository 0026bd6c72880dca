//! The metadata that garbage collection depends on.

use serde::Deserialize;
use serde_json::Value;
use svcnet_api::types::ObjectKey;

/// metav1.FinalizerDeleteDependents.
pub(super) const FOREGROUND: &str = "foregroundDeletion";
/// metav1.FinalizerOrphanDependents.
pub(super) const ORPHAN: &str = "orphan";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Meta {
    pub(super) key: ObjectKey,
    pub(super) uid: String,
    pub(super) revision: String,
    pub(super) terminating: bool,
    finalizers: Vec<String>,
    pub(super) owners: Vec<Reference>,
}

/// One of `metadata.ownerReferences`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Reference {
    pub(super) api_version: String,
    pub(super) kind: String,
    pub(super) name: String,
    pub(super) uid: String,
    #[serde(default)]
    block_owner_deletion: bool,
}

#[derive(Debug, Deserialize)]
struct Object {
    metadata: Metadata,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Metadata {
    namespace: String,
    name: String,
    uid: String,
    resource_version: String,
    deletion_timestamp: Option<String>,
    finalizers: Option<Vec<String>>,
    owner_references: Option<Vec<Reference>>,
}

impl From<Object> for Meta {
    fn from(Object { metadata }: Object) -> Self {
        Self {
            key: ObjectKey::new(metadata.namespace, metadata.name),
            uid: metadata.uid,
            revision: metadata.resource_version,
            terminating: metadata.deletion_timestamp.is_some(),
            finalizers: metadata.finalizers.unwrap_or_default(),
            owners: metadata.owner_references.unwrap_or_default(),
        }
    }
}

impl Meta {
    /// `None` for damaged objects, which other code reports.
    pub(super) fn parse(value: &[u8]) -> Option<Self> {
        serde_json::from_slice::<Object>(value).ok().map(Self::from)
    }

    /// `None` if the metadata is malformed.
    pub(crate) fn of(object: &Value) -> Option<Self> {
        Object::deserialize(object).ok().map(Self::from)
    }

    /// Whether the object is being deleted and has this finalizer.
    pub(super) fn is_finalizing(&self, finalizer: &str) -> bool {
        self.terminating && self.has_finalizer(finalizer)
    }

    pub(super) fn has_finalizer(&self, finalizer: &str) -> bool {
        self.finalizers.iter().any(|f| f == finalizer)
    }

    /// Whether the object is being deleted and has a finalizer of the garbage collector.
    pub(super) fn has_gc_finalizer(&self) -> bool {
        self.is_finalizing(FOREGROUND) || self.is_finalizing(ORPHAN)
    }

    /// The uids of the owners whose foreground deletion waits for this object.
    pub(super) fn blocked_owners(&self) -> impl Iterator<Item = &str> {
        self.owners
            .iter()
            .filter(|owner| owner.block_owner_deletion)
            .map(|owner| owner.uid.as_str())
    }

    /// Whether the object is relevant to garbage collection.
    pub(super) fn is_relevant(&self) -> bool {
        !self.owners.is_empty() || self.has_gc_finalizer()
    }
}
