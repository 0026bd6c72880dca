//! Pod.

mod app_armor;
mod default;
mod disabled;
mod generations;
mod resources;
pub(crate) mod template;
mod usage;
mod validate;
mod volumes;

use serde_json::Value;

pub(super) use self::validate::{may_overcommit, validate_container_resource_name};
use crate::columns;
use crate::field::FieldError;
use crate::kind::Kind;

pub(crate) const KIND: Kind = Kind {
    kind: "Pod",
    plural: "pods",
    singular: "pod",
    short_names: &["po"],
    categories: &["all"],
    status: true,
    status_keeps: &["ownerReferences"],
    selectable_fields: &[
        "spec.nodeName",
        "spec.restartPolicy",
        "spec.schedulerName",
        "spec.serviceAccountName",
        "spec.hostNetwork",
        "status.phase",
        "status.podIP",
        "status.podIPs",
        "status.nominatedNodeName",
    ],
    columns: &columns::POD,
    default: default::default,
    validate: validate::validate,
    usage: Some(usage::usage),
    graceful: true,
    binds: true,
    returns_deleted: true,
    forwards: true,
    generation: true,
    ..Kind::BASE
};

impl Kind {
    /// Validates an update of a Pod through the `resize` subresource, in place of [`Kind::validate`].
    pub fn validate_resize(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        validate::validate_resize(new, old)
    }
}

fn is_windows(spec: &Value) -> bool {
    spec["os"]["name"] == "windows"
}
