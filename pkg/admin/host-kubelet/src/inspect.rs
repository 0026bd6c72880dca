//! Reads the state of the kubelet and its runtime for `svcnet status`. All calls block, and need neither the
//! agent nor the API.

use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use svcnet_check::services::Unit;

use crate::containerd::{DEFAULT_REGISTRIES_FILE, SOCKET, STATE_DIR};
use crate::eviction::{self, Limit};
use crate::launch::DEFAULT_SETTINGS_FILE;
pub use crate::probe::Probe;
use crate::program::Program;
use crate::{Files, ROOT_DIR, fallback, findings, kubelet_check, probe, supply};

#[derive(Debug, Clone)]
pub struct NodeRuntime {
    files: Files,
    kubelet: Program,
    containerd: Program,
}

/// A settings file that is ignored, entirely or in part.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SettingsError {
    pub unit: Unit,
    pub file: PathBuf,
    pub reason: String,
    /// Whether the last working settings are in effect instead.
    pub has_fallback: bool,
}

/// A limit below which the kubelet evicts pods.
#[derive(Debug, Clone, PartialEq)]
pub struct Threshold {
    pub resource: Resource,
    /// A directory on the file system; `None` for memory.
    pub path: Option<PathBuf>,
    limit: Limit,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Resource {
    Memory,
    DiskBytes,
    DiskInodes,
}

impl Threshold {
    /// The bytes or inodes that must stay free.
    pub fn free_min(&self, capacity: u64) -> u64 {
        self.limit.of(capacity)
    }
}

impl NodeRuntime {
    /// Returns `None` if svcnet has configured neither a kubelet nor containerd in this data directory.
    pub fn find(data_dir: &Path, run_dir: &Path) -> Option<Self> {
        let kubelet = Program::new(Unit::Kubelet, data_dir, run_dir);
        let containerd = Program::new(Unit::Containerd, data_dir, Path::new(STATE_DIR));
        let is_configured = kubelet.configuration_path().exists() || containerd.configuration_path().exists();
        is_configured.then(|| Self {
            files: Files::below(data_dir),
            kubelet,
            containerd,
        })
    }

    /// Skips the files that the caller may not read.
    pub fn settings_errors(&self) -> Vec<SettingsError> {
        let mut errors = Vec::from_iter(settings_error(&self.kubelet, DEFAULT_SETTINGS_FILE));
        if self.runtime_socket() == Path::new(SOCKET) && self.containerd.configuration_path().exists() {
            errors.extend(settings_error(&self.containerd, DEFAULT_REGISTRIES_FILE));
        }
        errors
    }

    pub fn probe_kubelet(&self, timeout: Duration) -> Probe {
        probe::kubelet(&self.files, timeout)
    }

    pub fn probe_runtime(&self, timeout: Duration) -> Probe {
        probe::runtime(&self.runtime_socket(), timeout)
    }

    pub fn runtime_socket(&self) -> PathBuf {
        self.files.runtime_socket().unwrap_or_else(|| SOCKET.into())
    }

    /// The hard and soft thresholds with which the kubelet last started.
    pub fn thresholds(&self) -> Vec<Threshold> {
        let Some(configuration) = self.files.configuration() else {
            return Vec::new();
        };

        let hard = eviction::hard(&configuration, &eviction::KUBERNETES_DEFAULTS);
        let soft = eviction::entries(&configuration["evictionSoft"]);
        hard.into_iter()
            .chain(soft)
            .filter_map(|(signal, limit)| self.threshold(signal, limit))
            .collect()
    }

    fn threshold(&self, signal: &str, limit: &str) -> Option<Threshold> {
        let (resource, path) = match signal {
            "memory.available" => (Resource::Memory, None),
            "nodefs.available" => (Resource::DiskBytes, Some(ROOT_DIR.into())),
            "nodefs.inodesFree" => (Resource::DiskInodes, Some(ROOT_DIR.into())),
            "imagefs.available" => (Resource::DiskBytes, Some(self.image_dir()?)),
            "imagefs.inodesFree" => (Resource::DiskInodes, Some(self.image_dir()?)),
            _ => return None,
        };
        Some(Threshold {
            resource,
            path,
            limit: Limit::parse(limit).filter(|limit| *limit != Limit::Disabled)?,
        })
    }

    fn image_dir(&self) -> Option<PathBuf> {
        supply::image_dir(&self.containerd.data_dir, &self.runtime_socket())
    }
}

fn settings_error(program: &Program, default_file: &str) -> Option<SettingsError> {
    let file = program
        .last_start()
        .map_or_else(|| default_file.into(), |start| start.settings_file);
    if File::open(&file).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied) {
        return None;
    }

    let selection = fallback::select(program, &file);
    let has_fallback = selection.error.is_some() && selection.settings.is_some();
    let reason = match (selection.error, &selection.settings) {
        (Some(error), _) => error,
        (None, Some(settings)) if program.unit == Unit::Kubelet => findings::join(
            &kubelet_check::unknown_fields(&fallback::kubelet_fields(settings)),
        ),
        (None, _) => return None,
    };
    (!reason.is_empty()).then_some(SettingsError {
        unit: program.unit,
        file,
        reason,
        has_fallback,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn thresholds_are_those_of_the_last_start() {
        let dir = tempfile::tempdir().unwrap();
        assert!(NodeRuntime::find(dir.path(), dir.path()).is_none());

        let configuration = json!({
            "evictionHard": {"memory.available": "1Ki", "nodefs.inodesFree": "100%"},
            "evictionSoft": {"nodefs.available": "7.5%"},
        });
        Files::below(dir.path())
            .write(&configuration, &json!({}), b"")
            .unwrap();

        let thresholds = NodeRuntime::find(dir.path(), dir.path()).unwrap().thresholds();
        let found: Vec<_> = thresholds
            .iter()
            .map(|found| (found.resource, found.free_min(2000)))
            .collect();
        assert_eq!(found, [(Resource::Memory, 1024), (Resource::DiskBytes, 150)]);
    }
}
