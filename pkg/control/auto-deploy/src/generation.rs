//! Tells whether the folder has gone back in time, without a clock.
//!
//! The content of a file cannot show that, because a user may edit it back to an earlier version. So a server
//! gives each state of its folder a random generation: first on its disk, then in the cluster, and only then
//! does it act on the files. A host that was rolled back, restored or reinstalled lacks the cluster's
//! generation in its history.
//!
//! A counter would not do: a restored host would repeat the numbers that it had given to the lost states, and
//! take a later snapshot of those for its own past.

use std::io;
use std::path::{Path, PathBuf};

use rand::TryRng as _;
use rand::rngs::SysRng;
use svcnet_files::{PRIVATE, if_found};
use svcnet_model::wellknown::MANIFESTS_GENERATION_FILE;
use svcnet_runtime::task::spawn_blocking;

use crate::cluster::{Cluster, Error};

/// Differs from every generation in the cluster.
const OUTDATED: u64 = 0;
/// Each edit and each start adds a generation. After the restore of a snapshot that predates the history, the
/// folder counts as outdated, which is safe.
const HISTORY_MAX: usize = 1000;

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
    /// The generations of this folder and its predecessors, oldest first.
    history: Vec<u64>,
    /// The last generation in the history, until the cluster is known to have it.
    unconfirmed: Option<u64>,
    is_failure_logged: bool,
}

/// Records that the manifests folder of a stopped server may be older than the cluster, so that its files
/// are not taken for edits. Call this before the folder, or the server's cluster, is replaced.
pub fn mark_outdated(data_dir: &Path) -> io::Result<()> {
    write(data_dir, &[OUTDATED])
}

impl Age {
    fn of(history: &[u64], in_cluster: Option<u64>, has_embedded_store: bool) -> Self {
        match (history, in_cluster) {
            ([OUTDATED, ..], None) => Self::Unknown,
            // An embedded store is rolled back together with the folder.
            ([], None) if !has_embedded_store => Self::Unknown,
            (_, Some(generation)) if !history.contains(&generation) => Self::Outdated,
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
        let history = match if_found(std::fs::read_to_string(data_dir.join(MANIFESTS_GENERATION_FILE))) {
            Ok(None) => Vec::new(),
            Ok(Some(text)) => parse(&text).unwrap_or_else(|| vec![OUTDATED]),
            Err(_) => vec![OUTDATED],
        };
        Self {
            data_dir: data_dir.to_path_buf(),
            history,
            unconfirmed: None,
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
        let in_cluster = cluster.generation(server).await?;
        // The response to the write may have been lost.
        self.unconfirmed.take_if(|last| Some(*last) == in_cluster);
        Ok(Age::of(&self.history, in_cluster, has_embedded_store))
    }

    /// Makes the folder current, and all earlier copies of the disk outdated.
    pub(crate) async fn advance(&mut self, cluster: &Cluster, server: &str) -> Result<(), Error> {
        let next = self.push();

        // A full disk must not block edits. The next start then takes the folder for outdated, which is safe.
        let data_dir = self.data_dir.clone();
        let history = self.history.clone();
        match spawn_blocking(move || write(&data_dir, &history)).await {
            Ok(Err(error)) if !self.is_failure_logged => {
                self.is_failure_logged = true;
                tracing::warn!(reason = %error, "edits of manifests apply only while this server runs");
            }
            Ok(Ok(())) => self.is_failure_logged = false,
            _ => {}
        }

        cluster.save_generation(server, next).await?;
        self.unconfirmed = None;
        Ok(())
    }

    fn push(&mut self) -> u64 {
        // A VM that is rolled back with its memory would repeat the numbers of the process's generator.
        let next = SysRng
            .try_next_u64()
            .unwrap_or_else(|_| rand::random())
            .max(OUTDATED + 1);

        // Retries of a failing write must not displace the history.
        if self.unconfirmed.replace(next).is_some() {
            self.history.pop();
        }
        self.history.push(next);
        self.history
            .drain(..self.history.len().saturating_sub(HISTORY_MAX));
        next
    }
}

/// `None` if the file is damaged.
fn parse(text: &str) -> Option<Vec<u64>> {
    let history: Option<Vec<u64>> = text.lines().map(|line| line.parse().ok()).collect();
    history.filter(|history| !history.is_empty())
}

fn write(data_dir: &Path, history: &[u64]) -> io::Result<()> {
    let path = data_dir.join(MANIFESTS_GENERATION_FILE);
    let text: String = history
        .iter()
        .map(|generation| format!("{generation}\n"))
        .collect();
    svcnet_files::replace(&path, text.as_bytes(), PRIVATE)
        .map_err(|error| io::Error::new(error.kind(), format!("cannot write {}: {error}", path.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_host_that_lacks_the_clusters_generation_is_outdated() {
        for is_embedded in [false, true] {
            for history in [&[][..], &[OUTDATED], &[4], &[4, 6]] {
                assert_eq!(Age::of(history, Some(5), is_embedded), Age::Outdated);
            }
            // The last two follow the restore of an older snapshot.
            for in_cluster in [Some(5), Some(9), None] {
                assert_eq!(Age::of(&[9, 5], in_cluster, is_embedded), Age::Current);
            }
        }
    }

    #[test]
    fn a_host_that_has_run_since_its_rollback_is_outdated_for_a_later_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), &[1]).unwrap();
        let in_snapshot = Generation::read(dir.path()).push();

        let mut rolled_back = Generation::read(dir.path());
        for _ in 0..3 {
            rolled_back.push();
            assert_eq!(
                Age::of(&rolled_back.history, Some(in_snapshot), true),
                Age::Outdated
            );
            assert_eq!(Age::of(&rolled_back.history, Some(1), true), Age::Current);
        }
    }

    #[test]
    fn the_history_keeps_the_latest_generations_that_the_cluster_has_had() {
        let dir = tempfile::tempdir().unwrap();
        let mut generation = Generation::read(dir.path());
        let mut confirmed = Vec::new();
        for _ in 0..=HISTORY_MAX {
            // The first write fails.
            generation.push();
            confirmed.push(generation.push());
            generation.unconfirmed = None;
        }

        assert_eq!(generation.history, confirmed[1..]);
    }

    #[test]
    fn an_upgrade_trusts_only_a_folder_that_has_stayed_with_its_store() {
        assert_eq!(Age::of(&[], None, true), Age::Current);
        assert_eq!(Age::of(&[], None, false), Age::Unknown);
        assert_eq!(Age::of(&[OUTDATED], None, true), Age::Unknown);
        // A restored server has run, and then restored a snapshot of an earlier release.
        assert_eq!(Age::of(&[OUTDATED, 5], None, true), Age::Unknown);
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
        assert!(Generation::read(dir.path()).history.is_empty());

        write(dir.path(), &[7, 3]).unwrap();
        assert_eq!(Generation::read(dir.path()).history, [7, 3]);

        for damaged in [&b"\xff"[..], b"", b"7\nx\n"] {
            std::fs::write(dir.path().join(MANIFESTS_GENERATION_FILE), damaged).unwrap();
            assert_eq!(Generation::read(dir.path()).history, [OUTDATED]);
        }
    }
}
