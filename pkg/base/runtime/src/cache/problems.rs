//! Logs the problems of a cache once for all its files, and reports them to `svcnet status`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use svcnet_sync::Mutex;

use crate::Health;
use crate::feature::{Feature, Problem, ProblemId};

/// The component in `/status`.
const COMPONENT: &str = "cache";

#[derive(Debug)]
pub(super) struct Problems {
    health: Option<Health>,
    node: String,
    files: Mutex<Files>,
}

#[derive(Debug, Default)]
struct Files {
    /// The error of each file that cannot be written.
    failing: BTreeMap<PathBuf, String>,
    /// Files that are unusable while the server is down.
    awaited: BTreeSet<PathBuf>,
}

impl Problems {
    pub(super) fn new(health: Option<Health>, node: &str) -> Self {
        Self {
            health,
            node: node.to_string(),
            files: Mutex::default(),
        }
    }

    pub(super) fn write_failed(&self, path: &Path, error: &io::Error) {
        let mut files = self.files.lock();
        if files.failing.is_empty() {
            tracing::warn!(
                path = %path.display(),
                %error,
                "cannot store the last known objects, retrying; until then, a restart needs the API server"
            );
        }

        files.failing.insert(path.into(), error.to_string());
        self.publish(&files);
    }

    pub(super) fn written(&self, path: &Path) {
        let mut files = self.files.lock();
        if files.failing.remove(path).is_none() {
            return;
        }

        if files.failing.is_empty() {
            tracing::info!("the last known objects are stored again");
        }
        self.publish(&files);
    }

    pub(super) fn set_awaited(&self, path: &Path, is_awaited: bool) {
        let mut files = self.files.lock();
        if is_awaited && files.awaited.is_empty() {
            tracing::warn!(
                path = %path.display(),
                "the API server is down, and the cache lacks objects: the roles that need them wait for the \
                 server, and leave the kernel's state unchanged"
            );
        }

        let has_changed = if is_awaited {
            files.awaited.insert(path.into())
        } else {
            files.awaited.remove(path)
        };
        if has_changed {
            self.publish(&files);
        }
    }

    /// Call when a file is no longer needed.
    pub(super) fn forget(&self, path: &Path) {
        let mut files = self.files.lock();
        let was_failing = files.failing.remove(path).is_some();
        let was_awaited = files.awaited.remove(path);
        if was_failing || was_awaited {
            self.publish(&files);
        }
    }

    fn publish(&self, files: &Files) {
        let Some(health) = &self.health else { return };

        let mut problems = Vec::new();
        if let Some((path, error)) = files.failing.first_key_value() {
            let path = path.display();
            let cause = format!("cannot write {path}: {error}. A restart needs the API server");
            problems.push(self.problem(cause, "free space on the disk, or make it writable"));
        }

        if !files.awaited.is_empty() {
            let names: Vec<&str> = files
                .awaited
                .iter()
                .filter_map(|path| path.file_stem()?.to_str())
                .collect();
            let cause = format!(
                "the cache lacks {}: roles wait for the API server, and leave the kernel's state unchanged",
                names.join(", ")
            );
            problems.push(self.problem(cause, "start the API server"));
        }

        Feature::new(Vec::new(), problems).report(health, COMPONENT);
    }

    fn problem(&self, cause: String, remedy: &str) -> Problem {
        Problem::new(ProblemId::CacheUnavailable, ("Node", &self.node), cause, remedy)
    }
}
