//! Records what a supervisor created, for the next one to clean up: `RUN-DIR/pods/NETNS.json`.
//!
//! The record is written as soon as the network namespace exists and removed last, so it names everything
//! that a killed supervisor left behind.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::json;
use svcnet_lab_kubelet::cni::Attachment;

use super::output::PodLogs;
use crate::process::ProcessId;
use crate::state::{self, StateError};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// The pod has no address yet, or its program is not listening yet.
    Starting,
    /// The pod is ready, and the API server knows it.
    Ready,
    /// The pod was ready before.
    NotReady,
    /// The program exited and is waiting for its restart.
    Waiting,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CleanupRecord {
    pub supervisor: ProcessId,
    pub netns: String,
    pub pod: String,
    /// Kubernetes namespace of the pod.
    pub namespace: String,
    /// Set once the Pod object exists.
    pub uid: Option<String>,
    /// The pod's id for the CNI plugin.
    pub container_id: String,
    pub address: Option<IpAddr>,
    pub stage: Stage,
}

impl CleanupRecord {
    fn path(run_dir: &Path, netns: &str) -> PathBuf {
        run_dir.join("pods").join(format!("{netns}.json"))
    }

    pub fn read(run_dir: &Path, netns: &str) -> Result<Option<Self>, StateError> {
        state::read(&Self::path(run_dir, netns))
    }

    /// The readable records of all pods.
    pub(super) fn all(run_dir: &Path) -> Vec<Self> {
        let Ok(entries) = std::fs::read_dir(run_dir.join("pods")) else {
            return Vec::new();
        };

        entries
            .flatten()
            .map(|entry| entry.path())
            .filter(|path| path.extension().is_some_and(|extension| extension == "json"))
            .filter_map(|path| state::read(&path).ok()?)
            .collect()
    }

    pub fn write(&self, run_dir: &Path) -> Result<(), StateError> {
        let path = Self::path(run_dir, &self.netns);
        let dir = run_dir.join("pods");
        std::fs::create_dir_all(&dir).map_err(state::failed("create", dir))?;
        state::write(&path, self)
    }

    /// The pod's network attachment, for the CNI plugin.
    pub(crate) fn attachment(&self) -> Attachment {
        Attachment {
            netns: self.netns.clone(),
            container_id: self.container_id.clone(),
            namespace: self.namespace.clone(),
            pod: self.pod.clone(),
            uid: self.uid.clone().unwrap_or_default(),
            runtime_config: json!({}),
        }
    }

    /// Removes the file and the pod's logs, and the directory if it becomes empty.
    pub fn remove(&self, run_dir: &Path) {
        if let Ok(logs) = PodLogs::new(run_dir, self.uid.as_deref().unwrap_or_default()) {
            logs.remove();
        }
        _ = std::fs::remove_file(Self::path(run_dir, &self.netns));
        _ = std::fs::remove_dir(run_dir.join("pods"));
    }
}
