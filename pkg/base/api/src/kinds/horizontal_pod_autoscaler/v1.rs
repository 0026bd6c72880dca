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

/// Whether a metric is in the spec or in the status.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Amount {
    Target,
    Current,
}

impl Amount {
    /// The field of a metric source that holds the amount in v2, and the prefix of its fields in v1.
    fn field(self) -> &'static str {
        match self {
            Self::Target => "target",
            Self::Current => "current",
        }
    }

    /// Where v2 and v1 store the metrics of the spec or of the status.
    fn layout(self) -> Layout {
        match self {
            Self::Target => Layout {
                part: "spec",
                v2_list: "metrics",
                v1_cpu: CPU_TARGET,
                v1_annotation: METRICS,
            },
            Self::Current => Layout {
                part: "status",
                v2_list: "currentMetrics",
                v1_cpu: CPU_CURRENT,
                v1_annotation: CURRENT_METRICS,
            },
        }
    }
}

struct Layout {
    /// `spec` or `status`.
    part: &'static str,
    v2_list: &'static str,
    v1_cpu: &'static str,
    /// The annotation with all metrics other than CPU utilization.
    v1_annotation: &'static str,
}

/// A metric field's JSON pointer in v2, and its name in v1.
struct FieldMapping {
    v2_path: String,
    v1_name: String,
}

fn to_stored(mut autoscaler: Value) -> Value {
    metrics_to_v2(&mut autoscaler, Amount::Target);
    metrics_to_v2(&mut autoscaler, Amount::Current);

    let behavior = take_annotation(&mut autoscaler, BEHAVIOR);
    if !behavior.is_null() {
        autoscaler["spec"]["behavior"] = behavior;
    }

    let conditions = take_annotation(&mut autoscaler, CONDITIONS);
    if !conditions.is_null() {
        autoscaler["status"]["conditions"] = conditions;
    }

    autoscaler
}

fn metrics_to_v2(autoscaler: &mut Value, amount: Amount) {
    let layout = amount.layout();
    let mut metrics: Vec<Value> = take_annotation(autoscaler, layout.v1_annotation)
        .as_array()
        .into_iter()
        .flatten()
        .map(|metric| to_v2(metric, amount))
        .collect();

    let utilization = take_field(autoscaler, layout.part, layout.v1_cpu).unwrap_or_default();
    if !utilization.is_null() {
        let mut value = json!({"averageUtilization": utilization});
        if amount == Amount::Target {
            value["type"] = "Utilization".into();
        }
        metrics.push(json!({"type": "Resource", "resource": {"name": "cpu", amount.field(): value}}));
    }

    if !metrics.is_empty() {
        autoscaler[layout.part][layout.v2_list] = metrics.into();
    }
}

fn to_served(mut autoscaler: Value) -> Value {
    metrics_to_v1(&mut autoscaler, Amount::Target);
    metrics_to_v1(&mut autoscaler, Amount::Current);

    if let Some(behavior) = take_field(&mut autoscaler, "spec", "behavior") {
        set_annotation(&mut autoscaler, BEHAVIOR, &behavior);
    }
    if let Some(conditions) = take_field(&mut autoscaler, "status", "conditions") {
        set_annotation(&mut autoscaler, CONDITIONS, &conditions);
    }

    // `currentReplicas` is optional in v2, but required in v1.
    if let Some(Value::Object(status)) = autoscaler.get_mut("status") {
        status.entry("currentReplicas").or_insert(0.into());
    }

    autoscaler
}

fn metrics_to_v1(autoscaler: &mut Value, amount: Amount) {
    let layout = amount.layout();
    let Some(Value::Array(mut metrics)) = take_field(autoscaler, layout.part, layout.v2_list) else {
        return;
    };

    let cpu_index = metrics.iter().position(|metric| {
        metric["resource"].text("name") == "cpu" && !utilization(metric, amount).is_null()
    });
    if let Some(index) = cpu_index {
        let cpu = metrics.remove(index);
        autoscaler[layout.part][layout.v1_cpu] = utilization(&cpu, amount).clone();
    }

    if !metrics.is_empty() {
        let converted: Value = metrics.iter().map(|metric| to_v1(metric, amount)).collect();
        set_annotation(autoscaler, layout.v1_annotation, &converted);
    }
}

fn set_annotation(autoscaler: &mut Value, name: &str, value: &Value) {
    autoscaler["metadata"]["annotations"][name] = value.to_string().into();
}

fn take_field(autoscaler: &mut Value, part: &str, field: &str) -> Option<Value> {
    let object = autoscaler.get_mut(part)?;
    take(object, field)
}

fn take(object: &mut Value, field: &str) -> Option<Value> {
    object.as_object_mut()?.remove(field)
}

/// Removes an annotation and parses it as JSON. Null if it is missing or malformed.
fn take_annotation(autoscaler: &mut Value, name: &str) -> Value {
    let text = autoscaler
        .pointer_mut("/metadata/annotations")
        .and_then(|annotations| take(annotations, name))
        .unwrap_or_default();
    serde_json::from_str(text.as_str().unwrap_or_default()).unwrap_or_default()
}

fn utilization(metric: &Value, amount: Amount) -> &Value {
    &metric["resource"][amount.field()]["averageUtilization"]
}

/// The source of a metric, with the names of its fields in v2 and v1.
fn fields(metric: &Value, amount: Amount) -> Option<(&'static str, Vec<FieldMapping>)> {
    let (source, patterns) = SOURCES.iter().find(|(source, _)| metric[*source].is_object())?;
    let fields = patterns
        .iter()
        .map(|(v2, v1)| FieldMapping {
            v2_path: v2.replace('*', amount.field()),
            v1_name: v1.replace('*', amount.field()),
        })
        .collect();
    Some((*source, fields))
}

fn to_v1(metric: &Value, amount: Amount) -> Value {
    let mut converted = json!({"type": metric["type"]});
    let Some((source, fields)) = fields(metric, amount) else {
        return converted;
    };

    for FieldMapping { v2_path, v1_name } in fields {
        if let Some(value) = metric[source].pointer(&v2_path) {
            converted[source][v1_name] = value.clone();
        }
    }

    converted
}

fn to_v2(metric: &Value, amount: Amount) -> Value {
    let mut converted = json!({"type": metric["type"]});
    let Some((source, fields)) = fields(metric, amount) else {
        return converted;
    };

    for FieldMapping { v2_path, v1_name } in fields {
        if let Some(value) = metric[source].get(&v1_name) {
            let mut field = &mut converted[source];
            for name in v2_path.split('/').skip(1) {
                field = &mut field[name];
            }
            *field = value.clone();
        }
    }

    if amount == Amount::Target {
        let target = &mut converted[source]["target"];
        let type_ = if target.has("averageUtilization") {
            "Utilization"
        } else if target.has("averageValue") {
            "AverageValue"
        } else {
            "Value"
        };
        target["type"] = type_.into();
    }

    converted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cpu_target_has_a_field_of_its_own() {
        let v1 = json!({"spec": {"maxReplicas": 3, CPU_TARGET: 70}});
        let v2 = to_stored(v1.clone());
        let target = json!({"type": "Utilization", "averageUtilization": 70});
        let metric = json!({"type": "Resource", "resource": {"name": "cpu", "target": target}});

        assert_eq!(v2, json!({"spec": {"maxReplicas": 3, "metrics": [metric]}}));
        assert_eq!(to_served(v2), v1);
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
            {
                "type": "Resource",
                "resource": {"name": "memory", "target": {"type": "AverageValue", "averageValue": "1Gi"}},
            },
            {
                "type": "Pods",
                "pods": {"metric": {"name": "qps"}, "target": {"type": "AverageValue", "averageValue": "5"}},
            },
            {
                "type": "Object",
                "object": {
                    "describedObject": {"kind": "Service", "name": "web"},
                    "metric": {"name": "hits"},
                    "target": {"type": "Value", "value": "9"},
                },
            },
        ]);
        let v2 = json!({
            "metadata": {"annotations": {"own": "1"}},
            "spec": {
                "maxReplicas": 3,
                "metrics": metrics,
                "behavior": {"scaleDown": {"selectPolicy": "Disabled"}},
            },
            "status": {"currentReplicas": 1, "conditions": [{"type": "AbleToScale", "status": "True"}]},
        });
        let v1 = to_served(v2.clone());

        assert_eq!(v1["spec"], json!({"maxReplicas": 3}));

        let first = r#"{"resource":{"name":"memory","targetAverageValue":"1Gi"},"type":"Resource"}"#;
        assert!(
            v1["metadata"]["annotations"].text(METRICS).contains(first),
            "{v1}"
        );
        assert_eq!(to_stored(v1), v2);
    }
}
