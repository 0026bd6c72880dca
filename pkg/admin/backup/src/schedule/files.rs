//! Recognizes the scheduled snapshots of one server, and selects those that have expired.
//!
//! Servers and clusters may share a directory, and a reinstalled host has its old name. So a file is a server's
//! own only if it has both the name of its node and the Namespace `kube-system` of its cluster.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use serde::Deserialize;
use svcnet_files::if_found;
use svcnet_model::wellknown::NAMESPACE_SYSTEM;

const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";

/// The files of one server in a snapshot directory.
pub(super) struct Files<'a> {
    pub(super) directory: &'a Path,
    pub(super) node: &'a str,
    pub(super) cluster: &'a str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Saved {
    pub(super) time: Timestamp,
    pub(super) revision: u64,
}

/// The store from which a snapshot was taken.
pub(super) struct Origin {
    pub(super) cluster: String,
    revision: u64,
}

#[derive(Deserialize)]
struct Namespace {
    metadata: Metadata,
}

#[derive(Deserialize)]
struct Metadata {
    uid: String,
}

/// Lists the scheduled snapshots that a node has written for a cluster, and their temporary file.
pub fn scheduled_snapshots(directory: &Path, node: &str, cluster: &str) -> io::Result<Vec<PathBuf>> {
    let files = Files {
        directory,
        node,
        cluster,
    };
    let mut paths: Vec<_> = files.list()?.iter().map(|saved| files.path(saved.time)).collect();
    if files.draft().try_exists()? {
        paths.push(files.draft());
    }
    Ok(paths)
}

impl Files<'_> {
    /// Lists the server's own snapshots. A file that cannot be read is not among them.
    pub(super) fn list(&self) -> io::Result<BTreeSet<Saved>> {
        let mut own = BTreeSet::new();
        for entry in if_found(fs::read_dir(self.directory))?.into_iter().flatten() {
            let entry = entry?;
            let path = entry.path();
            if let Some(time) = self.time_of(&path)
                && entry.file_type()?.is_file()
                && let Ok(file) = File::open(&path)
                && let Some(Origin { cluster, revision }) = Origin::read(&mut BufReader::new(file))
                && cluster == self.cluster
            {
                own.insert(Saved { time, revision });
            }
        }
        Ok(own)
    }

    pub(super) fn path(&self, time: Timestamp) -> PathBuf {
        let name = format!("scheduled-{}-{}.snapshot", self.node, time.strftime(TIME_FORMAT));
        self.directory.join(name)
    }

    /// The temporary file. It always has the same name, so that crashes leave at most one.
    pub(super) fn draft(&self) -> PathBuf {
        self.directory
            .join(format!(".scheduled-{}-{}.draft", self.node, self.cluster))
    }

    fn time_of(&self, path: &Path) -> Option<Timestamp> {
        let (_, text) = path.file_stem()?.to_str()?.rsplit_once('-')?;
        let time = DateTime::strptime(TIME_FORMAT, text).ok()?;
        let time = TimeZone::UTC.to_timestamp(time).ok()?;
        (self.path(time) == path).then_some(time)
    }
}

impl Origin {
    pub(super) fn read(snapshot: &mut dyn BufRead) -> Option<Self> {
        let path = format!("/{NAMESPACE_SYSTEM}");
        let (revision, value) = svcnet_store::find_in_snapshot(snapshot, "namespaces", &path).ok()??;
        let namespace: Namespace = serde_json::from_slice(&value).ok()?;
        Some(Self {
            cluster: namespace.metadata.uid,
            revision,
        })
    }
}

/// Selects the snapshots that are old both by time and by revision: the clock may have been behind, and a host
/// that was rolled back repeats revisions. Those dated in the future are neither counted nor selected, because
/// either their time or the clock is wrong.
pub(super) fn expired(own: &BTreeSet<Saved>, retention: usize, now: Timestamp) -> Vec<Timestamp> {
    let past = own.iter().filter(|saved| saved.time <= now);
    let Some(oldest_kept) = past.clone().nth_back(retention.saturating_sub(1)) else {
        return Vec::new();
    };

    let by_revision: BTreeSet<_> = past.map(|saved| (saved.revision, saved.time)).collect();
    by_revision
        .into_iter()
        .rev()
        .skip(retention)
        .map(|(_, time)| time)
        .filter(|time| *time < oldest_kept.time)
        .collect()
}
