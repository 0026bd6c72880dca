//! PersistentVolumeClaims, PersistentVolumes, StorageClasses and VolumeAttributesClasses.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde_json::Value;
use svcnet_model::Fields as _;
use svcnet_model::read::volume as read;
use svcnet_model::types::nano_quantity;
use svcnet_runtime::WholeObject;

use super::meta::Meta;
use super::{Entry, FromObject};

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Claim {
    pub(crate) meta: Meta,
    pub(crate) spec: read::Claim,
    /// All owner references. `meta` has only the controller.
    pub(crate) owners: Vec<OwnerReference>,
    pub(crate) status: ClaimStatus,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ClaimStatus {
    pub(crate) access_modes: Vec<String>,
    /// In billionths of a byte.
    pub(crate) capacity_nano: Option<i128>,
    /// The current VolumeAttributesClass, and the target of a modification.
    pub(crate) attributes_classes: Vec<String>,
    /// Whether a resizer or a kubelet reports the progress of an expansion.
    pub(crate) is_expanding: bool,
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
    /// `allowVolumeExpansion`
    pub(crate) allows_expansion: Option<bool>,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct AttributesClass {
    pub(crate) meta: Meta,
}

impl Claim {
    /// The uid of the object that controls the claim.
    pub(crate) fn owner_uid(&self) -> Option<&str> {
        self.meta.owner.as_ref().map(|owner| owner.uid.as_str())
    }
}

impl ClaimStatus {
    fn of(status: &Value) -> Self {
        let access_modes = status.list("accessModes").iter().filter_map(Value::as_str);
        let capacity = status.pointer("/capacity/storage").and_then(Value::as_str);
        let attributes_classes = [
            "/currentVolumeAttributesClassName",
            "/modifyVolumeStatus/targetVolumeAttributesClassName",
        ]
        .into_iter()
        .filter_map(|path| status.pointer(path)?.as_str());
        let is_expanding = status
            .list("conditions")
            .iter()
            .any(|condition| matches!(condition.text("type"), "Resizing" | "FileSystemResizePending"));

        Self {
            access_modes: access_modes.map(str::to_string).collect(),
            capacity_nano: capacity.and_then(|size| nano_quantity(size).ok()),
            attributes_classes: attributes_classes.map(str::to_string).collect(),
            is_expanding,
        }
    }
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
            status: ClaimStatus::of(object.fields.get("status").unwrap_or(&Value::Null)),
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
        Self {
            meta,
            spec: read::Class::of(&object.metadata, &object.fields),
            allows_expansion: object.fields.get("allowVolumeExpansion").and_then(Value::as_bool),
        }
    }
}

impl Entry for AttributesClass {
    fn meta(&self) -> &Meta {
        &self.meta
    }
}

impl FromObject for AttributesClass {
    fn of(meta: Meta, _: &WholeObject) -> Self {
        Self { meta }
    }
}
