//! Requests and limits of containers, and the resulting QoS class (pkg/apis/core/v1/helper/qos).

use serde_json::{Map, Value};

use crate::quota::{declared, has_pod_level_resources, listed};
use crate::rules::Fields;
use crate::types::{Total, Usage, is_pod_level};

/// The resources that determine the QoS class.
const QOS_RESOURCES: [&str; 2] = ["cpu", "memory"];

/// The resource requirements of a container or of a whole pod.
struct Requirements {
    requests: Usage,
    limits: Usage,
}

/// Missing requests default to the limits.
pub(super) fn default_requests(container: &mut Map<String, Value>) {
    let Some(resources) = container.get_mut("resources").and_then(Value::as_object_mut) else {
        return;
    };

    let Some(limits) = resources.get("limits").and_then(Value::as_object).cloned() else {
        return;
    };
    if limits.is_empty() {
        return;
    }

    let requests = resources.entry("requests").or_insert_with(|| Map::new().into());
    if let Value::Object(requests) = requests {
        for (name, limit) in limits {
            requests.entry(name).or_insert(limit);
        }
    }
}

/// The limits of huge pages to add to a pod with pod-level resources. Each defaults to the sum of the
/// containers' limits (`defaultHugePagePodLimits`).
pub(super) fn missing_pod_limits(spec: &Value) -> Usage {
    if !has_pod_level_resources(spec) {
        return Usage::new();
    }

    let resources = &spec["resources"];
    let mut limits = declared(spec, "limits");
    limits.retain(|name, _| {
        name.starts_with("hugepages-") && !resources["limits"].has(name) && !resources["requests"].has(name)
    });
    limits
}

/// The pod-level requests to add to a pod with pod-level limits. Each defaults to the sum of the containers'
/// requests, or else to the limit (`defaultPodRequests`).
pub(super) fn missing_pod_requests(spec: &Value) -> Usage {
    let limits = listed(&spec["resources"], "limits");
    if limits.is_empty() {
        return Usage::new();
    }

    let mut requests = declared(spec, "requests");
    // Huge pages cannot be overcommitted.
    requests.retain(|name, _| QOS_RESOURCES.contains(&name.as_str()));
    for (name, limit) in limits {
        requests.entry(name).or_insert(limit);
    }

    requests.retain(|name, _| is_pod_level(name) && !spec["resources"]["requests"].has(name));
    requests
}

/// `Guaranteed` if the limits of all containers equal their requests, `BestEffort` if no container has
/// either. Pod-level resources take the place of the containers'.
pub(super) fn qos_class(spec: &Value) -> &'static str {
    let owners: Vec<Requirements> = if has_pod_level_resources(spec) {
        vec![Requirements {
            requests: declared(spec, "requests"),
            limits: listed(&spec["resources"], "limits"),
        }]
    } else {
        spec.list("containers")
            .iter()
            .chain(spec.list("initContainers"))
            .map(|container| Requirements {
                requests: listed(&container["resources"], "requests"),
                limits: listed(&container["resources"], "limits"),
            })
            .collect()
    };

    let mut has_any = false;
    let mut is_guaranteed = true;
    for owner in &owners {
        for name in QOS_RESOURCES {
            let request = owner.requests.get(name).copied().unwrap_or_default();
            let limit = owner.limits.get(name).copied().unwrap_or_default();
            let is_limited = limit.exceeds(Total::default());
            if is_limited || request.exceeds(Total::default()) {
                has_any = true;
            }
            if !is_limited || limit.exceeds(request) || request.exceeds(limit) {
                is_guaranteed = false;
            }
        }
    }

    match (has_any, is_guaranteed) {
        (false, _) => "BestEffort",
        (true, true) => "Guaranteed",
        (true, false) => "Burstable",
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn class(containers: &[Value]) -> &'static str {
        let containers = containers.iter().map(|resources| json!({"resources": resources}));
        let mut spec = json!({"containers": containers.collect::<Vec<_>>()});
        for container in spec.objects_mut("containers") {
            default_requests(container);
        }
        qos_class(&spec)
    }

    #[test]
    fn classes_are_those_of_kubernetes() {
        let limits_only = json!({"limits": {"cpu": "1", "memory": "1Gi"}});
        let lower_request = json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "500m"}});
        assert_eq!(
            class(&[json!({}), json!({"requests": {"cpu": "0"}})]),
            "BestEffort"
        );
        assert_eq!(
            class(&[json!({"requests": {"example.com/x": "1"}})]),
            "BestEffort"
        );
        assert_eq!(class(&[limits_only.clone(), limits_only.clone()]), "Guaranteed");
        assert_eq!(class(&[limits_only.clone(), lower_request]), "Burstable");
        assert_eq!(class(&[limits_only, json!({})]), "Burstable");
        assert_eq!(class(&[json!({"limits": {"cpu": "1"}})]), "Burstable");

        let limits = json!({"cpu": "1", "memory": "1Ki"});
        assert_eq!(
            class(&[json!({"limits": limits, "requests": {"memory": "1024"}})]),
            "Guaranteed"
        );
        assert_eq!(
            qos_class(&json!({"containers": [{}], "resources": {"limits": limits}})),
            "Guaranteed"
        );
    }

    #[test]
    fn requests_default_to_limits() {
        let mut container =
            json!({"resources": {"limits": {"cpu": "2", "memory": "1Gi"}, "requests": {"cpu": "1"}}});
        default_requests(container.as_object_mut().unwrap());
        assert_eq!(
            container["resources"]["requests"],
            json!({"cpu": "1", "memory": "1Gi"})
        );
    }
}
