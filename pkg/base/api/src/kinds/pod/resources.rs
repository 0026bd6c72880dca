//! Requests and limits of containers, and the resulting QoS class (pkg/apis/core/v1/helper/qos).

use serde_json::{Map, Value};

use crate::rules::Fields;

/// The resources that determine the QoS class.
const COUNTED: [&str; 2] = ["cpu", "memory"];

/// Missing requests default to the limits.
pub(super) fn default_requests(container: &mut Map<String, Value>) {
    let Some(resources) = container.get_mut("resources").and_then(Value::as_object_mut) else {
        return;
    };
    let limits = resources.get("limits").and_then(Value::as_object).cloned();
    let Some(limits) = limits.filter(|limits| !limits.is_empty()) else {
        return;
    };
    let requests = resources.entry("requests").or_insert_with(|| Map::new().into());
    if let Value::Object(requests) = requests {
        for (name, limit) in limits {
            requests.entry(name).or_insert(limit);
        }
    }
}

/// `Guaranteed` if the limits of all containers equal their requests, `BestEffort` if no container has
/// either.
pub(super) fn qos_class(spec: &Value) -> &'static str {
    let containers = || spec.list("containers").iter().chain(spec.list("initContainers"));
    let amount = |container: &Value, list: &str, of: &str| {
        let amount = container["resources"][list].get(of).cloned();
        amount.filter(|amount| *amount != "0" && *amount != 0)
    };
    let has_any = |container: &Value| {
        let both = ["requests", "limits"];
        both.iter()
            .any(|list| COUNTED.iter().any(|of| amount(container, list, of).is_some()))
    };
    let is_limited = |container: &Value| {
        COUNTED.iter().all(|of| {
            let limit = amount(container, "limits", of);
            limit.is_some() && limit == amount(container, "requests", of)
        })
    };
    if !containers().any(has_any) {
        "BestEffort"
    } else if containers().all(is_limited) {
        "Guaranteed"
    } else {
        "Burstable"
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
        let full = json!({"limits": {"cpu": "1", "memory": "1Gi"}});
        let less = json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "500m"}});
        assert_eq!(
            class(&[json!({}), json!({"requests": {"cpu": "0"}})]),
            "BestEffort"
        );
        assert_eq!(
            class(&[json!({"requests": {"example.com/x": "1"}})]),
            "BestEffort"
        );
        assert_eq!(class(&[full.clone(), full.clone()]), "Guaranteed");
        assert_eq!(class(&[full.clone(), less]), "Burstable");
        assert_eq!(class(&[full, json!({})]), "Burstable");
        assert_eq!(class(&[json!({"limits": {"cpu": "1"}})]), "Burstable");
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
