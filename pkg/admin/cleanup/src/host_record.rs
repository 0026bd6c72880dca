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
use svcnet_files::READABLE;
use svcnet_model::wellknown::DEFAULT_DATA_DIR;

use crate::data_directory::{self, RECORD_FILE as FILE, was_unshared};
use crate::running_processes::file_id;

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
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct StoredRecord {
    #[serde(flatten)]
    record: HostRecord,
    was_unshared: bool,
}

impl HostRecord {
    /// Adds the locations that are about to be used to the records. After a failure, a cleanup with changed
    /// settings may miss them.
    pub fn save(&self, data_dir: &Path) {
        for dir in record_dirs(data_dir) {
            if let Err(error) = Self::add_to(&dir, self.clone()) {
                tracing::warn!(
                    %error,
                    file = %dir.join(FILE).display(),
                    "cannot record directories for `svcnet cleanup`"
                );
            }
        }
    }

    /// Loads all records, including the directories that contain them.
    pub fn load(data_dir: &Path) -> Self {
        let mut merged = Self::default();
        for dir in record_dirs(data_dir)
            .into_iter()
            .filter(|dir| dir.join(FILE).exists())
        {
            merged.merge(Self::read(&dir));
            merged.data_dirs.insert(dir);
        }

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

    /// Reads one record. A corrupt file counts as empty.
    fn read(dir: &Path) -> Self {
        let text = fs::read(dir.join(FILE)).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    pub(crate) fn add_to(dir: &Path, additions: Self) -> io::Result<()> {
        fs::create_dir_all(dir)?;
        // Roles in separate processes may start at the same time.
        let lock = File::open(dir)?;
        lock.lock()?;

        let before = Self::read(dir);
        let mut merged = before.clone();
        merged.merge(additions);
        if merged == before {
            return Ok(());
        }

        let is_unshared = if dir.join(FILE).exists() {
            was_unshared(dir)
        } else {
            data_directory::is_unshared(dir)
        };

        let stored = StoredRecord {
            record: merged,
            was_unshared: is_unshared,
        };
        let content = serde_json::to_vec(&stored)?;
        svcnet_files::replace(&dir.join(FILE), &content, READABLE)
    }
}

fn record_dirs(data_dir: &Path) -> BTreeSet<PathBuf> {
    let mut dirs = BTreeSet::new();
    if is_host_process() {
        dirs.insert(PathBuf::from(DEFAULT_DATA_DIR));
    }
    dirs.insert(data_dir.to_path_buf());
    dirs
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

        fs::write(dir.path().join(FILE), "{").unwrap();
        assert_eq!(HostRecord::read(dir.path()), HostRecord::default());
    }
}
