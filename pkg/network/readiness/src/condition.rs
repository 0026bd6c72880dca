//! The Node's condition `PodNetworkReady`. On nodes with a kubelet, the condition Ready belongs to the
//! kubelet. Elsewhere, the agent's Ready follows this condition.

use svcnet_model::wellknown::REASON_PEERS_SILENT;
use svcnet_runtime::NodeCondition;

use crate::verdict::NodeReadiness;

/// The reason of the condition when this host prevents the node from reaching others.
pub const REASON_NODES_UNREACHABLE: &str = "NodesUnreachable";

/// The reason of the condition when another node registered this node's address first.
pub const REASON_ADDRESS_TAKEN: &str = "AddressTaken";

/// Builds the condition. `note` is a problem that does not make the node unready.
pub(crate) fn condition(verdict: &NodeReadiness, note: Option<&str>) -> NodeCondition {
    let (status, reason, message) = match verdict {
        NodeReadiness::Ready => (
            "True",
            "PacketsPass",
            note.unwrap_or("probes from the pod network succeed"),
        ),
        NodeReadiness::ServicesUnreachable(message) => ("False", "Obstructed", message.as_str()),
        NodeReadiness::NodesUnreachable(message) => ("False", REASON_NODES_UNREACHABLE, message.as_str()),
        NodeReadiness::PeersSilent(message) => ("False", REASON_PEERS_SILENT, message.as_str()),
        NodeReadiness::AddressTaken(message) => ("False", REASON_ADDRESS_TAKEN, message.as_str()),
    };

    NodeCondition {
        status: status.to_string(),
        reason: reason.to_string(),
        message: message.to_string(),
    }
}
