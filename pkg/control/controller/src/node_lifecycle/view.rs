//! Nodes and pods, reduced to their Ready conditions and the owners of those.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use svcnet_model::read::condition::ConditionStatus;
use svcnet_model::read::{node, pod};
use svcnet_model::types::Pod;
use svcnet_runtime::SharedKey;

use crate::pods::{Reporter, is_started_elsewhere, node_of};

/// Reason of the Ready condition of a pod that this controller will mark as ready again.
pub(super) const REASON_NODE_NOT_READY: &str = "NodeNotReady";
/// Reason of the conditions of a node whose heartbeats have stopped.
pub(super) const REASON_UNKNOWN: &str = "NodeStatusUnknown";
/// Reason of a condition that a node has never reported.
pub(super) const REASON_NEVER_UPDATED: &str = "NodeStatusNeverUpdated";
/// The conditions that a kubelet owns. An agent owns only the first.
const CONDITIONS: [&str; 4] = ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"];

/// The state of a Ready condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Readiness {
    Ready,
    NotReady,
    /// Not ready, set by this controller.
    Revoked,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NodeState {
    pub(super) reporter: Reporter,
    pub(super) ready: Readiness,
    /// `lastHeartbeatTime` of the Ready condition. It is from the node's clock, so only its changes count.
    heartbeat: Option<Timestamp>,
    pub(super) expiring: ExpiringConditions,
}

/// The types of the conditions that become `Unknown` when a node's heartbeats stop.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ExpiringConditions {
    pub(super) reported: Vec<&'static str>,
    pub(super) missing: Vec<&'static str>,
    /// The Node's creation, which counts as the last heartbeat of a missing condition.
    pub(super) created: Option<Timestamp>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PodState {
    pub(super) node: SharedKey,
    pub(super) ready: Readiness,
    is_started_elsewhere: bool,
}

impl NodeState {
    pub(super) fn of(node: &Node) -> Self {
        let reporter = Reporter::of(node);
        let condition = node::ready(node);
        let reason = condition.and_then(|condition| condition.reason.as_deref());
        let is_own_reason = matches!(reason, Some(REASON_UNKNOWN | REASON_NEVER_UPDATED));
        let ready = match node::readiness(node) {
            Some(ConditionStatus::True) => Readiness::Ready,
            Some(ConditionStatus::Unknown) if is_own_reason || reporter != Reporter::Agent => {
                Readiness::Revoked
            }
            _ => Readiness::NotReady,
        };

        Self {
            reporter,
            ready,
            heartbeat: condition.and_then(|condition| Some(condition.last_heartbeat_time.as_ref()?.0)),
            expiring: ExpiringConditions::of(node, reporter),
        }
    }

    /// Whether a kubelet has posted the status since `old`. An agent's only heartbeat is its Lease.
    pub(super) fn has_heartbeat_since(&self, old: &Self) -> bool {
        self.reporter != Reporter::Agent
            && self.ready != Readiness::Revoked
            && (self.heartbeat != old.heartbeat || self.reporter != old.reporter)
    }
}

impl ExpiringConditions {
    fn of(node: &Node, reporter: Reporter) -> Self {
        let mut expiring = Self {
            created: node.metadata.creation_timestamp.as_ref().map(|time| time.0),
            ..Self::default()
        };

        for type_ in CONDITIONS {
            let is_pressure = type_ != "Ready";
            match node::condition(node, type_) {
                // An agent, which may also claim a Node without a reporter, would never reset these.
                _ if is_pressure && reporter == Reporter::Agent => {}
                None if is_pressure && reporter == Reporter::Nobody => {}
                None => expiring.missing.push(type_),
                Some(condition) if is_pressure && ConditionStatus::Unknown.matches(&condition.status) => {}
                Some(_) => expiring.reported.push(type_),
            }
        }
        expiring
    }
}

impl PodState {
    pub(super) fn of(pod: &Pod) -> Option<Self> {
        let ready = match pod::ready(pod) {
            Some(condition) if ConditionStatus::True.matches(&condition.status) => Readiness::Ready,
            Some(condition) if condition.reason.as_deref() == Some(REASON_NODE_NOT_READY) => {
                Readiness::Revoked
            }
            _ => Readiness::NotReady,
        };

        Some(Self {
            node: node_of(pod)?,
            ready,
            is_started_elsewhere: is_started_elsewhere(pod),
        })
    }

    /// Whether this controller makes the pod ready again when its node returns, because no kubelet does.
    pub(super) fn is_restorable(&self, reporter: Reporter) -> bool {
        reporter == Reporter::Agent || self.is_started_elsewhere
    }
}
