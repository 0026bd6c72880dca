//! Deprecated public items that describe the status of a process pod. svcnet itself does not use them.

#![expect(deprecated, reason = "the items refer to each other")]

use serde_json::{Value, json};

use super::object::image;
use super::spec::PodSpec;

#[derive(Debug, Clone, PartialEq, Eq)]
#[deprecated(note = "the pod worker of svcnet_lab_kubelet reports the status")]
pub struct Status {
    pub readiness: Readiness,
    /// Time of the last change of `readiness`.
    pub since: jiff::Timestamp,
    pub process: ProcessState,
    pub restarts: u32,
    /// Start time of the pod.
    pub begun: jiff::Timestamp,
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[deprecated(note = "the pod worker of svcnet_lab_kubelet reports the status")]
pub enum Readiness {
    Ready,
    /// The port without a listener.
    NotListening(String),
    NotRunning,
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[deprecated(note = "the pod worker of svcnet_lab_kubelet reports the status")]
pub enum ProcessState {
    Running(jiff::Timestamp),
    /// Exited, and waits for its next start.
    Waiting {
        /// The exit code, or 128 plus the signal.
        code: i32,
    },
}

/// A merge patch for the status subresource. The CNI daemon sets the addresses.
#[deprecated(note = "the pod worker of svcnet_lab_kubelet reports the status")]
pub fn status_patch(spec: &PodSpec, status: &Status) -> Value {
    let ready = status.readiness == Readiness::Ready;

    let state = match &status.process {
        ProcessState::Running(since) => json!({"running": {"startedAt": time(*since)}}),
        ProcessState::Waiting { code } => json!({
            "waiting": {
                "reason": "CrashLoopBackOff",
                "message": format!("the process exited with status {code}"),
            },
        }),
    };

    let mut fields = json!({
        "phase": "Running",
        "startTime": time(status.begun),
        "conditions": [
            condition("Initialized", &Readiness::Ready, status.begun),
            condition("Ready", &status.readiness, status.since),
            condition("ContainersReady", &status.readiness, status.since),
            condition("PodScheduled", &Readiness::Ready, status.begun),
        ],
        "containerStatuses": [{
            "name": "main",
            "image": image(spec),
            "imageID": "",
            "ready": ready,
            "started": matches!(status.process, ProcessState::Running(_)),
            "restartCount": status.restarts,
            "state": state,
        }],
    });
    if let Some(ips) = spec.host_ips
        && let Some(fields) = fields.as_object_mut()
    {
        fields.insert("hostIP".to_string(), json!(ips.primary()));
        fields.insert(
            "hostIPs".to_string(),
            ips.iter().map(|ip| json!({"ip": ip})).collect(),
        );
    }

    json!({"status": fields})
}

fn condition(kind: &str, readiness: &Readiness, since: jiff::Timestamp) -> Value {
    let message = match readiness {
        Readiness::Ready => return json!({"type": kind, "status": "True", "lastTransitionTime": time(since)}),
        Readiness::NotListening(port) => format!("nothing listens on {port}"),
        Readiness::NotRunning => "containers with unready status: [main]".to_string(),
    };

    json!({
        "type": kind,
        "status": "False",
        "lastTransitionTime": time(since),
        "reason": "ContainersNotReady",
        "message": message,
    })
}

/// The API's format, with a precision of one second.
fn time(at: jiff::Timestamp) -> String {
    at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}
