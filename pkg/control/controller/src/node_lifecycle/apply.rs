//! Writes Ready conditions.

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::Api;
use kube::api::{DeleteParams, DynamicObject, ListParams};
use kube::core::{ApiResource, GroupVersionKind};
use serde_json::{Value, json};
use svcnet_model::metallb::{GROUP, VERSION};
use svcnet_model::read::condition::ConditionStatus;
use svcnet_model::types::{ObjectKey, Pod};
use svcnet_model::wellknown::{LABEL_L2_STATUS_NODE, NAMESPACE_METALLB, NAMESPACE_NODE_LEASE};
use svcnet_runtime::controller::Writer;
use svcnet_runtime::events::reference;

use super::liveness::Renewal;
use super::view::{ExpiringConditions, REASON_NEVER_UPDATED, REASON_NODE_NOT_READY, REASON_UNKNOWN};
use super::{Event, Plan};
use crate::pods::node_key;
use crate::requests::{condition, patch_status};
use crate::versioned_index::Version;

const REASON_READY: &str = "KubeletReady";

pub(super) async fn apply(plan: Plan, writer: &mut Writer<Event>) -> Result<(), kube::Error> {
    match plan {
        Plan::NodeUnknown {
            node,
            version,
            renewal,
            lease_status,
            conditions,
        } => {
            // The watch may lag behind, especially after the server was down.
            let leases: Api<Lease> = Api::namespaced(writer.client.clone(), NAMESPACE_NODE_LEASE);
            if let Some(lease) = leases.get_opt(&node).await?
                && Renewal::of(&lease).time != renewal.and_then(|renewal| renewal.time)
            {
                writer.stored(Event::Lease, lease);
                return Ok(());
            }

            patch_node(writer, &node, &version, &unknown_conditions(&conditions)).await?;
            tracing::warn!(node, reason = ?lease_status, "the node is not ready: its Lease has expired");

            delete_announcements(writer.client.clone(), &node).await;
            let object_ref = reference::<Node>(&node_key(&node), version.uid);
            let message = format!("Node {node} status is now: NodeNotReady");
            writer.recorder.normal(object_ref, REASON_NODE_NOT_READY, message);
        }
        Plan::NodeReady { node, version } => {
            let message = "the node's Lease is renewed again";
            let ready = condition("Ready", ConditionStatus::True, Some(REASON_READY), Some(message));
            patch_node(writer, &node, &version, &[ready]).await?;
            tracing::info!(node, "the node is up again");

            let object_ref = reference::<Node>(&node_key(&node), version.uid);
            let message = format!("Node {node} status is now: NodeReady");
            writer.recorder.normal(object_ref, "NodeReady", message);
        }
        Plan::PodNotReady {
            pod,
            version,
            is_restorable,
        } => {
            let condition = if is_restorable {
                let message = "the node is not responding";
                condition(
                    "Ready",
                    ConditionStatus::False,
                    Some(REASON_NODE_NOT_READY),
                    Some(message),
                )
            } else {
                // Kubernetes sets no reason. With one, a leader of an earlier release would restore the pod.
                json!({"type": "Ready", "status": "False", "lastTransitionTime": Time(Timestamp::now())})
            };

            let object_ref = reference::<Pod>(&pod, version.uid.as_str());
            writer
                .recorder
                .warning(object_ref, REASON_NODE_NOT_READY, "Node is not ready");
            patch_pod(writer, &pod, &version, condition).await?;
        }
        Plan::PodReady { pod, version } => {
            patch_pod(
                writer,
                &pod,
                &version,
                condition("Ready", ConditionStatus::True, None, None),
            )
            .await?;
        }
    }

    Ok(())
}

fn unknown_conditions(expiring: &ExpiringConditions) -> Vec<Value> {
    let unknown =
        |type_, reason, message| condition(type_, ConditionStatus::Unknown, Some(reason), Some(message));

    let mut conditions = Vec::new();
    for &type_ in &expiring.reported {
        conditions.push(unknown(
            type_,
            REASON_UNKNOWN,
            "Kubelet stopped posting node status.",
        ));
    }
    for &type_ in &expiring.missing {
        let mut added = unknown(type_, REASON_NEVER_UPDATED, "Kubelet never posted node status.");
        added["lastHeartbeatTime"] = json!(expiring.created.map(Time));
        conditions.push(added);
    }
    conditions
}

async fn patch_node(
    writer: &mut Writer<Event>,
    node: &str,
    version: &Version,
    conditions: &[Value],
) -> Result<(), kube::Error> {
    let nodes: Api<Node> = Api::all(writer.client.clone());
    // A delayed write, for example from a paused server, must not undo a later leader's decision.
    let patch = version.conditional(json!({"status": {"conditions": conditions}}));

    let stored = patch_status(&nodes, node, patch).await?;
    writer.stored(Event::Node, stored);
    Ok(())
}

async fn patch_pod(
    writer: &mut Writer<Event>,
    pod: &ObjectKey,
    version: &Version,
    condition: Value,
) -> Result<(), kube::Error> {
    let pods: Api<Pod> = Api::namespaced(writer.client.clone(), &pod.namespace);
    // The pod's runtime may just have written its own condition.
    let patch = version.conditional(json!({"status": {"conditions": [condition]}}));

    let stored = patch_status(&pods, &pod.name, patch).await?;
    writer.stored(Event::Pod, stored);
    Ok(())
}

/// Deletes the announcement statuses of a node that is down. The node recreates them when it recovers.
async fn delete_announcements(client: kube::Client, node: &str) {
    let kind = ApiResource::from_gvk_with_plural(
        &GroupVersionKind::gvk(GROUP, VERSION, "ServiceL2Status"),
        "servicel2statuses",
    );
    let statuses: Api<DynamicObject> = Api::namespaced_with(client, NAMESPACE_METALLB, &kind);
    let own = ListParams::default().labels(&format!("{LABEL_L2_STATUS_NODE}={node}"));

    // Only users read them, so a failure does not justify a retry.
    if let Err(error) = statuses.delete_collection(&DeleteParams::default(), &own).await {
        tracing::debug!(node, reason = %error, "cannot delete the ServiceL2Statuses of a node that is down");
    }
}
