//! Applies the files of a server's manifests folder, `DATA-DIR/manifests`, as k3s does.
//!
//! | module | job |
//! |---|---|
//! | `watcher`, `folder` | wait for changes, and read the files |
//! | `manifest` | parses a file |
//! | `record` | decides which server's version of a file applies, and which objects were removed from it |
//! | `generation` | detects a folder that is older than the cluster |
//! | `contents` | keeps Namespaces and CustomResourceDefinitions that are in use |
//! | `files`, `cluster` | apply and delete objects |
//! | `absences` | retires the records of deleted files |
//! | `problem` | describes the problems of a file |
//!
//! Objects are not watched: a file is applied at start and when it changes. With an empty folder, the role
//! has no timer and no connection.

mod absences;
mod cluster;
mod contents;
mod files;
mod folder;
mod generation;
mod manifest;
mod problem;
mod record;
mod watcher;

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use svcnet_runtime::backoff::Backoff;
use svcnet_runtime::feature::Feature;
use svcnet_runtime::{Context, await_or_pending, connect, reason, task};
use tokio::time::{Instant, sleep};

use crate::absences::AbsenceTracker;
use crate::cluster::{Cluster, Error};
use crate::files::Files;
pub use crate::generation::mark_outdated;
use crate::generation::{Age, Generation};
use crate::problem::TransientFilter;
use crate::watcher::Watcher;

const FOLDER: &str = "manifests";
const RETRY_FIRST: Duration = Duration::from_millis(500);
/// The interval of k3s, for retries and for changes that inotify cannot report.
const INTERVAL: Duration = Duration::from_secs(15);
/// The number of problems that are reported for one file.
const PROBLEMS_MAX: usize = 5;

pub struct AutoDeploy {
    context: Context,
    kubeconfig: PathBuf,
    folder: PathBuf,
    files: Files,
    absences: AbsenceTracker,
    generation: Generation,
    transients: TransientFilter,
    /// Whether a file has changed since the generation advanced.
    has_changed: bool,
    /// Whether the generation advances as soon as no absent file is awaited.
    is_advance_deferred: bool,
    has_embedded_store: bool,
}

impl AutoDeploy {
    /// `kubeconfig` is that of an administrator.
    pub fn new(kubeconfig: PathBuf, context: &Context) -> Self {
        Self {
            context: context.clone(),
            kubeconfig,
            folder: context.data_dir.join(FOLDER),
            files: Files::default(),
            absences: AbsenceTracker::default(),
            generation: Generation::read(&context.data_dir),
            transients: TransientFilter::default(),
            has_changed: false,
            is_advance_deferred: false,
            has_embedded_store: false,
        }
    }

    /// States whether the cluster's objects are in the data directory too.
    #[must_use]
    pub fn with_embedded_store(mut self, has_embedded_store: bool) -> Self {
        self.has_embedded_store = has_embedded_store;
        self
    }

    pub async fn run(mut self) -> anyhow::Result<()> {
        let shutdown = self.context.shutdown.clone();
        shutdown
            .run_until_cancelled(self.watch_folder())
            .await
            .unwrap_or(Ok(()))
    }

    async fn watch_folder(&mut self) -> anyhow::Result<()> {
        // A user who can write here controls the cluster. A missing folder counts as empty.
        _ = DirBuilder::new().mode(0o700).create(&self.folder);
        let watcher = Arc::new(Watcher::new());
        let mut backoff = Backoff::new(RETRY_FIRST, INTERVAL);

        loop {
            let root = self.folder.clone();
            let known = self.files.checksums();
            let watches = watcher.clone();
            let scan = task::spawn_blocking(move || folder::scan(&root, &known, &watches)).await?;
            let scanned_at = Instant::now();
            let needs_polling = scan.needs_polling;

            self.absences.update(&scan, scanned_at);
            if self.files.update(scan, scanned_at) {
                self.has_changed = true;
                backoff.reset();
            }

            let has_work = self.files.has_work()
                || !self.absences.overdue(scanned_at).is_empty()
                || (self.is_advance_deferred && !self.absences.is_waiting());
            if has_work && let Err(error) = self.sync(scanned_at).await {
                self.files.fail(&error);
            }
            self.report();

            let delay = if self.files.needs_retry() || self.absences.is_waiting() {
                Some(backoff.next_delay())
            } else if needs_polling {
                Some(INTERVAL)
            } else {
                None
            };
            tokio::select! {
                () = watcher.changed() => {}
                () = await_or_pending(delay.map(sleep)) => {}
            }
        }
    }

    async fn sync(&mut self, scanned_at: Instant) -> Result<(), Error> {
        // The server rewrites the kubeconfig when its address changes.
        let client = connect::client(&self.kubeconfig)
            .await
            .map_err(|error| Error::Transport(reason(&error)))?;
        let mut cluster = Cluster::new(client);

        let server = &self.context.node_name;
        let age = self
            .generation
            .compare(&cluster, server, self.has_embedded_store)
            .await?;
        if age == Age::Current && (self.has_changed || !self.absences.overdue(scanned_at).is_empty()) {
            self.generation.advance(&cluster, server).await?;
            self.has_changed = false;
        }

        self.absences
            .retire(&cluster, server, &self.files, scanned_at)
            .await?;
        self.files.sync(&mut cluster, server, age).await;

        // From here on, the records keep the old versions from being applied. An absent file is the
        // exception: until its record is retired, any version of it would count as an edit.
        self.is_advance_deferred = age != Age::Current && self.files.are_recorded();
        if self.is_advance_deferred && !self.absences.is_waiting() {
            self.generation.advance(&cluster, server).await?;
            self.is_advance_deferred = false;
        }
        Ok(())
    }

    fn report(&mut self) {
        let mut by_file = self.files.problems();
        self.transients.apply(&mut by_file, Instant::now());

        let node = &self.context.node_name;
        let mut problems = Vec::new();
        for (file, file_problems) in by_file {
            for problem in file_problems.iter().take(PROBLEMS_MAX) {
                problems.push(problem.report(node, &self.folder, file));
            }
        }

        let mut states = Vec::new();
        let all = self.files.count();
        let applied = self.files.applied_count();
        if all > 0 {
            let folder = self.folder.display();
            states.push(format!(
                "Manifests on {node}: {applied} of {all} files in {folder} are applied"
            ));
        }
        Feature::new(states, problems).publish(&self.context.health, FOLDER);
    }
}
