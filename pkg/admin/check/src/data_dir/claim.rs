//! The data directory of a running process.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::Namespace;
use kube::Api;
use svcnet_files::identity::Marker;
use svcnet_files::if_found;
use svcnet_netlink::descriptors::register_for_reading;
use svcnet_runtime::backoff::Backoff;
use svcnet_runtime::{await_or_pending, ticks};
use tokio::io::unix::AsyncFd;
use tokio::task::spawn_blocking;

/// How often to look for a renamed or deleted directory. The kernel reports mounts at once.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// An open data directory. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Claim {
    path: PathBuf,
    dir: Arc<File>,
    is_recorded: bool,
}

impl Claim {
    /// Creates or opens a data directory, and marks and records it. Fails if it is missing.
    pub fn new(path: &Path) -> anyhow::Result<Self> {
        super::require_present(path)?;
        // This fails for a link whose target is missing, which may be on an absent disk.
        let dir = fs::create_dir_all(path)
            .and_then(|()| File::open(path))
            .with_context(|| format!("cannot use {} (--data-dir)", path.display()))?;

        // An agent also starts on a full or read-only disk.
        if let Err(error) = super::mark_and_record(path) {
            tracing::warn!("the next start may not notice a missing data directory: {error:#}");
        }

        Ok(Self {
            path: path.to_path_buf(),
            dir: Arc::new(dir),
            is_recorded: super::is_recorded(path),
        })
    }

    /// A path to the claimed directory, wherever it is now. It is valid while this value exists.
    pub fn pinned_path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.dir.as_raw_fd()).into()
    }

    /// Completes when the directory is no longer at its path. It never does without a record, because the next
    /// process would then start empty.
    pub async fn displaced(&self) {
        if !self.is_recorded {
            return std::future::pending().await;
        }

        // The table is always readable, and each change is a new edge for epoll.
        let mounts = File::open("/proc/self/mountinfo")
            .and_then(|table| register_for_reading(table.into()))
            .ok();
        let mut ticks = ticks::every(CHECK_INTERVAL);
        loop {
            let change = mounts.as_ref().map(AsyncFd::readable);
            tokio::select! {
                _ = ticks.tick() => {}
                Ok(mut change) = await_or_pending(change) => change.clear_ready(),
            }

            // A failing disk is still the right one, and the roles report its errors.
            let claim = self.clone();
            if let Ok(Ok(true)) = spawn_blocking(move || claim.is_displaced()).await {
                return;
            }
        }
    }

    fn is_displaced(&self) -> io::Result<bool> {
        let is_same = match if_found(fs::metadata(&self.path))? {
            // A disk that was unplugged may not answer for the claimed directory.
            Some(found) => self
                .dir
                .metadata()
                .is_ok_and(|own| own.dev() == found.dev() && own.ino() == found.ino()),
            None => false,
        };
        // A forced cleanup removes the record too.
        Ok(!is_same && super::is_recorded(&self.path))
    }

    /// Adds the cluster's identity to the marker, as soon as the API responds.
    pub async fn mark_cluster(self, client: kube::Client) {
        let namespaces: Api<Namespace> = Api::all(client);
        let mut delays = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
        let cluster = loop {
            match namespaces.get("kube-system").await {
                Ok(namespace) => break namespace.metadata.uid,
                // The roles report an unreachable API.
                Err(_) => tokio::time::sleep(delays.next_jittered_delay()).await,
            }
        };

        if let Ok(Err(error)) = spawn_blocking(move || self.add_to_marker(cluster.as_deref())).await {
            tracing::warn!(%error, "cannot write the cluster's identity to the data directory");
        }
    }

    fn add_to_marker(&self, cluster: Option<&str>) -> io::Result<()> {
        let dir = self.pinned_path();
        if Marker::read(&dir)?.is_some() {
            Marker::ensure(&dir, cluster)?;
        }
        Ok(())
    }
}
