//! ControllerRevision: a snapshot of the template of a DaemonSet or StatefulSet.

use serde_json::{Value, json};

use crate::columns::{AGE, NAME, column, or_none};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::rules::{Checks as _, Field, Fields};

pub(crate) const KIND: Kind = Kind {
    group: "apps",
    kind: "ControllerRevision",
    plural: "controllerrevisions",
    singular: "controllerrevision",
    columns: &COLUMNS,
    validate,
    ..Kind::BASE
};

const COLUMNS: [Column; 4] = [
    NAME,
    column("Controller", "Controller of the object", |revision, _| {
        or_none(&controller(revision))
    }),
    column(
        "Revision",
        "revision indicates the revision of the state represented by Data.",
        |revision, _| json!(revision.number("revision")),
    ),
    AGE,
];

/// Formats the controller of a revision, as in `statefulset.apps/web`.
fn controller(revision: &Value) -> String {
    let owners = revision["metadata"].list("ownerReferences");
    let Some(owner) = owners.iter().find(|owner| owner.flag("controller")) else {
        return String::new();
    };

    let kind = match owner.text("apiVersion").split_once('/') {
        Some((group, _)) => format!("{}.{group}", owner.text("kind")),
        None => owner.text("kind").to_string(),
    };
    format!("{}/{}", kind.to_lowercase(), owner.text("name"))
}

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let data = Field::of(new, "data");
    let mut errors = Vec::new();
    if !data.is_set() {
        errors.push(data.required("data is mandatory"));
    }

    errors.extend(Field::of(new, "revision").check_not_negative());
    if let Some(old) = old {
        errors.extend(data.check_unchanged(&old["data"]));
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_controller_has_its_group() {
        let owner =
            json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "web", "controller": true});
        let revision = json!({"metadata": {"ownerReferences": [owner]}});
        assert_eq!(controller(&revision), "statefulset.apps/web");
        assert_eq!((COLUMNS[1].cell)(&json!({}), 0), "<none>");
    }
}
