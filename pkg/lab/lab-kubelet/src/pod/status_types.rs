//! The fields of the status that a kubelet writes.

use std::net::IpAddr;

use serde::Serialize;

/// The order in which a kubelet lists conditions.
pub(super) const CONDITION_ORDER: [ConditionType; 5] = [
    ConditionType::PodReadyToStartContainers,
    ConditionType::Initialized,
    ConditionType::Ready,
    ConditionType::ContainersReady,
    ConditionType::PodScheduled,
];

/// Serializes as the `status` of a strategic merge patch, in which `null` clears a field.
#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PodStatus {
    pub(super) phase: PodPhase,
    pub(super) start_time: String,
    pub(super) conditions: Vec<PodCondition>,
    pub(super) container_statuses: Vec<ContainerStatus>,
    /// `None` leaves the node's addresses in the object unchanged.
    #[serde(flatten)]
    pub(super) host: Option<HostAddresses>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) init_container_statuses: Vec<ContainerStatus>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) ephemeral_container_statuses: Vec<ContainerStatus>,
    #[serde(rename = "podIP", skip_serializing_if = "Option::is_none")]
    pub(super) pod_ip: Option<IpAddr>,
    #[serde(rename = "podIPs", skip_serializing_if = "Vec::is_empty")]
    pub(super) pod_ips: Vec<IpEntry>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) reason: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) message: Option<&'static str>,
}

#[derive(Debug, PartialEq, Serialize)]
pub(super) struct HostAddresses {
    #[serde(rename = "hostIP")]
    pub(super) primary: Option<IpAddr>,
    #[serde(rename = "hostIPs")]
    pub(super) all: Vec<IpEntry>,
}

#[derive(Debug, PartialEq, Serialize)]
pub(super) struct IpEntry {
    pub(super) ip: IpAddr,
}

#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PodCondition {
    #[serde(rename = "type")]
    pub(super) type_: ConditionType,
    pub(super) status: &'static str,
    pub(super) reason: Option<ConditionReason>,
    pub(super) message: Option<String>,
    /// Always `null`, as with a kubelet.
    pub(super) last_probe_time: Option<String>,
    pub(super) last_transition_time: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(super) enum ConditionType {
    PodReadyToStartContainers,
    Initialized,
    Ready,
    ContainersReady,
    PodScheduled,
}

impl ConditionType {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::PodReadyToStartContainers => "PodReadyToStartContainers",
            Self::Initialized => "Initialized",
            Self::Ready => "Ready",
            Self::ContainersReady => "ContainersReady",
            Self::PodScheduled => "PodScheduled",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(super) enum ConditionReason {
    ContainersNotInitialized,
    ContainersNotReady,
    ReadinessGatesNotReady,
    PodCompleted,
    PodFailed,
}

#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ContainerStatus {
    pub(super) name: String,
    pub(super) image: String,
    #[serde(rename = "imageID")]
    pub(super) image_id: String,
    pub(super) ready: bool,
    pub(super) started: bool,
    pub(super) restart_count: u32,
    pub(super) state: CurrentState,
    pub(super) last_state: LastState,
    #[serde(rename = "containerID", skip_serializing_if = "String::is_empty")]
    pub(super) container_id: String,
}

#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum CurrentState {
    Waiting {
        reason: WaitingReason,
        #[serde(skip_serializing_if = "Option::is_none")]
        message: Option<String>,
    },
    Running {
        #[serde(rename = "startedAt")]
        started_at: String,
    },
    Terminated(Terminated),
}

#[derive(Debug, PartialEq, Serialize)]
pub(super) enum WaitingReason {
    ContainerCreating,
    PodInitializing,
    CrashLoopBackOff,
    /// The reason of a [`super::state::StartRejection`].
    #[serde(untagged)]
    Rejected(String),
}

#[derive(Debug, PartialEq, Serialize)]
pub(super) struct LastState {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) terminated: Option<Terminated>,
}

#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Terminated {
    pub(super) exit_code: i32,
    pub(super) reason: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) message: String,
    pub(super) started_at: String,
    pub(super) finished_at: String,
    #[serde(rename = "containerID", skip_serializing_if = "String::is_empty")]
    pub(super) container_id: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(super) enum PodPhase {
    Pending,
    Running,
    Succeeded,
    Failed,
}
