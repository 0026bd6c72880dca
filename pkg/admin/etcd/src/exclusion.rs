//! Detects and records that this server is no longer a member.

use std::path::Path;

use crate::cluster::Cluster;
use crate::config::ServerData;
use crate::directory::Directory;
use crate::plan::exclusion::{self, Exclusion};
use crate::record::{Phase, Record};
use crate::view::View;
use crate::{peers, process, tls};

/// Asks the cluster whether it has excluded a stopped server, and records that as the server's start would.
pub async fn detect_exclusion(data_dir: &Path, data: &dyn ServerData) -> anyhow::Result<()> {
    let directory = Directory::new(data_dir);
    let record = directory.require_record()?;
    let _server_lock = process::lock_server(&directory)?;
    if record.phase != Phase::Member || record.pending.is_some() {
        return Ok(());
    }

    tls::refresh(&directory, &record);
    let view = Cluster::new(&directory, &record).observe(&record).await;
    match detect(&record, &view, data.peer_token().as_deref()).await {
        Some(exclusion) => apply(&directory, &view, &exclusion),
        None => Ok(()),
    }
}

/// Asks the servers of unreachable members for their generation, if there is a token for them.
pub(crate) async fn detect(record: &Record, view: &View, token: Option<&str>) -> Option<Exclusion> {
    let suspects = exclusion::suspects(record, view);
    let answers = match token {
        Some(token) => peers::query_all(record, &suspects, token).await,
        None => Vec::new(),
    };
    exclusion::decide(record, view, &answers)
}

/// Records the exclusion, and then stops etcd, which nothing starts again. Blocks.
pub(crate) fn apply(directory: &Directory, view: &View, exclusion: &Exclusion) -> anyhow::Result<()> {
    directory.update(|record| {
        record.phase = Phase::Excluded;
        record.exclusion = exclusion.to_string();
        if view.is_current {
            record.members = view.peers();
        }
        if let Exclusion::Superseded { url, .. } = exclusion {
            record.rejoin_at = vec![url.clone()];
        }
    })?;

    process::stop_and_lock(directory)?;
    Ok(())
}
