//! Parses the messages in the statuses and Events of nodes, pods and workloads. Kubernetes has no fields for
//! their details.

/// Why a container is waiting.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitingReason {
    Starting,
    ImageNeverPull,
    /// Any other reason in `k8s.io/kubernetes/pkg/kubelet/images/types.go`.
    ImageError,
    CrashLoopBackOff,
    Other,
}

/// The reason of an Event.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum EventReason {
    /// A controller cannot create a pod.
    FailedCreate,
    /// Any other failure, such as one of a kubelet (`k8s.io/kubernetes/pkg/kubelet/events`).
    Failed,
    /// A probe has failed.
    Unhealthy,
    WaitForFirstConsumer,
    /// A claim waits for its provisioner.
    Provisioning,
    Other,
}

/// The message of the condition `PodScheduled`, from kube-scheduler (`FitError`) or from svcnet's scheduler.
pub(crate) struct SchedulingFailure<'a> {
    /// The first sentence. kube-scheduler adds what preemption would change.
    pub(crate) summary: &'a str,
    pub(crate) obstacle: Option<SchedulingObstacle>,
    pub(crate) concerns_claim: bool,
}

#[derive(Clone, Copy)]
pub(crate) enum SchedulingObstacle {
    Resources,
    Taint,
    Cordon,
    Affinity,
    PodAffinity,
    HostPort,
}

/// Why a registry or a container runtime does not deliver an image.
pub(crate) enum PullFailure {
    UnknownImage,
    UnknownOrPrivateImage,
    Other,
}

/// A kubelet's Event `Unhealthy`, as in `Readiness probe failed: …`.
pub(crate) struct ProbeFailure<'a> {
    pub(crate) probe: String,
    pub(crate) why: &'a str,
}

/// The API server's rejection of a pod, as a workload's controller reports it.
pub(crate) enum PodRejection<'a> {
    Quota(&'a str),
    MissingAccount { message: &'a str, name: &'a str },
    Other(&'a str),
}

/// The nodes that the condition `PodNetworkReady` reports as unreachable.
pub(crate) enum AffectedPeers<'a> {
    All,
    Only(Vec<&'a str>),
}

impl<'a> AffectedPeers<'a> {
    /// A message that mentions none of the `peers` applies to all nodes.
    pub(crate) fn parse(message: &str, peers: impl Iterator<Item = &'a str>) -> Self {
        let words: Vec<&str> = message
            .split(|c: char| !c.is_ascii_alphanumeric() && c != '-' && c != '.')
            .collect();

        let mentioned: Vec<&str> = peers.filter(|peer| words.contains(peer)).collect();
        if mentioned.is_empty() {
            Self::All
        } else {
            Self::Only(mentioned)
        }
    }

    pub(crate) fn contains(&self, node: &str) -> bool {
        match self {
            Self::All => true,
            Self::Only(peers) => peers.contains(&node),
        }
    }
}

impl<'a> SchedulingFailure<'a> {
    pub(crate) fn parse(message: &'a str) -> Self {
        const PHRASES: [(&str, SchedulingObstacle); 6] = [
            ("Insufficient", SchedulingObstacle::Resources),
            // Before taints and cordons: the scheduler has not checked the affinity on such nodes.
            ("pod affinity rules", SchedulingObstacle::PodAffinity),
            ("taint", SchedulingObstacle::Taint),
            ("unschedulable", SchedulingObstacle::Cordon),
            ("affinity/selector", SchedulingObstacle::Affinity),
            ("free ports", SchedulingObstacle::HostPort),
        ];

        let summary = message
            .split(". ")
            .next()
            .unwrap_or_default()
            .trim_end_matches('.');
        let found = PHRASES.into_iter().find(|(phrase, _)| summary.contains(phrase));
        Self {
            summary,
            obstacle: found.map(|(_, obstacle)| obstacle),
            concerns_claim: message.to_lowercase().contains("persistentvolumeclaim"),
        }
    }
}

impl PullFailure {
    pub(crate) fn parse(message: &str) -> Self {
        const UNKNOWN_IMAGE: [&str; 4] = [
            "not found",
            "does not exist",
            "manifest unknown",
            "invalid reference",
        ];

        if !UNKNOWN_IMAGE.iter().any(|phrase| message.contains(phrase)) {
            Self::Other
        } else if message.contains("authoriz") {
            Self::UnknownOrPrivateImage
        } else {
            Self::UnknownImage
        }
    }
}

impl WaitingReason {
    pub(crate) fn parse(reason: &str) -> Self {
        match reason {
            "ContainerCreating" | "PodInitializing" => Self::Starting,
            "CrashLoopBackOff" => Self::CrashLoopBackOff,
            "ErrImageNeverPull" => Self::ImageNeverPull,
            "RegistryUnavailable" => Self::ImageError,
            _ if reason.contains("Image") => Self::ImageError,
            _ => Self::Other,
        }
    }
}

impl EventReason {
    pub(crate) fn parse(reason: &str) -> Self {
        match reason {
            "FailedCreate" => Self::FailedCreate,
            "Unhealthy" => Self::Unhealthy,
            "WaitForFirstConsumer" => Self::WaitForFirstConsumer,
            "ExternalProvisioning" | "Provisioning" => Self::Provisioning,
            // The pod's condition has the scheduler's message.
            "FailedScheduling" => Self::Other,
            _ if reason.starts_with("Failed") => Self::Failed,
            _ => Self::Other,
        }
    }

    pub(crate) fn is_failure(self) -> bool {
        matches!(self, Self::FailedCreate | Self::Failed)
    }
}

impl<'a> ProbeFailure<'a> {
    pub(crate) fn parse(message: &'a str) -> Option<Self> {
        let (probe, rest) = message.split_once(" probe ")?;
        let (_, why) = rest.split_once(": ")?;
        Some(Self {
            probe: probe.to_lowercase(),
            why: why.lines().next().unwrap_or_default(),
        })
    }
}

impl<'a> PodRejection<'a> {
    pub(crate) fn parse(message: &'a str) -> Self {
        let why = message
            .split_once("is forbidden: ")
            .map_or(message, |(_, why)| why);
        if let Some(("ServiceAccount", name)) = missing_object(why) {
            Self::MissingAccount { message: why, name }
        } else if why.contains("quota") {
            Self::Quota(why)
        } else {
            Self::Other(why)
        }
    }
}

/// Whether a kubelet's Event has the container runtime's pull error.
pub(crate) fn is_pull_failure(message: &str) -> bool {
    message.starts_with("Failed to pull image")
}

/// The last part of a container runtime's pull error. Each of the earlier parts repeats the image.
pub fn pull_error(full_message: &str) -> &str {
    let cause = full_message.rsplit_once("\": ").map_or("", |(_, cause)| cause);
    if cause.ends_with(": not found") {
        return "not found";
    }
    cause.split(": server message").next().unwrap_or(cause)
}

/// The last part of a container runtime's error for a container that does not start.
pub(crate) fn start_error(full_message: &str) -> &str {
    let parts = ["unable to start container process: ", " desc = "];
    let cause = parts
        .into_iter()
        .find_map(|part| full_message.split_once(part))
        .map_or(full_message, |(_, cause)| cause);
    cause.trim_end_matches(": unknown").trim_end()
}

/// The object that a kubelet's message reports as missing, as in `configmap "web" not found`.
pub(crate) fn missing_object(message: &str) -> Option<(&'static str, &str)> {
    let kinds = [
        ("configmap", "ConfigMap"),
        ("secret", "Secret"),
        ("persistentvolumeclaim", "PersistentVolumeClaim"),
        ("serviceaccount", "ServiceAccount"),
    ];

    kinds.into_iter().find_map(|(word, kind)| {
        let (_, quoted) = message.split_once(&format!("{word} \""))?;
        let (name, rest) = quoted.split_once('"')?;
        if rest.starts_with(" not found") {
            Some((kind, name))
        } else {
            None
        }
    })
}
