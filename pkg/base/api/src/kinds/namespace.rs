//! Namespace. It has a label with its own name, and a finalizer that delays the deletion until its contents
//! are deleted.

use serde_json::{Value, json};

use crate::columns::{AGE, NAME, column};
use crate::field::FieldError;
use crate::kind::{Column, Kind, NameRule};
use crate::metadata::unqualified_finalizers;
use crate::names;
use crate::rules::{Checks as _, Field, Fields, ensure_object, set_default};

/// The label by which selectors can match a namespace's name.
const LABEL_NAME: &str = "kubernetes.io/metadata.name";

pub(crate) const KIND: Kind = Kind {
    kind: "Namespace",
    plural: "namespaces",
    singular: "namespace",
    short_names: &["ns"],
    namespaced: false,
    status: true,
    selectable_fields: &["status.phase"],
    columns: &COLUMNS,
    default,
    validate,
    name_rule: NameRule::Label1123,
    finalize: true,
    undeletable: &["default", "kube-system", "kube-public"],
    ..Kind::BASE
};

const COLUMNS: [Column; 3] = [
    NAME,
    column("Status", "The status of the namespace", |namespace, _| {
        namespace["status"]["phase"].clone()
    }),
    AGE,
];

fn default(new: &mut Value, _old: Option<&Value>) {
    let name = new["metadata"].text("name").to_string();
    if !name.is_empty() {
        ensure_object(&mut new["metadata"], "labels").insert(LABEL_NAME.to_string(), json!(name));
    }

    ensure_object(new, "spec");
    set_default(ensure_object(new, "status"), "phase", "Active");
}

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let finalizers = Field::of(new, "spec").get("finalizers");
    let mut errors: Vec<FieldError> = finalizers
        .items()
        .flat_map(|finalizer| finalizer.check(names::qualified_name))
        .collect();

    // Earlier releases stored unqualified names, and their namespaces must stay writable.
    if old.is_none() {
        errors.extend(unqualified_finalizers(&finalizers));
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_knows_its_name_and_is_active() {
        let mut new = json!({"metadata": {"name": "team-a"}});
        default(&mut new, None);
        assert_eq!(
            new,
            json!({
                "metadata": {"name": "team-a", "labels": {"kubernetes.io/metadata.name": "team-a"}},
                "spec": {},
                "status": {"phase": "Active"},
            })
        );
        assert_eq!(KIND.validate(&new, None), []);

        let mut terminating = new.clone();
        terminating["status"]["phase"] = json!("Terminating");
        default(&mut terminating, Some(&new));
        assert_eq!(terminating["status"]["phase"], "Terminating");
    }
}
