//! Records where svcnet keeps files and addresses on this host, so that `svcnet cleanup` also finds what
//! earlier settings left.
//!
//! The record is in DATA-DIR, and for processes of the host itself also in the default data directory:
//! DATA-DIR may change too.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use svcnet_check::data_dir::{REGISTRY_FILE, require_mounted};
use svcnet_files::identity::Registry;
use svcnet_files::{READABLE, resolve};
use svcnet_model::wellknown::DEFAULT_DATA_DIR;

use crate::names;
use crate::running_processes::file_id;

pub(crate) const RECORD_FILE: &str = "footprint.json";

/// Directories, files and addresses used since the last `svcnet cleanup --data`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct HostRecord {
    pub data_dirs: BTreeSet<PathBuf>,
    pub run_dirs: BTreeSet<PathBuf>,
    pub cni_conf_dirs: BTreeSet<PathBuf>,
    pub cni_bin_dirs: BTreeSet<PathBuf>,
    pub kubeconfigs: BTreeSet<PathBuf>,
    pub cluster_dns: BTreeSet<IpAddr>,
}

/// The content of the record file.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct StoredRecord {
    #[serde(flatten)]
    record: HostRecord,
    /// The result of [`names::shared_folders`].
    shared_folders: BTreeSet<String>,
}

impl StoredRecord {
    /// A corrupt file counts as empty.
    fn read(dir: &Path) -> Self {
        let text = fs::read(dir.join(RECORD_FILE)).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    fn update(dir: &Path, change: impl FnOnce(&mut HostRecord)) -> io::Result<()> {
        // Roles in separate processes may start at the same time.
        let lock = File::open(dir)?;
        lock.lock()?;

        let mut stored = Self::read(dir);
        let before = stored.record.clone();
        change(&mut stored.record);
        if stored.record == before {
            return Ok(());
        }

        if !dir.join(RECORD_FILE).try_exists()? {
            stored.shared_folders = names::shared_folders(dir);
        }
        svcnet_files::replace(&dir.join(RECORD_FILE), &serde_json::to_vec(&stored)?, READABLE)
    }
}

impl HostRecord {
    /// Adds the locations that are about to be used to the records. After a failure, a cleanup with changed
    /// settings may miss them.
    pub fn save(&self, data_dir: &Path) {
        for dir in record_dirs(data_dir) {
            if let Err(error) = Self::add_to(&dir, self.clone()) {
                tracing::warn!(
                    %error,
                    file = %dir.join(RECORD_FILE).display(),
                    "cannot record directories for `svcnet cleanup`"
                );
            }
        }
    }

    /// Loads the locations of the host's network. Of the data directories, the result has only `data_dir`:
    /// the others may belong to other clusters.
    pub fn load(data_dir: &Path) -> Self {
        let mut merged = Self::default();
        for dir in record_dirs(data_dir) {
            merged.merge(Self::read(&dir));
        }

        merged.data_dirs = [data_dir.into()].into();
        merged
    }

    pub fn merge(&mut self, other: Self) {
        self.data_dirs.extend(other.data_dirs);
        self.run_dirs.extend(other.run_dirs);
        self.cni_conf_dirs.extend(other.cni_conf_dirs);
        self.cni_bin_dirs.extend(other.cni_bin_dirs);
        self.kubeconfigs.extend(other.kubeconfigs);
        self.cluster_dns.extend(other.cluster_dns);
    }

    pub(crate) fn read(dir: &Path) -> Self {
        StoredRecord::read(dir).record
    }

    pub(crate) fn add_to(dir: &Path, additions: Self) -> io::Result<()> {
        fs::create_dir_all(dir)?;
        StoredRecord::update(dir, |record| record.merge(additions))
    }

    /// Removes a data directory from the record in `dir`.
    pub(crate) fn remove_from(dir: &Path, data_dir: &Path) -> io::Result<()> {
        if !dir.join(RECORD_FILE).try_exists()? {
            return Ok(());
        }
        StoredRecord::update(dir, |record| {
            record.data_dirs.retain(|listed| !is_same_path(listed, data_dir))
        })
    }
}

/// Returns the host's other data directories, including those whose disks are not mounted.
pub fn other_data_dirs(data_dir: &Path) -> BTreeSet<PathBuf> {
    let mut dirs = HostRecord::read(data_dir).data_dirs;
    if let Some(index) = index_dir() {
        dirs.extend(HostRecord::read(&index).data_dirs);
        dirs.extend(
            Registry::new(REGISTRY_FILE)
                .entries()
                .unwrap_or_default()
                .into_keys(),
        );
        dirs.insert(index);
    }

    dirs.retain(|dir| !is_same_path(dir, data_dir) && is_data_dir(dir));
    dirs
}

fn is_data_dir(dir: &Path) -> bool {
    names::state_file(dir).is_some()
        || HostRecord::read(dir).data_dirs.contains(dir)
        || require_mounted(dir).is_err()
}

pub(crate) fn shared_folders(dir: &Path) -> BTreeSet<String> {
    StoredRecord::read(dir).shared_folders
}

/// Compares two paths, which may be links or bind mounts, or be missing.
pub(crate) fn is_same_path(a: &Path, b: &Path) -> bool {
    matches!((file_id(a), file_id(b)), (Some(a), Some(b)) if a == b)
        || matches!((resolve(a), resolve(b)), (Ok(a), Ok(b)) if a == b)
}

/// The directory whose record covers all data directories of the host.
pub(crate) fn index_dir() -> Option<PathBuf> {
    is_host_process().then(|| DEFAULT_DATA_DIR.into())
}

fn record_dirs(data_dir: &Path) -> BTreeSet<PathBuf> {
    index_dir().into_iter().chain([data_dir.into()]).collect()
}

/// Whether this process runs in the host's own network namespace. Lab nodes and tests share the host's files
/// but have their own network. Returns false if /proc/1 is not readable.
fn is_host_process() -> bool {
    is_same_file("/proc/self/ns/net", "/proc/1/ns/net") == Some(true)
        || is_same_file("/var/lib", "/proc/1/root/var/lib") == Some(false)
}

/// Returns `None` if either file is inaccessible.
fn is_same_file(a: &str, b: &str) -> Option<bool> {
    Some(file_id(Path::new(a))? == file_id(Path::new(b))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(run_dir: &str, dns: &str) -> HostRecord {
        HostRecord {
            run_dirs: [run_dir.into()].into(),
            cluster_dns: [dns.parse().unwrap()].into(),
            ..HostRecord::default()
        }
    }

    #[test]
    fn earlier_settings_are_remembered() {
        let dir = tempfile::tempdir().unwrap();

        HostRecord::add_to(dir.path(), record("/run/a", "10.43.0.10")).unwrap();
        HostRecord::add_to(dir.path(), record("/run/b", "10.43.0.10")).unwrap();

        let recorded = HostRecord::read(dir.path());
        assert_eq!(recorded.run_dirs, ["/run/a", "/run/b"].map(PathBuf::from).into());
        assert_eq!(recorded.cluster_dns.len(), 1);

        fs::write(dir.path().join(RECORD_FILE), "{").unwrap();
        assert_eq!(HostRecord::read(dir.path()), HostRecord::default());
    }
}
