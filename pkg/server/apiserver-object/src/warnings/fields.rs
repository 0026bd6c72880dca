//! Warnings about single fields: a table with one row for each field.
//!
//! The warnings about addresses and networks are Kubernetes' own. Rows with `NoEffect` list the fields that
//! svcnet stores and does not act on; `coverage.txt` points to the code for all others.

use std::cell::LazyCell;

use serde_json::Value;
use svcnet_api::{FieldPath, Fields as _, Kind};

use super::address::{of_address, of_network};
use crate::Subresource;

/// When a field gets a warning.
#[derive(Debug, Clone, Copy)]
pub(super) enum Rule {
    /// An IP address in a form that Kubernetes will refuse.
    Address,
    /// Like `Address`, for the `ip` of an entry. As in Kubernetes, the warning refers to the entry.
    EntryAddress,
    /// A network in a form that Kubernetes will refuse, or with host bits.
    Network,
    /// Any non-empty value.
    NoEffect(&'static str),
}

#[derive(Debug)]
pub(super) struct Row {
    pub(super) kind: &'static str,
    /// `[]` after a name selects every item of the list.
    pub(super) path: &'static str,
    pub(super) rule: Rule,
}

impl Row {
    const fn new(kind: &'static str, path: &'static str, rule: Rule) -> Self {
        Self { kind, path, rule }
    }

    fn is_in_status(&self) -> bool {
        self.path.starts_with("status.")
    }
}

const NO_ELECTIONS: &str = "svcnet does not coordinate leader elections; this field has no effect";
const NO_METRICS: &str =
    "svcnet does not scale by metrics; this field needs the autoscaler of kube-controller-manager";
pub(super) const REMOVED_IN_1_16: &str = "deprecated in v1.11, non-functional in v1.16+";
pub(super) const REMOVED_IN_1_22: &str = "deprecated in v1.16, non-functional in v1.22+";
pub(super) const REMOVED_IN_1_25: &str = "deprecated in v1.22, non-functional in v1.25+";
pub(super) const REMOVED_IN_1_26: &str = "deprecated in v1.25, non-functional in v1.26+";
pub(super) const REMOVED_IN_1_31: &str = "deprecated in v1.28, non-functional in v1.31+";

pub(super) static ROWS: &[Row] = &[
    Row::new(
        "BGPPeer",
        "spec.bfdProfile",
        Rule::NoEffect("svcnet has no BFD: use a short holdTime to detect failures quickly"),
    ),
    Row::new(
        "BGPPeer",
        "spec.disableMP",
        Rule::NoEffect("deprecated: only dualStackAddressFamily decides the address families"),
    ),
    Row::new("Service", "spec.clusterIPs[]", Rule::Address),
    Row::new("Service", "spec.externalIPs[]", Rule::Address),
    Row::new("Service", "spec.loadBalancerIP", Rule::Address),
    Row::new("Service", "spec.loadBalancerSourceRanges[]", Rule::Network),
    Row::new("Service", "status.loadBalancer.ingress[]", Rule::EntryAddress),
    Row::new("Endpoints", "subsets[].addresses[].ip", Rule::Address),
    Row::new("Endpoints", "subsets[].notReadyAddresses[].ip", Rule::Address),
    Row::new("EndpointSlice", "endpoints[].addresses[]", Rule::Address),
    Row::new(
        "EndpointSlice",
        "endpoints[].deprecatedTopology",
        Rule::NoEffect(
            "this field has no effect in discovery.k8s.io/v1; use \"nodeName\" and \"zone\" instead",
        ),
    ),
    Row::new(
        "NetworkPolicy",
        "spec.ingress[].from[].ipBlock.cidr",
        Rule::Network,
    ),
    Row::new(
        "NetworkPolicy",
        "spec.ingress[].from[].ipBlock.except[]",
        Rule::Network,
    ),
    Row::new("NetworkPolicy", "spec.egress[].to[].ipBlock.cidr", Rule::Network),
    Row::new(
        "NetworkPolicy",
        "spec.egress[].to[].ipBlock.except[]",
        Rule::Network,
    ),
    Row::new(
        "Node",
        "spec.configSource",
        Rule::NoEffect("the feature is removed"),
    ),
    Row::new(
        "Node",
        "spec.externalID",
        Rule::NoEffect("this field is deprecated, and is unused by Kubernetes"),
    ),
    Row::new("Node", "spec.podCIDRs[]", Rule::Network),
    Row::new(
        "Pod",
        "spec.volumes[].photonPersistentDisk",
        Rule::NoEffect(REMOVED_IN_1_16),
    ),
    Row::new(
        "Pod",
        "spec.volumes[].gitRepo",
        Rule::NoEffect("deprecated in v1.11, and disabled by default in v1.33+"),
    ),
    Row::new("Pod", "spec.volumes[].scaleIO", Rule::NoEffect(REMOVED_IN_1_22)),
    Row::new("Pod", "spec.volumes[].flocker", Rule::NoEffect(REMOVED_IN_1_25)),
    Row::new("Pod", "spec.volumes[].storageos", Rule::NoEffect(REMOVED_IN_1_25)),
    Row::new("Pod", "spec.volumes[].quobyte", Rule::NoEffect(REMOVED_IN_1_25)),
    Row::new("Pod", "spec.volumes[].glusterfs", Rule::NoEffect(REMOVED_IN_1_26)),
    Row::new("Pod", "spec.volumes[].cephfs", Rule::NoEffect(REMOVED_IN_1_31)),
    Row::new("Pod", "spec.volumes[].rbd", Rule::NoEffect(REMOVED_IN_1_31)),
    Row::new(
        "Pod",
        "spec.resourceClaims",
        Rule::NoEffect(
            "svcnet has no Dynamic Resource Allocation, so a kubelet does not start the pod: use a device \
             plugin",
        ),
    ),
    Row::new("Pod", "spec.dnsConfig.nameservers[]", Rule::Address),
    Row::new("Pod", "spec.hostAliases[].ip", Rule::Address),
    Row::new("Pod", "status.podIPs[].ip", Rule::Address),
    Row::new("Pod", "status.hostIPs[].ip", Rule::Address),
    Row::new("Lease", "spec.strategy", Rule::NoEffect(NO_ELECTIONS)),
    Row::new("Lease", "spec.preferredHolder", Rule::NoEffect(NO_ELECTIONS)),
    Row::new(
        "HorizontalPodAutoscaler",
        "spec.metrics",
        Rule::NoEffect(NO_METRICS),
    ),
    Row::new(
        "HorizontalPodAutoscaler",
        "spec.behavior",
        Rule::NoEffect(NO_METRICS),
    ),
    Row::new(
        "GatewayClass",
        "spec.parametersRef",
        Rule::NoEffect("svcnet does not support Gateway parameters"),
    ),
    Row::new(
        "ListenerSet",
        "spec.listeners[].tls.options",
        Rule::NoEffect("svcnet does not support TLS options"),
    ),
    Row::new(
        "Gateway",
        "spec.listeners[].tls.options",
        Rule::NoEffect("svcnet does not support TLS options"),
    ),
];

/// The rows for a write of an object or subresource. A write of the object leaves its status alone.
pub(super) fn rows(kind: &Kind, subresource: &Subresource) -> impl Iterator<Item = &'static Row> {
    let name = kind.kind;
    let is_status_write = *subresource == Subresource::Status;
    let applies = is_status_write || subresource.is_none();
    ROWS.iter()
        .filter(move |row| applies && row.kind == name && row.is_in_status() == is_status_write)
}

/// The paths that the rows about a status read, each up to its first list.
pub(super) fn status_paths() -> impl Iterator<Item = &'static str> {
    ROWS.iter()
        .filter(|row| row.is_in_status())
        .filter_map(|row| row.path.split("[]").next())
}

/// Whether a write can cause a row's warning. For fields without effect, only the write that sets the field
/// does.
pub(super) fn is_triggered(
    Row { path, rule, .. }: &Row,
    old: &LazyCell<Option<Value>, impl FnOnce() -> Option<Value>>,
    new: &Value,
) -> bool {
    if !matches!(rule, Rule::NoEffect(_)) {
        return true;
    }

    let new = values_at(new, path);
    !new.is_empty() && old.as_ref().is_none_or(|old| values_at(old, path) != new)
}

fn values_at(object: &Value, path: &str) -> Vec<Value> {
    let mut values = Vec::new();
    visit(object, path, &FieldPath::default(), &mut |_, value| {
        values.push(value.clone());
    });
    values
}

/// The warnings of one row about an object.
pub(super) fn warnings(Row { path, rule, .. }: &Row, object: &Value) -> Vec<String> {
    let mut found = Vec::new();
    visit(object, path, &FieldPath::default(), &mut |field_path, value| {
        let text = value.as_str().unwrap_or_default();
        let warning = match rule {
            Rule::Address => of_address(field_path, text),
            Rule::EntryAddress => of_address(field_path, value.text("ip")),
            Rule::Network => {
                // kube-apiserver accepts white space around source ranges (pkg/apis/core/validation).
                found.extend(of_network(field_path, text.trim()));
                return;
            }
            // There is one warning, however many items have the field.
            Rule::NoEffect(message) if found.is_empty() && !is_empty(value) => {
                Some(format!("{field_path}: {message}"))
            }
            Rule::NoEffect(_) => None,
        };

        if let Some(warning) = warning {
            found.push(warning);
        }
    });
    found
}

/// Whether a value is what Go clients send for an unset field.
fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Bool(true) => false,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}

/// Calls `visitor` with the path and value of each field at `path`.
fn visit(value: &Value, path: &str, field_path: &FieldPath, visitor: &mut dyn FnMut(&FieldPath, &Value)) {
    if path.is_empty() {
        visitor(field_path, value);
        return;
    }

    let (name, rest) = path.split_once('.').unwrap_or((path, ""));
    let (name, is_list) = name.strip_suffix("[]").map_or((name, false), |name| (name, true));
    let Some(value) = value.get(name) else { return };
    let field_path = field_path.child(name);

    if is_list {
        for (index, item) in value.as_array().into_iter().flatten().enumerate() {
            visit(item, rest, &field_path.index(index), visitor);
        }
    } else {
        visit(value, rest, &field_path, visitor);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use svcnet_api::registry;

    use super::*;

    fn warnings_of(version: &str, kind: &str, object: &Value) -> Vec<String> {
        let rows = rows(registry::by_kind(version, kind).unwrap(), &Subresource::None);
        rows.flat_map(|row| warnings(row, object)).collect()
    }

    fn flocker_volume(name: &str) -> Value {
        json!({"name": name, "flocker": {"datasetName": name}})
    }

    #[test]
    fn fields_without_effect_get_one_line_each() {
        let pod = json!({"spec": {"volumes": [flocker_volume("a"), flocker_volume("b")]}});
        assert_eq!(
            warnings_of("v1", "Pod", &pod),
            [format!("spec.volumes[0].flocker: {REMOVED_IN_1_25}")]
        );

        let lease = json!({"spec": {"strategy": "OldestEmulationVersion", "holderIdentity": "a"}});
        assert_eq!(
            warnings_of("coordination.k8s.io/v1", "Lease", &lease),
            [format!("spec.strategy: {NO_ELECTIONS}")]
        );
    }

    #[test]
    fn defaults_get_no_warning() {
        let node =
            json!({"spec": {"unschedulable": false, "taints": [], "externalID": "", "configSource": null}});
        assert!(warnings_of("v1", "Node", &node).is_empty());
    }
}
