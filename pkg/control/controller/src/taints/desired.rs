//! Determines the desired taints of a node, and how long pods tolerate its NoExecute taints.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Taint, Toleration};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt as _;
use svcnet_model::read::condition::ConditionStatus;
use svcnet_model::read::taint::TaintEffect;
use svcnet_model::read::{node, pod};
use svcnet_model::selector::tolerates;
use svcnet_model::types::Pod;
use svcnet_model::wellknown::{ANNOTATION_MIRROR, LABEL_ZONE};

use super::limiter::{NodeHealth, ZoneKey};
use crate::pods::{Reporter, is_started_elsewhere};
use crate::versioned_index::Version;

/// The reason of the condition `DisruptionTarget` of an evicted pod.
pub(super) const REASON_EVICTED: &str = "DeletionByTaintManager";
/// The deprecated labels take precedence, as in Kubernetes (`GetZoneKey`).
const LABELS_REGION: [&str; 2] = [
    "failure-domain.beta.kubernetes.io/region",
    "topology.kubernetes.io/region",
];
const LABELS_ZONE: [&str; 2] = ["failure-domain.beta.kubernetes.io/zone", LABEL_ZONE];
const LABEL_EXCLUDE_DISRUPTION: &str = "node.kubernetes.io/exclude-disruption";
const NOT_READY: &str = "node.kubernetes.io/not-ready";
const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";
const DISK_PRESSURE: &str = "node.kubernetes.io/disk-pressure";
const MEMORY_PRESSURE: &str = "node.kubernetes.io/memory-pressure";
const PID_PRESSURE: &str = "node.kubernetes.io/pid-pressure";
const NETWORK_UNAVAILABLE: &str = "node.kubernetes.io/network-unavailable";
/// The conditions that keep new pods off a node while they are true, with the keys of their taints.
const CONDITIONS: [(&str, &str); 4] = [
    ("DiskPressure", DISK_PRESSURE),
    ("MemoryPressure", MEMORY_PRESSURE),
    ("PIDPressure", PID_PRESSURE),
    ("NetworkUnavailable", NETWORK_UNAVAILABLE),
];
/// Taints that depend on the state of a node. All others belong to users.
const MANAGED: [(&str, TaintEffect); 9] = [
    (NOT_READY, TaintEffect::NoSchedule),
    (NOT_READY, TaintEffect::NoExecute),
    (UNREACHABLE, TaintEffect::NoSchedule),
    (UNREACHABLE, TaintEffect::NoExecute),
    (UNSCHEDULABLE, TaintEffect::NoSchedule),
    (DISK_PRESSURE, TaintEffect::NoSchedule),
    (MEMORY_PRESSURE, TaintEffect::NoSchedule),
    (PID_PRESSURE, TaintEffect::NoSchedule),
    (NETWORK_UNAVAILABLE, TaintEffect::NoSchedule),
];
/// The default of the admission plugin DefaultTolerationSeconds, for pods without a matching toleration.
const DEFAULT_TOLERATION: Duration = Duration::from_secs(300);

#[derive(Debug, PartialEq)]
pub(super) struct NodeState {
    pub(super) version: Version,
    pub(super) health: NodeHealth,
    pub(super) has_kubelet: bool,
    taints: Vec<Taint>,
    /// The keys of the managed taints that the node's state calls for.
    desired_keys: Vec<&'static str>,
}

pub(super) fn is_managed(taint: &Taint) -> bool {
    TaintEffect::of(taint).is_some_and(|effect| MANAGED.contains(&(taint.key.as_str(), effect)))
}

fn is_no_execute(taint: &Taint) -> bool {
    TaintEffect::of(taint) == Some(TaintEffect::NoExecute)
}

impl NodeState {
    pub(super) fn of(node: &Node) -> Self {
        let failure = match node::readiness(node) {
            Some(ConditionStatus::False) => Some(NOT_READY),
            Some(ConditionStatus::Unknown) => Some(UNREACHABLE),
            _ => None,
        };

        let is_true =
            |type_| node::condition(node, type_).is_some_and(|c| ConditionStatus::True.matches(&c.status));
        let desired_keys = CONDITIONS
            .into_iter()
            .filter_map(|(type_, key)| is_true(type_).then_some(key))
            .chain(failure)
            .chain(node::is_cordoned(node).then_some(UNSCHEDULABLE))
            .collect();

        let labels = node.labels();
        let [region, zone] = [LABELS_REGION, LABELS_ZONE].map(|keys| {
            let value = keys.into_iter().find_map(|key| labels.get(key));
            value.cloned().unwrap_or_default()
        });
        let taints = node::taints(node);
        let health = NodeHealth {
            zone: ZoneKey { region, zone },
            reporter: Reporter::of(node),
            is_ready: node::is_ready(node),
            has_failed: failure.is_some(),
            is_tainted: taints
                .iter()
                .any(|taint| is_managed(taint) && is_no_execute(taint)),
            is_counted: !labels.contains_key(LABEL_EXCLUDE_DISRUPTION),
        };

        Self {
            version: Version::of(&node.metadata),
            health,
            has_kubelet: node::has_kubelet(node),
            taints: taints.to_vec(),
            desired_keys,
        }
    }

    /// The taints that the node should have, if they differ from the current ones. `may_evict` is the rate
    /// limiter's decision.
    pub(super) fn desired_taints(&self, may_evict: bool, now: Timestamp) -> Option<Vec<Taint>> {
        let observed = &self.taints;

        let mut desired: Vec<Taint> = observed.iter().filter(|t| !is_managed(t)).cloned().collect();
        for (key, effect) in &MANAGED {
            let is_allowed = may_evict || *effect != TaintEffect::NoExecute;
            if !is_allowed || !self.desired_keys.contains(key) {
                continue;
            }

            let kept = observed
                .iter()
                .find(|taint| taint.key == *key && TaintEffect::of(taint) == Some(*effect));
            desired.push(kept.cloned().unwrap_or_else(|| Taint {
                key: (*key).to_string(),
                effect: effect.as_str().to_string(),
                time_added: Some(Time(now)),
                value: None,
            }));
        }

        let is_same = desired.len() == observed.len() && desired.iter().all(|taint| observed.contains(taint));
        if is_same { None } else { Some(desired) }
    }

    pub(super) fn has_failed_kubelet(&self) -> bool {
        self.has_kubelet && self.health.has_failed
    }

    pub(super) fn no_execute_taints(&self) -> impl Iterator<Item = &Taint> {
        self.taints.iter().filter(|taint| is_no_execute(taint))
    }
}

/// False for a Pod that only mirrors something that runs independently of it: a static pod, a process of
/// `svcnet pod run`, or a container that a runtime started. Deleting that Pod would stop nothing.
pub(super) fn is_evictable(pod: &Pod) -> bool {
    let meta = &pod.metadata;
    let is_owned_by_node = meta
        .owner_references
        .iter()
        .flatten()
        .any(|owner| owner.controller == Some(true) && owner.api_version == "v1" && owner.kind == "Node");

    let is_mirror =
        pod.annotations().contains_key(ANNOTATION_MIRROR) || is_started_elsewhere(pod) || is_owned_by_node;
    !is_mirror && !is_evicted(pod)
}

/// A pod that terminates for another reason still needs the condition, which a Job's failure policy reads.
fn is_evicted(pod: &Pod) -> bool {
    let reason = pod::condition(pod, "DisruptionTarget").and_then(|target| target.reason.as_deref());
    pod.metadata.deletion_timestamp.is_some() && reason == Some(REASON_EVICTED)
}

/// How long a pod may stay on a node with these taints; `None` means forever. As in Kubernetes, the first
/// matching toleration of each taint applies.
pub(super) fn tolerated_for<'a>(
    tolerations: &[Toleration],
    taints: impl Iterator<Item = &'a Taint>,
) -> Option<Duration> {
    taints.filter_map(|taint| time_limit(tolerations, taint)).min()
}

/// Whether the NoExecute taints of a failed node are tolerated, for however long.
pub(super) fn tolerates_failure(tolerations: &[Toleration]) -> bool {
    [NOT_READY, UNREACHABLE].into_iter().all(|key| {
        let taint = Taint {
            key: key.to_string(),
            effect: TaintEffect::NoExecute.as_str().to_string(),
            ..Taint::default()
        };
        tolerations.iter().any(|toleration| tolerates(toleration, &taint))
    })
}

fn time_limit(tolerations: &[Toleration], taint: &Taint) -> Option<Duration> {
    match tolerations.iter().find(|toleration| tolerates(toleration, taint)) {
        Some(toleration) => {
            let seconds = toleration.toleration_seconds?;
            Some(Duration::from_secs(seconds.try_into().unwrap_or_default()))
        }
        None if is_managed(taint) => Some(DEFAULT_TOLERATION),
        None => Some(Duration::ZERO),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn desired_taints(spec: Value, ready: &str) -> Option<Vec<String>> {
        taints_for_condition(spec, "Ready", ready)
    }

    fn taints_for_condition(spec: Value, type_: &str, status: &str) -> Option<Vec<String>> {
        let object = json!({
            "metadata": {},
            "spec": spec,
            "status": {"conditions": [{"type": type_, "status": status}]},
        });
        let node = NodeState::of(&serde_json::from_value(object).unwrap());
        let taints = node.desired_taints(true, Timestamp::UNIX_EPOCH)?;
        Some(taints.iter().map(|t| format!("{}:{}", t.key, t.effect)).collect())
    }

    #[test]
    fn taints_follow_the_state_of_the_node_and_those_of_users_stay() {
        let user_taints = json!([{"key": "gpu", "effect": "NoSchedule"}]);
        assert_eq!(desired_taints(json!({}), "True"), None);
        assert_eq!(
            desired_taints(json!({"taints": user_taints}), "Unknown").unwrap(),
            [
                "gpu:NoSchedule",
                "node.kubernetes.io/unreachable:NoSchedule",
                "node.kubernetes.io/unreachable:NoExecute"
            ]
        );

        let not_ready = [
            "node.kubernetes.io/not-ready:NoSchedule",
            "node.kubernetes.io/not-ready:NoExecute",
        ];
        let before = json!([{"key": "node.kubernetes.io/unreachable", "effect": "NoExecute"}]);
        assert_eq!(
            desired_taints(json!({"taints": before}), "False").unwrap(),
            not_ready
        );
        assert_eq!(
            desired_taints(json!({"taints": before}), "True").unwrap(),
            [""; 0]
        );

        assert_eq!(
            desired_taints(json!({"unschedulable": true}), "True").unwrap(),
            ["node.kubernetes.io/unschedulable:NoSchedule"]
        );

        let current = json!([
            {"key": "node.kubernetes.io/not-ready", "effect": "NoExecute"},
            {"key": "node.kubernetes.io/not-ready", "effect": "NoSchedule"},
        ]);
        assert_eq!(
            desired_taints(json!({"taints": current}), "False"),
            None,
            "in any order"
        );
    }

    #[test]
    fn pressure_and_a_missing_network_taint_a_node_while_they_last() {
        for (type_, name) in [
            ("DiskPressure", "disk-pressure"),
            ("MemoryPressure", "memory-pressure"),
            ("PIDPressure", "pid-pressure"),
            ("NetworkUnavailable", "network-unavailable"),
        ] {
            let key = format!("node.kubernetes.io/{name}");
            assert_eq!(
                taints_for_condition(json!({}), type_, "True").unwrap(),
                [format!("{key}:NoSchedule")]
            );

            // With another effect, the taint belongs to a user.
            let tainted = json!({"taints": [
                {"key": key, "effect": "NoSchedule"},
                {"key": key, "effect": "NoExecute"},
            ]});
            assert_eq!(taints_for_condition(tainted.clone(), type_, "True"), None);
            for status in ["False", "Unknown"] {
                assert_eq!(
                    taints_for_condition(tainted.clone(), type_, status).unwrap(),
                    [format!("{key}:NoExecute")]
                );
            }
        }
    }

    #[test]
    fn the_deprecated_zone_labels_take_precedence() {
        let object = json!({"metadata": {"labels": {
            "failure-domain.beta.kubernetes.io/zone": "old",
            "topology.kubernetes.io/zone": "new",
            "topology.kubernetes.io/region": "west",
        }}});
        let key = NodeState::of(&serde_json::from_value(object).unwrap())
            .health
            .zone;
        assert_eq!([key.region, key.zone], ["west", "old"]);
    }

    /// How long a pod with these tolerations stays on a node with NoExecute taints of these keys.
    fn tolerated_seconds(tolerations: Value, keys: &[&str]) -> Option<u64> {
        let tolerations: Vec<Toleration> = serde_json::from_value(tolerations).unwrap();
        let taints = keys
            .iter()
            .map(|key| json!({"key": key, "value": "now", "effect": "NoExecute"}))
            .collect();
        let taints: Vec<Taint> = serde_json::from_value(taints).unwrap();
        tolerated_for(&tolerations, taints.iter()).map(|time| time.as_secs())
    }

    fn exists(key: &str, seconds: i64) -> Value {
        json!({"key": key, "operator": "Exists", "tolerationSeconds": seconds})
    }

    #[test]
    fn the_shortest_toleration_of_all_taints_counts() {
        assert_eq!(tolerated_seconds(json!([]), &[]), None);
        assert_eq!(tolerated_seconds(json!([]), &[UNREACHABLE]), Some(300));
        assert_eq!(tolerated_seconds(json!([]), &["repair"]), Some(0));
        assert_eq!(
            tolerated_seconds(json!([{"operator": "Exists"}]), &[UNREACHABLE, "repair"]),
            None
        );
        assert_eq!(
            tolerated_seconds(json!([{"key": "repair", "value": "now"}]), &["repair"]),
            None
        );
        assert_eq!(
            tolerated_seconds(json!([{"key": "repair", "value": "later"}]), &["repair"]),
            Some(0)
        );
        assert_eq!(
            tolerated_seconds(json!([exists("repair", -1)]), &["repair"]),
            Some(0)
        );

        let three = json!([
            exists(UNREACHABLE, 20),
            exists(NOT_READY, 1),
            exists("repair", i64::MAX)
        ]);
        assert_eq!(tolerated_seconds(three, &[UNREACHABLE, "repair"]), Some(20));
    }
}
