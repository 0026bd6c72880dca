//! Restores a backup to a host on which svcnet is not running.
//!
//! # Protocol
//! 1. [`Plan::new`] reads and verifies the whole file, and compares it with the host. It changes nothing.
//! 2. Each item is unpacked next to its target, in `.svcnet-restore`. The store is created and checked there.
//! 3. The marker `DATA-DIR/restored` gets the checksum of the backup.
//! 4. The items are renamed into place, the keys first and the store last. No server starts in between.
//!
//! After an error, all steps are undone. After a crash, the marker shows that the items that exist are from
//! this backup, so the next run adds the others.

mod apply;
mod settings;

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};

use crate::archive::{Archive, Event};
use crate::contents::{Class, Contents, ETCD_STATE, IDENTITY, Item, Role, STORE};
use crate::space;

const STAGING: &str = ".svcnet-restore";
const MARKER: &str = "restored";
/// Directories that a server or an agent creates when it starts, and that no backup contains.
const CREATED_AT_STARTUP: [&str; 2] = ["cache", "controller"];
/// The disk space that an entry takes besides its data.
const ENTRY_BYTES: u64 = 4096;
/// The space for a new store, in multiples of its snapshot, which is unpacked too.
const STORE_FACTOR: u64 = 3;

#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct RestoreOptions {
    /// The directory that is treated as `/`.
    pub root: PathBuf,
    /// The role that the backup must have.
    pub role: Option<Role>,
    pub skips_volumes: bool,
}

/// The steps that restore a verified backup to this host. It displays as a list of them.
#[derive(Debug)]
pub struct Plan {
    file: PathBuf,
    checksum: String,
    contents: Contents,
    root: PathBuf,
    /// One step for each item.
    steps: Vec<Step>,
}

/// The result of reading a whole backup.
struct VerifiedBackup {
    contents: Contents,
    /// The disk space for each item, in bytes.
    sizes: Vec<u64>,
    checksum: String,
}

#[derive(Debug)]
struct Step {
    item: Item,
    target: PathBuf,
    action: Action,
    bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Create,
    /// Renames the host's file to `NAME.before-restore`, unless it has the same content.
    Replace,
    Keep,
    Skip,
}

impl Default for RestoreOptions {
    fn default() -> Self {
        Self {
            root: "/".into(),
            role: None,
            skips_volumes: false,
        }
    }
}

impl Plan {
    pub fn new(file: &Path, options: &RestoreOptions) -> anyhow::Result<Self> {
        let VerifiedBackup {
            contents,
            sizes,
            checksum,
        } = verify(file).with_context(|| {
            format!(
                "nothing was restored; use an intact copy of a backup instead of {}",
                file.display()
            )
        })?;

        if let Some(role) = options.role {
            ensure!(
                role == contents.role,
                "{} is a backup of the role {actual}, not {role}: install the role {actual} with it",
                file.display(),
                actual = contents.role,
            );
        }

        let mut plan = Self {
            file: file.to_path_buf(),
            checksum,
            contents,
            root: std::path::absolute(&options.root)?,
            steps: Vec::new(),
        };
        let is_retry = plan.is_retry();
        if !is_retry {
            plan.require_no_cluster()?;
        }

        for (item, bytes) in plan.contents.items.iter().zip(sizes) {
            let target = plan.rebase(&item.path);
            let action = if item.class == Class::Volume && options.skips_volumes {
                Action::Skip
            } else {
                choose_action(item.class, &target, is_retry)?
            };
            plan.steps.push(Step {
                item: item.clone(),
                target,
                action,
                bytes,
            });
        }

        // The leftovers of an interrupted run take space until they are removed.
        if !plan.steps.iter().any(|step| step.staging_dir().exists()) {
            plan.require_space()?;
        }

        Ok(plan)
    }

    /// Instructions for the user, besides starting svcnet.
    pub fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        for path in self.unrestored_volumes() {
            if !self.rebase(path).exists() {
                notes.push(format!(
                    "the volume {path:?} is not restored: copy it there before svcnet starts, or its pods \
                     get an empty one"
                ));
            }
        }

        if self.steps.iter().any(|step| step.item.class == Class::EtcdState) {
            notes.push(
                "this server had a managed etcd. If it was the only server, it founds the cluster again when \
                 it starts. Otherwise, run `svcnet etcd reset` if the others are lost too, or `svcnet etcd \
                 rejoin` after removing this one from them"
                    .to_string(),
            );
        } else if let Some(step) = self
            .steps
            .iter()
            .find(|step| step.item.class == Class::SnapshotForEtcd)
        {
            notes.push(format!(
                "this server keeps its objects in etcd, which is not changed. If etcd has lost them, run \
                 `svcnet store restore {} --datastore-endpoint ...` before a server starts",
                step.target.display()
            ));
        }

        notes
    }

    fn unrestored_volumes(&self) -> impl Iterator<Item = &PathBuf> {
        let skipped = self
            .steps
            .iter()
            .filter(|step| step.action == Action::Skip)
            .map(|step| &step.item.path);
        self.contents.omitted_volumes.iter().chain(skipped)
    }

    fn rebase(&self, path: &Path) -> PathBuf {
        self.root.join(path.strip_prefix("/").unwrap_or(path))
    }

    fn data_dir(&self) -> PathBuf {
        self.rebase(&self.contents.data_dir)
    }

    fn has_marker(&self) -> bool {
        fs::read_to_string(self.data_dir().join(MARKER)).is_ok_and(|text| text == self.checksum)
    }

    /// Whether this backup has been restored here, perhaps partly, and svcnet has not used the data since.
    fn is_retry(&self) -> bool {
        let data_dir = self.data_dir();
        self.has_marker() && !CREATED_AT_STARTUP.iter().any(|name| data_dir.join(name).exists())
    }

    fn require_no_cluster(&self) -> anyhow::Result<()> {
        let data_dir = self.data_dir();
        let remedy = if self.has_marker() {
            "This backup was restored there, and svcnet has run since. To continue with that data, start or \
             install svcnet without restoring; to discard it, move the directory away"
        } else {
            "To replace that cluster, stop svcnet and move the directory away"
        };
        for name in IDENTITY.into_iter().chain([STORE, ETCD_STATE]) {
            ensure!(
                is_missing_or_empty(&data_dir.join(name))?,
                "nothing was restored, because {} has the data of a cluster ({name}). {remedy}",
                data_dir.display()
            );
        }

        Ok(())
    }

    fn require_space(&self) -> anyhow::Result<()> {
        let mut by_device: BTreeMap<u64, (&Path, u64)> = BTreeMap::new();
        for step in self.steps.iter().filter(|step| step.needs_write()) {
            let directory = step
                .target
                .ancestors()
                .skip(1)
                .find(|path| path.exists())
                .unwrap_or(&self.root);
            let factor = if step.item.class == Class::Store {
                STORE_FACTOR
            } else {
                1
            };

            let device = directory.metadata()?.dev();
            let (_, bytes) = by_device.entry(device).or_insert((directory, 0));
            *bytes += factor * step.bytes;
        }

        for (directory, bytes) in by_device.into_values() {
            space::require(directory, bytes).context("nothing was restored; free space first")?;
        }
        Ok(())
    }
}

impl Step {
    fn needs_write(&self) -> bool {
        matches!(self.action, Action::Create | Action::Replace)
    }

    /// The directory in which the item is unpacked. It is on the file system of the target.
    fn staging_dir(&self) -> PathBuf {
        self.target.with_file_name(STAGING)
    }

    fn staged_path(&self) -> PathBuf {
        self.staging_dir()
            .join(self.target.file_name().unwrap_or_default())
    }
}

fn verify(file: &Path) -> anyhow::Result<VerifiedBackup> {
    let (mut archive, contents) = Archive::open(file)?;
    let mut sizes = vec![0; contents.items.len()];
    for (size, item) in sizes.iter_mut().zip(&contents.items) {
        let mut entries = 0;
        while let Some(event) = archive.next()? {
            match event {
                Event::Open(_) => entries += 1,
                Event::Data { bytes, .. } => *size += bytes.len() as u64,
                Event::Attribute { .. } | Event::Close => {}
            }
        }
        ensure!(
            entries == 1 || item.class != Class::Referenced,
            "it contains the unsafe directory {:?}",
            item.path
        );
        *size += entries * ENTRY_BYTES;
    }

    Ok(VerifiedBackup {
        contents,
        sizes,
        checksum: archive.finish()?,
    })
}

fn choose_action(class: Class, target: &Path, is_retry: bool) -> anyhow::Result<Action> {
    if is_missing_or_empty(target)? {
        return Ok(Action::Create);
    }

    match class {
        Class::Settings | Class::SnapshotForEtcd => Ok(Action::Replace),
        Class::Referenced => Ok(Action::Keep),
        Class::Identity | Class::Store | Class::EtcdState | Class::Volume if is_retry => Ok(Action::Keep),
        Class::Identity | Class::Store | Class::EtcdState | Class::Volume => bail!(
            "nothing was restored, because {} already has data. Move it away, or keep this host's volumes \
             with `svcnet restore --skip-volumes`",
            target.display()
        ),
    }
}

/// Whether there is nothing at a path, or only an empty directory.
fn is_missing_or_empty(path: &Path) -> anyhow::Result<bool> {
    let inspected = match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        Ok(metadata) if metadata.is_dir() => fs::read_dir(path).map(|mut entries| entries.next().is_none()),
        other => other.map(|_| false),
    };
    inspected.with_context(|| format!("inspect {}", path.display()))
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Contents {
            role, node, created, ..
        } = &self.contents;
        writeln!(
            f,
            "the backup of the {role} {} from {created:.0} is intact",
            node.escape_debug()
        )?;

        for step in &self.steps {
            let verb = match step.action {
                Action::Create => "create",
                Action::Replace => "replace",
                Action::Keep => "keep",
                Action::Skip => "skip",
            };
            writeln!(f, "  {verb:<7} {}", step.target.display())?;
        }
        Ok(())
    }
}
