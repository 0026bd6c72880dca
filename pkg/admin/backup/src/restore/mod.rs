//! Restores a backup to a host on which svcnet is not running.
//!
//! # Protocol
//! 1. [`Plan::new`] reads and verifies the whole file, and compares it with the host. It changes nothing.
//! 2. Each item is unpacked next to its target, in `.svcnet-restore`. The store is created and checked there.
//! 3. The marker `DATA-DIR/restored` gets the checksum of the backup.
//! 4. The items are renamed into place, the keys first and the store last. No server starts in between.
//! 5. The directories are marked and registered, which lets waiting services continue.
//!
//! After an error, all steps are undone. After a crash, the marker shows that the items that exist are from
//! this backup, so the next run adds the others.

mod apply;
mod host;
mod settings;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fmt;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use svcnet_node::volumes;

use crate::archive::{Archive, Event};
use crate::contents::{Class, Contents, HOST_REGISTRY, Item, NODE_KUBECONFIG, Role};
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
    pub scope: Scope,
    /// Restores to the system disk what the backed-up host had on other disks.
    pub allows_missing_disks: bool,
    /// The data directory in the host's current settings. That of the backup may be another one.
    pub host_data_dir: Option<PathBuf>,
    /// The caller will only print the plan, so a suggested command must not restore anything either.
    pub is_dry_run: bool,
}

/// The part of a backup that is restored. A volume that has data is never replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Scope {
    All,
    /// The host still has its data directory.
    SettingsAndVolumes,
    Volumes,
}

/// The steps that restore a verified backup to this host. It displays as a list of them.
#[derive(Debug)]
pub struct Plan {
    file: PathBuf,
    checksum: String,
    contents: Contents,
    root: PathBuf,
    scope: Scope,
    /// One step for each item.
    steps: Vec<Step>,
}

/// The result of reading a whole backup.
struct VerifiedBackup {
    contents: Contents,
    /// The disk space for each item, in bytes.
    sizes: Vec<u64>,
    /// The node's kubeconfig, whose CA identifies the cluster.
    kubeconfig: Vec<u8>,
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
    /// Skips a volume that was deleted after the backup, and whose newer data is in the trash.
    LeaveInTrash,
}

impl Default for RestoreOptions {
    fn default() -> Self {
        Self {
            root: "/".into(),
            role: None,
            skips_volumes: false,
            scope: Scope::All,
            allows_missing_disks: false,
            host_data_dir: None,
            is_dry_run: false,
        }
    }
}

impl Plan {
    pub fn new(file: &Path, options: &RestoreOptions) -> anyhow::Result<Self> {
        let VerifiedBackup {
            contents,
            sizes,
            kubeconfig,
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
            scope: options.scope,
            steps: Vec::new(),
        };
        let host_data_dir = options.host_data_dir.as_deref();
        match options.scope {
            Scope::All if plan.is_retry() => {}
            Scope::All => plan.scope = plan.choose_scope(&kubeconfig, host_data_dir)?,
            Scope::SettingsAndVolumes => plan.require_own_data(&kubeconfig)?,
            Scope::Volumes => plan.contents.data_dir = plan.find_data_dir(host_data_dir)?,
        }

        for (item, bytes) in plan.contents.items.iter().zip(sizes) {
            let target = plan.rebase(&item.path);
            let action = if item.class == Class::Volume && options.skips_volumes {
                Action::Skip
            } else {
                plan.choose_action(item, &target)?
            };
            plan.steps.push(Step {
                item: item.clone(),
                target,
                action,
                bytes,
            });
        }

        if plan.is_this_host() && !options.allows_missing_disks {
            plan.require_disks(options)?;
        }

        // The leftovers of an interrupted run take space until they are removed.
        if !plan.steps.iter().any(|step| step.staging_dir().exists()) {
            plan.require_space()?;
        }

        Ok(plan)
    }

    fn choose_action(&self, item: &Item, target: &Path) -> anyhow::Result<Action> {
        let is_in_scope = match self.scope {
            _ if item.class == Class::Volume => true,
            Scope::All => true,
            Scope::SettingsAndVolumes => !item.path.starts_with(&self.contents.data_dir),
            Scope::Volumes => false,
        };
        // An earlier release takes the registry for a setting.
        if !is_in_scope || item.path == Path::new(HOST_REGISTRY) {
            return Ok(Action::Skip);
        }

        Ok(match (item.class, is_missing_or_empty(target)?) {
            (Class::Volume, true) if is_in_trash(target)? => Action::LeaveInTrash,
            (_, true) => Action::Create,
            (Class::Settings | Class::SnapshotForEtcd, false) => Action::Replace,
            // Keys and a store exist only if an interrupted run has restored them.
            (_, false) => Action::Keep,
        })
    }

    /// Instructions for the user, besides starting svcnet.
    pub fn notes(&self) -> Vec<String> {
        let mut notes = self.volume_notes();
        if self.scope == Scope::SettingsAndVolumes {
            notes.push(format!(
                "{} still has this node's data, which is kept. To return to the objects of the backup, run \
                 `svcnet stop`, move its content away and restore again",
                self.data_dir().display()
            ));
        }
        if self.scope != Scope::All {
            return notes;
        }

        if self.steps.iter().any(|step| step.item.class == Class::EtcdState) {
            notes.push(
                "this server had a managed etcd. If it was the only server, it creates the cluster again when \
                 it starts. Otherwise, run `svcnet stop` if it has started, and then `svcnet etcd reset` if \
                 the others are lost too, or `svcnet etcd rejoin` after removing this one from them"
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

    fn volume_notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        let mut unrestored: Vec<&PathBuf> = self.contents.omitted_volumes.iter().collect();
        for step in self.steps.iter().filter(|step| step.item.class == Class::Volume) {
            let path = &step.item.path;
            match step.action {
                Action::Skip => unrestored.push(path),
                Action::Keep => notes.push(format!(
                    "the volume {path:?} has data, which is kept. To return to that of the backup, run \
                     `svcnet stop`, move it away and restore with --only-volumes"
                )),
                Action::LeaveInTrash => notes.push(format!(
                    "the volume {path:?} is not restored, because its newer data is in the trash: `svcnet volume \
                     list` shows it, and `svcnet volume restore` brings it back"
                )),
                Action::Create | Action::Replace => {}
            }
        }

        for path in unrestored {
            if !self.rebase(path).is_dir() {
                notes.push(format!(
                    "the volume {path:?} is not restored, and its pods will wait: mount its disk, copy it there, \
                     or continue without its data with `svcnet start-empty`{}",
                    self.link_remedy(path)
                ));
            }
        }
        notes
    }

    fn is_this_host(&self) -> bool {
        self.root == Path::new("/")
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

    /// An interrupted run may have restored a volume that this one keeps.
    fn needs_registration(&self) -> bool {
        self.item.class == Class::Volume && matches!(self.action, Action::Create | Action::Keep)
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
    let (mut archive, mut contents) = Archive::open(file)?;
    let mut sizes = vec![0; contents.items.len()];
    let mut kubeconfig = Vec::new();
    let mut record = Vec::new();
    for (size, item) in sizes.iter_mut().zip(&contents.items) {
        let mut entries = 0;
        let mut wanted = None;
        while let Some(event) = archive.next()? {
            match event {
                Event::Open(entry) => {
                    entries += 1;
                    let name = OsStr::from_bytes(&entry.name);
                    wanted = match item.class {
                        Class::Identity if item.path.join(name).ends_with(NODE_KUBECONFIG) => {
                            Some(&mut kubeconfig)
                        }
                        Class::Identity if item.path.ends_with(volumes::RECORD_FILE) => Some(&mut record),
                        _ => None,
                    };
                }
                Event::Data { bytes, .. } => {
                    *size += bytes.len() as u64;
                    if let Some(content) = &mut wanted {
                        content.extend_from_slice(bytes);
                    }
                }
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

    // Earlier releases did not list the volumes whose disk was missing.
    let record: volumes::Record = serde_json::from_slice(&record).unwrap_or_default();
    for volume in record.volumes {
        let mut listed = contents
            .items
            .iter()
            .map(|item| &item.path)
            .chain(&contents.omitted_volumes);
        if !listed.any(|path| path.file_name() == volume.file_name()) {
            contents.omitted_volumes.push(volume);
        }
    }

    Ok(VerifiedBackup {
        contents,
        sizes,
        kubeconfig,
        checksum: archive.finish()?,
    })
}

fn is_in_trash(volume: &Path) -> anyhow::Result<bool> {
    volumes::is_in_trash(volume).with_context(|| format!("look for {} in the trash", volume.display()))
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
                Action::Skip | Action::LeaveInTrash => "skip",
            };
            writeln!(f, "  {verb:<7} {}", step.target.display())?;
        }
        Ok(())
    }
}
