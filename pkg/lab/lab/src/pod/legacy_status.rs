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
    let condition = |kind: &str, holds: bool, since: jiff::Timestamp| {
        let mut value = json!({
            "type": kind,
            "status": if holds { "True" } else { "False" },
            "lastTransitionTime": time(since),
        });
        if !holds {
            value["reason"] = json!("ContainersNotReady");
            value["message"] = json!(match &status.readiness {
                Readiness::NotListening(port) => format!("nothing listens on {port}"),
                _ => "containers with unready status: [main]".to_string(),
            });
        }
        value
    };
    let state = match &status.process {
        ProcessState::Running(since) => json!({"running": {"startedAt": time(*since)}}),
        ProcessState::Waiting { code } => json!({
            "waiting": {"reason": "CrashLoopBackOff", "message": format!("the process exited with status {code}")},
        }),
    };
    let mut patch = json!({"status": {
        "phase": "Running",
        "startTime": time(status.begun),
        "conditions": [
            condition("Initialized", true, status.begun),
            condition("Ready", ready, status.since),
            condition("ContainersReady", ready, status.since),
            condition("PodScheduled", true, status.begun),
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
    }});
    if let Some(ips) = spec.host_ips {
        patch["status"]["hostIP"] = json!(ips.primary());
        patch["status"]["hostIPs"] = ips.iter().map(|ip| json!({"ip": ip})).collect();
    }
    patch
}

/// The API's format, with a precision of one second.
fn time(at: jiff::Timestamp) -> String {
    at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}
