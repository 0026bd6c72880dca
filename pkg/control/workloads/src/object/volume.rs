//! PersistentVolumeClaims, PersistentVolumes, StorageClasses and VolumeAttributesClasses.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde::Deserialize;
use svcnet_model::read::volume as read;
use svcnet_model::types::nano_quantity;
use svcnet_runtime::WholeObject;

use super::meta::Meta;
use super::{Entry, FromObject, decode};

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
    /// Whether `spec.hostPath.type` is `DirectoryOrCreate`.
    pub(crate) is_created_by_kubelet: bool,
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

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawClaimStatus {
    access_modes: Vec<String>,
    capacity: Capacity,
    conditions: Vec<ClaimCondition>,
    current_volume_attributes_class_name: Option<String>,
    modify_volume_status: Modification,
}

#[derive(Default, Deserialize)]
struct Capacity {
    storage: Option<Quantity>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ClaimCondition {
    #[serde(rename = "type")]
    type_: ClaimConditionType,
}

#[derive(Default, Deserialize)]
enum ClaimConditionType {
    Resizing,
    FileSystemResizePending,
    #[default]
    #[serde(other)]
    Other,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Modification {
    target_volume_attributes_class_name: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawVolumeStatus {
    last_phase_transition_time: String,
}

impl Claim {
    /// The uid of the object that controls the claim.
    pub(crate) fn owner_uid(&self) -> Option<&str> {
        self.meta.owner.as_ref().map(|owner| owner.uid.as_str())
    }
}

impl ClaimStatus {
    fn of(status: RawClaimStatus) -> Self {
        let capacity = status.capacity.storage;
        let current_class = status.current_volume_attributes_class_name;
        let target_class = status.modify_volume_status.target_volume_attributes_class_name;
        let is_expanding = status.conditions.iter().any(|condition| {
            matches!(
                condition.type_,
                ClaimConditionType::Resizing | ClaimConditionType::FileSystemResizePending
            )
        });

        Self {
            access_modes: status.access_modes,
            capacity_nano: capacity.and_then(|Quantity(size)| nano_quantity(&size).ok()),
            attributes_classes: current_class.into_iter().chain(target_class).collect(),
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
    fn of(mut meta: Meta, object: &WholeObject) -> Self {
        let status = decode(&mut meta, "status", object.fields.get("status"));
        Self {
            meta,
            spec: read::Claim::of(&object.metadata, &object.fields),
            owners: object.metadata.owner_references.clone().unwrap_or_default(),
            status: ClaimStatus::of(status),
        }
    }
}

impl Entry for Volume {
    fn meta(&self) -> &Meta {
        &self.meta
    }
}

impl FromObject for Volume {
    fn of(mut meta: Meta, object: &WholeObject) -> Self {
        let status: RawVolumeStatus = decode(&mut meta, "status", object.fields.get("status"));
        Self {
            meta,
            spec: read::Volume::of(&object.metadata, &object.fields),
            phase_since: status.last_phase_transition_time.parse().ok(),
            is_created_by_kubelet: object
                .fields
                .get("spec")
                .is_some_and(|spec| spec["hostPath"]["type"] == "DirectoryOrCreate"),
        }
    }
}

impl Entry for Class {
    fn meta(&self) -> &Meta {
        &self.meta
    }
}

impl FromObject for Class {
    fn of(mut meta: Meta, object: &WholeObject) -> Self {
        let field = "allowVolumeExpansion";
        let allows_expansion = decode(&mut meta, field, object.fields.get(field));
        Self {
            meta,
            spec: read::Class::of(&object.metadata, &object.fields),
            allows_expansion,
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
