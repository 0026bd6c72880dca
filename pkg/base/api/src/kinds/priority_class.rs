//! PriorityClass. Messages are those of kube-apiserver (pkg/apis/scheduling).

use serde_json::{Value, json};

use crate::columns::{AGE, NAME, column, integer};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::rules::{Checks as _, Field, Fields, set_default};

/// The maximum user-defined priority. Higher values are reserved for system classes.
const VALUE_MAX: i64 = 1_000_000_000;

const CLUSTER_CRITICAL: &str = "system-cluster-critical";
const NODE_CRITICAL: &str = "system-node-critical";

/// The classes that every cluster has, with their values.
pub const SYSTEM_PRIORITY_CLASSES: [(&str, i64); 2] = [
    (CLUSTER_CRITICAL, 2 * VALUE_MAX),
    (NODE_CRITICAL, 2 * VALUE_MAX + 1000),
];

pub(crate) const KIND: Kind = Kind {
    group: "scheduling.k8s.io",
    kind: "PriorityClass",
    plural: "priorityclasses",
    singular: "priorityclass",
    short_names: &["pc"],
    namespaced: false,
    generation: true,
    undeletable: &[CLUSTER_CRITICAL, NODE_CRITICAL],
    columns: &COLUMNS,
    default: |new, _| {
        if let Value::Object(class) = new {
            set_default(class, "value", 0);
            set_default(class, "preemptionPolicy", "PreemptLowerPriority");
        }
    },
    validate,
    ..Kind::BASE
};

const COLUMNS: [Column; 5] = [
    NAME,
    integer(column(
        "Value",
        "value represents the integer value of this priority class.",
        |class, _| json!(class.number("value")),
    )),
    Column {
        type_: "boolean",
        ..column(
            "Global-Default",
            "globalDefault specifies whether this PriorityClass should be considered as the \
             default priority.",
            |class, _| json!(class.flag("globalDefault")),
        )
    },
    AGE,
    column(
        "PreemptionPolicy",
        "preemptionPolicy is the Policy for preempting pods with lower priority.",
        |class, _| json!(class.text("preemptionPolicy")),
    ),
];

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let value = Field::of(new, "value");
    let policy = Field::of(new, "preemptionPolicy");
    let name = Field::of(new, "metadata").get("name");
    let mut errors = Vec::new();

    if name.text().starts_with("system-") {
        if let Some(reason) = system_class_error(name.text(), new) {
            errors.push(name.forbidden(&format!(
                "priority class names with 'system-' prefix are reserved for system use only. error: {reason}"
            )));
        }
    } else if value.number() > VALUE_MAX {
        let detail = format!("maximum allowed value of a user defined priority is {VALUE_MAX}");
        errors.push(value.forbidden(&detail));
    }
    errors.extend(policy.check_optional_one_of(&["PreemptLowerPriority", "Never"]));

    if let Some(old) = old {
        if *value.value != old["value"] {
            errors.push(value.forbidden("may not be changed in an update."));
        }
        errors.extend(policy.check_unchanged(&old["preemptionPolicy"]));
    }

    errors
}

/// How a class differs from the system class of its name.
fn system_class_error(name: &str, class: &Value) -> Option<String> {
    let known = SYSTEM_PRIORITY_CLASSES
        .into_iter()
        .find(|(known, _)| *known == name);
    let Some((_, value)) = known else {
        return Some(format!("{name} is not a known system priority class"));
    };

    if class.number("value") != value {
        return Some(format!("value of {name} PriorityClass must be {value}"));
    }
    if class.flag("globalDefault") {
        return Some(format!("globalDefault of {name} PriorityClass must be false"));
    }

    None
}
