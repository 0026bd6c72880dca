//! DaemonSet: a pod on each node.

use serde_json::{Value, json};

use super::{
    CONTAINERS, IMAGES, SELECTOR, Strategy, int_or_percent_value, validate_at_most_100_percent,
    validate_int_or_percent, validate_not_negative, validate_template, validate_template_labels,
};
use crate::columns::{AGE, NAME, column, format_labels, integer};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::kinds::pod::template;
use crate::read::pod_template::remove_unset;
use crate::rules::{Checks as _, Field, Fields, ensure_object, set_default};
use crate::selector::LabelSelector;

const STRATEGIES: [&str; 2] = ["RollingUpdate", "OnDelete"];
/// The template generation, for clients of API versions before apps/v1.
const GENERATION: &str = "deprecated.daemonset.template.generation";

pub(crate) const KIND: Kind = Kind {
    kind: "DaemonSet",
    plural: "daemonsets",
    singular: "daemonset",
    short_names: &["ds"],
    columns: &COLUMNS,
    default,
    validate,
    ..Kind::WORKLOAD
};

const COLUMNS: [Column; 11] = [
    NAME,
    integer(column(
        "Desired",
        "The total number of nodes that should be running the daemon pod.",
        |set, _| json!(set["status"].number("desiredNumberScheduled")),
    )),
    integer(column(
        "Current",
        "The number of nodes that are running at least 1 daemon pod and are supposed to run the daemon pod.",
        |set, _| json!(set["status"].number("currentNumberScheduled")),
    )),
    integer(column(
        "Ready",
        "The number of nodes that should be running the daemon pod and have one or more of the daemon pod \
         running and ready.",
        |set, _| json!(set["status"].number("numberReady")),
    )),
    integer(column(
        "Up-to-date",
        "The total number of nodes that are running updated daemon pod",
        |set, _| json!(set["status"].number("updatedNumberScheduled")),
    )),
    integer(column(
        "Available",
        "The number of nodes that should be running the daemon pod and have one or more of the daemon pod \
         running and available.",
        |set, _| json!(set["status"].number("numberAvailable")),
    )),
    column(
        "Node Selector",
        "NodeSelector is a selector which must be true for the pod to fit on a node.",
        |set, _| format_labels(&set["spec"]["template"]["spec"], "nodeSelector"),
    ),
    AGE,
    CONTAINERS,
    IMAGES,
    SELECTOR,
];

fn default(new: &mut Value, old: Option<&Value>) {
    let spec = ensure_object(new, "spec");
    set_default(spec, "revisionHistoryLimit", 10);

    let strategy = ensure_object(&mut new["spec"], "updateStrategy");
    set_default(strategy, "type", "RollingUpdate");
    if Strategy::of(&new["spec"]["updateStrategy"]) == Some(Strategy::RollingUpdate) {
        let rolling = ensure_object(&mut new["spec"]["updateStrategy"], "rollingUpdate");
        set_default(rolling, "maxUnavailable", 1);
        set_default(rolling, "maxSurge", 0);
    } else if let Some(Value::Object(rolling)) = new["spec"]["updateStrategy"].get_mut("rollingUpdate") {
        // Kubernetes' internal type has no pointers here, so both fields are returned with their zero value.
        set_default(rolling, "maxUnavailable", 0);
        set_default(rolling, "maxSurge", 0);
    }
    template::default(&mut new["spec"]);

    let status = ensure_object(new, "status");
    for count in [
        "currentNumberScheduled",
        "numberMisscheduled",
        "desiredNumberScheduled",
        "numberReady",
    ] {
        set_default(status, count, 0);
    }

    let generation = match old {
        None => 1,
        Some(old) => {
            let stored: i64 = old["metadata"]["annotations"]
                .text(GENERATION)
                .parse()
                .unwrap_or(1);
            if normalized_template(old) == normalized_template(new) {
                stored
            } else {
                stored + 1
            }
        }
    };

    let annotations = ensure_object(&mut new["metadata"], "annotations");
    annotations.insert(GENERATION.to_string(), generation.to_string().into());
}

fn normalized_template(daemon_set: &Value) -> Value {
    let mut template = daemon_set["spec"]["template"].clone();
    remove_unset(&mut template);
    template
}

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let selector = spec.get("selector");
    let mut errors = selector.check_label_selector();
    errors.extend(validate_template_labels(&spec));

    let is_empty = LabelSelector::from_json(selector.value).is_ok_and(|parsed| parsed.is_everything());
    if selector.is_set() && is_empty {
        errors.push(selector.invalid("empty selector is invalid for daemonset"));
    }

    errors.extend(validate_template(&spec.get("template"), "DaemonSet"));
    errors.extend(validate_not_negative(
        &spec,
        &["minReadySeconds", "revisionHistoryLimit"],
    ));
    errors.extend(validate_strategy(&spec.get("updateStrategy")));

    if let Some(old) = old {
        errors.extend(selector.check_unchanged(&old["spec"]["selector"]));
    }

    errors
}

/// `ValidateDaemonSetUpdateStrategy`
fn validate_strategy(strategy: &Field<'_>) -> Vec<FieldError> {
    match Strategy::of(strategy.value) {
        Some(Strategy::OnDelete) => return Vec::new(),
        Some(Strategy::RollingUpdate) => {}
        Some(Strategy::Recreate) | None => {
            return vec![FieldError::not_supported(
                strategy.path.clone(),
                strategy.value.text("type"),
                &STRATEGIES,
            )];
        }
    }

    let rolling = strategy.get("rollingUpdate");
    let unavailable = rolling.get("maxUnavailable");
    let surge = rolling.get("maxSurge");
    let mut errors = validate_int_or_percent(&unavailable);
    errors.extend(validate_int_or_percent(&surge));
    errors.extend(validate_at_most_100_percent(&unavailable));
    errors.extend(validate_at_most_100_percent(&surge));

    match (
        int_or_percent_value(unavailable.value),
        int_or_percent_value(surge.value),
    ) {
        (0, 0) => errors.push(unavailable.required("cannot be 0 when maxSurge is 0")),
        (0, _) | (_, 0) => {}
        _ => errors.push(surge.invalid("may not be set when maxUnavailable is non-zero")),
    }

    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    fn daemon_set(template: Value, old: Option<&Value>) -> Value {
        let mut set = json!({"metadata": {}, "spec": {"template": {"spec": template}}});
        default(&mut set, old);
        set
    }

    fn generation(set: &Value) -> Value {
        set["metadata"]["annotations"][GENERATION].clone()
    }

    #[test]
    fn unused_rolling_update_limits_default_to_zero() {
        for (given, expected) in [
            (json!(null), json!(null)),
            (json!({}), json!({"maxSurge": 0, "maxUnavailable": 0})),
            (
                json!({"maxSurge": 2}),
                json!({"maxSurge": 2, "maxUnavailable": 0}),
            ),
        ] {
            let strategy = json!({"type": "OnDelete", "rollingUpdate": given});
            let mut set = json!({"metadata": {}, "spec": {"updateStrategy": strategy}});
            default(&mut set, None);
            assert_eq!(set["spec"]["updateStrategy"]["rollingUpdate"], expected);
        }
    }

    #[test]
    fn the_generation_counts_templates_that_differ() {
        let first = daemon_set(json!({"hostNetwork": false}), None);
        assert_eq!(generation(&first), "1");

        let same = daemon_set(json!({}), Some(&first));
        assert_eq!(generation(&same), "1");

        let changed = daemon_set(json!({"hostNetwork": true}), Some(&same));
        assert_eq!(generation(&changed), "2");
    }
}
