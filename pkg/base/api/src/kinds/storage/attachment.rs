//! VolumeAttachment: a request to a CSI driver to attach a volume to a node.

use serde_json::{Value, json};

use super::{csi, is_equivalent, size_bytes, volume};
use crate::columns::{AGE, NAME, column};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::names;
use crate::rules::{Checks as _, Field, Fields, ensure_object, set_default};

const METADATA_BYTES_MAX: usize = 256 << 10;
const MESSAGE_BYTES_MAX: usize = 1024;

pub(crate) const KIND: Kind = Kind {
    group: "storage.k8s.io",
    kind: "VolumeAttachment",
    plural: "volumeattachments",
    singular: "volumeattachment",
    namespaced: false,
    status: true,
    status_keeps: &["labels", "annotations", "finalizers", "ownerReferences"],
    columns: &COLUMNS,
    default: |new, _| set_default(ensure_object(new, "status"), "attached", false),
    validate,
    revision_required: true,
    returns_deleted: true,
    ..Kind::BASE
};

const COLUMNS: [Column; 6] = [
    NAME,
    column(
        "Attacher",
        "attacher indicates the name of the volume driver that MUST handle this request.",
        |attachment, _| json!(attachment["spec"].text("attacher")),
    ),
    column(
        "PV",
        "persistentVolumeName represents the name of the persistent volume to attach.",
        |attachment, _| json!(attachment["spec"]["source"].text("persistentVolumeName")),
    ),
    column(
        "Node",
        "nodeName represents the node that the volume should be attached to.",
        |attachment, _| json!(attachment["spec"].text("nodeName")),
    ),
    Column {
        type_: "boolean",
        ..column(
            "Attached",
            "attached indicates the volume is successfully attached.",
            |attachment, _| json!(attachment["status"].flag("attached")),
        )
    },
    AGE,
];

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let mut errors = csi::validate_driver_name(&spec.get("attacher"));
    errors.extend(validate_source(&spec.get("source")));
    errors.extend(spec.get("nodeName").check(names::dns_subdomain));
    errors.extend(validate_status(&Field::of(new, "status")));

    if old.is_some_and(|old| !is_equivalent(spec.value, &old["spec"])) {
        errors.push(FieldError::invalid_struct(
            spec.path.clone(),
            format_go_spec(spec.value),
            "field is immutable",
        ));
    }

    errors
}

fn validate_source(source: &Field<'_>) -> Vec<FieldError> {
    const EXACTLY_ONE: &str = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
    let name = source.get("persistentVolumeName");
    let inline = source.get("inlineVolumeSpec");

    let mut errors = match (name.is_set(), inline.is_set()) {
        (false, false) => vec![source.required(EXACTLY_ONE)],
        (true, true) => vec![source.forbidden(EXACTLY_ONE)],
        (false, true) => volume::validate_inline_spec(&inline),
        (true, false) if name.is_empty() => {
            vec![name.required("must specify non empty persistentVolumeName")]
        }
        (true, false) => Vec::new(),
    };
    errors.extend(name.check_if_set(names::dns_subdomain));
    errors
}

fn validate_status(status: &Field<'_>) -> Vec<FieldError> {
    let metadata = status.get("attachmentMetadata");
    let mut errors = Vec::new();
    if size_bytes(&metadata) > METADATA_BYTES_MAX {
        errors.push(FieldError::too_long(metadata.path, METADATA_BYTES_MAX));
    }

    for name in ["attachError", "detachError"] {
        let failure = status.get(name);
        let message = failure.get("message");
        if message.text().len() > MESSAGE_BYTES_MAX {
            // kube-apiserver reports the limit of the metadata here.
            errors.push(FieldError::too_long(message.path, METADATA_BYTES_MAX));
        }

        let code = failure.get("errorCode");
        if code.number() < 0 {
            errors.push(code.invalid("must be between 0 and 2147483647, inclusive"));
        }
    }

    errors
}

/// The spec with the field names of kube-apiserver's internal type, as its messages print it.
fn format_go_spec(spec: &Value) -> String {
    let source = &spec["source"];
    format!(
        r#"{{"Attacher":{},"Source":{{"PersistentVolumeName":{},"InlineVolumeSpec":{}}},"NodeName":{}}}"#,
        spec["attacher"], source["persistentVolumeName"], source["inlineVolumeSpec"], spec["nodeName"]
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_has_size_limits() {
        for (message_bytes, metadata_bytes, count) in [(1024, 262_143, 0), (1025, 0, 1), (0, 262_144, 1)] {
            let attachment = json!({
                "status": {
                    "detachError": {"message": "x".repeat(message_bytes)},
                    "attachmentMetadata": {"a": "x".repeat(metadata_bytes)},
                },
            });

            assert_eq!(validate_status(&Field::of(&attachment, "status")).len(), count);
        }
    }
}
