//! PodDisruptionBudget: how many pods `kubectl drain` may evict at a time. Messages are those of
//! kube-apiserver (pkg/apis/policy).

use serde_json::{Value, json};

use super::conditions;
use super::workloads::{validate_at_most_100_percent, validate_int_or_percent};
use crate::columns::{AGE, NAME, column, integer};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::rules::{Checks as _, Field, Fields, ensure_object, set_default};

const COUNTS: [&str; 4] = [
    "disruptionsAllowed",
    "currentHealthy",
    "desiredHealthy",
    "expectedPods",
];

pub(crate) const KIND: Kind = Kind {
    group: "policy",
    kind: "PodDisruptionBudget",
    plural: "poddisruptionbudgets",
    singular: "poddisruptionbudget",
    short_names: &["pdb"],
    status: true,
    generation: true,
    revision_required: true,
    columns: &COLUMNS,
    default,
    validate,
    ..Kind::BASE
};

const COLUMNS: [Column; 5] = [
    NAME,
    column(
        "Min Available",
        "The minimum number of pods that must be available.",
        |budget, _| format_threshold(&budget["spec"]["minAvailable"]),
    ),
    column(
        "Max Unavailable",
        "The maximum number of pods that may be unavailable.",
        |budget, _| format_threshold(&budget["spec"]["maxUnavailable"]),
    ),
    integer(column(
        "Allowed Disruptions",
        "Calculated number of pods that may be disrupted at this time.",
        |budget, _| json!(budget["status"].number("disruptionsAllowed")),
    )),
    AGE,
];

fn format_threshold(threshold: &Value) -> Value {
    match threshold {
        Value::Number(number) => json!(number.to_string()),
        Value::String(_) => threshold.clone(),
        _ => json!("N/A"),
    }
}

fn default(new: &mut Value, _old: Option<&Value>) {
    ensure_object(new, "spec");
    let status = ensure_object(new, "status");
    for count in COUNTS {
        set_default(status, count, 0);
    }
}

fn validate(new: &Value, _old: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let thresholds = ["minAvailable", "maxUnavailable"].map(|name| spec.get(name));
    let mut errors = Vec::new();
    if thresholds.iter().all(Field::is_set) {
        errors.push(spec.invalid("minAvailable and maxUnavailable cannot be both set"));
    }

    for threshold in thresholds.iter().filter(|threshold| threshold.is_set()) {
        errors.extend(validate_int_or_percent(threshold));
        errors.extend(validate_at_most_100_percent(threshold));
    }

    errors.extend(spec.get("selector").check_label_selector());
    let policy = spec.get("unhealthyPodEvictionPolicy");
    errors.extend(policy.check_optional_one_of(&["AlwaysAllow", "IfHealthyBudget"]));

    let status = Field::of(new, "status");
    errors.extend(conditions::validate(&status.get("conditions")));
    errors.extend(
        COUNTS
            .iter()
            .filter_map(|count| status.get(count).check_not_negative()),
    );
    errors
}
