//! HorizontalPodAutoscaler. Defaults and messages are those of kube-apiserver (pkg/apis/autoscaling).

pub(crate) mod v1;

use serde_json::{Value, json};

use crate::columns::{AGE, NAME, column};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::names;
use crate::rules::{Checks as _, Field, Fields, ensure_object, set_default};

/// The types of metrics, and the fields with their sources.
const SOURCES: [(&str, &str); 5] = [
    ("ContainerResource", "containerResource"),
    ("External", "external"),
    ("Object", "object"),
    ("Pods", "pods"),
    ("Resource", "resource"),
];
/// The maximum number of metrics shown.
const PRINTED_METRICS_MAX: usize = 2;

pub(crate) const KIND: Kind = Kind {
    group: "autoscaling",
    version: "v2",
    kind: "HorizontalPodAutoscaler",
    plural: "horizontalpodautoscalers",
    singular: "horizontalpodautoscaler",
    short_names: &["hpa"],
    categories: &["all"],
    status: true,
    columns: &COLUMNS,
    default,
    validate,
    ..Kind::BASE
};

const COLUMNS: [Column; 7] = [
    NAME,
    column(
        "Reference",
        "scaleTargetRef points to the target resource to scale.",
        |autoscaler, _| {
            let target = &autoscaler["spec"]["scaleTargetRef"];
            json!(format!("{}/{}", target.text("kind"), target.text("name")))
        },
    ),
    column(
        "Targets",
        "metrics contains the specifications for which to use to calculate the desired replica count.",
        |autoscaler, _| json!(targets(autoscaler)),
    ),
    column(
        "MinPods",
        "minReplicas is the lower limit for the number of replicas.",
        |autoscaler, _| match &autoscaler["spec"]["minReplicas"] {
            Value::Number(number) => json!(number.to_string()),
            _ => json!("<unset>"),
        },
    ),
    column(
        "MaxPods",
        "maxReplicas is the upper limit for the number of replicas.",
        |autoscaler, _| json!(autoscaler["spec"].number("maxReplicas")),
    ),
    column(
        "Replicas",
        "currentReplicas is current number of replicas of pods managed by this autoscaler.",
        |autoscaler, _| json!(autoscaler["status"].number("currentReplicas")),
    ),
    AGE,
];

/// The current value and the target of each metric, as in `cpu: <unknown>/80%`.
fn targets(autoscaler: &Value) -> String {
    let metrics = autoscaler["spec"].list("metrics");
    if metrics.is_empty() {
        return "<none>".to_string();
    }

    let statuses = autoscaler["status"].list("currentMetrics");
    let shown = metrics
        .iter()
        .take(PRINTED_METRICS_MAX)
        .enumerate()
        .map(|(index, metric)| format_metric(metric, statuses.get(index).unwrap_or(&Value::Null)))
        .collect::<Vec<_>>()
        .join(", ");

    match metrics.len().saturating_sub(PRINTED_METRICS_MAX) {
        0 => shown,
        more => format!("{shown} + {more} more..."),
    }
}

fn format_metric(metric: &Value, status: &Value) -> String {
    let field = SOURCES
        .iter()
        .find(|(type_, _)| metric.text("type") == *type_)
        .map_or("", |(_, field)| field);
    let current = format_amount(&status[field]["current"]);
    let target = format_amount(&metric[field]["target"]);

    match metric[field].text("name") {
        "" => format!("{current}/{target}"),
        name => format!("{name}: {current}/{target}"),
    }
}

fn format_amount(amount: &Value) -> String {
    if let Some(percent) = amount["averageUtilization"].as_i64() {
        return format!("{percent}%");
    }

    match (amount.text("averageValue"), amount.text("value")) {
        ("", "") => "<unknown>".to_string(),
        (average, value) => format!("{average}{value}"),
    }
}

fn default(new: &mut Value, _old: Option<&Value>) {
    let spec = ensure_object(new, "spec");
    set_default(spec, "minReplicas", 1);
    if new["spec"].list("metrics").is_empty() {
        let target = json!({"type": "Utilization", "averageUtilization": 80});
        new["spec"]["metrics"] = json!([{"type": "Resource", "resource": {"name": "cpu", "target": target}}]);
    }

    if new["spec"]["behavior"].is_object() {
        default_behavior(&mut new["spec"]["behavior"]);
    }

    set_default(ensure_object(new, "status"), "desiredReplicas", 0);
}

/// kube-controller-manager crashes on a behavior without these defaults. It has its own default for the
/// stabilization window of `scaleDown`.
fn default_behavior(behavior: &mut Value) {
    let four_pods = json!({"type": "Pods", "value": 4, "periodSeconds": 15});
    let all_pods = json!({"type": "Percent", "value": 100, "periodSeconds": 15});

    let scale_up = ensure_object(behavior, "scaleUp");
    set_default(scale_up, "selectPolicy", "Max");
    set_default(scale_up, "stabilizationWindowSeconds", 0);
    set_default(scale_up, "policies", json!([four_pods, all_pods]));

    let scale_down = ensure_object(behavior, "scaleDown");
    set_default(scale_down, "selectPolicy", "Max");
    set_default(scale_down, "policies", json!([all_pods]));
}

fn validate(new: &Value, _old: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let min = spec.get("minReplicas");
    let max = spec.get("maxReplicas");
    let mut errors = Vec::new();

    if min.is_set() && min.number() < 1 {
        errors.push(min.invalid("must be greater than or equal to 1"));
    }

    if max.number() == 0 {
        errors.push(max.required("must be set and greater than 0"));
    } else if max.number() < 0 {
        errors.push(max.invalid("must be greater than or equal to 1"));
    }

    if max.number() < min.number() {
        errors.push(max.invalid("must be greater than or equal to `minReplicas`"));
    }

    let target = spec.get("scaleTargetRef");
    for name in ["kind", "name"] {
        errors.extend(target.get(name).check_required(names::path_segment));
    }

    for metric in spec.get("metrics").items() {
        errors.extend(validate_metric(&metric));
    }

    errors
}

fn validate_metric(metric: &Field<'_>) -> Vec<FieldError> {
    let types = SOURCES.map(|(type_, _)| type_);
    let type_ = metric.get("type");
    let Some((_, field)) = SOURCES.iter().find(|(known, _)| type_.text() == *known) else {
        return type_.check_required_one_of(&types).into_iter().collect();
    };

    let source = metric.get(field);
    if !source.is_set() {
        return vec![source.required("must populate information for the given metric source")];
    }

    let utilization = source.get("target").get("averageUtilization");
    if utilization.is_set() && utilization.number() < 1 {
        return vec![utilization.invalid("must be greater than 0")];
    }

    Vec::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partial_behavior_gets_the_defaults_of_both_directions() {
        let mut autoscaler = json!({"spec": {"behavior": {"scaleDown": {"stabilizationWindowSeconds": 0}}}});
        default(&mut autoscaler, None);

        let expected = json!({
            "scaleUp": {
                "selectPolicy": "Max",
                "stabilizationWindowSeconds": 0,
                "policies": [
                    {"type": "Pods", "value": 4, "periodSeconds": 15},
                    {"type": "Percent", "value": 100, "periodSeconds": 15},
                ],
            },
            "scaleDown": {
                "selectPolicy": "Max",
                "stabilizationWindowSeconds": 0,
                "policies": [{"type": "Percent", "value": 100, "periodSeconds": 15}],
            },
        });
        assert_eq!(autoscaler["spec"]["behavior"], expected);
    }

    #[test]
    fn an_autoscaler_without_a_behavior_gets_none() {
        let mut autoscaler = json!({"spec": {"maxReplicas": 2}});
        default(&mut autoscaler, None);

        assert!(autoscaler["spec"].get("behavior").is_none());
    }
}
