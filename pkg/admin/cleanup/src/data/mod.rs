//! Removes the data of one data directory: its own files, its volumes, its kubelet's state, and its entries
//! in kubeconfigs. Whatever is not known to be its own is kept, and reported.
//!
//! The operations stop at the first failure, and what shows ownership is deleted last. So a removal can be
//! interrupted and repeated.

mod cluster;
mod directory;
mod kubelet;
mod operation;
pub(crate) mod prompt;
mod snapshots;
#[cfg(test)]
mod tests;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use svcnet_apiserver::admin_kubeconfig;
use svcnet_check::data_dir::{REGISTRY_FILE, require_mounted};
use svcnet_files::identity::{Presence, Registry};
use svcnet_files::if_found;
use svcnet_text::terminal;

use self::cluster::Cluster;
use self::operation::{Evidence, Operation};
use crate::host_record::{self, HostRecord};
use crate::names;

/// Where the keys of kept snapshots go. It is on the system disk, because snapshots may be on a shared one.
const KEYS_DIR: &str = "/var/lib/svcnet-keys";

/// A data directory that is about to be removed.
#[derive(Debug, Clone)]
pub struct Data {
    dir: PathBuf,
    kubeconfigs: BTreeSet<PathBuf>,
    snapshot_dir: Option<PathBuf>,
    /// The host's other data directories.
    others: BTreeSet<PathBuf>,
    /// The directory whose record lists all data directories. Lab nodes have none.
    index_dir: Option<PathBuf>,
    keys_dir: PathBuf,
    has_images: bool,
    cluster: Cluster,
}

/// What a removal deletes, in order, and what it keeps.
#[derive(Debug, Default)]
pub struct DataPlan {
    operations: Vec<Operation>,
    /// The reason for each path.
    kept: BTreeMap<PathBuf, String>,
}

impl Data {
    /// Checks that the disks are present, and reads the reclaim policies. Changes nothing. Call it before the
    /// services stop, and outside a tokio runtime.
    pub fn observe(
        dir: &Path,
        kubeconfig_out: Option<&Path>,
        snapshot_dir: Option<&Path>,
    ) -> anyhow::Result<Self> {
        let dir: PathBuf = std::path::absolute(dir)?.components().collect();
        let mut kubeconfigs = HostRecord::read(&dir).kubeconfigs;
        kubeconfigs.extend(kubeconfig_out.map(Path::to_path_buf));

        let index_dir = host_record::index_dir();
        let mut data = Self {
            kubeconfigs,
            snapshot_dir: snapshot_dir.map(std::path::absolute).transpose()?,
            others: host_record::other_data_dirs(&dir),
            keys_dir: match index_dir {
                Some(_) => KEYS_DIR.into(),
                None => dir.with_file_name("svcnet-keys"),
            },
            index_dir,
            has_images: false,
            cluster: Cluster::default(),
            dir,
        };

        data.require_disks()?;
        data.cluster = Cluster::read(&data.dir)?;
        Ok(data)
    }

    /// Includes the images and containers of svcnet's containerd, which must stop before the plan is applied.
    #[must_use]
    pub fn with_images(mut self) -> Self {
        self.has_images = true;
        self
    }

    /// In a terminal, lists the data and the caller's `files`, and fails unless the user agrees.
    pub fn confirm(&mut self, files: &[PathBuf]) -> anyhow::Result<()> {
        if !prompt::is_interactive() {
            return Ok(());
        }

        let mut plan = self.plan()?;
        plan.operations.extend(files.iter().cloned().map(Operation::File));
        if plan.is_empty() {
            return Ok(());
        }
        if !prompt::confirm(&plan) {
            bail!("nothing was changed: answer y, or pass --yes, to delete the data");
        }

        // The list may have prompted the user to retain a volume.
        self.cluster.restrict_to(&Cluster::read(&self.dir)?);
        Ok(())
    }

    pub fn plan(&self) -> anyhow::Result<DataPlan> {
        self.require_disks()?;
        let mut plan = DataPlan::default();
        for other in &self.others {
            let command = format!("svcnet cleanup --data --data-dir {}", other.display());
            plan.keep(
                other,
                format!("another data directory, which `{command}` deletes"),
            );
        }

        snapshots::plan(self, &mut plan)?;
        volumes::plan(self, &mut plan);
        kubelet::plan(self, &mut plan)?;
        self.plan_kubeconfigs(&mut plan)?;
        directory::plan(self, &mut plan)?;
        Ok(plan)
    }

    /// Without its disk, data would look deleted, and the records that wait for it would be forgotten.
    fn require_disks(&self) -> anyhow::Result<()> {
        require_mounted(&self.dir)?;
        require_disk(&Registry::new(REGISTRY_FILE), &self.dir)?;
        for parent in volumes::parents_in_use(&self.dir) {
            require_disk(&self.registry(), &parent)?;
        }
        Ok(())
    }

    /// The record of the directories of volumes and snapshots.
    fn registry(&self) -> Registry {
        Registry::new(self.dir.join(names::REGISTRY))
    }

    fn plan_kubeconfigs(&self, plan: &mut DataPlan) -> anyhow::Result<()> {
        let ca = if_found(fs::read(self.dir.join(names::CA))).context("read the CA's certificate")?;
        // A copy of a data directory has the same CA.
        let ca = ca.filter(|ca| {
            let mut others = self.others.iter();
            !others.any(|other| fs::read(other.join(names::CA)).is_ok_and(|theirs| theirs == *ca))
        });

        for path in self.kubeconfigs.iter().filter(|path| path.is_file()) {
            match &ca {
                Some(ca) if admin_kubeconfig::has_cluster(path, ca) => {
                    plan.push(Operation::Kubeconfig(path.clone(), ca.clone()));
                }
                _ => plan.keep(path, "may belong to another cluster"),
            }
        }
        Ok(())
    }
}

/// A directory that was merely deleted passes.
fn require_disk(registry: &Registry, dir: &Path) -> anyhow::Result<()> {
    let shown = dir.display();
    let problem = match registry.check(dir).with_context(|| {
        format!("cannot identify {shown}; check its disk, or delete the file if it is damaged")
    })? {
        Presence::Missing(missing) if missing.unmounted.is_some() || missing.other.is_some() => {
            missing.to_string()
        }
        _ if dir.is_symlink() && !dir.try_exists()? => format!("{shown} is a link to a missing directory"),
        _ => return Ok(()),
    };
    bail!("{problem}. Mount its disk or, if that is lost, run `svcnet start-empty {shown}`; then try again")
}

impl DataPlan {
    pub fn is_empty(&self) -> bool {
        self.operations.iter().all(Operation::is_silent)
    }

    /// Executes the operations, and reports each one. Returns a line for each path that remains.
    pub fn apply(mut self, report: &mut dyn FnMut(&dyn Display)) -> anyhow::Result<Vec<String>> {
        for operation in std::mem::take(&mut self.operations) {
            let mounts = operation.execute().with_context(|| {
                format!("the remaining data is kept until this command is repeated: cannot {operation}")
            })?;
            for mount in mounts {
                self.keep(&mount, "a mount point");
            }

            if let Operation::Kubeconfig(path, _) = &operation
                && path.is_file()
            {
                self.keep(path, "has entries or links that svcnet did not create");
            }
            if !operation.is_silent() {
                report(&operation);
            }
        }

        Ok(self.kept())
    }

    pub(crate) fn kept(&self) -> Vec<String> {
        self.kept
            .iter()
            .map(|(path, reason)| format!("kept {}: {reason}", terminal::printable(&path.to_string_lossy())))
            .collect()
    }

    /// Whether the plan accounts for the path, by deleting or keeping it.
    fn covers(&self, path: &Path) -> bool {
        self.kept.contains_key(path)
            || self
                .operations
                .iter()
                .any(|operation| operation.path() == Some(path))
    }

    fn push(&mut self, operation: Operation) {
        self.operations.push(operation);
    }

    /// The first reason for a path is the most specific one.
    fn keep(&mut self, path: &Path, reason: impl Into<String>) {
        self.kept.entry(path.into()).or_insert_with(|| reason.into());
    }

    /// Deletes a tree, unless it contains something that is kept.
    fn delete(&mut self, path: PathBuf, evidence: &Evidence) {
        if self.kept.keys().any(|kept| kept.starts_with(&path)) {
            return;
        }
        if path.is_symlink()
            && path.is_dir()
            && let Ok(target) = path.canonicalize()
        {
            self.keep(&target, format!("the target of the link {}", path.display()));
        }
        self.push(Operation::Tree(path, evidence.clone()));
    }

    /// Keeps the entries of a directory that nothing accounts for, and removes it if there are none.
    fn finish_directory(&mut self, dir: &Path) -> anyhow::Result<()> {
        for path in entries(dir)? {
            if !self.covers(&path) {
                self.keep(&path, "not known to be svcnet's");
            }
        }
        self.push(Operation::EmptyDirectory(dir.into()));
        Ok(())
    }
}

impl Display for DataPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for operation in self.operations.iter().filter(|operation| !operation.is_silent()) {
            writeln!(f, "{operation}")?;
        }
        for (path, reason) in &self.kept {
            writeln!(f, "keep {}: {reason}", path.display())?;
        }
        Ok(())
    }
}

/// Lists a directory. Only a missing one, or a file, counts as empty.
fn entries(dir: &Path) -> anyhow::Result<BTreeSet<PathBuf>> {
    let listed = fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    match if_found(listed) {
        Err(error) if error.kind() == std::io::ErrorKind::NotADirectory => Ok(BTreeSet::new()),
        listed => Ok(listed
            .with_context(|| format!("read {}", dir.display()))?
            .unwrap_or_default()),
    }
}

/// The last component. svcnet's own names are UTF-8, so any other counts as empty.
fn name_of(path: &Path) -> &str {
    path.file_name()
        .and_then(|name| name.to_str())
        .unwrap_or_default()
}
