//! Stops the managed etcd of a host, which outlives its server.

use std::fmt;
use std::path::PathBuf;

use svcnet_check::services::{Init, Unit, Verb};
use svcnet_etcd::Directory;

use crate::plan::CleanupScope;

/// A running etcd. It is displayed as the operation that stops it.
#[derive(Debug, Clone)]
pub struct RunningEtcd {
    data_dir: PathBuf,
}

pub fn running(scope: &CleanupScope) -> Vec<RunningEtcd> {
    let mut found = Vec::new();
    for data_dir in &scope.record.data_dirs {
        let directory = Directory::new(data_dir);
        if directory.is_running() || directory.is_private_etcd_running() {
            let data_dir = data_dir.clone();
            found.push(RunningEtcd { data_dir });
        }
    }
    found
}

/// Describes the members whose data the cleanup deletes although other servers still count on them.
pub async fn abandoned_members(scope: &CleanupScope) -> Vec<String> {
    let mut warnings = Vec::new();
    for data_dir in &scope.record.data_dirs {
        if scope.data
            && Directory::new(data_dir).is_member()
            && let Ok(Some(report)) = svcnet_etcd::inspect(data_dir).await
            && report.members.len() > 1
        {
            warnings.push(format!(
                "the other servers still count on this one's etcd member: run `svcnet etcd remove {}` on one \
                 of them",
                report.reporter
            ));
        }
    }
    warnings
}

impl RunningEtcd {
    pub fn stop(&self) -> anyhow::Result<()> {
        // The service would start it again.
        if Directory::new(&self.data_dir).has_service() {
            Init::detect().control(Verb::Stop, Unit::Etcd)?;
        }
        svcnet_etcd::stop(&self.data_dir)
    }
}

impl fmt::Display for RunningEtcd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "stop the etcd of {}", self.data_dir.display())
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use super::*;
    use crate::HostRecord;

    #[test]
    fn the_etcd_of_an_interrupted_founding_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let record = HostRecord {
            data_dirs: [dir.path().to_path_buf()].into(),
            ..HostRecord::default()
        };
        let scope = CleanupScope { record, data: false };
        fs::create_dir_all(dir.path().join("etcd/founding")).unwrap();
        assert!(running(&scope).is_empty());

        let lock = File::create(dir.path().join("etcd/founding/lock")).unwrap();
        lock.lock().unwrap();
        assert_eq!(running(&scope).len(), 1);
    }
}
