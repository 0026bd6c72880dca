//! Computes the ResourceQuota usage of objects, by the rules of Kubernetes (pkg/quota/v1/evaluator/core).

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

pub use crate::compat::quota::*;
use crate::kind::Kind;
use crate::rules::Fields;
use crate::types::{ResizeStatus, Total, Usage, is_pod_level, is_sidecar};

/// The quota resources that each container must specify if a quota limits them. A name without a prefix
/// refers to requests.
const REQUIRED: [&str; 6] = [
    "cpu",
    "limits.cpu",
    "limits.memory",
    "memory",
    "requests.cpu",
    "requests.memory",
];

/// The operator of a term of a scope selector.
#[derive(Clone, Copy)]
enum Operator {
    In,
    NotIn,
    Exists,
    DoesNotExist,
}

impl Operator {
    /// Treats an unknown operator as `Exists`.
    fn of(term: &Value) -> Self {
        match term.text("operator") {
            "In" => Self::In,
            "NotIn" => Self::NotIn,
            "DoesNotExist" => Self::DoesNotExist,
            _ => Self::Exists,
        }
    }
}

/// The quota usage of an object.
pub fn usage(kind: &Kind, object: &Value) -> Usage {
    let mut usage = match kind.usage {
        Some(usage) => usage(object),
        // A custom kind whose plural is `pods` or `cpu` must not be charged to that resource.
        None if kind.defined.is_some() => BTreeMap::new(),
        None => BTreeMap::from([(kind.plural.to_string(), Total::count(1))]),
    };
    usage.insert(format!("count/{}", kind.resource()), Total::count(1));
    usage
}

/// Whether objects of a kind can consume any resource that a quota limits.
pub fn matches_kind(quota: &Value, kind: &Kind) -> bool {
    let hard = &quota["spec"]["hard"];
    let is_counted = kind.group.is_empty() && hard.has(kind.plural);
    kind.namespaced && (kind.usage.is_some() || is_counted || hard.has(&format!("count/{}", kind.resource())))
}

/// Whether a quota's scopes match an object. Scopes select only Pods and PersistentVolumeClaims.
pub fn matches_scopes(quota: &Value, kind: &Kind, object: &Value) -> bool {
    let spec = &quota["spec"];
    let scopes = spec.list("scopes");
    let selectors = spec["scopeSelector"].list("matchExpressions");
    if scopes.is_empty() && selectors.is_empty() {
        return true;
    }

    let is_in_scope = if kind.is_pod() {
        is_pod_in_scope
    } else if kind.group.is_empty() && kind.kind == "PersistentVolumeClaim" {
        is_claim_in_scope
    } else {
        return false;
    };

    let is_in_all_scopes = scopes
        .iter()
        .filter_map(Value::as_str)
        .all(|scope| is_in_scope(object, scope, Operator::Exists, &[]));
    if !is_in_all_scopes {
        return false;
    }

    selectors.iter().all(|term| {
        let scope = term.text("scopeName");
        is_in_scope(object, scope, Operator::of(term), term.list("values"))
    })
}

/// While its class changes, a claim counts for the old class and for the new one.
fn is_claim_in_scope(claim: &Value, scope: &str, operator: Operator, values: &[Value]) -> bool {
    let status = &claim["status"];
    let mut classes = vec![
        claim["spec"].text("volumeAttributesClassName"),
        status.text("currentVolumeAttributesClassName"),
        status["modifyVolumeStatus"].text("targetVolumeAttributesClassName"),
    ];
    classes.retain(|class| !class.is_empty());

    let selected = classes
        .iter()
        .filter(|class| values.iter().any(|value| value == *class))
        .count();

    match (scope, operator) {
        ("VolumeAttributesClass", Operator::In) => selected > 0,
        ("VolumeAttributesClass", Operator::NotIn) => classes.is_empty() || selected < classes.len(),
        ("VolumeAttributesClass", Operator::DoesNotExist) => classes.is_empty(),
        ("VolumeAttributesClass", Operator::Exists) => !classes.is_empty(),
        _ => false,
    }
}

fn is_pod_in_scope(pod: &Value, scope: &str, operator: Operator, values: &[Value]) -> bool {
    let spec = &pod["spec"];
    let is_terminating = spec.has("activeDeadlineSeconds");
    let class = spec.text("priorityClassName");

    match (scope, operator) {
        ("Terminating", _) => is_terminating,
        ("NotTerminating", _) => !is_terminating,
        ("BestEffort", _) => is_best_effort(pod),
        ("NotBestEffort", _) => !is_best_effort(pod),
        ("CrossNamespacePodAffinity", _) => is_cross_namespace(&spec["affinity"]),
        ("PriorityClass", Operator::In) => values.iter().any(|value| value == class),
        ("PriorityClass", Operator::NotIn) => values.iter().all(|value| value != class),
        ("PriorityClass", Operator::DoesNotExist) => class.is_empty(),
        ("PriorityClass", Operator::Exists) => !class.is_empty(),
        _ => false,
    }
}

/// As in the QoS class, the overhead and amounts of zero do not count.
fn is_best_effort(pod: &Value) -> bool {
    ["requests", "limits"].into_iter().all(|part| {
        let amounts = declared(&pod["spec"], part);
        ["cpu", "memory"]
            .into_iter()
            .filter_map(|name| amounts.get(name))
            .all(|amount| !amount.exceeds(Total::default()))
    })
}

/// Whether an affinity selects pods in other namespaces.
fn is_cross_namespace(affinity: &Value) -> bool {
    ["podAffinity", "podAntiAffinity"].into_iter().any(|kind| {
        let required = affinity[kind].list("requiredDuringSchedulingIgnoredDuringExecution");
        let preferred = affinity[kind].list("preferredDuringSchedulingIgnoredDuringExecution");

        required
            .iter()
            .chain(preferred.iter().map(|term| &term["podAffinityTerm"]))
            .any(|term| !term.list("namespaces").is_empty() || term.has("namespaceSelector"))
    })
}

/// Reports the requests and limits that a quota requires and a Pod's containers do not specify.
pub fn missing_resources(quota: &Value, pod: &Value) -> Option<String> {
    if has_pod_level_resources(&pod["spec"]) {
        return None;
    }

    let spec = &pod["spec"];
    let mut missing = Vec::new();
    for name in REQUIRED {
        if !quota["spec"]["hard"].has(name) {
            continue;
        }

        let (part, resource) = name.split_once('.').unwrap_or(("requests", name));
        let containers: BTreeSet<&str> = spec
            .list("initContainers")
            .iter()
            .chain(spec.list("containers"))
            .filter(|container| !container["resources"][part].has(resource))
            .map(|container| container.text("name"))
            .collect();
        if !containers.is_empty() {
            missing.push(format!("{name} for: {}", Vec::from_iter(containers).join(",")));
        }
    }

    if missing.is_empty() {
        return None;
    }
    Some(format!("must specify {}", missing.join("; ")))
}

/// The amounts in one field of an object, such as `requests`.
pub fn listed(owner: &Value, field: &str) -> Usage {
    owner
        .entries(field)
        .map(|(name, amount)| (name.clone(), Total::of(amount)))
        .collect()
}

/// The `requests` or `limits` that the spec of a Pod declares in total, without its overhead.
pub fn declared(spec: &Value, part: &str) -> Usage {
    total_resources(spec, part, &|container| listed(&container["resources"], part))
}

/// The `requests` or `limits` that a Pod is charged for. During a resize, that is the larger of the desired
/// and the actual resources.
pub(crate) fn charged_resources(pod: &Value, part: &str) -> Usage {
    let resize = ResizeStatus::of(pod);
    let mut total = total_resources(&pod["spec"], part, &|container| {
        max_usage(resize.sources(container, part))
    });
    let mut pod_level = max_usage(resize.pod_sources(part));
    pod_level.retain(|name, _| is_pod_level(name) && pod["spec"]["resources"][part].has(name));
    total.extend(pod_level);

    // Overhead alone does not create a limit.
    let mut overhead = listed(&pod["spec"], "overhead");
    overhead.retain(|name, _| part == "requests" || total.contains_key(name));
    merge_usage(total, overhead, Total::plus)
}

fn max_usage(sources: Vec<(&Value, &str)>) -> Usage {
    sources
        .into_iter()
        .map(|(owner, field)| listed(owner, field))
        .fold(Usage::new(), |maximum, list| {
            merge_usage(maximum, list, Total::max)
        })
}

pub(crate) fn has_pod_level_resources(spec: &Value) -> bool {
    ["requests", "limits"].into_iter().any(|part| {
        spec["resources"]
            .entries(part)
            .any(|(name, _)| is_pod_level(name))
    })
}

/// The peak of a Pod's containers: init containers run sequentially, and sidecars keep running.
pub(crate) fn peak_resources(spec: &Value, amounts_of: &dyn Fn(&Value) -> Usage) -> Usage {
    let mut sidecars = Usage::new();
    let mut maximum = Usage::new();

    for container in spec.list("initContainers") {
        let mut running = amounts_of(container);
        for (name, amount) in &mut running {
            *amount = sidecars.get(name).copied().unwrap_or_default().plus(*amount);
        }
        if is_sidecar(container) {
            sidecars.extend(running.clone());
        }
        maximum = merge_usage(maximum, running, Total::max);
    }

    let running = spec.list("containers").iter().fold(sidecars, |sum, container| {
        merge_usage(sum, amounts_of(container), Total::plus)
    });
    merge_usage(running, maximum, Total::max)
}

/// Pod-level amounts replace the peak of the containers.
fn total_resources(spec: &Value, part: &str, amounts_of: &dyn Fn(&Value) -> Usage) -> Usage {
    let mut total = peak_resources(spec, amounts_of);

    // A pod-level limit is also the default of a request that no container has.
    let mut pod_level = listed(&spec["resources"], "limits");
    pod_level.retain(|name, _| !total.contains_key(name));
    pod_level.extend(listed(&spec["resources"], part));
    total.extend(pod_level.into_iter().filter(|(name, _)| is_pod_level(name)));
    total
}

fn merge_usage(mut usage: Usage, other: Usage, merge: fn(Total, Total) -> Total) -> Usage {
    for (name, amount) in other {
        let total = usage.entry(name).or_default();
        *total = merge(*total, amount);
    }
    usage
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::registry::by_kind;

    #[track_caller]
    fn assert_usage(kind: &str, object: &Value, expected: &[(&str, &str)]) {
        let usage = usage(by_kind("v1", kind).unwrap(), object);

        assert_eq!(usage.len(), expected.len(), "{usage:?}");
        for (name, amount) in expected {
            assert_eq!(usage[*name].to_string(), *amount, "{name}");
        }
    }

    fn container(cpu: &str) -> Value {
        json!({"name": "c", "resources": {"requests": {"cpu": cpu, "memory": "512Mi"}}})
    }

    fn pod(spec_fields: Value) -> Value {
        let mut pod = json!({"spec": {"containers": [container("100m"), container("1")]}});
        pod["spec"]
            .as_object_mut()
            .unwrap()
            .extend(spec_fields.as_object().unwrap().clone());
        pod
    }

    #[test]
    fn objects_use_what_kubernetes_counts() {
        assert_usage(
            "Pod",
            &pod(json!({})),
            &[
                ("count/pods", "1"),
                ("cpu", "1100m"),
                ("memory", "1Gi"),
                ("pods", "1"),
                ("requests.cpu", "1100m"),
                ("requests.memory", "1Gi"),
            ],
        );

        let mut succeeded = pod(json!({}));
        succeeded["status"]["phase"] = json!("Succeeded");
        assert_usage("Pod", &succeeded, &[("count/pods", "1")]);

        let service = json!({"spec": {"type": "LoadBalancer", "ports": [{"port": 80}, {"port": 81}]}});
        assert_usage(
            "Service",
            &service,
            &[
                ("count/services", "1"),
                ("services", "1"),
                ("services.loadbalancers", "1"),
                ("services.nodeports", "2"),
            ],
        );

        let mut without_allocation = service;
        without_allocation["spec"]["allocateLoadBalancerNodePorts"] = json!(false);
        without_allocation["spec"]["ports"][0]["nodePort"] = json!(30080);
        let used = usage(by_kind("v1", "Service").unwrap(), &without_allocation);
        assert_eq!(used["services.nodeports"], Total::count(1));

        let claim =
            json!({"spec": {"storageClassName": "fast", "resources": {"requests": {"storage": "2Gi"}}}});
        assert_usage(
            "PersistentVolumeClaim",
            &claim,
            &[
                ("count/persistentvolumeclaims", "1"),
                ("fast.storageclass.storage.k8s.io/persistentvolumeclaims", "1"),
                ("fast.storageclass.storage.k8s.io/requests.storage", "2Gi"),
                ("persistentvolumeclaims", "1"),
                ("requests.storage", "2Gi"),
            ],
        );
        assert_usage("Secret", &json!({}), &[("count/secrets", "1"), ("secrets", "1")]);
    }

    fn has_scope(scope: &str, pod: &Value) -> bool {
        let quota = json!({"spec": {"scopes": [scope]}});
        matches_scopes(&quota, by_kind("v1", "Pod").unwrap(), pod)
    }

    #[test]
    fn scopes_select_pods() {
        let pods = by_kind("v1", "Pod").unwrap();
        let plain = pod(json!({}));
        let empty = json!({"spec": {"containers": [{"name": "c"}]}});

        assert!(has_scope("NotBestEffort", &plain));
        assert!(!has_scope("BestEffort", &plain));
        assert!(has_scope("BestEffort", &empty));

        let idle = json!({"resources": {"requests": {"cpu": "0"}}});
        let sandboxed = json!({"spec": {"containers": [idle], "overhead": {"cpu": "50m"}}});
        assert!(has_scope("BestEffort", &sandboxed));

        let terminating = pod(json!({"activeDeadlineSeconds": 5}));
        assert!(has_scope("Terminating", &terminating));
        assert!(has_scope("NotTerminating", &plain));

        let class = json!({"scopeName": "PriorityClass", "operator": "In", "values": ["high"]});
        let quota = json!({"spec": {"scopeSelector": {"matchExpressions": [class]}}});
        assert!(matches_scopes(
            &quota,
            pods,
            &pod(json!({"priorityClassName": "high"}))
        ));
        assert!(!matches_scopes(&quota, pods, &plain));
    }

    /// Whether a scope selector with the value `gold` selects the claim.
    fn selects_claim(scope: &str, operator: &str, claim: &Value) -> bool {
        let term = json!({"scopeName": scope, "operator": operator, "values": ["gold"]});
        let quota = json!({"spec": {"scopeSelector": {"matchExpressions": [term]}}});
        matches_scopes(&quota, by_kind("v1", "PersistentVolumeClaim").unwrap(), claim)
    }

    #[test]
    fn scopes_select_claims_by_their_attributes_classes() {
        const SCOPE: &str = "VolumeAttributesClass";

        let plain = json!({"spec": {}});
        let gold = json!({"spec": {"volumeAttributesClassName": "gold"}});
        let changing = json!({
            "spec": {"volumeAttributesClassName": "silver"},
            "status": {"currentVolumeAttributesClassName": "gold"},
        });

        assert!(!selects_claim(SCOPE, "In", &plain));
        assert!(selects_claim(SCOPE, "In", &gold));
        assert!(selects_claim(SCOPE, "In", &changing));

        assert!(selects_claim(SCOPE, "NotIn", &plain));
        assert!(!selects_claim(SCOPE, "NotIn", &gold));
        assert!(selects_claim(SCOPE, "NotIn", &changing));

        assert!(!selects_claim(SCOPE, "Exists", &plain));
        assert!(selects_claim(SCOPE, "Exists", &gold));
        assert!(selects_claim(SCOPE, "Exists", &changing));

        assert!(selects_claim(SCOPE, "DoesNotExist", &plain));
        assert!(!selects_claim(SCOPE, "DoesNotExist", &gold));
        assert!(!selects_claim(SCOPE, "DoesNotExist", &changing));

        for claim in [&plain, &gold, &changing] {
            assert!(!selects_claim("PriorityClass", "NotIn", claim));
        }
    }

    #[test]
    fn limited_amounts_must_be_stated() {
        let quota = json!({"spec": {"hard": {"limits.cpu": "1", "requests.memory": "1Gi", "pods": "3"}}});
        assert_eq!(
            missing_resources(&quota, &pod(json!({}))).unwrap(),
            "must specify limits.cpu for: c"
        );
        assert_eq!(
            missing_resources(&json!({"spec": {"hard": {"pods": "1"}}}), &pod(json!({}))),
            None
        );
    }
}
