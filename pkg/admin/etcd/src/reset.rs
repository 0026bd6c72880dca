//! `svcnet etcd reset`: makes a member's data, or a snapshot, a new cluster of one.

use std::fs;
use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use svcnet_model::wellknown::API_PORT;

use crate::cluster::Cluster;
use crate::config::{DEFAULT_CERTIFICATE_LIFETIME, ServerData};
use crate::directory::{Directory, EmbeddedStore, RESTORED_SNAPSHOT, unix_time};
use crate::founding::{self, BootstrappedCluster, Loopback, PrivateEtcd, Staged};
use crate::program::{Bootstrap, Program};
use crate::record::{Identity, Phase, Record};
use crate::{CLIENT_PORT, PEER_PORT, peers, plan, process, revisions, tls};

/// Resets the cluster of a stopped server. Without `force`, it refuses while the cluster has a quorum.
pub async fn reset(
    data_dir: &Path,
    data: &dyn ServerData,
    etcd_path: Option<&Path>,
    snapshot: Option<&Path>,
    force: bool,
) -> anyhow::Result<BootstrappedCluster> {
    let directory = Directory::new(data_dir);
    let token = data.peer_token().with_context(|| {
        format!(
            "{} has no CA of a cluster: run this on a server, or restore its backup first (svcnet restore)",
            data_dir.display()
        )
    })?;
    let _server_lock = process::lock_server(&directory)?;
    founding::recover(&directory)?;

    let mut record = previous_record(&directory)?;
    let snapshot = match choose_snapshot(&directory, &record, snapshot)? {
        Some(path) => Some(founding::read_snapshot(&path)?),
        None => None,
    };
    let program = Program::find(etcd_path)?;
    founding::check_movable(&directory)?;

    tls::refresh(&directory, &record);
    let cluster = Cluster::new(&directory, &record);
    let others: Vec<_> = record.others().cloned().collect();
    let (view, answers) = tokio::join!(
        cluster.observe(&record),
        peers::query_all(&record, &others, &token)
    );
    if !force {
        plan::reset::check(&record, &view, &answers, record.needs_etcd(directory.has_data()))?;
    }
    record.generation = plan::reset::next_generation(&record, &answers, unix_time());
    record.former_members = plan::split::left_behind(&record, &view);

    let _etcd_lock = process::stop_and_lock(&directory)?;
    match stage(&directory, &program, data, record, snapshot).await {
        Ok(staged) => founding::commit(&directory, staged),
        Err(error) => {
            _ = founding::recover(&directory);
            Err(error.context("the cluster was not reset, and this server's data is unchanged"))
        }
    }
}

fn previous_record(directory: &Directory) -> anyhow::Result<Record> {
    if let Some(record) = directory.record()?
        && record.phase != Phase::Founding
    {
        return Ok(record);
    }

    ensure!(
        directory.embedded_store() != EmbeddedStore::Present,
        "this server uses the embedded store: `svcnet store restore` restores a snapshot to it, and \
         --cluster-init converts it"
    );

    // The server corrects these when it starts.
    let identity = Identity {
        name: "server".to_string(),
        address: Ipv4Addr::LOCALHOST.into(),
        client_port: CLIENT_PORT,
        peer_port: PEER_PORT,
    };
    Ok(Record::new(
        Phase::Founding,
        identity,
        API_PORT,
        DEFAULT_CERTIFICATE_LIFETIME,
    ))
}

/// `None` for the member's own data.
fn choose_snapshot(
    directory: &Directory,
    record: &Record,
    given: Option<&Path>,
) -> anyhow::Result<Option<PathBuf>> {
    if let Some(path) = given {
        return Ok(Some(path.to_path_buf()));
    }

    let restored = directory.data_dir().join(RESTORED_SNAPSHOT);
    match record.phase {
        Phase::Restored if restored.exists() => Ok(Some(restored)),
        Phase::Member | Phase::Excluded if directory.has_data() => Ok(None),
        // A joiner's data may be incomplete.
        _ => bail!(
            "this server has no data of a member: run this on another server, or pass a snapshot (--snapshot \
             FILE; scheduled ones are in DATA-DIR/snapshots)"
        ),
    }
}

async fn stage(
    directory: &Directory,
    program: &Program,
    data: &dyn ServerData,
    mut record: Record,
    snapshot: Option<Vec<u8>>,
) -> anyhow::Result<Staged> {
    let snapshot = match snapshot {
        Some(snapshot) => snapshot,
        None => export_own_data(directory, program, data, &record)
            .await
            .context("cannot read this member's data; --snapshot FILE uses a snapshot instead")?,
    };
    let advanced = revisions::advance(&snapshot, &mut record, unix_time())?;
    drop(snapshot);
    founding::stage_snapshot(directory, &advanced)?;
    drop(advanced);

    let loopback = Loopback::with_free_ports()?;
    founding::stage(directory, program, data, record, loopback).await
}

/// Reads a copy of the data, because forcing a new cluster changes it irreversibly. The result is not used as
/// the new cluster: it keeps the cluster's ID, and revisions that clients may have seen for other writes.
async fn export_own_data(
    directory: &Directory,
    program: &Program,
    data: &dyn ServerData,
    record: &Record,
) -> anyhow::Result<Vec<u8>> {
    let copy = directory.copy();
    copy.create()
        .and_then(|()| copy_tree(&directory.data(), &copy.data()))
        .with_context(|| format!("cannot copy it to {}", copy.root().display()))?;

    let loopback = Loopback::with_free_ports()?;
    let mut etcd = PrivateEtcd::spawn(program, &copy, record, loopback, Bootstrap::Forced)?;
    etcd.wait_until_leader().await?;
    let snapshot = data.export(&etcd.config).await?;

    drop(etcd);
    directory.remove_tree(copy.root())?;
    Ok(snapshot)
}

fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    svcnet_files::private_directory(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let source = entry.path();
        let target = to.join(entry.file_name());
        if source.is_dir() {
            copy_tree(&source, &target)?;
        } else if source.extension().is_none_or(|extension| extension != "tmp") {
            // The temporary files are preallocated segments of the log, of 64 MB each.
            fs::copy(&source, &target)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::test_record;

    #[test]
    fn the_snapshot_of_a_backup_is_the_default_only_until_it_has_been_used() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::new(dir.path());
        let snapshot = directory.data_dir().join(RESTORED_SNAPSHOT);
        fs::write(&snapshot, "objects").unwrap();

        let restored = test_record(Phase::Restored, 3);
        assert_eq!(
            choose_snapshot(&directory, &restored, None).unwrap(),
            Some(snapshot)
        );

        // The disk with DATA-DIR/etcd is missing, long after the restore.
        let lost = previous_record(&directory).unwrap();
        assert!(choose_snapshot(&directory, &lost, None).is_err());
    }
}
