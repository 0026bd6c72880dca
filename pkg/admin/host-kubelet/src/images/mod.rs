//! Keeps the sandbox image and the archives of `DATA-DIR/images` in the node's containerd.
//!
//! The agent runs this, because `svcnet kubelet` and `svcnet containerd` replace themselves with their
//! programs. On a host with neither archives nor a kubelet, it only looks for both. Images are pinned against
//! the kubelet's garbage collection, and imported again if they disappear nevertheless.

mod folder;
mod plan;
mod sandbox;
mod store;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use svcnet_cni::cri::Error;
use svcnet_runtime::feature::{Feature, Problem, ProblemId};
use svcnet_runtime::{Context, Health, ticks};

pub use self::folder::count_archives;
use self::plan::{Fingerprint, Folder, ImportedArchive, Operation, Record};
pub use self::sandbox::provide_sandbox_image;
use self::store::{ImageList, PinState, Store};
pub use crate::image_name::ImageName;
use crate::{Files, host_programs};

/// The name of the images folder in the data directory.
pub const FOLDER: &str = "images";
const PERIOD: Duration = Duration::from_secs(5);
/// The delay before an unchanged archive is imported again, which doubles with each attempt. It limits the
/// work for a corrupt archive, and for images that an old containerd keeps losing on a full disk.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(5);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1800);

/// The agent's task that imports images.
#[derive(Debug)]
pub struct Importer {
    node: String,
    dir: PathBuf,
    files: Files,
    cri_socket: Option<PathBuf>,
    record: Record,
    attempts: BTreeMap<String, Attempt>,
    /// The names of the sandbox image; `None` until they are read from the running containerd.
    sandbox_names: Option<Vec<ImageName>>,
    reported: Feature,
}

/// The last import of an archive by this process.
#[derive(Debug)]
struct Attempt {
    fingerprint: Fingerprint,
    finished: Instant,
    delay: Duration,
    error: Option<String>,
}

impl Importer {
    /// Creates the importer. `cri_socket` is the value of `--cri-socket`.
    pub fn new(node: &str, data_dir: &Path, cri_socket: Option<PathBuf>) -> Self {
        let files = Files::below(data_dir);
        // Without a usable record, all archives are imported again.
        let record = fs::read(files.image_record()).unwrap_or_default();

        Self {
            node: node.to_string(),
            dir: data_dir.join(FOLDER),
            record: serde_json::from_slice(&record).unwrap_or_default(),
            files,
            cri_socket,
            attempts: BTreeMap::new(),
            sandbox_names: None,
            reported: Feature::default(),
        }
    }

    pub fn run(mut self, ctx: &Context) -> impl Future<Output = Result<(), Infallible>> + use<> {
        let health = ctx.health.clone();
        let shutdown = ctx.shutdown.clone();
        async move {
            let mut ticks = ticks::every(PERIOD);
            let work = async {
                loop {
                    ticks.tick().await;
                    let feature = self.reconcile().await;
                    self.report(feature, &health);
                }
            };
            shutdown.run_until_cancelled(work).await;
            Ok(())
        }
    }

    async fn reconcile(&mut self) -> Feature {
        let mut feature = Feature::default();
        let kubelet_socket = self.files.runtime_socket();
        if let Some(socket) = &kubelet_socket
            && let Err(error) = self.ensure_sandbox_image(socket).await
            && !is_runtime_starting(&error)
        {
            let cause = format!("{} cannot import the sandbox image: {error:#}", self.node);
            feature
                .problems
                .push(self.problem(cause, "run `svcnet check --with-kubelet` on the node"));
        }

        if let Err(error) = self.ensure_archives(kubelet_socket, &mut feature).await
            && !is_runtime_starting(&error)
        {
            let cause = format!("{} cannot import {}: {error:#}", self.node, self.dir.display());
            feature
                .problems
                .push(self.problem(cause, "run `svcnet check --with-kubelet` on the node"));
        }

        feature
    }

    async fn ensure_sandbox_image(&mut self, socket: &Path) -> anyhow::Result<()> {
        let image_list = match store::list(socket).await {
            Ok(image_list) => image_list,
            // The kubelet reports a runtime that is down. It may come back with another configuration.
            Err(Error::Connect { .. }) => {
                self.sandbox_names = None;
                return Ok(());
            }
            Err(error) => return Err(error.into()),
        };

        if self.sandbox_names.is_none() {
            self.sandbox_names = Some(sandbox::names(socket).await?);
        }

        let names = self.sandbox_names.as_deref().unwrap_or_default();
        sandbox::restore(socket, names, &image_list).await
    }

    async fn ensure_archives(
        &mut self,
        socket: Option<PathBuf>,
        feature: &mut Feature,
    ) -> anyhow::Result<()> {
        let folder = folder::scan(&self.dir)?;
        self.attempts
            .retain(|file, attempt| folder.get(file) == Some(&attempt.fingerprint));
        if folder.is_empty() && self.record == Record::default() {
            return Ok(());
        }

        let socket = socket
            .or_else(|| host_programs::cri_socket(self.cri_socket.as_deref()))
            .context("this host has no container runtime")?;

        let mut image_list = store::list(&socket).await?;
        let mut operations = plan::plan(&folder, &self.record, &image_list);
        operations.retain(|operation| self.is_due(operation));
        if !operations.is_empty() {
            let store = Store::open(&socket).await?;
            for operation in operations {
                self.apply(operation, &store, &image_list).await?;
            }
            image_list = store::list(&socket).await?;
        }

        self.describe(&folder, &image_list, feature);
        Ok(())
    }

    fn is_due(&self, operation: &Operation) -> bool {
        let Operation::Import(file, _) = operation else {
            return true;
        };

        let is_waiting = self
            .attempts
            .get(file)
            .is_some_and(|last| last.finished.elapsed() < last.delay);
        !is_waiting && !folder::is_being_written(&self.dir.join(file))
    }

    async fn apply(
        &mut self,
        operation: Operation,
        store: &Store,
        image_list: &ImageList,
    ) -> anyhow::Result<()> {
        match operation {
            Operation::RemoveRecord(file) => {
                self.record.archives.remove(&file);
            }
            Operation::Unpin(image) => {
                let is_sandbox = self.sandbox_names.iter().flatten().any(|name| *name == image);
                if image_list.contains_key(&image) && !is_sandbox {
                    store
                        .set_pin_state(&image, PinState::Unpinned)
                        .await
                        .with_context(|| format!("unpin {image}"))?;
                    tracing::info!(%image, "unpinned an image whose archive is gone");
                }
                self.record.pinned.remove(&image);
            }
            Operation::Import(file, fingerprint) => {
                let error = self.import(&file, fingerprint, store).await.err();

                let recent = self
                    .attempts
                    .get(&file)
                    .filter(|last| last.finished.elapsed() < 2 * RETRY_DELAY_MAX);
                let attempt = Attempt {
                    fingerprint,
                    finished: Instant::now(),
                    delay: recent.map_or(RETRY_DELAY_MIN, |last| RETRY_DELAY_MAX.min(2 * last.delay)),
                    error: error.map(|error| format!("{error:#}")),
                };
                self.attempts.insert(file, attempt);
            }
        }

        let path = self.files.image_record();
        let content = serde_json::to_vec(&self.record)?;
        svcnet_files::replace(&path, &content, svcnet_files::PRIVATE)
            .with_context(|| format!("write {}", path.display()))
    }

    async fn import(&mut self, file: &str, fingerprint: Fingerprint, store: &Store) -> anyhow::Result<()> {
        let images = store.import(&self.dir.join(file)).await?;
        for image in &images {
            self.record.pinned.insert(image.clone());
            store
                .set_pin_state(image, PinState::Pinned)
                .await
                .with_context(|| format!("pin {image}"))?;
        }

        tracing::info!(file, images = images.len(), "imported an image archive");
        self.record
            .archives
            .insert(file.to_string(), ImportedArchive { fingerprint, images });
        Ok(())
    }

    fn describe(&self, folder: &Folder, image_list: &ImageList, feature: &mut Feature) {
        for file in folder.keys() {
            if let Some(error) = self.attempts.get(file).and_then(|attempt| attempt.error.as_ref()) {
                let cause = format!("{} cannot import {:?}: {error}", self.node, self.dir.join(file));
                let remedy = "replace the file with an archive from `docker save` or `ctr images export`, \
                              or remove it";
                feature.problems.push(self.problem(cause, remedy));
            }
        }

        let present: Vec<PinState> = self
            .record
            .pinned
            .iter()
            .filter_map(|image| image_list.get(image).copied())
            .collect();
        if present.is_empty() {
            return;
        }

        let pin_state = if present.contains(&PinState::Unpinned) {
            "not pinned, which needs containerd 1.6.22 or 1.7.3, but imported again if they are removed"
        } else {
            "pinned"
        };
        let dir = self.dir.display();
        feature.states.push(format!(
            "{} has images from {dir} ({}): {pin_state}",
            self.node,
            present.len()
        ));
    }

    fn problem(&self, cause: String, remedy: &str) -> Problem {
        Problem::new(ProblemId::ImageImportFailed, ("Node", &self.node), cause, remedy)
    }

    fn report(&mut self, feature: Feature, health: &Health) {
        if feature == self.reported {
            return;
        }

        for problem in &feature.problems {
            if !self.reported.problems.contains(problem) {
                tracing::warn!(reason = problem.cause, "cannot import images");
            }
        }

        if feature.problems.is_empty() && !self.reported.problems.is_empty() {
            tracing::info!("no image import fails any more");
        }

        feature.report(health, "images");
        self.reported = feature;
    }
}

/// containerd listens before it has loaded its containers, and refuses all calls until then. Its versions
/// differ in the status code.
fn is_runtime_starting(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(Error::Refused { message, .. }) if message.contains("not initialized"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_runtime_that_is_starting_is_no_failed_import() {
        for (message, is_starting) in [("server is not initialized yet", true), ("disk is full", false)] {
            let refusal = Error::Refused {
                method: "ImageService/ListImages".to_string(),
                status: 14,
                message: message.to_string(),
            };
            assert_eq!(is_runtime_starting(&refusal.into()), is_starting, "{message}");
        }
    }
}
