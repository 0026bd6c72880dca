//! Tells whether the folder has gone back in time, without a clock.
//!
//! The content of a file cannot show that, because a user may edit it back to an earlier version. So a server
//! counts the changes of its folder: first on its disk, then in the cluster, and only then does it act on
//! them. A host that was rolled back, restored or reinstalled has a lower count than the cluster, or none.

use std::io;
use std::path::{Path, PathBuf};

use svcnet_files::{PRIVATE, if_found};
use svcnet_model::wellknown::MANIFESTS_GENERATION_FILE;
use svcnet_runtime::task::spawn_blocking;

use crate::cluster::{Cluster, Error};

/// Lower than every generation in the cluster.
const OUTDATED: u64 = 0;

/// How the folder relates to the one that the cluster last saw on this server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Age {
    /// It is that folder, or a later state of it.
    Current,
    Outdated,
    /// The cluster has no generation for this server, which is new or had an earlier release.
    Unknown,
}

/// How the version of a file came to this process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Origin {
    #[default]
    Found,
    /// The file was absent in the previous scan.
    Added,
    /// The process has read another version before.
    Edited,
}

#[derive(Debug)]
pub(crate) struct Generation {
    data_dir: PathBuf,
    local: Option<u64>,
    in_cluster: Option<u64>,
    is_failure_logged: bool,
}

/// Records that the manifests folder of a stopped server may be older than the cluster, so that its files
/// are not taken for edits. Call this before the folder, or the server's cluster, is replaced.
pub fn mark_outdated(data_dir: &Path) -> io::Result<()> {
    write(data_dir, OUTDATED)
}

impl Age {
    fn of(local: Option<u64>, in_cluster: Option<u64>, has_embedded_store: bool) -> Self {
        match (local, in_cluster) {
            (Some(OUTDATED), None) => Self::Unknown,
            // An embedded store is rolled back together with the folder.
            (None, None) if !has_embedded_store => Self::Unknown,
            _ if local < in_cluster => Self::Outdated,
            _ => Self::Current,
        }
    }

    /// Whether a version may predate the cluster's. A file without a record may have been deleted since.
    pub(crate) fn is_suspect(self, origin: Origin, has_record: bool) -> bool {
        match (self, origin) {
            (Self::Current, _) | (_, Origin::Edited) => false,
            (Self::Outdated, Origin::Found) => true,
            (Self::Unknown, _) | (_, Origin::Added) => has_record,
        }
    }
}

impl Generation {
    pub(crate) fn read(data_dir: &Path) -> Self {
        let local = match if_found(std::fs::read_to_string(data_dir.join(MANIFESTS_GENERATION_FILE))) {
            Ok(text) => text.map(|text| text.trim().parse().unwrap_or(OUTDATED)),
            Err(_) => Some(OUTDATED),
        };
        Self {
            data_dir: data_dir.to_path_buf(),
            local,
            in_cluster: None,
            is_failure_logged: false,
        }
    }

    /// Call this in every pass: a VM may be rolled back together with its memory.
    pub(crate) async fn compare(
        &mut self,
        cluster: &Cluster,
        server: &str,
        has_embedded_store: bool,
    ) -> Result<Age, Error> {
        self.in_cluster = cluster.generation(server).await?;
        Ok(Age::of(self.local, self.in_cluster, has_embedded_store))
    }

    /// Makes the folder current, and all earlier copies of the disk outdated.
    pub(crate) async fn advance(&mut self, cluster: &Cluster, server: &str) -> Result<(), Error> {
        let next = self
            .local
            .max(self.in_cluster)
            .unwrap_or(OUTDATED)
            .saturating_add(1);
        self.local = Some(next);

        // A full disk must not block edits. The next start then takes the folder for outdated, which is safe.
        let data_dir = self.data_dir.clone();
        match spawn_blocking(move || write(&data_dir, next)).await {
            Ok(Err(error)) if !self.is_failure_logged => {
                self.is_failure_logged = true;
                tracing::warn!(reason = %error, "edits of manifests apply only while this server runs");
            }
            Ok(Ok(())) => self.is_failure_logged = false,
            _ => {}
        }

        cluster.save_generation(server, next).await
    }
}

fn write(data_dir: &Path, generation: u64) -> io::Result<()> {
    let path = data_dir.join(MANIFESTS_GENERATION_FILE);
    svcnet_files::replace(&path, format!("{generation}\n").as_bytes(), PRIVATE)
        .map_err(|error| io::Error::new(error.kind(), format!("cannot write {}: {error}", path.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_host_that_is_behind_the_cluster_is_outdated() {
        for is_embedded in [false, true] {
            for local in [None, Some(OUTDATED), Some(4)] {
                assert_eq!(Age::of(local, Some(5), is_embedded), Age::Outdated);
            }
            // The last two follow the restore of an older snapshot.
            for in_cluster in [Some(5), Some(4), None] {
                assert_eq!(Age::of(Some(5), in_cluster, is_embedded), Age::Current);
            }
        }
    }

    #[test]
    fn an_upgrade_trusts_only_a_folder_that_has_stayed_with_its_store() {
        assert_eq!(Age::of(None, None, true), Age::Current);
        assert_eq!(Age::of(None, None, false), Age::Unknown);
        assert_eq!(Age::of(Some(OUTDATED), None, true), Age::Unknown);
    }

    #[test]
    fn new_files_and_observed_edits_always_apply() {
        for age in [Age::Outdated, Age::Unknown] {
            assert!(age.is_suspect(Origin::Found, true));
            assert!(age.is_suspect(Origin::Added, true));
            assert!(!age.is_suspect(Origin::Added, false));
            assert!(!age.is_suspect(Origin::Edited, true));
        }
        assert!(Age::Outdated.is_suspect(Origin::Found, false));
        assert!(!Age::Unknown.is_suspect(Origin::Found, false));
        assert!(!Age::Current.is_suspect(Origin::Found, true));
    }

    #[test]
    fn a_damaged_file_is_outdated_and_not_missing() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Generation::read(dir.path()).local, None);

        write(dir.path(), 7).unwrap();
        assert_eq!(Generation::read(dir.path()).local, Some(7));

        std::fs::write(dir.path().join(MANIFESTS_GENERATION_FILE), b"\xff").unwrap();
        assert_eq!(Generation::read(dir.path()).local, Some(OUTDATED));
    }
}
