//! `autoscaling/v1`, which `kubectl autoscale` sends up to kubectl 1.32. It has a field for the CPU target
//! only; the other fields of v2 are stored as JSON in annotations (Kubernetes,
//! pkg/apis/autoscaling/v1/conversion.go).

use serde_json::{Value, json};

use crate::kind::{Conversion, Kind};
use crate::rules::Fields;

pub(crate) const KIND: Kind = Kind {
    version: "v1",
    stored_version: Some(super::KIND.version),
    conversion: Some(Conversion { to_stored, to_served }),
    default: |_, _| {},
    validate: |_, _| Vec::new(),
    ..super::KIND
};

const METRICS: &str = "autoscaling.alpha.kubernetes.io/metrics";
const CURRENT_METRICS: &str = "autoscaling.alpha.kubernetes.io/current-metrics";
const BEHAVIOR: &str = "autoscaling.alpha.kubernetes.io/behavior";
const CONDITIONS: &str = "autoscaling.alpha.kubernetes.io/conditions";

const CPU_TARGET: &str = "targetCPUUtilizationPercentage";
const CPU_CURRENT: &str = "currentCPUUtilizationPercentage";

/// For each metric source, the paths of its fields in v2 and their names in v1. `*` is `target` in the spec
/// and `current` in the status.
const SOURCES: [(&str, &[(&str, &str)]); 5] = [
    (
        "resource",
        &[
            ("/name", "name"),
            ("/*/averageUtilization", "*AverageUtilization"),
            ("/*/averageValue", "*AverageValue"),
        ],
    ),
    (
        "containerResource",
        &[
            ("/name", "name"),
            ("/container", "container"),
            ("/*/averageUtilization", "*AverageUtilization"),
            ("/*/averageValue", "*AverageValue"),
        ],
    ),
    (
        "pods",
        &[
            ("/metric/name", "metricName"),
            ("/metric/selector", "selector"),
            ("/*/averageValue", "*AverageValue"),
        ],
    ),
    (
        "object",
        &[
            ("/describedObject", "target"),
            ("/metric/name", "metricName"),
            ("/metric/selector", "selector"),
            ("/*/value", "*Value"),
            ("/*/averageValue", "averageValue"),
        ],
    ),
    (
        "external",
        &[
            ("/metric/name", "metricName"),
            ("/metric/selector", "metricSelector"),
            ("/*/value", "*Value"),
            ("/*/averageValue", "*AverageValue"),
        ],
    ),
];

fn to_stored(mut scaler: Value) -> Value {
    let mut annotated = |name: &str| -> Value {
        let annotations = scaler.pointer_mut("/metadata/annotations");
        let text = annotations.and_then(|all| take(all, name)).unwrap_or_default();
        serde_json::from_str(text.as_str().unwrap_or_default()).unwrap_or_default()
    };
    let (metrics, current) = (annotated(METRICS), annotated(CURRENT_METRICS));
    let (behavior, conditions) = (annotated(BEHAVIOR), annotated(CONDITIONS));
    for (part, metrics, field, word, cpu) in [
        ("spec", metrics, "metrics", "target", CPU_TARGET),
        ("status", current, "currentMetrics", "current", CPU_CURRENT),
    ] {
        let mut all: Vec<Value> = metrics.as_array().into_iter().flatten().cloned().collect();
        all.iter_mut().for_each(|metric| *metric = newer(metric, word));
        let share = scaler.get_mut(part).and_then(|fields| take(fields, cpu));
        if let Some(share) = share.filter(|share| !share.is_null()) {
            let mut amount = json!({"averageUtilization": share});
            if word == "target" {
                amount["type"] = "Utilization".into();
            }
            all.push(json!({"type": "Resource", "resource": {"name": "cpu", word: amount}}));
        }
        if !all.is_empty() {
            scaler[part][field] = all.into();
        }
    }
    for (part, field, value) in [
        ("spec", "behavior", behavior),
        ("status", "conditions", conditions),
    ] {
        if !value.is_null() {
            scaler[part][field] = value;
        }
    }
    scaler
}

fn to_served(mut scaler: Value) -> Value {
    let mut annotations = Vec::new();
    for (part, field, word, cpu, annotation) in [
        ("spec", "metrics", "target", CPU_TARGET, METRICS),
        (
            "status",
            "currentMetrics",
            "current",
            CPU_CURRENT,
            CURRENT_METRICS,
        ),
    ] {
        let metrics = scaler.get_mut(part).and_then(|fields| take(fields, field));
        let Some(Value::Array(mut metrics)) = metrics else {
            continue;
        };
        let share = |metric: &Value| metric["resource"][word]["averageUtilization"].clone();
        let is_cpu = |metric: &Value| metric["resource"].text("name") == "cpu" && !share(metric).is_null();
        if let Some(at) = metrics.iter().position(is_cpu) {
            scaler[part][cpu] = share(&metrics.remove(at));
        }
        if !metrics.is_empty() {
            let older: Value = metrics.iter().map(|metric| older(metric, word)).collect();
            annotations.push((annotation, older));
        }
    }
    for (part, field, annotation) in [
        ("spec", "behavior", BEHAVIOR),
        ("status", "conditions", CONDITIONS),
    ] {
        let value = scaler.get_mut(part).and_then(|fields| take(fields, field));
        annotations.extend(value.map(|value| (annotation, value)));
    }
    for (name, value) in annotations {
        scaler["metadata"]["annotations"][name] = value.to_string().into();
    }
    // Optional in v2, required in v1.
    if let Some(Value::Object(status)) = scaler.get_mut("status") {
        status.entry("currentReplicas").or_insert(0.into());
    }
    scaler
}

fn take(object: &mut Value, field: &str) -> Option<Value> {
    object.as_object_mut()?.remove(field)
}

/// The source of a metric, with the names of its fields in v2 and v1.
fn fields(metric: &Value, word: &str) -> Option<(&'static str, Vec<(String, String)>)> {
    let (source, fields) = SOURCES.iter().find(|(source, _)| metric[*source].is_object())?;
    let named = |(newer, older): &(&str, &str)| (newer.replace('*', word), older.replace('*', word));
    Some((*source, fields.iter().map(named).collect()))
}

fn older(metric: &Value, word: &str) -> Value {
    let mut converted = json!({"type": metric["type"]});
    if let Some((source, fields)) = fields(metric, word) {
        for (newer, older) in fields {
            if let Some(value) = metric[source].pointer(&newer) {
                converted[source][older] = value.clone();
            }
        }
    }
    converted
}

fn newer(metric: &Value, word: &str) -> Value {
    let mut converted = json!({"type": metric["type"]});
    let Some((source, fields)) = fields(metric, word) else {
        return converted;
    };
    for (newer, older) in fields {
        if let Some(value) = metric[source].get(&older) {
            let place = newer.split('/').skip(1);
            *place.fold(&mut converted[source], |value, name| &mut value[name]) = value.clone();
        }
    }
    if word == "target" {
        let target = &mut converted[source][word];
        let types = [
            ("averageUtilization", "Utilization"),
            ("averageValue", "AverageValue"),
        ];
        let type_ = types.iter().find(|(field, _)| target.has(field));
        target["type"] = type_.map_or("Value", |(_, type_)| *type_).into();
    }
    converted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cpu_target_has_a_field_of_its_own() {
        let older = json!({"spec": {"maxReplicas": 3, CPU_TARGET: 70}});
        let newer = to_stored(older.clone());
        let target = json!({"type": "Utilization", "averageUtilization": 70});
        let metric = json!({"type": "Resource", "resource": {"name": "cpu", "target": target}});
        assert_eq!(newer, json!({"spec": {"maxReplicas": 3, "metrics": [metric]}}));
        assert_eq!(to_served(newer), older);
    }

    #[test]
    fn the_status_has_the_current_replicas() {
        assert_eq!(
            to_served(json!({"status": {}}))["status"],
            json!({"currentReplicas": 0})
        );
    }

    #[test]
    fn what_v1_lacks_is_kept_in_annotations() {
        let metrics = json!([
            {"type": "Resource", "resource": {"name": "memory", "target": {"type": "AverageValue", "averageValue": "1Gi"}}},
            {"type": "Pods", "pods": {"metric": {"name": "qps"}, "target": {"type": "AverageValue", "averageValue": "5"}}},
            {"type": "Object", "object": {
                "describedObject": {"kind": "Service", "name": "web"}, "metric": {"name": "hits"}, "target": {"type": "Value", "value": "9"}}},
        ]);
        let newer = json!({
            "metadata": {"annotations": {"own": "1"}},
            "spec": {"maxReplicas": 3, "metrics": metrics, "behavior": {"scaleDown": {"selectPolicy": "Disabled"}}},
            "status": {"currentReplicas": 1, "conditions": [{"type": "AbleToScale", "status": "True"}]},
        });
        let older = to_served(newer.clone());
        assert_eq!(older["spec"], json!({"maxReplicas": 3}));
        let first = r#"{"resource":{"name":"memory","targetAverageValue":"1Gi"},"type":"Resource"}"#;
        assert!(
            older["metadata"]["annotations"].text(METRICS).contains(first),
            "{older}"
        );
        assert_eq!(to_stored(older), newer);
    }
}
