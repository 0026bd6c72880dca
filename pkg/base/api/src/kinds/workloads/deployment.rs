//! Deployment.

use serde_json::{Value, json};

use super::{
    CONTAINERS, IMAGES, INVALID_SELECTOR, READY, SELECTOR, Strategy, int_or_percent_value,
    validate_at_most_100_percent, validate_int_or_percent, validate_not_negative, validate_selector,
    validate_template, validate_template_labels,
};
use crate::columns::{AGE, NAME, column};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::kinds::pod::template;
use crate::rules::{Checks as _, Field, Fields, ensure_object, set_default};

const STRATEGIES: [&str; 2] = ["Recreate", "RollingUpdate"];

pub(crate) const KIND: Kind = Kind {
    kind: "Deployment",
    plural: "deployments",
    singular: "deployment",
    short_names: &["deploy"],
    columns: &COLUMNS,
    default,
    validate,
    status_keeps: &["labels"],
    scales: true,
    ..Kind::WORKLOAD
};

const COLUMNS: [Column; 8] = [
    NAME,
    READY,
    column(
        "Up-to-date",
        "Total number of non-terminating pods targeted by this deployment that have the desired \
         template spec.",
        |deployment, _| json!(deployment["status"].number("updatedReplicas")),
    ),
    column(
        "Available",
        "Total number of available non-terminating pods (ready for at least minReadySeconds) targeted by \
         this deployment.",
        |deployment, _| json!(deployment["status"].number("availableReplicas")),
    ),
    AGE,
    CONTAINERS,
    IMAGES,
    SELECTOR,
];

fn default(new: &mut Value, _old: Option<&Value>) {
    let spec = ensure_object(new, "spec");
    set_default(spec, "replicas", 1);
    set_default(spec, "revisionHistoryLimit", 10);
    set_default(spec, "progressDeadlineSeconds", 600);

    let strategy = ensure_object(&mut new["spec"], "strategy");
    set_default(strategy, "type", "RollingUpdate");
    if Strategy::of(&new["spec"]["strategy"]) == Some(Strategy::RollingUpdate) {
        let rolling = ensure_object(&mut new["spec"]["strategy"], "rollingUpdate");
        set_default(rolling, "maxUnavailable", "25%");
        set_default(rolling, "maxSurge", "25%");
    }

    template::default(&mut new["spec"]);
    ensure_object(new, "status");
}

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let mut errors = validate_selector(&spec, "deployment", INVALID_SELECTOR);
    errors.extend(validate_template_labels(&spec));
    errors.extend(validate_template(&spec.get("template"), "ReplicaSet"));
    errors.extend(validate_strategy(&spec.get("strategy")));

    let counts = [
        "replicas",
        "minReadySeconds",
        "revisionHistoryLimit",
        "progressDeadlineSeconds",
    ];
    errors.extend(validate_not_negative(&spec, &counts));

    let deadline = spec.get("progressDeadlineSeconds");
    if deadline.is_set() && deadline.number() <= spec.value.number("minReadySeconds") {
        errors.push(deadline.invalid("must be greater than minReadySeconds"));
    }

    if let Some(old) = old {
        errors.extend(spec.get("selector").check_unchanged(&old["spec"]["selector"]));
    }

    errors
}

/// `ValidateDeploymentStrategy`
fn validate_strategy(strategy: &Field<'_>) -> Vec<FieldError> {
    let rolling = strategy.get("rollingUpdate");
    match Strategy::of(strategy.value) {
        Some(Strategy::Recreate) if rolling.is_set() => {
            vec![rolling.forbidden("may not be specified when strategy `type` is 'Recreate'")]
        }
        Some(Strategy::Recreate) => Vec::new(),
        Some(Strategy::RollingUpdate) => {
            let unavailable = rolling.get("maxUnavailable");
            let surge = rolling.get("maxSurge");

            let mut errors = validate_int_or_percent(&unavailable);
            errors.extend(validate_int_or_percent(&surge));
            if errors.is_empty()
                && int_or_percent_value(unavailable.value) == 0
                && int_or_percent_value(surge.value) == 0
            {
                errors.push(unavailable.invalid("may not be 0 when `maxSurge` is 0"));
            }
            errors.extend(validate_at_most_100_percent(&unavailable));
            errors
        }
        Some(Strategy::OnDelete) | None => vec![FieldError::not_supported(
            strategy.path.clone(),
            strategy.value.text("type"),
            &STRATEGIES,
        )],
    }
}
