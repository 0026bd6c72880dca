//! Decides when it matters that svcnet's scheduler has neither preferences nor preemption.

use serde_json::Value;
use svcnet_api::Fields as _;
use svcnet_api::read::volume::LABEL_HOSTNAME;
use svcnet_api::selector::LabelSelector;

use super::row::Subject;

pub(super) fn ignores_affinity(pod: Subject<'_>, _preference: &Value) -> bool {
    chooses_node(pod)
}

pub(super) fn ignores_anti_affinity(pod: Subject<'_>, preference: &Value) -> bool {
    chooses_node(pod) && !spreads_replicas_over_nodes(pod, &preference["podAffinityTerm"])
}

pub(super) fn ignores_spread(pod: Subject<'_>, constraint: &Value) -> bool {
    constraint.text("whenUnsatisfiable") == "ScheduleAnyway"
        && chooses_node(pod)
        && !spreads_replicas_over_nodes(pod, constraint)
}

/// Pods without a class have the priority 0. kube-scheduler orders pods by priority even if they never preempt.
pub(super) fn ignores_priority(_class: Subject<'_>, priority: &Value) -> bool {
    priority.as_i64().is_some_and(|priority| priority != 0)
}

/// Whether a spread constraint has a node inclusion policy that Kubernetes refuses.
pub(super) fn is_unknown_policy(_pod: Subject<'_>, policy: &Value) -> bool {
    !matches!(policy.as_str(), None | Some("Honor" | "Ignore"))
}

/// Whether svcnet's scheduler chooses among nodes for the pod. Each pod of a DaemonSet fits only one.
fn chooses_node(pod: Subject<'_>) -> bool {
    let spec = &pod.root["spec"];
    pod.kind.kind != "DaemonSet"
        && spec.text("nodeName").is_empty()
        && matches!(spec.text("schedulerName"), "" | "default-scheduler")
}

/// Whether a term asks for what the scheduler does anyway: it prefers the node with the fewest pods of the
/// same controller. Many charts have such a term by default.
fn spreads_replicas_over_nodes(pod: Subject<'_>, term: &Value) -> bool {
    let metadata = &pod.object["metadata"];
    let owners = metadata.list("ownerReferences");
    let has_controller = pod.kind.kind != "Pod" || owners.iter().any(|owner| owner.flag("controller"));

    let is_in_own_namespace = !term.has("namespaceSelector")
        && term
            .list("namespaces")
            .iter()
            .all(|namespace| *namespace == metadata["namespace"]);
    let selects_itself = LabelSelector::from_json(&term["labelSelector"])
        .is_ok_and(|selector| selector.matches_object(pod.root));

    has_controller
        && is_in_own_namespace
        && selects_itself
        && term.list("mismatchLabelKeys").is_empty()
        && term.text("topologyKey") == LABEL_HOSTNAME
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use serde_json::json;
    use svcnet_api::registry::by_kind;

    use super::*;
    use crate::{Subresource, warnings};

    const ZONE: &str = "topology.kubernetes.io/zone";

    fn warnings_of(version: &str, kind: &str, object: &Value) -> Vec<String> {
        let kind = by_kind(version, kind).unwrap();
        warnings::of(kind, &Subresource::None, None, &object.to_string().into())
    }

    fn pod(spec: &Value) -> Value {
        json!({"metadata": {"labels": {"app": "web"}}, "spec": spec})
    }

    fn workload(spec: &Value) -> Value {
        json!({"metadata": {"namespace": "shop"}, "spec": {"template": pod(spec)}})
    }

    fn term(key: &str, app: &str) -> Value {
        json!({"topologyKey": key, "labelSelector": {"matchLabels": {"app": app}}})
    }

    fn spread(key: &str, app: &str, when_unsatisfiable: &str) -> Value {
        let mut constraint = term(key, app);
        constraint["whenUnsatisfiable"] = json!(when_unsatisfiable);
        json!({"topologySpreadConstraints": [constraint]})
    }

    fn anti_affinity(key: &str, app: &str, namespaces: &[&str]) -> Value {
        let mut term = term(key, app);
        term["namespaces"] = json!(namespaces);
        let terms = json!([{"weight": 1, "podAffinityTerm": term}]);
        json!({"affinity": {"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": terms}}})
    }

    #[test]
    fn only_spreading_replicas_over_nodes_is_a_preference_without_a_warning() {
        for (spec, count) in [
            (anti_affinity(LABEL_HOSTNAME, "web", &[]), 0),
            (anti_affinity(LABEL_HOSTNAME, "web", &["shop"]), 0),
            (anti_affinity(LABEL_HOSTNAME, "web", &["other"]), 1),
            (anti_affinity(LABEL_HOSTNAME, "db", &[]), 1),
            (anti_affinity(ZONE, "web", &[]), 1),
            (spread(LABEL_HOSTNAME, "web", "ScheduleAnyway"), 0),
            (spread(LABEL_HOSTNAME, "db", "ScheduleAnyway"), 1),
            (spread(ZONE, "web", "ScheduleAnyway"), 1),
            (spread(ZONE, "web", "DoNotSchedule"), 0),
        ] {
            let warnings = warnings_of("apps/v1", "Deployment", &workload(&spec));
            assert_eq!(warnings.len(), count, "{spec}");
        }
    }

    #[test]
    fn only_pods_with_a_controller_are_replicas() {
        let mut pod = pod(&anti_affinity(LABEL_HOSTNAME, "web", &[]));
        assert_eq!(warnings_of("v1", "Pod", &pod).len(), 1);

        pod["metadata"]["ownerReferences"] = json!([{"controller": true}]);
        assert!(warnings_of("v1", "Pod", &pod).is_empty());
    }

    #[test]
    fn preferences_matter_only_where_svcnet_chooses_the_node() {
        let spec = spread(ZONE, "web", "ScheduleAnyway");
        assert!(warnings_of("apps/v1", "DaemonSet", &workload(&spec)).is_empty());

        for field in ["nodeName", "schedulerName"] {
            let mut pod = pod(&spec);
            pod["spec"][field] = json!("other");
            assert!(warnings_of("v1", "Pod", &pod).is_empty(), "{field}");
        }

        let kind = by_kind("v1", "Pod").unwrap();
        let written = Bytes::from(pod(&spec).to_string());
        assert!(warnings::with_external_scheduler(kind, &Subresource::None, None, &written).is_empty());
    }

    #[test]
    fn an_update_gets_a_warning_when_a_preference_starts_to_matter() {
        let kind = by_kind("apps/v1", "Deployment").unwrap();
        let mut spec = spread(ZONE, "web", "ScheduleAnyway");
        let own = Bytes::from(workload(&spec).to_string());
        spec["schedulerName"] = json!("other");
        let foreign = Bytes::from(workload(&spec).to_string());

        assert_eq!(
            warnings::of(kind, &Subresource::None, Some(&foreign), &own).len(),
            1
        );
        assert!(warnings::of(kind, &Subresource::None, Some(&own), &own).is_empty());
    }

    #[test]
    fn unknown_node_inclusion_policies_get_a_warning() {
        for field in ["nodeAffinityPolicy", "nodeTaintsPolicy"] {
            for (policy, count) in [("Honor", 0), ("Ignore", 0), ("Honour", 1)] {
                let mut spec = spread(ZONE, "web", "DoNotSchedule");
                spec["topologySpreadConstraints"][0][field] = json!(policy);
                let warnings = warnings_of("apps/v1", "Deployment", &workload(&spec));
                assert_eq!(warnings.len(), count, "{spec}");
            }
        }
    }

    #[test]
    fn priority_classes_get_a_warning_unless_their_value_is_zero() {
        for (value, policy, count) in [
            (1, "PreemptLowerPriority", 1),
            (1, "Never", 1),
            (0, "PreemptLowerPriority", 0),
            (-1, "Never", 1),
        ] {
            let class = json!({"value": value, "preemptionPolicy": policy});
            let warnings = warnings_of("scheduling.k8s.io/v1", "PriorityClass", &class);
            assert_eq!(warnings.len(), count, "{class}");
        }
    }
}
