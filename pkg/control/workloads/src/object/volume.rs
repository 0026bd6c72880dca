//! PersistentVolumeClaims, PersistentVolumes and StorageClasses.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use svcnet_model::Fields as _;
use svcnet_model::read::volume as read;
use svcnet_runtime::WholeObject;

use super::meta::Meta;
use super::{Entry, FromObject};

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Claim {
    pub(crate) meta: Meta,
    pub(crate) spec: read::Claim,
    /// All owner references. `meta` has only the controller.
    pub(crate) owners: Vec<OwnerReference>,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Volume {
    pub(crate) meta: Meta,
    pub(crate) spec: read::Volume,
    /// `status.lastPhaseTransitionTime`
    pub(crate) phase_since: Option<Timestamp>,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Class {
    pub(crate) meta: Meta,
    pub(crate) spec: read::Class,
}

impl Entry for Claim {
    fn meta(&self) -> &Meta {
        &self.meta
    }
}

impl FromObject for Claim {
    fn of(meta: Meta, object: &WholeObject) -> Self {
        Self {
            meta,
            spec: read::Claim::of(&object.metadata, &object.fields),
            owners: object.metadata.owner_references.clone().unwrap_or_default(),
        }
    }
}

impl Entry for Volume {
    fn meta(&self) -> &Meta {
        &self.meta
    }
}

impl FromObject for Volume {
    fn of(meta: Meta, object: &WholeObject) -> Self {
        let status = object.fields.get("status");
        Self {
            meta,
            spec: read::Volume::of(&object.metadata, &object.fields),
            phase_since: status.and_then(|status| status.text("lastPhaseTransitionTime").parse().ok()),
        }
    }
}

impl Entry for Class {
    fn meta(&self) -> &Meta {
        &self.meta
    }
}

impl FromObject for Class {
    fn of(meta: Meta, object: &WholeObject) -> Self {
        let spec = read::Class::of(&object.metadata, &object.fields);
        Self { meta, spec }
    }
}
