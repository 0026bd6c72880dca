//! Writes the Node.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    DaemonEndpoint, Node, NodeAddress, NodeCondition, NodeDaemonEndpoints, NodeSpec, NodeStatus,
    NodeSystemInfo,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kube::Api;
use kube::api::{Patch, PatchParams, PostParams};
use serde::Serialize;
use serde_json::{Value, json};
use svcnet_model::read::node;
use svcnet_model::wellknown::{
    ANNOTATION_HOST_PORTS, ANNOTATION_KUBELET_CERTIFICATE, ANNOTATION_POD_NETWORKS,
};

use crate::desired::DesiredNode;
use crate::plan::Operation;

/// The port on which an agent that runs pods serves the kubelet API.
const KUBELET_PORT: i32 = 10250;
/// The pod capacity: a /24 without its network, gateway and broadcast addresses.
const PODS_MAX: u32 = 253;

/// Applies one operation and returns the Node as the server stored it.
pub(crate) async fn apply(
    nodes: &Api<Node>,
    desired: &DesiredNode,
    observed: Option<&Node>,
    op: Operation,
    now: Timestamp,
) -> Result<Node, kube::Error> {
    let name = &desired.name;
    let params = PatchParams::default();

    let metadata = match op {
        Operation::Register => {
            let node = nodes
                .create(&PostParams::default(), &object(desired, now))
                .await?;
            // Upstream API servers ignore the status of a new object.
            if node::ready(&node).is_some() {
                return Ok(node);
            }

            let patch = Patch::Strategic(json!({"status": status(desired, now)}));
            return nodes.patch_status(name, &params, &patch).await;
        }
        Operation::Status(_) => {
            let patch = Patch::Strategic(status_patch(desired, observed, now));
            return nodes.patch_status(name, &params, &patch).await;
        }
        Operation::Label(labels) => json!({"labels": labels}),
        Operation::HostPorts(ports) => json!({"annotations": {ANNOTATION_HOST_PORTS: ports}}),
        Operation::KubeletCertificate(hash) => json!({"annotations": {ANNOTATION_KUBELET_CERTIFICATE: hash}}),
    };

    let patch = Patch::Merge(json!({"metadata": metadata}));
    nodes.patch(name, &params, &patch).await
}

/// A status as a strategic merge patch.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct StatusPatch {
    /// The addresses, followed by a directive.
    addresses: Vec<Value>,
    /// `None` removes the endpoints.
    daemon_endpoints: Option<NodeDaemonEndpoints>,
    #[serde(flatten)]
    other_fields: Value,
}

/// The patch that replaces the status of an existing Node.
fn status_patch(desired: &DesiredNode, observed: Option<&Node>, now: Timestamp) -> Value {
    let mut status = status(desired, now);
    let daemon_endpoints = status.daemon_endpoints.take();

    let previous = observed.and_then(node::ready);
    for condition in status.conditions.iter_mut().flatten() {
        if previous.is_some_and(|previous| previous.status == condition.status) {
            // The merge keeps the stored time.
            condition.last_transition_time = None;
        }
    }

    let mut addresses = Vec::new();
    for address in status.addresses.take().unwrap_or_default() {
        addresses.push(json!(address));
    }
    // Without this directive, a strategic merge keeps old addresses.
    addresses.push(json!({"$patch": "replace"}));

    let patch = StatusPatch {
        addresses,
        daemon_endpoints,
        other_fields: json!(status),
    };
    json!({"status": patch})
}

/// The Node as it is registered.
pub(crate) fn object(desired: &DesiredNode, now: Timestamp) -> Node {
    let networks: Vec<String> = desired.pod_networks.iter().map(ToString::to_string).collect();
    let annotations = if networks.is_empty() {
        None
    } else {
        Some([(ANNOTATION_POD_NETWORKS.to_string(), networks.join(","))].into())
    };

    Node {
        metadata: ObjectMeta {
            name: Some(desired.name.clone()),
            labels: Some(desired.labels.clone()),
            annotations,
            ..ObjectMeta::default()
        },
        spec: (!desired.taints.is_empty()).then(|| NodeSpec {
            taints: Some(desired.taints.clone()),
            ..NodeSpec::default()
        }),
        status: Some(status(desired, now)),
    }
}

/// The fields of the status that this role owns.
pub(crate) fn status(desired: &DesiredNode, now: Timestamp) -> NodeStatus {
    let machine = &desired.machine;
    let addresses = desired.addresses.iter().map(|(type_, address)| NodeAddress {
        type_: type_.as_str().to_string(),
        address: address.clone(),
    });
    let capacity: BTreeMap<String, Quantity> = [
        ("cpu", machine.cpus.to_string()),
        ("memory", format!("{}Ki", machine.memory_kib)),
        ("pods", PODS_MAX.to_string()),
    ]
    .into_iter()
    .map(|(resource, amount)| (resource.to_string(), Quantity(amount)))
    .collect();

    let (ready, reason, message) = match &desired.fault {
        None => ("True", "KubeletReady", "svcnet agent is posting ready status"),
        Some(fault) => ("False", "PodNetworkNotReady", fault.as_str()),
    };

    let daemon_endpoints = if machine.runs_pods {
        Some(NodeDaemonEndpoints {
            kubelet_endpoint: Some(DaemonEndpoint { port: KUBELET_PORT }),
        })
    } else {
        None
    };

    NodeStatus {
        capacity: Some(capacity.clone()),
        allocatable: Some(capacity),
        addresses: Some(addresses.collect()),
        daemon_endpoints,
        conditions: Some(vec![NodeCondition {
            type_: "Ready".to_string(),
            status: ready.to_string(),
            reason: Some(reason.to_string()),
            message: Some(message.to_string()),
            last_heartbeat_time: Some(Time(now)),
            last_transition_time: Some(Time(now)),
        }]),
        node_info: Some(NodeSystemInfo {
            architecture: machine.architecture.clone(),
            boot_id: machine.boot_id.clone(),
            kernel_version: machine.kernel_version.clone(),
            kubelet_version: machine.kubelet_version().to_string(),
            machine_id: machine.machine_id.clone(),
            system_uuid: machine.machine_id.clone(),
            operating_system: "linux".to_string(),
            os_image: machine.os_image.clone(),
            container_runtime_version: concat!("svcnet://", env!("CARGO_PKG_VERSION")).to_string(),
            ..NodeSystemInfo::default()
        }),
        ..NodeStatus::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::desired::{Machine, desired};

    #[test]
    fn only_a_change_of_readiness_is_a_transition() {
        const TRANSITION: &str = "/status/conditions/0/lastTransitionTime";

        let mut node = desired("n1", &["172.30.0.11".parse().unwrap()], &Machine::default());
        let observed = object(&node, Timestamp::UNIX_EPOCH);
        let now = Timestamp::from_second(60).unwrap();

        node.machine.kernel_version = "6.12".to_string();
        assert_eq!(
            status_patch(&node, Some(&observed), now).pointer(TRANSITION),
            None
        );

        node.fault = Some("no bridge".to_string());
        let patch = status_patch(&node, Some(&observed), now);
        assert_eq!(patch.pointer(TRANSITION).unwrap(), "1970-01-01T00:01:00Z");
    }

    #[test]
    fn the_runtime_has_the_version_of_svcnet() {
        let node = desired("n1", &["172.30.0.11".parse().unwrap()], &Machine::default());
        let patch = status_patch(&node, None, Timestamp::UNIX_EPOCH);

        let expected = format!("svcnet://{}", env!("CARGO_PKG_VERSION"));
        assert_eq!(patch["status"]["nodeInfo"]["containerRuntimeVersion"], expected);
    }

    /// A patch replaces these lists as a whole. They belong to the attach/detach controller and the kubelet.
    #[test]
    fn the_status_patch_leaves_the_lists_of_volumes() {
        let node = desired("n1", &["172.30.0.11".parse().unwrap()], &Machine::default());
        let patch = status_patch(&node, None, Timestamp::UNIX_EPOCH);

        for field in ["$patch", "volumesAttached", "volumesInUse"] {
            assert_eq!(patch["status"].get(field), None, "{field}");
        }
    }
}
