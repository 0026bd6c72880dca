//! Removes svcnet's files from a data directory. Only names that svcnet uses are removed: a mistyped
//! `--data-dir /var/lib` must not destroy other data. Mounts are not entered, and symbolic links are not
//! followed.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde::Deserialize;
use svcnet_model::wellknown::DEFAULT_DATA_DIR;
use svcnet_node::volumes;

use crate::mounts;

/// The file with the record of the host.
pub(crate) const RECORD_FILE: &str = "footprint.json";
const MANAGED_NAMES: [&str; 14] = [
    "store",
    "store.restoring",
    "founding",
    "encryption.key",
    "pki",
    "token",
    "token.next",
    "agent",
    "controller",
    "cache",
    "cni",
    svcnet_ports::DIRECTORY,
    "wireguard",
    volumes::RECORD_FILE,
];
/// The files that `svcnet restore` leaves. They are removed only from a directory that svcnet has run in.
const RESTORE_NAMES: [&str; 3] = [".svcnet-restore", "restored", "restored.snapshot"];
/// Folders that users fill, or that other programs have too.
const AMBIGUOUS_FOLDERS: [&str; 4] = ["images", "kubelet", "manifests", "releases"];
const SNAPSHOTS: &str = "snapshots";
/// The time in the name of a scheduled snapshot, with 0 for each digit.
const SNAPSHOT_TIME: &str = "00000000T000000Z.snapshot";
const LOST_AND_FOUND: &str = "lost+found";
/// The backups that `svcnet store restore`, `new-ca` and `svcnet upgrade` make.
const BACKUP_PREFIXES: [&str; 3] = ["store.before-", "pki.before-", "before-upgrade-"];
/// The suffix of files that `svcnet restore` has replaced.
const REPLACED_SUFFIX: &str = ".before-restore";
/// The root of svcnet's containerd, which must run during the cleanup. `svcnet uninstall` removes it
/// afterwards.
const CONTAINERD: &str = "containerd";
/// The directory of managed etcd. Another etcd may have the same, as in /var/lib.
const ETCD: &str = "etcd";

/// How much of a data directory is svcnet's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ownership {
    /// Nothing shows that svcnet has run there.
    Unknown,
    /// The directory contains other files too, or did so in the past.
    Shared,
    Dedicated,
}

/// The part of the record file that describes its own directory.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct DirectoryRecord {
    /// Whether the directory had no other files when svcnet first used it.
    was_unshared: bool,
}

/// Whether [`remove`] has anything to do.
pub(crate) fn has_state(dir: &Path) -> bool {
    dir.exists() && !removals(dir).is_ok_and(|paths| paths.is_empty())
}

pub(crate) fn remove(dir: &Path) -> anyhow::Result<()> {
    for path in removals(dir)? {
        if path == dir {
            fs::remove_dir(dir)?;
        } else {
            remove_entry(&path)?;
        }
    }

    Ok(())
}

/// Describes what remains in a directory after a successful cleanup.
pub(crate) fn describe_kept(dir: &Path) -> Option<String> {
    let mut names = names_in(dir).unwrap_or_default();
    names.retain(|name| name != CONTAINERD);
    if names.is_empty() {
        return None;
    }

    Some(format!(
        "kept in {}, because they have mounts or files that may not be svcnet's: {}",
        dir.display(),
        names.join(", ")
    ))
}

pub(crate) fn was_unshared(dir: &Path) -> bool {
    let text = fs::read(dir.join(RECORD_FILE)).unwrap_or_default();
    let stored: DirectoryRecord = serde_json::from_slice(&text).unwrap_or_default();
    stored.was_unshared
}

/// Whether a directory that svcnet starts to use contains no files that could belong to a user.
pub(crate) fn is_unshared(dir: &Path) -> bool {
    names_in(dir).is_ok_and(|names| names.iter().all(|name| is_managed(name) || is_ignored(name)))
}

/// The paths to delete, in order. The directory itself is last, if nothing remains in it.
fn removals(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    removals_excluding_mounts(dir, &mounts::mount_points()?)
}

fn removals_excluding_mounts(dir: &Path, mount_points: &[PathBuf]) -> anyhow::Result<Vec<PathBuf>> {
    let resolved = dir.canonicalize()?;
    let names = names_in(dir)?;
    let ownership = ownership(dir, &names);

    // Snapshots are first, because the node's name is in a file that is deleted too.
    let mut snapshots = Vec::new();
    // etcd's data and keys are next: after an interruption, only the files beside them show whose they are.
    let mut etcd_folders = Vec::new();
    let mut entries = Vec::new();
    for name in &names {
        let path = dir.join(name);
        let entry = resolved.join(name);
        if mount_points.iter().any(|point| point.starts_with(&entry)) {
            continue;
        }

        if name == SNAPSHOTS && ownership != Ownership::Unknown && is_directory(&path) {
            let node = svcnet_runtime::node_of(&dir.join("agent/kubeconfig.yaml"));
            snapshots = snapshots_of(node.as_deref(), &path)?;
            if snapshots.len() == names_in(&path)?.len() {
                entries.push(path);
            }
        } else if is_removable(dir, name, ownership) {
            if name == ETCD && is_directory(&path) {
                etcd_folders = folders_in(&path)?;
            }
            entries.push(path);
        }
    }

    // The record is deleted last, because a retry after an interruption needs it.
    if names.iter().any(|name| name == RECORD_FILE) {
        entries.push(dir.join(RECORD_FILE));
    }
    if entries.len() == names.len() && is_directory(dir) && !mount_points.contains(&resolved) {
        entries.push(dir.to_path_buf());
    }

    Ok([snapshots, etcd_folders, entries].concat())
}

fn ownership(dir: &Path, names: &[String]) -> Ownership {
    if dir == Path::new(DEFAULT_DATA_DIR) {
        return Ownership::Dedicated;
    }
    if !dir.join(RECORD_FILE).exists() {
        return Ownership::Unknown;
    }

    let has_only_known_names = names.iter().all(|name| {
        is_managed(name) || is_ignored(name) || is_ambiguous(name) || RESTORE_NAMES.contains(&name.as_str())
    });
    if has_only_known_names && was_unshared(dir) {
        return Ownership::Dedicated;
    }

    Ownership::Shared
}

fn is_removable(dir: &Path, name: &str, ownership: Ownership) -> bool {
    // Keep an unreadable record: its volumes were not deleted, and nothing else lists them.
    if name == volumes::RECORD_FILE {
        return volumes::Record::read(dir).is_ok();
    }
    if name == ETCD {
        return svcnet_etcd::Directory::new(dir).is_own();
    }
    if is_managed(name) {
        return true;
    }

    let path = dir.join(name);
    match ownership {
        Ownership::Unknown => false,
        Ownership::Shared if is_ambiguous(name) => {
            is_directory(&path) && names_in(&path).is_ok_and(|names| names.is_empty())
        }
        Ownership::Shared => RESTORE_NAMES.contains(&name),
        Ownership::Dedicated => RESTORE_NAMES.contains(&name) || is_ambiguous(name),
    }
}

fn is_managed(name: &str) -> bool {
    // A process that is killed while it replaces a file leaves a temporary file.
    let is_temp_file = MANAGED_NAMES
        .into_iter()
        .chain([RECORD_FILE])
        .any(|file| svcnet_files::temporary_path(Path::new(file)).ends_with(name));

    is_temp_file
        || MANAGED_NAMES.contains(&name)
        || BACKUP_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

fn is_ambiguous(name: &str) -> bool {
    AMBIGUOUS_FOLDERS.contains(&name) || name == SNAPSHOTS || name.ends_with(REPLACED_SUFFIX)
}

/// Whether an entry is ignored when deciding if other programs use the directory.
fn is_ignored(name: &str) -> bool {
    [CONTAINERD, ETCD, LOST_AND_FOUND, RECORD_FILE].contains(&name)
}

/// The scheduled snapshots of a node, and their temporary file. Servers may share the folder.
fn snapshots_of(node: Option<&str>, folder: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    let Some(node) = node else {
        return Ok(paths);
    };

    let prefix = format!("scheduled-{node}-");
    let temp_name = format!(".{prefix}draft");
    for name in names_in(folder)? {
        let time = name.strip_prefix(&prefix).unwrap_or_default();
        let is_own = name == temp_name || time.replace(|c: char| c.is_ascii_digit(), "0") == SNAPSHOT_TIME;
        let path = folder.join(name);
        if is_own && !is_directory(&path) {
            paths.push(path);
        }
    }

    Ok(paths)
}

/// Whether the path is a directory. Symbolic links are not followed.
fn is_directory(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir())
}

fn names_in(dir: &Path) -> std::io::Result<Vec<String>> {
    fs::read_dir(dir)?
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
        .collect()
}

fn folders_in(dir: &Path) -> std::io::Result<Vec<PathBuf>> {
    let paths = names_in(dir)?.into_iter().map(|name| dir.join(name));
    Ok(paths.filter(|path| is_directory(path)).collect())
}

fn remove_entry(path: &Path) -> anyhow::Result<()> {
    let removed = if is_directory(path) {
        fs::remove_dir_all(path)
    } else {
        fs::remove_file(path)
    };
    removed.with_context(|| format!("delete {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::HostRecord;

    fn touch(path: &Path) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "").unwrap();
    }

    fn init_data_dir(dir: &Path) {
        HostRecord::add_to(
            dir,
            HostRecord {
                data_dirs: [dir.into()].into(),
                ..HostRecord::default()
            },
        )
        .unwrap();
        touch(&dir.join("store/db"));
    }

    #[test]
    fn folders_of_users_go_only_with_a_dedicated_directory() {
        let root = tempfile::tempdir().unwrap();
        let own = root.path().join("own");
        let earlier = root.path().join("earlier");
        let later = root.path().join("later");

        touch(&earlier.join("images/a"));
        for dir in [&own, &earlier, &later] {
            init_data_dir(dir);
            touch(&dir.join("images/a"));
            fs::create_dir(dir.join("manifests")).unwrap();
        }
        touch(&later.join("notes"));

        for dir in [&own, &earlier, &later] {
            remove(dir).unwrap();
            assert!(!has_state(dir));
        }

        assert!(!own.exists());
        assert!(later.join("images/a").exists());
        assert_eq!(names_in(&earlier).unwrap(), ["images"]);
    }

    #[test]
    fn only_the_directory_of_a_managed_etcd_is_removed() {
        let root = tempfile::tempdir().unwrap();
        let managed = root.path().join("managed");
        let foreign = root.path().join("foreign");

        // The installer does this before the server has run.
        svcnet_etcd::Directory::new(&managed).set_service(true).unwrap();
        touch(&foreign.join("etcd/member/snap/db"));
        for dir in [&managed, &foreign] {
            init_data_dir(dir);
            fs::create_dir(dir.join("manifests")).unwrap();
            remove(dir).unwrap();
        }

        assert!(!managed.exists());
        assert!(foreign.join("etcd/member/snap/db").exists());
    }

    #[test]
    fn the_data_of_etcd_is_removed_before_the_files_that_identify_it() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("data");
        touch(&dir.join("etcd/state.json"));
        touch(&dir.join("etcd/tls/ca.key"));

        let planned = removals_excluding_mounts(&dir, &[]).unwrap();

        assert_eq!(planned, [dir.join("etcd/tls"), dir.join("etcd"), dir]);
    }

    #[test]
    fn mounts_and_links_are_not_entered() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().canonicalize().unwrap().join("data");
        init_data_dir(&dir);
        touch(&dir.join("images/nas/a"));
        touch(&dir.join("releases/a"));
        touch(&root.path().join("outside/a"));
        std::os::unix::fs::symlink("../outside", dir.join(SNAPSHOTS)).unwrap();

        let planned =
            removals_excluding_mounts(&dir, &[dir.join("images/nas"), dir.join("releases")]).unwrap();
        assert!(planned.contains(&dir.join("store")));
        for kept in [dir.join("images"), dir.join("releases"), dir.clone()] {
            assert!(!planned.contains(&kept), "{kept:?}");
        }

        remove(&dir).unwrap();
        assert!(!dir.exists());
        assert!(root.path().join("outside/a").exists());
    }

    #[test]
    fn only_the_snapshots_of_this_node_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let own = dir.path().join("scheduled-n1-20260102T030405Z.snapshot");
        touch(&own);
        touch(&dir.path().join("scheduled-n1-2-20260102T030405Z.snapshot"));
        touch(&dir.path().join("mine.snapshot"));

        assert_eq!(snapshots_of(Some("n1"), dir.path()).unwrap(), [own]);
        assert!(snapshots_of(None, dir.path()).unwrap().is_empty());
    }
}
