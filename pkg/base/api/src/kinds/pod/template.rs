//! Pod templates in workloads, with the defaults and validation of Pods (pkg/apis/core/validation,
//! ValidatePodTemplateSpec).

use serde_json::Value;

use super::default::default_spec;
use super::validate::validate_spec;
pub(crate) use super::validate::{
    validate_host_path, validate_node_selector, validate_overhead, validate_toleration,
};
use crate::field::FieldError;
use crate::metadata;
use crate::rules::{Checks as _, Field, ensure_object, is_unset};

pub(crate) fn default(owner: &mut Value) {
    ensure_object(owner, "template");
    ensure_object(&mut owner["template"], "metadata");
    let spec = ensure_object(&mut owner["template"], "spec");
    default_spec(spec);

    let account = spec.get("serviceAccountName");
    if !is_unset(account)
        && let Some(name) = account.cloned()
    {
        // Old clients read only the deprecated field.
        spec.insert("serviceAccount".to_string(), name);
    }
}

pub(crate) fn validate(template: &Field<'_>) -> Vec<FieldError> {
    let metadata = template.get("metadata");
    // kube-apiserver leaves out `metadata` in these paths.
    let mut errors = metadata.get_below(&template.path, "labels").check_labels();
    errors.extend(metadata::validate_annotations(
        &metadata.get_below(&template.path, "annotations"),
    ));
    errors.extend(validate_spec(&template.get("spec")));
    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_service_account_has_two_names() {
        for field in ["serviceAccountName", "serviceAccount"] {
            let mut owner = json!({"template": {"spec": {field: "a"}}});
            default(&mut owner);

            let spec = &owner["template"]["spec"];
            assert_eq!(spec["serviceAccountName"], "a");
            assert_eq!(spec["serviceAccount"], "a");
        }
    }
}
