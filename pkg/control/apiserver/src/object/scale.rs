//! The subresource `scale` of workloads: an `autoscaling/v1` Scale, which has the same form for all of them.

use serde_json::{Value, json};
use svcnet_api::registry::SCALE;
use svcnet_api::selector::LabelSelector;
use svcnet_api::{ApiError, FieldError, FieldPath, Kind};

use super::{meta_text, metadata};

/// The Scale of a workload.
pub(crate) fn of(workload: &Value) -> Value {
    let kept = ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"];
    let kept = kept
        .into_iter()
        .filter_map(|name| Some((name.to_string(), workload["metadata"].get(name)?.clone())));
    let metadata: Value = kept.collect();
    let number = |part: &str| workload[part]["replicas"].as_i64().unwrap_or_default();
    let mut status = json!({"replicas": number("status")});
    let selector = selector(&workload["spec"]["selector"]);
    if !selector.is_empty() {
        status["selector"] = selector.into();
    }
    json!({
        "kind": SCALE.kind, "apiVersion": SCALE.api_version(), "metadata": metadata,
        "spec": {"replicas": number("spec")}, "status": status,
    })
}

/// The selector as a string. A ReplicationController's selector is a map of labels.
fn selector(selector: &Value) -> String {
    let is_typed = ["matchLabels", "matchExpressions"]
        .iter()
        .any(|field| selector[*field].is_object() || selector[*field].is_array());
    let parsed = if is_typed {
        LabelSelector::from_json(selector)
    } else {
        LabelSelector::from_json(&json!({"matchLabels": selector}))
    };
    parsed.map(|selector| selector.to_string()).unwrap_or_default()
}

/// The workload with the replica count from a Scale.
pub(crate) fn apply(workload: &Value, scale: &Value) -> Result<Value, ApiError> {
    let replicas = scale["spec"]["replicas"].as_i64().unwrap_or_default();
    if replicas < 0 {
        let path = FieldPath::new("spec").child("replicas");
        let error = FieldError::invalid(path, replicas, "must be greater than or equal to 0");
        return Err(ApiError::invalid(&SCALE, meta_text(workload, "name"), &[error]));
    }
    let mut new = workload.clone();
    new["spec"]["replicas"] = replicas.into();
    // The write fails if the client has seen another revision.
    for field in ["resourceVersion", "uid"] {
        match meta_text(scale, field) {
            "" => {}
            given => _ = metadata(&mut new).insert(field.to_string(), given.into()),
        }
    }
    Ok(new)
}

/// The applied configuration of a workload that has the fields of an applied Scale.
pub(crate) fn applied(kind: &Kind, scale: &Value) -> Value {
    let kept = ["name", "namespace", "uid", "resourceVersion"].into_iter();
    let metadata: Value = kept
        .filter_map(|name| Some((name.to_string(), scale["metadata"].get(name)?.clone())))
        .collect();
    let mut workload = json!({"apiVersion": kind.api_version(), "kind": kind.kind, "metadata": metadata});
    if let Some(replicas) = scale["spec"].get("replicas") {
        workload["spec"]["replicas"] = replicas.clone();
    }
    workload
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scale_has_the_selector_as_text() {
        let workload = |selector: Value| {
            json!({
                "metadata": {"name": "web", "labels": {"a": "b"}, "resourceVersion": "7"},
                "spec": {"replicas": 3, "selector": selector}, "status": {"replicas": 2},
            })
        };
        let scale = of(&workload(json!({"matchLabels": {"app": "web", "tier": "a"}})));
        assert_eq!(
            scale,
            json!({
                "kind": "Scale", "apiVersion": "autoscaling/v1", "metadata": {"name": "web", "resourceVersion": "7"},
                "spec": {"replicas": 3}, "status": {"replicas": 2, "selector": "app=web,tier=a"},
            })
        );
        let labels = of(&workload(json!({"app": "web"})));
        assert_eq!(labels["status"]["selector"], "app=web");
    }

    #[test]
    fn replicas_change_alone() {
        let workload =
            json!({"metadata": {"name": "web", "resourceVersion": "7"}, "spec": {"replicas": 3, "a": 1}});
        let scale = json!({"metadata": {"resourceVersion": "6"}, "spec": {"replicas": 5}});
        assert_eq!(
            apply(&workload, &scale).unwrap(),
            json!({"metadata": {"name": "web", "resourceVersion": "6"}, "spec": {"replicas": 5, "a": 1}})
        );
        let refused = apply(&workload, &json!({"spec": {"replicas": -1}})).unwrap_err();
        assert_eq!(
            refused.message,
            "Scale.autoscaling \"web\" is invalid: spec.replicas: Invalid value: -1: must be greater than or equal to 0"
        );
    }
}
