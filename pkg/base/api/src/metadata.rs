//! Validates `metadata` (k8s.io/apimachinery, pkg/api/validation).

use std::collections::HashSet;

use serde_json::Value;

use crate::field::FieldError;
use crate::kind::Kind;
use crate::names;
use crate::rules::{Checks as _, Field, Fields, check_text};

/// The maximum size in bytes of all annotation keys and values (`TotalAnnotationSizeLimitB`).
const ANNOTATIONS_SIZE_MAX: usize = 256 * 1024;

pub(crate) fn validate(kind: &Kind, new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let metadata = Field::of(new, "metadata");
    let old = old.map(|old| &old["metadata"]);
    let mut errors = validate_names(kind, &metadata, old);
    errors.extend(metadata.get("labels").check_labels());
    errors.extend(validate_annotations(&metadata.get("annotations")));
    errors.extend(validate_owners(&metadata.get("ownerReferences")));
    errors.extend(validate_finalizers(kind, &metadata.get("finalizers"), old));

    let Some(old) = old else { return errors };

    // The server fills in missing fields from the stored object. Only a different value is an error.
    let immutable = [
        "name",
        "namespace",
        "uid",
        "creationTimestamp",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
    ];
    for name in immutable {
        if metadata.value.has(name) {
            errors.extend(metadata.get(name).check_unchanged(&old[name]));
        }
    }

    errors
}

fn validate_names(kind: &Kind, metadata: &Field<'_>, old: Option<&Value>) -> Vec<FieldError> {
    let mut errors = metadata
        .get("generateName")
        .check_optional(|prefix| names::object_name(kind.name_rule, prefix, true));

    let name = metadata.get("name");
    if name.is_empty() {
        errors.push(name.required("name or generateName is required"));
    } else if old.is_none_or(|old| old["name"] != *name.value) {
        errors.extend(name.check(|name| names::object_name(kind.name_rule, name, false)));
    }

    let namespace = metadata.get("namespace");
    if kind.namespaced {
        errors.extend(namespace.check_required(names::dns_label));
    } else if !namespace.is_empty() {
        errors.push(namespace.forbidden("not allowed on this type"));
    }

    errors
}

pub(crate) fn validate_annotations(annotations: &Field<'_>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut size = 0;
    for (key, value) in annotations.value.as_object().into_iter().flatten() {
        // Unlike in labels, the prefix may be in upper case.
        errors.extend(check_text(&annotations.path, key, |key| {
            names::qualified_name(&key.to_lowercase())
        }));
        size += key.len() + value.as_str().map_or(0, str::len);
    }

    if size > ANNOTATIONS_SIZE_MAX {
        errors.push(FieldError::too_long(
            annotations.path.clone(),
            ANNOTATIONS_SIZE_MAX,
        ));
    }

    errors
}

fn validate_owners(owners: &Field<'_>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for owner in owners.items() {
        for name in ["apiVersion", "kind", "name", "uid"] {
            let field = owner.get(name);
            if field.is_empty() {
                let subject = if name == "apiVersion" { "version " } else { "" };
                errors.push(FieldError::invalid(
                    field.path,
                    "",
                    format!("{subject}must not be empty"),
                ));
            }
        }
    }

    let controllers = owners
        .items()
        .filter(|owner| owner.value.flag("controller"))
        .count();
    if controllers > 1 {
        errors.push(owners.invalid("Only one reference can have Controller set to true"));
    }

    errors
}

/// Whether a kind accepts finalizers without a `/`, such as `customresourcecleanup.apiextensions.k8s.io`.
/// Only the kinds that Kubernetes validates with `ValidateObjectMeta` of its core API refuse them.
fn accepts_unqualified_finalizers(kind: &Kind) -> bool {
    const GROUPS: [&str; 6] = [
        "admissionregistration.k8s.io",
        "apiextensions.k8s.io",
        "apiregistration.k8s.io",
        "coordination.k8s.io",
        "node.k8s.io",
        "policy",
    ];
    kind.is_custom() || GROUPS.contains(&kind.group)
}

/// Errors are reported at the path of the list, except for unqualified names.
fn validate_finalizers(kind: &Kind, finalizers: &Field<'_>, old: Option<&Value>) -> Vec<FieldError> {
    let names: Vec<&str> = finalizers.items().map(|finalizer| finalizer.text()).collect();
    let mut errors: Vec<FieldError> = names
        .iter()
        .flat_map(|name| check_text(&finalizers.path, name, names::qualified_name))
        .collect();
    if names.contains(&"orphan") && names.contains(&"foregroundDeletion") {
        errors.push(finalizers.invalid("finalizer orphan and foregroundDeletion cannot be both set"));
    }
    if !accepts_unqualified_finalizers(kind) {
        errors.extend(unqualified_finalizers(finalizers));
    }

    let Some(old) = old.filter(|old| old.has("deletionTimestamp")) else {
        return errors;
    };

    let existing: HashSet<&Value> = old.list("finalizers").iter().collect();
    let added: Vec<String> = finalizers
        .items()
        .filter(|finalizer| !existing.contains(finalizer.value))
        .map(|finalizer| finalizer.value.to_string())
        .collect();
    if !added.is_empty() {
        errors.push(finalizers.forbidden(&format!(
            "no new finalizers can be added if the object is being deleted, found new finalizers \
             []string{{{}}}",
            added.join(", ")
        )));
    }

    errors
}

/// Reports finalizers that have no domain prefix and are not standard Kubernetes finalizers.
pub(crate) fn unqualified_finalizers(finalizers: &Field<'_>) -> Vec<FieldError> {
    const STANDARD: [&str; 3] = ["kubernetes", "orphan", "foregroundDeletion"];
    let detail = "name is neither a standard finalizer name nor is it fully qualified";

    finalizers
        .items()
        .filter(|finalizer| !finalizer.text().contains('/') && !STANDARD.contains(&finalizer.text()))
        .map(|finalizer| finalizer.invalid(detail))
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::registry::by_kind;

    fn errors(kind: &str, new: Value, old: Option<Value>) -> Vec<String> {
        let kind = by_kind("v1", kind).unwrap();
        validate(kind, &new, old.as_ref())
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    fn object_named(name: &str) -> Value {
        json!({"metadata": {"name": name, "namespace": "default"}})
    }

    #[test]
    fn names_follow_the_rule_of_the_kind() {
        assert!(errors("ConfigMap", object_named("kube-root-ca.crt"), None).is_empty());
        assert_eq!(
            errors("Service", object_named("1.a"), None),
            [
                "metadata.name: Invalid value: \"1.a\": a lowercase RFC 1123 label must consist of lower \
                 case alphanumeric characters or '-', and must start and end with an alphanumeric character \
                 (e.g. 'my-name',  or '123-abc', regex used for validation is \
                 '[a-z0-9]([-a-z0-9]*[a-z0-9])?')"
            ]
        );
        assert_eq!(
            errors("Pod", json!({"metadata": {"namespace": "default"}}), None),
            ["metadata.name: Required value: name or generateName is required"]
        );
        assert_eq!(
            errors("Node", object_named("n1"), None),
            ["metadata.namespace: Forbidden: not allowed on this type"]
        );
    }

    #[test]
    fn labels_annotations_and_owners_are_checked() {
        let object = json!({
            "metadata": {
                "name": "a",
                "namespace": "default",
                "labels": {"a/b/c": "x", "ok": "-"},
                "annotations": {"Example.com/Ok": "any thing", "not ok": ""},
                "ownerReferences": [{"apiVersion": "v1", "kind": "Pod", "name": "p"}],
            },
        });
        let found = errors("Pod", object, None);

        assert_eq!(found.len(), 4, "{found:?}");
        assert!(
            found[0]
                .starts_with("metadata.labels: Invalid value: \"a/b/c\": a qualified name must consist of")
        );
        assert!(found[1].starts_with("metadata.labels: Invalid value: \"-\": a valid label must be"));
        assert!(
            found[2]
                .starts_with("metadata.annotations: Invalid value: \"not ok\": name part must consist of")
        );
        assert_eq!(
            found[3],
            "metadata.ownerReferences[0].uid: Invalid value: \"\": must not be empty"
        );
    }

    #[test]
    fn only_some_kinds_require_qualified_finalizers() {
        for (api_version, name, expected) in [
            ("v1", "ConfigMap", 1),
            ("apps/v1", "Deployment", 1),
            ("apiextensions.k8s.io/v1", "CustomResourceDefinition", 0),
            ("apiregistration.k8s.io/v1", "APIService", 0),
            ("coordination.k8s.io/v1", "Lease", 0),
        ] {
            let metadata = json!({"finalizers": ["cleanup.example.com"]});
            let finalizers = Field::of(&metadata, "finalizers");
            let errors = validate_finalizers(by_kind(api_version, name).unwrap(), &finalizers, None);
            assert_eq!(errors.len(), expected, "{name}");
        }
    }

    fn object_with_uid(name: &str) -> Value {
        json!({"metadata": {"name": name, "namespace": "default", "uid": "1"}})
    }

    #[test]
    fn what_identifies_an_object_does_not_change() {
        assert_eq!(
            errors("Pod", object_with_uid("b"), Some(object_with_uid("a"))),
            ["metadata.name: Invalid value: \"b\": field is immutable"]
        );
    }

    fn object_with_finalizers(finalizers: &[&str], timestamp: Option<&str>) -> Value {
        let metadata = json!({"name": "a", "namespace": "default", "finalizers": finalizers});
        let mut object = json!({"metadata": metadata});
        if let Some(timestamp) = timestamp {
            object["metadata"]["deletionTimestamp"] = timestamp.into();
        }
        object
    }

    fn update_errors(finalizers: &[&str], timestamp: Option<&str>) -> Vec<String> {
        let old = object_with_finalizers(&["example.com/a", "example.com/b"], timestamp);
        errors(
            "ConfigMap",
            object_with_finalizers(finalizers, timestamp),
            Some(old),
        )
    }

    #[test]
    fn an_object_that_is_being_deleted_takes_no_new_finalizers() {
        let deleted = Some("2026-11-27T00:00:00Z");
        assert!(
            update_errors(&["example.com/c"], None).is_empty(),
            "it is not being deleted"
        );

        for fewer in [&["example.com/b", "example.com/a"][..], &["example.com/b"], &[]] {
            assert!(update_errors(fewer, deleted).is_empty(), "{fewer:?}");
        }

        assert_eq!(
            update_errors(&["example.com/a", "example.com/c", "example.com/d"], deleted),
            [
                "metadata.finalizers: Forbidden: no new finalizers can be added if the object is being \
                 deleted, found new finalizers []string{\"example.com/c\", \"example.com/d\"}"
            ]
        );
    }
}
