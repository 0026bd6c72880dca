//! Detects and records that this server is no longer a member.

use std::path::Path;

use anyhow::{Context as _, ensure};
use tokio::net::lookup_host;

use crate::cluster::Cluster;
use crate::config::ServerData;
use crate::directory::Directory;
use crate::plan::exclusion::{self, Exclusion};
use crate::record::{Phase, Record};
use crate::view::View;
use crate::{peers, process, tls};

/// Asks the cluster whether it has excluded a stopped server, and records that as the server's start would.
pub async fn detect_exclusion(data_dir: &Path, data: &dyn ServerData) -> anyhow::Result<()> {
    detect_exclusion_at(data_dir, data, "").await
}

/// Like [`detect_exclusion`], but if no recorded member has a quorum, it queries the members on the hosts of
/// `servers`, a list of URLs. Fails if that is necessary, and none of them responds.
pub async fn detect_exclusion_at(
    data_dir: &Path,
    data: &dyn ServerData,
    servers: &str,
) -> anyhow::Result<()> {
    let directory = Directory::new(data_dir);
    let record = directory.require_record()?;
    let _server_lock = process::lock_server(&directory)?;
    let has_member = matches!(record.phase, Phase::Member | Phase::Joining) && record.member_id.is_some();
    if !has_member || record.pending.is_some() {
        return Ok(());
    }

    tls::refresh(&directory, &record);
    let cluster = Cluster::new(&directory, &record);
    let mut view = cluster.observe(&record).await;
    let mut exclusion = detect(&record, &view, data.peer_token().as_deref()).await;

    // A server without data can rejoin anyway.
    if exclusion.is_none()
        && !view.is_current
        && directory.has_data()
        && let Some(named) = observe_at(&cluster, &record, servers).await?
    {
        view = named;
        exclusion = exclusion::decide(&record, &view, &[]);
    }

    match exclusion {
        None => Ok(()),
        // A joiner's data may be incomplete, and a reset would accept that of an excluded server.
        Some(exclusion) if record.phase == Phase::Joining => directory
            .update(|record| forget_member(record, &exclusion))
            .map(drop),
        Some(exclusion) => apply(&directory, &view, &exclusion),
    }
}

fn forget_member(record: &mut Record, exclusion: &Exclusion) {
    // Without the ID, its own entry would count as a server to join at.
    record.members = record.others().cloned().collect();
    record.member_id = None;
    prefer_excluder(record, exclusion);
}

fn prefer_excluder(record: &mut Record, exclusion: &Exclusion) {
    if let Exclusion::Superseded { url, .. } = exclusion {
        record.rejoin_at = vec![url.clone()];
    }
}

/// Whether the member on the host of `url` has a quorum that does not list this server's member.
pub(crate) async fn is_removed_at(directory: &Directory, record: &Record, url: &str) -> anyhow::Result<bool> {
    let host = etcd_host(record, url)?;
    let view = observe_host(&Cluster::new(directory, record), record, &host)
        .await
        .with_context(|| format!("cannot list etcd's members at {host}"))?;
    Ok(view.get(record.member_id).is_none())
}

/// The view of the first of `servers` whose member has a quorum. `None` if the list is empty.
async fn observe_at(cluster: &Cluster, record: &Record, servers: &str) -> anyhow::Result<Option<View>> {
    let mut failures = Vec::new();
    for url in svcnet_runtime::servers::split(servers) {
        // etcd needs no token, and this server's may be outdated.
        let host = etcd_host(record, url)?;
        match observe_host(cluster, record, &host).await {
            Ok(view) => return Ok(Some(view)),
            Err(error) => failures.push(format!("{host}: {error:#}")),
        }
    }

    ensure!(
        failures.is_empty(),
        "this server is not excluded, as far as it can tell, and it cannot list etcd's members ({}): set \
         --server to the node address of a working server with the same --etcd-port; to abandon this side of a \
         split cluster, add --force",
        failures.join("; ")
    );
    Ok(None)
}

/// `HOST:PORT` of the etcd beside the server at `url`, if it has this server's port.
fn etcd_host(record: &Record, url: &str) -> anyhow::Result<String> {
    let server = peers::parse_server(url)?;
    let port = record.identity.client().port();
    Ok(format!("{}:{port}", server.host().unwrap_or_default()))
}

async fn observe_host(cluster: &Cluster, record: &Record, host: &str) -> anyhow::Result<View> {
    // The members of a cluster have addresses of one family.
    let endpoint = lookup_host(host)
        .await?
        .find(|endpoint| endpoint.is_ipv4() == record.identity.address.is_ipv4())
        .context("it has no address in the family of this server's")?;
    cluster.observe_at(record, endpoint).await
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
        prefer_excluder(record, exclusion);
    })?;

    process::stop_and_lock(directory)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::test_record;

    #[test]
    fn an_excluded_joiner_remembers_only_other_servers() {
        let mut record = test_record(Phase::Joining, 3);
        let url = "https://10.0.0.3:6443".to_string();
        let exclusion = Exclusion::Superseded {
            name: "s3".to_string(),
            url: url.clone(),
        };
        forget_member(&mut record, &exclusion);

        let others: Vec<_> = record.others().map(|peer| peer.label()).collect();
        assert_eq!(others, ["s2", "s3"]);
        assert_eq!((record.member_id, record.rejoin_at), (None, vec![url]));
    }
}
