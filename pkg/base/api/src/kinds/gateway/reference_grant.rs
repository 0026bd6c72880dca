//! ReferenceGrant: allows objects in other namespaces to refer to Services and Secrets in the grant's namespace.

use serde_json::Value;

use super::check_count;
use crate::field::FieldError;
use crate::kind::Kind;
use crate::names;
use crate::rules::{Checks as _, Field};

pub(crate) const KIND: Kind = Kind {
    kind: "ReferenceGrant",
    plural: "referencegrants",
    singular: "referencegrant",
    short_names: &["refgrant"],
    status: false,
    validate,
    ..Kind::GATEWAY_API
};

fn validate(new: &Value, _: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let mut errors = Vec::new();
    for list in ["from", "to"].map(|name| spec.get(name)) {
        if list.is_empty() {
            errors.push(list.required(""));
        }
        errors.extend(check_count(&list, 16));
        for item in list.items() {
            errors.extend(item.get("group").check_optional(names::dns_subdomain));
            errors.extend(item.get("kind").check_required(names::path_segment));
        }
    }

    for from in spec.get("from").items() {
        errors.extend(from.get("namespace").check_required(names::dns_label));
    }

    errors
}
