//! Founds a cluster of one in the staging directory, and moves it into place. The crate's header has the
//! protocol.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use svcnet_files::PRIVATE;
use svcnet_store::{EtcdAdmin, EtcdConfig, MemberStatus};
use tokio::time::sleep;

use crate::config::ServerData;
use crate::directory::{Directory, move_to};
use crate::plan::install::{self, ENTRIES, Files, Step};
use crate::program::{Bootstrap, Launch, Program};
use crate::record::{Identity, Pending, Phase, Record};
use crate::tls::{self, Authority};
use crate::{crash, process};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// etcd replays its log before it serves.
const START_TIMEOUT: Duration = Duration::from_secs(180);

/// A cluster that has been committed.
#[derive(Debug)]
#[non_exhaustive]
pub struct BootstrappedCluster {
    pub objects: u64,
    /// The directory with the snapshot and the previous etcd, if there were any.
    pub aside: PathBuf,
}

/// A verified cluster in the staging directory.
pub(crate) struct Staged {
    record: Record,
    objects: u64,
}

/// The addresses of an etcd that no other host may reach.
#[derive(Clone, Copy)]
pub(crate) struct Loopback {
    client: SocketAddr,
    peer: SocketAddr,
}

/// An etcd for this process alone. Dropping it kills it.
pub(crate) struct PrivateEtcd {
    directory: Directory,
    child: Child,
    pub(crate) config: EtcdConfig,
}

impl Loopback {
    pub(crate) fn with_ports_of(identity: &Identity) -> Self {
        let client = identity.local_client();
        Self {
            client,
            peer: SocketAddr::new(client.ip(), identity.peer_port),
        }
    }

    pub(crate) fn with_free_ports() -> anyhow::Result<Self> {
        let client = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).context("cannot listen on loopback")?;
        let peer = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).context("cannot listen on loopback")?;
        Ok(Self {
            client: client.local_addr()?,
            peer: peer.local_addr()?,
        })
    }
}

impl PrivateEtcd {
    /// Starts an etcd with a new CA, which advertises the addresses of the record but does not listen there.
    pub(crate) fn spawn(
        program: &Program,
        directory: &Directory,
        record: &Record,
        loopback: Loopback,
        bootstrap: Bootstrap,
    ) -> anyhow::Result<Self> {
        Authority::generate()?.write(directory)?;
        tls::issue(directory, record)?;

        let launch = Launch {
            identity: &record.identity,
            client_listeners: vec![loopback.client],
            peer_listener: loopback.peer,
            bootstrap,
        };
        let lock = process::stop_and_lock(directory)?;
        Ok(Self {
            child: process::spawn(program, directory, &launch, lock)?,
            directory: directory.clone(),
            config: tls::client_config(directory, Arc::new(move || vec![loopback.client])),
        })
    }

    pub(crate) async fn wait_until_leader(&mut self) -> anyhow::Result<MemberStatus> {
        let admin = EtcdAdmin::new(&self.config)?;
        let started = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait()? {
                let message = crash::last_message(&self.directory).unwrap_or_else(|| status.to_string());
                bail!("etcd has exited: {message}");
            }

            let reason = match admin.status().await {
                Ok(status) if status.leader.is_some() => return Ok(status),
                Ok(_) => "it has no leader".to_string(),
                Err(error) => format!("{error:#}"),
            };
            ensure!(
                started.elapsed() < START_TIMEOUT,
                "etcd has not started within {START_TIMEOUT:?}: {reason}"
            );
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl Drop for PrivateEtcd {
    fn drop(&mut self) {
        _ = self.child.kill();
        _ = self.child.wait();
    }
}

/// Fails if the installation could not replace this host's etcd. After the commit, it would fail at every
/// start.
pub(crate) fn check_movable(directory: &Directory) -> anyhow::Result<()> {
    for entry in ENTRIES {
        let path = directory.root().join(entry);
        ensure!(
            !is_mount_point(&path),
            "{} is a mount point, so it cannot be replaced: mount its disk at {} instead",
            path.display(),
            directory.root().display()
        );
    }
    Ok(())
}

fn is_mount_point(path: &Path) -> bool {
    let Ok(own) = fs::symlink_metadata(path) else {
        return false;
    };
    fs::metadata(path.parent().unwrap_or(path)).is_ok_and(|parent| parent.dev() != own.dev())
}

/// Puts the objects for the next cluster into the staging directory.
pub(crate) fn stage_snapshot(directory: &Directory, snapshot: &[u8]) -> anyhow::Result<()> {
    let staging = directory.staging();
    let path = staging.snapshot();
    staging
        .create()
        .and_then(|()| svcnet_files::replace(&path, snapshot, PRIVATE))
        .with_context(|| format!("cannot write {}", path.display()))
}

pub(crate) fn read_snapshot(path: &Path) -> anyhow::Result<Vec<u8>> {
    let shown = path.display();
    let snapshot = fs::read(path).with_context(|| format!("cannot read the snapshot {shown}"))?;
    ensure!(
        svcnet_store::is_snapshot(&snapshot),
        "{shown} is not a complete snapshot of svcnet; `svcnet store snapshot FILE` creates one. If it is a \
         backup, it needs `svcnet restore` instead"
    );
    Ok(snapshot)
}

/// Creates a cluster with the staged snapshot, if there is one. Nothing outside the staging directory
/// changes. `record` has the identity and the generation.
pub(crate) async fn stage(
    directory: &Directory,
    program: &Program,
    data: &dyn ServerData,
    mut record: Record,
    loopback: Loopback,
) -> anyhow::Result<Staged> {
    let staging = directory.staging();
    // The token makes the IDs of the cluster and the member differ from all earlier ones.
    let token = format!("{:x}", rand::random::<u128>());
    let mut etcd = PrivateEtcd::spawn(program, &staging, &record, loopback, Bootstrap::New { token })?;
    let status = etcd.wait_until_leader().await?;

    let snapshot = staging.snapshot();
    let mut objects = 0;
    if snapshot.exists() {
        objects = data.import(&snapshot, &etcd.config).await?;
    }
    process::stop_and_lock(&staging)?;

    record.phase = Phase::Member;
    record.member_id = Some(status.member_id);
    record.cluster_id = status.cluster_id;
    record.members = vec![record.identity.as_peer(status.member_id)];
    record.rejoin_at.clear();
    record.exclusion.clear();
    record.split_servers.clear();
    Ok(Staged { record, objects })
}

/// Makes the staged cluster this host's. Its previous etcd must be stopped.
pub(crate) fn commit(directory: &Directory, staged: Staged) -> anyhow::Result<BootstrappedCluster> {
    let Staged { mut record, objects } = staged;
    let aside = directory.unused_aside_name();
    record.pending = Some(Pending { aside: aside.clone() });

    directory.save(&record)?;
    recover(directory)
        .context("the new cluster is not in place yet; the server continues at its next start")?;
    Ok(BootstrappedCluster {
        objects,
        aside: directory.root().join(aside),
    })
}

/// Moves a committed cluster into place, or deletes one that is not committed. Needs the server's lock.
pub(crate) fn recover(directory: &Directory) -> anyhow::Result<()> {
    let Some(Pending { aside }) = directory.record()?.and_then(|record| record.pending) else {
        return delete_staging(directory);
    };

    while let Some(step) = install::next_step(&observe(directory, &aside)?) {
        match apply(directory, &aside, step) {
            // The store may be a mount point. A member does not use it, so only older releases are affected.
            Err(error) if step == Step::MoveStore => {
                tracing::warn!(
                    reason = format!("{error:#}"),
                    "the embedded store is outdated: delete it"
                );
                break;
            }
            result => result?,
        }
    }

    delete_staging(directory)?;
    directory.update(|record| record.pending = None)?;
    Ok(())
}

/// Deletes what a founding or a join has left before its commit. A rejoin stays in effect.
pub(crate) fn abandon(directory: &Directory) -> anyhow::Result<()> {
    let Some(mut record) = directory.record()? else {
        return Ok(());
    };
    if !matches!(record.phase, Phase::Founding | Phase::Joining) {
        return Ok(());
    }

    // The record changes first, so that no etcd starts with half of its files.
    let _lock = process::stop_and_lock(directory)?;
    if record.member_id.take().is_some() {
        directory.save(&record)?;
    }
    if record.phase == Phase::Joining {
        directory.remove_tree(&directory.data())?;
        directory.remove_tree(&directory.tls())?;
    }

    if record.rejoin_at.is_empty() {
        let path = directory.state_file();
        svcnet_files::remove(&path).with_context(|| format!("cannot remove {}", path.display()))?;
    }
    Ok(())
}

/// Keeps this host's etcd data and certificates in a new directory, and returns its path. Its etcd must be
/// stopped.
pub(crate) fn move_aside(directory: &Directory) -> anyhow::Result<PathBuf> {
    let aside = directory.unused_aside_name();
    for entry in ENTRIES {
        if exists(&directory.root().join(entry))? {
            apply(directory, &aside, Step::MoveAside(entry))?;
        }
    }
    Ok(directory.root().join(aside))
}

fn delete_staging(directory: &Directory) -> anyhow::Result<()> {
    let staging = directory.staging();
    // A process that was killed has left its private etcd running.
    for private in [directory.copy(), staging.clone()] {
        if private.is_running() {
            process::stop_and_lock(&private)?;
        }
    }
    directory.remove_tree(staging.root())
}

fn observe(directory: &Directory, aside: &str) -> anyhow::Result<Files> {
    let staging = directory.staging();
    let mut staged = [false; ENTRIES.len()];
    let mut installed = [false; ENTRIES.len()];
    for (index, entry) in ENTRIES.into_iter().enumerate() {
        staged[index] = exists(&staging.root().join(entry))?;
        installed[index] = exists(&directory.root().join(entry))?;
    }

    Ok(Files {
        staged,
        installed,
        has_staged_snapshot: exists(&staging.snapshot())?,
        store: directory.embedded_store(),
        has_moved_store: exists(&moved_store(directory, aside))?,
    })
}

fn exists(path: &Path) -> anyhow::Result<bool> {
    path.try_exists()
        .with_context(|| format!("cannot inspect {}", path.display()))
}

fn apply(directory: &Directory, aside: &str, step: Step) -> anyhow::Result<()> {
    let root = directory.root();
    let staging = directory.staging();
    match step {
        Step::MoveAside(entry) => move_to(&root.join(entry), &root.join(aside).join(entry)),
        Step::Install(entry) => move_to(&staging.root().join(entry), &root.join(entry)),
        Step::KeepSnapshot => move_to(&staging.snapshot(), &root.join(aside).join("objects.snapshot")),
        Step::MoveStore => move_to(
            &directory.data_dir().join("store"),
            &moved_store(directory, aside),
        ),
        Step::MarkStore => directory
            .mark_store_as_retired()
            .context("cannot write store/FORMAT"),
    }
}

fn moved_store(directory: &Directory, aside: &str) -> PathBuf {
    directory.data_dir().join(format!("store.{aside}"))
}

#[cfg(test)]
mod tests;
