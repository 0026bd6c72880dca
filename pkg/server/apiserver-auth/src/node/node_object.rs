//! Restricts what a node may change in its own Node, so that it cannot attract traffic or pods meant for
//! other nodes. Except for the pod network, the VPN and k3s's labels, the rules are those of
//! kube-apiserver (plugin/pkg/admission/noderestriction).

use std::collections::BTreeSet;

use serde_json::{Map, Value};
use svcnet_api::Fields as _;
use svcnet_api::wireguard::ANNOTATION_VPN_CLIENTS;

/// Well-known labels that a kubelet sets (k8s.io/kubelet, pkg/apis/well_known_labels.go).
const KUBELET_LABELS: [&str; 12] = [
    "beta.kubernetes.io/arch",
    "beta.kubernetes.io/instance-type",
    "beta.kubernetes.io/os",
    "failure-domain.beta.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "kubernetes.io/arch",
    "kubernetes.io/hostname",
    "kubernetes.io/os",
    "node.kubernetes.io/instance-type",
    "node.kubernetes.io/windows-build",
    "topology.kubernetes.io/region",
    "topology.kubernetes.io/zone",
];
const KUBERNETES_DOMAINS: [&str; 2] = ["kubernetes.io", "k8s.io"];
/// Domains below `kubernetes.io` whose labels a kubelet may set.
const KUBELET_DOMAINS: [&str; 2] = ["kubelet.kubernetes.io", "node.kubernetes.io"];
const RESTRICTED_DOMAIN: &str = "node-restriction.kubernetes.io";
/// The domain of k3s's labels, with which one node could take the LoadBalancers of all others.
const LOAD_BALANCER_DOMAIN: &str = "svccontroller.k3s.cattle.io";

/// The reason for denying this write of the node's own Node, if any. `old` is the stored object.
pub(super) fn denial_reason(node: &str, old: Option<&Value>, new: Option<&Value>) -> Option<String> {
    let new = new?;
    if sets_pod_network(old, new) {
        return Some(format!(
            "node \"{node}\" is not allowed to set spec.podCIDR or spec.podCIDRs: pod CIDRs are assigned \
             by a controller"
        ));
    }

    if old.is_some_and(|old| taints(old) != taints(new)) {
        return Some(format!("node \"{node}\" is not allowed to modify taints"));
    }
    if old
        .is_some_and(|old| old["metadata"].list("ownerReferences") != new["metadata"].list("ownerReferences"))
    {
        return Some(format!(
            "node \"{node}\" is not allowed to modify ownerReferences"
        ));
    }

    let source = &new["spec"]["configSource"];
    if !source.is_null() && old.is_none_or(|old| old["spec"]["configSource"] != *source) {
        return Some(format!("node \"{node}\" is not allowed to set spec.configSource"));
    }
    if old.and_then(vpn_clients) != vpn_clients(new) {
        return Some(format!(
            "node \"{node}\" is not allowed to modify the annotation {ANNOTATION_VPN_CLIENTS}"
        ));
    }

    let labels = forbidden_labels(old, new).join(", ");
    if labels.is_empty() {
        return None;
    }
    let problem = match old {
        Some(_) => "is not allowed to modify labels".to_string(),
        None => format!("node \"{node}\" is not allowed to set the following labels"),
    };
    Some(format!("{problem}: {labels}"))
}

/// Whether a write changes the node's pod CIDRs. Omitting them is not a change.
fn sets_pod_network(old: Option<&Value>, new: &Value) -> bool {
    ["podCIDR", "podCIDRs"].into_iter().any(|field| {
        let desired = non_empty_field(new, field);
        desired.is_some() && desired != old.and_then(|old| non_empty_field(old, field))
    })
}

fn non_empty_field<'a>(node: &'a Value, field: &str) -> Option<&'a Value> {
    let value = node.get("spec")?.get(field)?;
    if value.is_null() || value == "" || value.as_array().is_some_and(Vec::is_empty) {
        return None;
    }
    Some(value)
}

fn vpn_clients(node: &Value) -> Option<&Value> {
    node.pointer("/metadata/annotations")?.get(ANNOTATION_VPN_CLIENTS)
}

fn taints(node: &Value) -> &[Value] {
    node["spec"].list("taints")
}

fn labels(node: &Value) -> Option<&Map<String, Value>> {
    node["metadata"]["labels"].as_object()
}

fn forbidden_labels<'a>(old: Option<&'a Value>, new: &'a Value) -> Vec<&'a str> {
    let old = old.and_then(labels);
    let new = labels(new);

    let mut keys = BTreeSet::new();
    if let Some(old) = old {
        keys.extend(old.keys().map(String::as_str));
    }
    if let Some(new) = new {
        keys.extend(new.keys().map(String::as_str));
    }

    keys.into_iter()
        .filter(|&key| old.and_then(|old| old.get(key)) != new.and_then(|new| new.get(key)))
        .filter(|key| is_forbidden(key))
        .collect()
}

fn is_forbidden(label: &str) -> bool {
    let domain = label.split_once('/').map_or("", |(domain, _)| domain);
    if is_within(domain, RESTRICTED_DOMAIN) || domain == LOAD_BALANCER_DOMAIN {
        return true;
    }

    let is_kubelet_label =
        KUBELET_LABELS.contains(&label) || KUBELET_DOMAINS.iter().any(|parent| is_within(domain, parent));
    !is_kubelet_label && KUBERNETES_DOMAINS.iter().any(|parent| is_within(domain, parent))
}

fn is_within(domain: &str, parent: &str) -> bool {
    domain
        .strip_suffix(parent)
        .is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(labels: Value, taints: Value) -> Value {
        json!({"metadata": {"name": "n1", "labels": labels}, "spec": {"taints": taints}})
    }

    #[test]
    fn a_node_sets_labels_of_kubelets_and_its_own() {
        let plain = node(json!({"kubernetes.io/os": "linux"}), Value::Null);
        let labels = json!({
            "kubernetes.io/os": "linux",
            "topology.kubernetes.io/zone": "a",
            "disk": "ssd",
            "example.com/x": "1",
            "node.kubernetes.io/exclude-from-external-load-balancers": "",
        });
        let labelled = node(labels, json!([]));

        assert_eq!(denial_reason("n1", None, Some(&labelled)), None);
        assert_eq!(denial_reason("n1", Some(&plain), Some(&labelled)), None);
        assert_eq!(denial_reason("n1", Some(&labelled), None), None);

        let with_roles = node(
            json!({
                "node-role.kubernetes.io/control-plane": "",
                "node-restriction.kubernetes.io/tenant": "a",
            }),
            json!([]),
        );
        let names = "node-restriction.kubernetes.io/tenant, node-role.kubernetes.io/control-plane";

        assert_eq!(
            denial_reason("n1", Some(&plain), Some(&with_roles)).unwrap(),
            format!("is not allowed to modify labels: {names}")
        );
        assert_eq!(
            denial_reason("n1", Some(&with_roles), Some(&plain)).unwrap(),
            format!("is not allowed to modify labels: {names}")
        );
        assert_eq!(
            denial_reason("n1", None, Some(&with_roles)).unwrap(),
            format!("node \"n1\" is not allowed to set the following labels: {names}")
        );
        // An administrator's labels stay.
        assert_eq!(denial_reason("n1", Some(&with_roles), Some(&with_roles)), None);
    }

    #[test]
    fn a_node_cannot_select_itself_for_load_balancers() {
        let plain = node(json!({}), json!([]));
        let enabled = node(json!({"svccontroller.k3s.cattle.io/enablelb": "true"}), json!([]));

        assert!(denial_reason("n1", None, Some(&enabled)).is_some());
        assert!(denial_reason("n1", Some(&plain), Some(&enabled)).is_some());
        assert!(denial_reason("n1", Some(&enabled), Some(&plain)).is_some());
        assert_eq!(denial_reason("n1", Some(&enabled), Some(&enabled)), None);
    }

    fn node_with_spec(spec: Value) -> Value {
        json!({"metadata": {"name": "n1"}, "spec": spec})
    }

    #[test]
    fn a_node_cannot_choose_its_pod_network_or_its_owner() {
        let assigned = node_with_spec(json!({"podCIDR": "10.244.1.0/24", "podCIDRs": ["10.244.1.0/24"]}));

        for spec in [
            json!({"podCIDR": "198.51.100.0/24"}),
            json!({"podCIDRs": ["198.51.100.0/24"]}),
            // Clients may read the older field.
            json!({"podCIDR": "198.51.100.0/24", "podCIDRs": ["10.244.1.0/24"]}),
        ] {
            for old in [None, Some(node_with_spec(json!({}))), Some(assigned.clone())] {
                let reason = denial_reason("n1", old.as_ref(), Some(&node_with_spec(spec.clone()))).unwrap();
                assert!(reason.contains("not allowed to set spec.podCIDR"), "{reason}");
            }
        }

        assert_eq!(
            denial_reason(
                "n1",
                None,
                Some(&node_with_spec(json!({"podCIDR": "", "podCIDRs": []})))
            ),
            None
        );
        assert_eq!(denial_reason("n1", Some(&assigned), Some(&assigned)), None);
        assert_eq!(
            denial_reason(
                "n1",
                Some(&assigned),
                Some(&node_with_spec(json!({"unschedulable": true})))
            ),
            None
        );

        // The garbage collector would delete the Node, and with it its taints.
        let mut owned = assigned.clone();
        owned["metadata"]["ownerReferences"] = json!([{"kind": "Node", "name": "gone"}]);
        assert!(
            denial_reason("n1", Some(&assigned), Some(&owned))
                .unwrap()
                .contains("ownerReferences")
        );
    }

    #[test]
    fn a_node_registers_with_taints_and_keeps_them() {
        let tainted = node(json!({}), json!([{"key": "dedicated", "effect": "NoSchedule"}]));
        assert_eq!(denial_reason("n1", None, Some(&tainted)), None);
        assert_eq!(denial_reason("n1", Some(&tainted), Some(&tainted)), None);
        assert_eq!(
            denial_reason("n1", Some(&tainted), Some(&node(json!({}), json!([])))).unwrap(),
            "node \"n1\" is not allowed to modify taints"
        );
    }
}
