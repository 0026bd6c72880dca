//! Applies a plan, and rolls it back after an error.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use svcnet_files::PRIVATE;
use svcnet_model::wellknown::MANIFESTS_GENERATION_FILE;

use super::{Action, MARKER, Plan, Scope, Step, settings};
use crate::archive::{Archive, Unpacker};
use crate::contents::{Class, Role};

const REPLACED_SUFFIX: &str = ".before-restore";
const PRIVATE_DIRECTORY: u32 = 0o700;
const PUBLIC_DIRECTORY: u32 = 0o755;

/// A change to the host.
enum Change {
    CreatedDirectory(PathBuf),
    CreatedStagingDir(PathBuf),
    WroteMarker(PathBuf),
    RemovedEmptyDirectory(PathBuf, fs::Permissions),
    Renamed { from: PathBuf, to: PathBuf },
}

struct Restore<'a> {
    plan: &'a Plan,
    changes: Vec<Change>,
    notes: Vec<String>,
}

impl Plan {
    /// Restores the backup, and returns notes for the user. `host_name` is this host's default node name.
    pub fn apply(&self, host_name: &str) -> anyhow::Result<Vec<String>> {
        let lock = File::open(&self.file)?;
        if let Err(TryLockError::WouldBlock) = lock.try_lock() {
            bail!("another process is restoring {}", self.file.display());
        }

        let mut restore = Restore {
            plan: self,
            changes: Vec::new(),
            notes: Vec::new(),
        };
        if let Err(error) = restore.run(host_name) {
            return Err(match restore.roll_back() {
                Ok(()) => error.context("nothing was restored; correct the cause, and repeat the command"),
                Err(rollback_error) => error.context(format!(
                    "the restore is incomplete ({rollback_error:#}); repeat the command"
                )),
            });
        }

        // Below another root, the paths are not those that svcnet will use.
        if self.is_this_host() {
            self.register().context(
                "the files are restored, but not registered; correct the cause, and repeat the command",
            )?;
        }
        Ok(restore.notes)
    }

    fn register(&self) -> anyhow::Result<()> {
        let data_dir = self.data_dir();
        for step in self.steps.iter().filter(|step| step.needs_registration()) {
            svcnet_node::volumes::mark_restored(&data_dir, &step.target)
                .with_context(|| format!("register {}", step.target.display()))?;
        }

        if self.scope != Scope::Volumes {
            svcnet_check::data_dir::register(&data_dir)?;
        }
        Ok(())
    }
}

impl Restore<'_> {
    fn run(&mut self, host_name: &str) -> anyhow::Result<()> {
        let plan = self.plan;
        let steps_to_write: Vec<&Step> = plan.steps.iter().filter(|step| step.needs_write()).collect();
        let staging_dirs: BTreeSet<PathBuf> = plan.steps.iter().map(Step::staging_dir).collect();
        for staging_dir in &staging_dirs {
            remove_staging(staging_dir).with_context(|| format!("remove {}", staging_dir.display()))?;
        }

        plan.require_space()?;

        for step in &steps_to_write {
            self.create_staging(step)?;
        }
        self.unpack()?;

        for step in &steps_to_write {
            if step.item.class == Class::Store {
                create_store(step)?;
            } else if step.item.class == Class::SnapshotForEtcd {
                check_snapshot(step)?;
            } else if step.item.path == plan.contents.config_file {
                let changes = settings::adapt(&step.staged_path(), &plan.contents, host_name)?;
                self.notes.extend(changes);
            }
        }

        for staging_dir in staging_dirs.iter().filter(|staging_dir| staging_dir.exists()) {
            sync_file_system(staging_dir).with_context(|| format!("sync {}", staging_dir.display()))?;
        }

        self.write_marker()?;
        if plan.scope == Scope::All && plan.contents.role == Role::Server {
            self.mark_manifests_outdated()?;
        }
        for step in &steps_to_write {
            self.commit(step)?;
        }

        let has_config_file = steps_to_write
            .iter()
            .any(|step| step.item.path == plan.contents.config_file);
        if !has_config_file
            && plan.scope != Scope::Volumes
            && let Some(note) = settings::node_name_note(&plan.contents, host_name)
        {
            self.notes.push(note);
        }

        for staging_dir in &staging_dirs {
            remove_staging(staging_dir).with_context(|| format!("remove {}", staging_dir.display()))?;
        }
        Ok(())
    }

    fn create_staging(&mut self, step: &Step) -> anyhow::Result<()> {
        // Volumes are world-writable, so only their parent keeps out the host's users.
        let parent_mode = match step.item.class {
            Class::Volume => PRIVATE_DIRECTORY,
            _ => (step.item.parent_mode & PUBLIC_DIRECTORY) | PRIVATE_DIRECTORY,
        };
        self.create_directories(step.target.parent().unwrap_or(&step.target), parent_mode)?;

        // Never reuse an existing directory: in a shared parent, another user may have created it.
        let staging_dir = step.staging_dir();
        let is_created = self
            .changes
            .iter()
            .any(|change| matches!(change, Change::CreatedStagingDir(path) if *path == staging_dir));
        if !is_created {
            create_directory(&staging_dir, PRIVATE_DIRECTORY)?;
            self.changes.push(Change::CreatedStagingDir(staging_dir));
        }
        Ok(())
    }

    fn create_directories(&mut self, path: &Path, mode: u32) -> anyhow::Result<()> {
        // The path may be a link to a directory that a new disk lacks.
        let path = &svcnet_files::resolve(path).with_context(|| format!("inspect {}", path.display()))?;
        if path.exists() {
            return Ok(());
        }

        if let Some(parent) = path.parent() {
            self.create_directories(parent, PUBLIC_DIRECTORY)?;
        }

        create_directory(path, mode)?;
        self.changes.push(Change::CreatedDirectory(path.clone()));
        Ok(())
    }

    fn unpack(&mut self) -> anyhow::Result<()> {
        let plan = self.plan;
        let (mut archive, _) = Archive::open(&plan.file)?;
        for step in &plan.steps {
            if !step.needs_write() {
                while archive.next()?.is_some() {}
                continue;
            }

            let target = step.target.display();
            let mut unpacker = Unpacker::new(&step.staged_path())?;
            while let Some(event) = archive.next()? {
                unpacker
                    .handle(&event)
                    .with_context(|| format!("unpack {target}"))?;
            }

            let lost = unpacker.lost_attributes;
            if lost > 0 {
                let note =
                    format!("the file system of {target} refused extended attributes or ACLs ({lost})");
                self.notes.push(note);
            }
        }

        ensure!(
            archive.finish()? == plan.checksum,
            "{} has changed since it was verified",
            plan.file.display()
        );
        Ok(())
    }

    fn write_marker(&mut self) -> anyhow::Result<()> {
        if self.plan.scope != Scope::All || self.plan.has_marker() {
            return Ok(());
        }

        let marker = self.plan.data_dir().join(MARKER);
        self.changes.push(Change::WroteMarker(marker.clone()));
        svcnet_files::replace(&marker, self.plan.checksum.as_bytes(), PRIVATE)
            .with_context(|| format!("write {}", marker.display()))
    }

    fn mark_manifests_outdated(&mut self) -> anyhow::Result<()> {
        let data_dir = self.plan.data_dir();
        let file = data_dir.join(MANIFESTS_GENERATION_FILE);
        if !file.try_exists()? {
            self.changes.push(Change::WroteMarker(file));
        }
        Ok(svcnet_auto_deploy::mark_outdated(&data_dir)?)
    }

    fn commit(&mut self, step: &Step) -> anyhow::Result<()> {
        let target = &step.target;
        if step.action == Action::Replace {
            if has_same_content(&step.staged_path(), target) {
                return Ok(());
            }

            let renamed = unused_name(target);
            self.rename(target, &renamed)?;
            self.notes.push(format!(
                "the previous {} is now {}",
                target.display(),
                renamed.display()
            ));
        } else if let Ok(metadata) = target.symlink_metadata() {
            fs::remove_dir(target).with_context(|| format!("replace the empty {}", target.display()))?;
            let change = Change::RemovedEmptyDirectory(target.clone(), metadata.permissions());
            self.changes.push(change);
        }

        self.rename(&step.staged_path(), target)
    }

    fn rename(&mut self, from: &Path, to: &Path) -> anyhow::Result<()> {
        self.rename_and_sync(from, to)
            .with_context(|| format!("rename {} to {}", from.display(), to.display()))
    }

    fn rename_and_sync(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)?;
        self.changes.push(Change::Renamed {
            from: from.to_path_buf(),
            to: to.to_path_buf(),
        });
        File::open(to.parent().unwrap_or(to))?.sync_all()
    }

    /// Rolls back the changes. Stops at the first error, so that the marker remains as long as any restored
    /// item does.
    fn roll_back(&mut self) -> anyhow::Result<()> {
        while let Some(change) = self.changes.pop() {
            let (path, result) = match &change {
                Change::CreatedDirectory(path) => (path, fs::remove_dir(path)),
                Change::CreatedStagingDir(path) => (path, remove_staging(path)),
                Change::WroteMarker(path) => {
                    _ = fs::remove_file(svcnet_files::temporary_path(path));
                    (path, svcnet_files::remove(path))
                }
                Change::RemovedEmptyDirectory(path, permissions) => {
                    let result =
                        fs::create_dir(path).and_then(|()| fs::set_permissions(path, permissions.clone()));
                    (path, result)
                }
                Change::Renamed { from, to } => (to, fs::rename(to, from)),
            };
            result.with_context(|| format!("cannot undo the change of {}", path.display()))?;
        }
        Ok(())
    }
}

/// Replaces the unpacked snapshot with a store.
fn create_store(step: &Step) -> anyhow::Result<()> {
    check_snapshot(step)?;

    let staging_dir = step.staging_dir();
    let snapshot = staging_dir.join("snapshot");
    fs::rename(step.staged_path(), &snapshot)?;
    svcnet_apiserver::restore_store(&snapshot, &staging_dir, false)?;
    Ok(())
}

/// Checks the unpacked snapshot against the unpacked CA and keys.
fn check_snapshot(step: &Step) -> anyhow::Result<()> {
    let staging_dir = step.staging_dir();
    // An interrupted run may have put the keys in place already.
    for name in ["pki", "encryption.key"] {
        let restored = step.target.with_file_name(name);
        if !staging_dir.join(name).exists() && restored.exists() {
            std::os::unix::fs::symlink(restored, staging_dir.join(name))?;
        }
    }

    let snapshot = svcnet_store::read_snapshot(&step.staged_path())?;
    svcnet_apiserver::check_restorable(&snapshot, &staging_dir).context("check the objects of the backup")
}

fn create_directory(path: &Path, mode: u32) -> anyhow::Result<()> {
    DirBuilder::new()
        .mode(mode)
        .create(path)
        .with_context(|| format!("create {}", path.display()))
}

fn sync_file_system(directory: &Path) -> io::Result<()> {
    let file = File::open(directory)?;
    Ok(rustix::fs::syncfs(file)?)
}

#[expect(
    clippy::disallowed_methods,
    reason = "the directory is private, and has only copies from a backup"
)]
fn remove_staging(path: &Path) -> io::Result<()> {
    svcnet_files::if_found(fs::remove_dir_all(path)).map(drop)
}

/// Compares two files or directories.
fn has_same_content(a: &Path, b: &Path) -> bool {
    if a.is_file() && b.is_file() {
        return matches!((fs::read(a), fs::read(b)), (Ok(a), Ok(b)) if a == b);
    }
    if a.is_symlink() {
        return false;
    }

    let Ok(entries_a) = fs::read_dir(a) else {
        return false;
    };
    let Ok(entries_b) = fs::read_dir(b) else {
        return false;
    };

    let entries_a: Vec<_> = entries_a.flatten().collect();
    entries_a.len() == entries_b.count()
        && entries_a
            .iter()
            .all(|entry| has_same_content(&entry.path(), &b.join(entry.file_name())))
}

fn unused_name(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_os_string();
    loop {
        name.push(REPLACED_SUFFIX);
        if Path::new(&name).symlink_metadata().is_err() {
            return name.into();
        }
    }
}
