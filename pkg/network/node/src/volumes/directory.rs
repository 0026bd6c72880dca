//! Creates the directory of a volume, and sets its mode and that of its parent.
//!
//! Containers may run as any user, so a volume is world-writable, and only its private parent keeps out the
//! users of the host. Tenants control the contents of a volume: everything below the parent is opened without
//! following symbolic links, and changed through its file descriptor.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use nix::fcntl::OFlag;
use nix::unistd::geteuid;
use svcnet_model::wellknown::CLAIMS_DIR;

use super::api::Needed;
use super::parent::{Parent, is_metadata};
use super::record::{Origin, Record};
use super::storage_path::{StoragePath, volume_name};
use super::trash::Trash;

pub(super) const MODE_PARENT: u32 = 0o700;
const MODE_VOLUME: u32 = 0o777;
/// The mode of a directory that a kubelet creates (`hostPath` with `DirectoryOrCreate`). The directories of
/// `subPath` inherit it.
const MODE_OF_KUBELET: u32 = 0o755;
/// A volume with more directories than this has been written to.
const UNUSED_DIRECTORIES_MAX: usize = 64;

/// Who can reach a volume on the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Access {
    OnlyRoot,
    /// The parent directory belongs to another user, or has other uses and so keeps its mode.
    OtherUsers,
}

/// The result of [`prepare`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Prepared {
    pub access: Access,
    /// Always false: only [`start_empty`] replaces a missing directory.
    pub is_recreated: bool,
}

/// Creates and records the directory of a volume and its parent, or corrects their modes. Fails if either is
/// recorded, but missing.
pub fn prepare(data_dir: &Path, path: &Path) -> anyhow::Result<Prepared> {
    let parent = Parent::new(data_dir, parent_of(path)?.path());
    let record = Record::read(data_dir)?;
    // This includes new volumes, which would end up on the wrong disk.
    parent.require(&record)?;
    if record.volumes.contains(path) && !parent.has(path)? {
        bail!(lost_volume_message(&parent, path)?);
    }

    let access = create_all(&parent, &record, &[path.to_path_buf()])?;
    Ok(Prepared {
        access,
        is_recreated: false,
    })
}

/// Prepares and describes the directory of a pod's volume. Only a new volume gets a new directory.
pub(super) fn provide(data_dir: &Path, needed: &Needed, is_new: bool) -> anyhow::Result<Access> {
    parent_of(&needed.path)?;
    // A restored snapshot may be older than the directory's creation.
    let parent = Parent::of(data_dir, &needed.path);
    if !is_new || Trash::of(&parent)?.find(&needed.path)?.is_some() {
        Record::add(data_dir, &needed.path)?;
    }

    let prepared = prepare(data_dir, &needed.path)?;
    describe(data_dir, needed)?;
    Ok(prepared.access)
}

/// Returns false if the directory does not exist.
pub(super) fn describe(data_dir: &Path, needed: &Needed) -> anyhow::Result<bool> {
    let parent = Parent::new(data_dir, parent_of(&needed.path)?.path());
    if !parent.has(&needed.path)? {
        return Ok(false);
    }

    let _lock = parent.lock()?;
    let record = Record::read(data_dir)?;
    parent
        .describe(&needed.path, |description| {
            description.update(&record.cluster, &needed.observed);
            description.update_claim(&needed.claim);
        })
        .with_context(|| format!("describe the volume in {}", parent.dir.display()))?;
    Ok(true)
}

/// Continues without the data of a lost volume, or of all that are missing from a parent directory. Returns
/// the volumes that it has created, or `None` if `dir` is neither.
pub fn start_empty(data_dir: &Path, dir: &Path) -> anyhow::Result<Option<Vec<PathBuf>>> {
    let dir: PathBuf = std::path::absolute(dir)?.components().collect();
    let record = Record::read(data_dir)?;
    let (parent, volumes) = if record.all_parents().contains(dir.as_path()) {
        (Parent::new(data_dir, &dir), record.volumes_in(&dir).collect())
    } else if let Ok(parent) = parent_of(&dir) {
        let parent = Parent::new(data_dir, parent.path());
        parent.require(&record)?;
        (parent, vec![&dir])
    } else {
        return Ok(None);
    };

    let mut lost = Vec::new();
    for volume in volumes {
        if !parent.has(volume)? {
            lost.push(volume.clone());
        }
    }
    if parent.dir.is_symlink() {
        fs::create_dir_all(svcnet_files::resolve(&parent.dir)?)?;
    }
    create_all(&parent, &record, &lost)?;
    Ok(Some(lost))
}

pub(super) fn lost_volume_message(parent: &Parent, volume: &Path) -> io::Result<String> {
    let path = volume.display();
    Ok(match Trash::of(parent)?.find(volume)? {
        Some(entry) => format!("{path} is in the trash. Run `svcnet volume restore {}`", entry.id),
        None => format!(
            "{path} is missing. Mount its disk, or run on the node `svcnet stop`, `svcnet restore BACKUP \
             --only-volumes` and `svcnet start`, or `svcnet start-empty {path}` to continue with an empty \
             volume"
        ),
    })
}

fn create_all(parent: &Parent, record: &Record, volumes: &[PathBuf]) -> anyhow::Result<Access> {
    let data_dir = &parent.data_dir;
    let dir = parent.dir.display();
    let access = prepare_parent(data_dir, &parent.dir).with_context(|| format!("prepare {dir}"))?;
    let lock = parent.lock()?;
    parent.register(record).with_context(|| format!("mark {dir}"))?;

    for path in volumes {
        let is_new =
            prepare_volume(&parent.locate(path)).with_context(|| format!("prepare {}", path.display()))?;
        // The directory must not vanish in a power failure that its record survives.
        if is_new {
            lock.sync_all()?;
        }
        Record::add(data_dir, path)
            .with_context(|| format!("record the directory in {}", data_dir.display()))?;
    }
    Ok(access)
}

/// Corrects the modes of all existing parents, which may be too permissive after a restore, and marks those
/// of an earlier release. It continues after an error, and returns the first one.
pub(super) fn correct_existing(data_dir: &Path) -> anyhow::Result<()> {
    let record = Record::read(data_dir)?;
    let mut result = Ok(());
    for parent in record.all_parents() {
        result = result.and(correct_if_present(&Parent::new(data_dir, parent), &record));
    }
    result
}

pub(super) fn correct_if_present(parent: &Parent, record: &Record) -> anyhow::Result<()> {
    if !parent.dir.try_exists()? || parent.absence(record)?.is_some() {
        return Ok(());
    }

    correct_parent(&parent.data_dir, &parent.dir)?;
    if record.volumes_in(&parent.path).next().is_some() {
        parent
            .register(record)
            .with_context(|| format!("mark {}", parent.dir.display()))?;
    }
    Ok(())
}

fn correct_parent(data_dir: &Path, parent: &Path) -> anyhow::Result<()> {
    prepare_parent(data_dir, parent).with_context(|| format!("prepare {}", parent.display()))?;
    if parent != Path::new(CLAIMS_DIR) {
        return Ok(());
    }

    // Earlier releases left these directories to the kubelet.
    for entry in fs::read_dir(parent)? {
        let entry = entry?;
        let path = entry.path();
        if volume_name(&path).is_some() && entry.file_type()?.is_dir() {
            make_writable_if_unused(&path).with_context(|| format!("prepare {}", path.display()))?;
        }
    }
    Ok(())
}

pub(super) fn parent_of(path: &Path) -> anyhow::Result<StoragePath> {
    match (path.parent(), volume_name(path)) {
        (Some(parent), Some(_)) => Ok(StoragePath::new(parent)?),
        _ => bail!("{} is not named like the directory of a volume", path.display()),
    }
}

/// Keeps the first origin that was recorded.
fn record_parent(data_dir: &Path, parent: &Path, origin: Origin) -> io::Result<()> {
    Record::update(data_dir, |record| {
        record.parents.entry(parent.into()).or_insert(origin);
    })
}

fn prepare_parent(data_dir: &Path, parent: &Path) -> anyhow::Result<Access> {
    if !parent.try_exists()? {
        record_parent(data_dir, parent, Origin::Created)?;
        fs::create_dir_all(parent.parent().unwrap_or(parent))?;
        create(parent, MODE_PARENT)?;
    }

    let metadata = fs::metadata(parent)?;
    let mode = metadata.mode() & 0o7777;
    let access_if_closed = if metadata.uid() == geteuid().as_raw() {
        Access::OnlyRoot
    } else {
        Access::OtherUsers
    };

    if mode & 0o077 == 0 {
        return Ok(access_if_closed);
    }
    if !is_dedicated(parent)? {
        return Ok(Access::OtherUsers);
    }

    record_parent(data_dir, parent, Origin::Existed { mode })?;
    fs::set_permissions(parent, Permissions::from_mode(MODE_PARENT))?;
    Ok(access_if_closed)
}

/// Whether a directory serves only volumes. It may be a symbolic link, or the root of a file system.
fn is_dedicated(parent: &Path) -> io::Result<bool> {
    let resolved = parent.canonicalize()?;
    if resolved == Path::new(CLAIMS_DIR) {
        return Ok(true);
    }

    let metadata = fs::metadata(&resolved)?;
    let has_other_writers = metadata.uid() != geteuid().as_raw() || metadata.mode() & 0o022 != 0;
    if has_other_writers || StoragePath::new(&resolved).is_err() {
        return Ok(false);
    }

    for entry in fs::read_dir(&resolved)? {
        let path = entry?.path();
        let is_own = volume_name(&path).is_some() || path.file_name().is_some_and(is_metadata);
        if !is_own && !path.ends_with("lost+found") {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns whether the directory is new.
fn prepare_volume(path: &Path) -> io::Result<bool> {
    // If this process is killed after the first step, the next one finds an unused directory.
    let is_new = create(path, MODE_OF_KUBELET)?;
    if is_new {
        open(path)?.set_permissions(Permissions::from_mode(MODE_VOLUME))?;
    } else {
        make_writable_if_unused(path)?;
    }
    Ok(is_new)
}

/// Returns whether the directory is new.
pub(super) fn create(path: &Path, mode: u32) -> io::Result<bool> {
    match DirBuilder::new().mode(mode).create(path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
        Err(error) => Err(error),
    }
}

fn open(directory: &Path) -> io::Result<File> {
    let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW;
    OpenOptions::new()
        .read(true)
        .custom_flags(flags.bits())
        .open(directory)
}

/// Makes a volume writable if it has only the empty directories that a kubelet creates. The modes of a volume
/// with data are the application's choice.
fn make_writable_if_unused(path: &Path) -> io::Result<()> {
    let mut pending = vec![open(path)?];
    let mut unused = Vec::new();
    while let Some(directory) = pending.pop() {
        let metadata = directory.metadata()?;
        if metadata.mode() & 0o7777 != MODE_OF_KUBELET || metadata.uid() != geteuid().as_raw() {
            return Ok(());
        }

        let by_descriptor = PathBuf::from(format!("/proc/self/fd/{}", directory.as_raw_fd()));
        for entry in fs::read_dir(by_descriptor)? {
            let entry = entry?;
            if !entry.file_type()?.is_dir() || unused.len() + pending.len() >= UNUSED_DIRECTORIES_MAX {
                return Ok(());
            }
            pending.push(open(&entry.path())?);
        }
        unused.push(directory);
    }

    for directory in unused {
        directory.set_permissions(Permissions::from_mode(MODE_VOLUME))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::volumes::directories;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o7777
    }

    fn create_with_mode(path: &Path, mode: u32) {
        fs::create_dir(path).unwrap();
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }

    #[test]
    fn a_new_volume_is_writable_and_its_parent_private() {
        let dir = tempfile::tempdir().unwrap();
        let parent = dir.path().join("disk/volumes");
        let volume = parent.join("pvc-1_a_b");

        assert_eq!(prepare(dir.path(), &volume).unwrap().access, Access::OnlyRoot);

        assert_eq!(mode(&parent), 0o700);
        assert_eq!(mode(&volume), 0o777);
        assert_eq!(
            Record::read(dir.path()).unwrap().parents[&parent],
            Origin::Created
        );
        assert!(directories(dir.path()).contains(&volume));
    }

    #[test]
    fn directories_of_a_kubelet_are_corrected_unless_they_have_data() {
        let dir = tempfile::tempdir().unwrap();
        let parent = dir.path().join("volumes");
        let victim = dir.path().join("victim");
        create_with_mode(&parent, 0o755);
        create_with_mode(&victim, 0o755);
        for name in ["pvc-1_new", "pvc-1_new/config", "pvc-2_used", "pvc-3_link"] {
            create_with_mode(&parent.join(name), 0o755);
        }
        create_with_mode(&parent.join("pvc-4_private"), 0o700);
        fs::write(parent.join("pvc-2_used/file"), "").unwrap();
        symlink(&victim, parent.join("pvc-3_link/config")).unwrap();
        symlink(&victim, parent.join("pvc-5_replaced")).unwrap();

        for name in ["pvc-1_new", "pvc-2_used", "pvc-3_link", "pvc-4_private"] {
            prepare(dir.path(), &parent.join(name)).unwrap();
        }
        assert!(prepare(dir.path(), &parent.join("pvc-5_replaced")).is_err());

        assert_eq!(mode(&parent.join("pvc-1_new")), 0o777);
        assert_eq!(mode(&parent.join("pvc-1_new/config")), 0o777);
        assert_eq!(mode(&parent.join("pvc-2_used")), 0o755);
        assert_eq!(mode(&parent.join("pvc-4_private")), 0o700);
        assert_eq!(mode(&parent), 0o700);
        assert_eq!(mode(&victim), 0o755);
        let origin = Record::read(dir.path()).unwrap().parents[&parent];
        assert_eq!(origin, Origin::Existed { mode: 0o755 });
    }

    #[test]
    fn a_directory_with_other_uses_keeps_its_mode() {
        let dir = tempfile::tempdir().unwrap();
        let media = dir.path().join("media");
        let public = dir.path().join("public");
        let link = dir.path().join("link");
        create_with_mode(&media, 0o755);
        create_with_mode(&media.join("photos"), 0o755);
        create_with_mode(&public, 0o1777);
        symlink(&media, &link).unwrap();

        for parent in [&media, &public, &link] {
            let access = prepare(dir.path(), &parent.join("pvc-1_a_b"));
            assert_eq!(access.unwrap().access, Access::OtherUsers);
        }
        assert_eq!(mode(&media), 0o755);
        assert_eq!(mode(&public), 0o1777);

        assert!(prepare(dir.path(), &media.join("photos")).is_err());
        assert!(parent_of(Path::new("/etc/pvc-1_a_b")).is_err());
    }

    #[test]
    fn the_parent_of_another_user_is_not_private() {
        let dir = tempfile::tempdir().unwrap();
        let parent = dir.path().join("volumes");
        create_with_mode(&parent, 0o700);
        std::os::unix::fs::chown(&parent, Some(999), None).unwrap();

        let prepared = prepare(dir.path(), &parent.join("pvc-1_a_b")).unwrap();
        assert_eq!(prepared.access, Access::OtherUsers);
    }

    #[test]
    fn a_corrupt_record_is_not_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(crate::volumes::RECORD_FILE);
        fs::write(&file, "{").unwrap();

        assert!(Record::add(dir.path(), &dir.path().join("volumes/pvc-1_a_b")).is_err());
        assert_eq!(fs::read_to_string(&file).unwrap(), "{");
    }

    #[test]
    fn a_restored_parent_is_made_private() {
        let dir = tempfile::tempdir().unwrap();
        let parent = dir.path().join("volumes");
        create_with_mode(&parent, 0o755);
        Record::add(dir.path(), &parent.join("pvc-1_a_b")).unwrap();
        assert!(
            Record::read(dir.path())
                .unwrap()
                .all_parents()
                .contains(parent.as_path())
        );

        correct_parent(dir.path(), &parent).unwrap();
        assert_eq!(mode(&parent), 0o700);
    }
}
