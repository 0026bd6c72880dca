//! Stops and removes the pods of svcnet's kubelet, while the agent is down.
//!
//! A runtime removes a sandbox only after a successful CNI DEL. So the plugin must be installed until the
//! last pod is gone, and is installed again if an earlier cleanup has removed it too early.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use svcnet_cni::conflist;
use svcnet_cni::cri::Runtime;
use svcnet_host_kubelet::cni_cache;
use svcnet_host_kubelet::container_runtime::{self, Pod};

use crate::host_record::HostRecord;
use crate::termination;

/// How many attempts in a row may remove no pod. A runtime needs a moment to load a new CNI configuration.
const STALLED_ATTEMPTS_MAX: u32 = 4;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The CNI files that the runtime needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plugin {
    /// Where to write the configuration; empty if it exists.
    conf_dirs: Vec<PathBuf>,
    /// Where to link the plugin to this program. An existing link may point to a deleted or older one.
    bin_dirs: Vec<PathBuf>,
    socket: PathBuf,
    data_dir: PathBuf,
}

impl Plugin {
    pub(crate) fn plan(record: &HostRecord, data_dir: PathBuf) -> Self {
        let is_configured = record
            .cni_conf_dirs
            .iter()
            .any(|dir| dir.join(conflist::FILE_NAME).exists());
        let conf_dirs = if is_configured {
            Vec::new()
        } else {
            existing_or_all(&record.cni_conf_dirs)
        };

        Self {
            conf_dirs,
            bin_dirs: existing_or_all(&record.cni_bin_dirs),
            socket: svcnet_cni::socket_path(record.run_dirs.first().unwrap_or(&data_dir)),
            data_dir,
        }
    }

    fn install(&self) -> anyhow::Result<()> {
        for dir in &self.bin_dirs {
            conflist::install_plugin(dir)?;
        }
        for dir in &self.conf_dirs {
            conflist::install_config(dir, &self.socket, &self.data_dir)?;
        }
        Ok(())
    }
}

fn existing_or_all(dirs: &BTreeSet<PathBuf>) -> Vec<PathBuf> {
    let existing: Vec<PathBuf> = dirs.iter().filter(|dir| dir.is_dir()).cloned().collect();
    if existing.is_empty() {
        dirs.iter().cloned().collect()
    } else {
        existing
    }
}

/// Removes the pods, and retries as long as that makes progress: on a small host, some of a hundred
/// concurrent calls time out.
pub(crate) async fn remove(runtime: &Runtime, pods: &[Pod], plugin: &Plugin) -> anyhow::Result<()> {
    // Continue if this fails, for example on a full disk: the plugin that is already installed may work.
    let installed = plugin.install();
    // The removal retries, and reports a runtime that keeps failing.
    _ = termination::terminate_remaining(runtime).await;

    let mut remaining = pods.to_vec();
    let mut stalled_attempts = 0;
    loop {
        let Err(error) = container_runtime::end(runtime, &remaining).await else {
            return Ok(());
        };

        let listed = container_runtime::pods(runtime)
            .await
            .context("list the pods of this host")?;
        if listed.is_empty() {
            return Ok(());
        }

        if listed.len() < remaining.len() {
            stalled_attempts = 0;
        } else {
            stalled_attempts += 1;
        }
        if stalled_attempts == STALLED_ATTEMPTS_MAX {
            // A failed installation of the plugin is the more likely cause.
            installed?;
            return Err(error);
        }

        // After a power failure, damaged cache files keep the runtime from calling the plugin. If they cannot
        // be removed, the next attempt reports the failure.
        _ = cni_cache::remove_damaged(Path::new(cni_cache::DIRECTORY));
        remaining = listed;
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
