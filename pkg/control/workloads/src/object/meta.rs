//! The metadata that the controllers read.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde_json::{Value, json};
use svcnet_model::types::ObjectKey;
use svcnet_runtime::interned::{Internable, Pool};
use svcnet_runtime::undecodable::is_placeholder;
use svcnet_runtime::{Interned, SharedKey, SharedLabels};

use super::resource_version::ResourceVersion;
use crate::kind::Kind;

pub(crate) type Labels = BTreeMap<String, String>;

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Meta {
    /// The key, which shares its allocation with the indexes.
    pub(crate) key: SharedKey,
    pub(crate) uid: String,
    pub(crate) revision: ResourceVersion,
    pub(crate) generation: i64,
    pub(crate) created: Timestamp,
    /// Whether the object is being deleted.
    pub(crate) is_terminating: bool,
    pub(crate) labels: SharedLabels,
    pub(crate) annotations: SharedLabels,
    /// The owner that controls the object.
    pub(crate) owner: Option<Interned<Owner>>,
    pub(crate) finalizers: Box<[String]>,
    /// Why the object cannot be decoded. Its other fields then hold defaults, on which no controller may act.
    pub(crate) undecodable: Option<Box<str>>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Owner {
    pub(crate) api_version: String,
    pub(crate) kind: String,
    pub(crate) name: String,
    pub(crate) uid: String,
}

impl Meta {
    pub(crate) fn of(meta: &ObjectMeta) -> Self {
        let owner = meta
            .owner_references
            .iter()
            .flatten()
            .find(|owner| owner.controller == Some(true));
        let undecodable = if is_placeholder(meta) {
            Some("invalid metadata".into())
        } else {
            None
        };

        Self {
            key: SharedKey::of(&ObjectKey::of(meta)),
            uid: meta.uid.clone().unwrap_or_default(),
            revision: ResourceVersion::of(meta.resource_version.as_deref().unwrap_or_default()),
            generation: meta.generation.unwrap_or_default(),
            created: meta
                .creation_timestamp
                .as_ref()
                .map(|time| time.0)
                .unwrap_or_default(),
            is_terminating: meta.deletion_timestamp.is_some(),
            labels: SharedLabels::new(meta.labels.as_ref()),
            annotations: SharedLabels::new(meta.annotations.as_ref()),
            owner: owner.map(|owner| Interned::of(&Owner::of(owner))),
            finalizers: meta.finalizers.as_deref().unwrap_or_default().into(),
            undecodable,
        }
    }

    pub(crate) fn annotation(&self, name: &str) -> Option<&str> {
        self.annotations.get(name).map(String::as_str)
    }

    pub(crate) fn has_finalizer(&self, name: &str) -> bool {
        self.finalizers.iter().any(|finalizer| finalizer == name)
    }

    /// The number in an annotation.
    pub(crate) fn numeric_annotation(&self, annotation: &str) -> Option<i64> {
        self.annotation(annotation)?.parse().ok()
    }
}

impl Default for Meta {
    fn default() -> Self {
        Self::of(&ObjectMeta::default())
    }
}

impl Internable for Owner {
    fn pool() -> &'static Pool<Self> {
        static POOL: Pool<Owner> = Pool::empty();
        &POOL
    }
}

impl Owner {
    pub(crate) fn of(reference: &OwnerReference) -> Self {
        Self {
            api_version: reference.api_version.clone(),
            kind: reference.kind.clone(),
            name: reference.name.clone(),
            uid: reference.uid.clone(),
        }
    }

    pub(crate) fn built_in_kind(&self) -> Option<Kind> {
        Kind::from_reference(&self.api_version, &self.kind)
    }
}

/// An entry of `metadata.ownerReferences` that makes `meta` the controller of an object.
pub(crate) fn controller_reference(api_version: &str, kind: &str, meta: &Meta) -> Value {
    json!({
        "apiVersion": api_version,
        "kind": kind,
        "name": meta.key.name,
        "uid": meta.uid,
        "controller": true,
        "blockOwnerDeletion": true,
    })
}
