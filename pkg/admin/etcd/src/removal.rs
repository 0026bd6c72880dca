//! `svcnet etcd remove` and `rejoin`, and the removal of a server that is uninstalled.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail, ensure};
use futures::future::join_all;
use svcnet_store::{LockError, MaintenanceLock};
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::config::ServerData;
use crate::directory::Directory;
use crate::plan::exclusion::Exclusion;
use crate::plan::removal::{self, Refusal, Step};
use crate::plan::split;
use crate::record::{Phase, Record};
use crate::report::majority;
use crate::view::{Observed, View};
use crate::{exclusion, founding, peers, process, tls};

const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// How long a refusal must last. No member has a leader during an election.
const REFUSAL_GRACE: Duration = Duration::from_secs(4);
/// etcd refuses until the members have been connected for five seconds, and a killed holder keeps the lock
/// for ten.
const TIMEOUT: Duration = Duration::from_secs(60);

enum Progress {
    Advanced,
    Finished,
}

struct Removal {
    directory: Directory,
    record: Record,
    cluster: Cluster,
    view: View,
    lock: Option<MaintenanceLock>,
    has_moved_leader: bool,
}

/// Removes a member, given its name or ID.
pub async fn remove(data_dir: &Path, name: &str) -> anyhow::Result<()> {
    let directory = Directory::new(data_dir);
    let record = directory.require_record()?;
    ensure!(
        record.phase == Phase::Member,
        "this server is no member of etcd: run this on one that is"
    );

    let mut removal = Removal::begin(directory, record).await;
    let removed = match removal::find(&removal.view, name) {
        Ok(id) => removal.run(id).await,
        Err(error) => Err(error.into()),
    };
    removed.with_context(|| format!("cannot remove {name}"))
}

/// Removes this host's member. It succeeds without a change for the only member, an excluded one, or none.
pub async fn leave(data_dir: &Path) -> anyhow::Result<()> {
    match begin_leaving(data_dir).await? {
        Some((mut removal, id)) => removal
            .run(id)
            .await
            .context("cannot remove this server from etcd"),
        None => Ok(()),
    }
}

/// Fails if [`leave`] would be refused.
pub async fn check_leave(data_dir: &Path) -> anyhow::Result<()> {
    begin_leaving(data_dir).await.map(drop)
}

/// The removal of this host's member and its ID; `None` if there is nothing to remove.
async fn begin_leaving(data_dir: &Path) -> anyhow::Result<Option<(Removal, u64)>> {
    let directory = Directory::new(data_dir);
    let Some(record) = directory.record()? else {
        return Ok(None);
    };
    if !matches!(record.phase, Phase::Member | Phase::Joining) {
        return Ok(None);
    }
    let Some(id) = record.member_id else {
        return Ok(None);
    };

    let mut removal = Removal::begin(directory, record).await;
    let refusal = match removal.decide(id).await {
        Ok(_) => return Ok(Some((removal, id))),
        Err(Refusal::LastMember) => return Ok(None),
        Err(refusal) => refusal,
    };

    // The cluster may have been reset while this server was stopped.
    let token = fs::read_to_string(data_dir.join("token")).ok();
    let detected = exclusion::detect(&removal.record, &removal.view, token.as_deref()).await;
    if detected.is_some() {
        return Ok(None);
    }
    Err(refusal).context("cannot remove this server from etcd")
}

impl Removal {
    async fn begin(directory: Directory, record: Record) -> Self {
        tls::refresh(&directory, &record);
        let mut removal = Self {
            cluster: Cluster::new(&directory, &record),
            directory,
            record,
            view: View::default(),
            lock: None,
            has_moved_leader: false,
        };
        removal.observe().await;
        removal
    }

    async fn observe(&mut self) {
        self.view = self.cluster.observe(&self.record).await;
        if self.view.is_current {
            self.record.members = self.view.peers();
        }
    }

    async fn decide(&mut self, id: u64) -> Result<Step, Refusal> {
        let started = Instant::now();
        loop {
            match removal::next_step(&self.view, id) {
                Err(Refusal::NoQuorum(_) | Refusal::BreaksQuorum { .. })
                    if started.elapsed() < REFUSAL_GRACE => {}
                decision => return decision,
            }
            sleep(RETRY_INTERVAL).await;
            self.observe().await;
        }
    }

    async fn run(&mut self, id: u64) -> anyhow::Result<()> {
        let mut removed = self.repeat(id).await;
        if let Err(refusal) = &removed
            && self.has_moved_leader
            && let Err(error) = self.restore_leader(id).await
        {
            removed = Err(anyhow!(
                "{refusal:#}; the member has handed over the leadership, and cannot take it back: {error:#}"
            ));
        }
        if let Some(lock) = self.lock.take() {
            lock.release().await;
        }
        removed?;

        if self.record.member_id != Some(id) {
            Ok(())
        } else if self.record.phase == Phase::Joining {
            founding::abandon(&self.directory)
        } else {
            exclusion::apply(&self.directory, &self.view, &Exclusion::Removed)
        }
    }

    async fn repeat(&mut self, id: u64) -> anyhow::Result<()> {
        let started = Instant::now();
        loop {
            let step = self.decide(id).await?;
            match self.apply(id, step).await {
                Ok(Progress::Finished) => return Ok(()),
                Ok(Progress::Advanced) => {}
                Err(error) if started.elapsed() >= TIMEOUT => return Err(error),
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
            self.observe().await;
        }
    }

    async fn apply(&mut self, id: u64, step: Step) -> anyhow::Result<Progress> {
        if step == Step::Done {
            return Ok(Progress::Finished);
        }

        // The decision is repeated with the lock, so that two removals cannot each count on the other's
        // member.
        if self.lock.is_none() && self.view.alarms().is_empty() {
            self.lock = Some(self.acquire_lock(id).await?);
            return Ok(Progress::Advanced);
        }

        if let Step::MoveLeader { to } = step
            && !self.has_moved_leader
            && let Some(leader) = self.view.get(Some(id))
        {
            self.has_moved_leader = true;
            let admin = self.cluster.admin(&self.record, &leader.peer)?;
            admin.move_leader(to).await?;
            return Ok(Progress::Advanced);
        }

        if self.view.learner() != Some(id) {
            self.confirm_remaining_quorum(id).await?;
        }
        if let Some(lock) = &self.lock
            && !lock.is_held().await?
        {
            self.lock = None;
            bail!("this host's lock on etcd has expired");
        }

        let admin = self.cluster.any_admin(&self.record, &self.view, Some(id))?;
        admin.remove(id).await?;
        Ok(Progress::Finished)
    }

    /// If two members have no link, only the former leader may reach all others.
    async fn restore_leader(&mut self, id: u64) -> anyhow::Result<()> {
        self.observe().await;
        let is_healthy = self.view.get(Some(id)).is_some_and(Observed::is_healthy);
        match self.view.get(self.view.leader()) {
            Some(leader) if is_healthy && leader.peer.id != id => {
                let admin = self.cluster.admin(&self.record, &leader.peer)?;
                admin.move_leader(id).await
            }
            _ => Ok(()),
        }
    }

    /// A member that has lost its link to the leader still looks healthy until its election timeout, but
    /// cannot serve a linearizable read. This misses such a link if `id` has failed to hand over the lead.
    async fn confirm_remaining_quorum(&self, id: u64) -> anyhow::Result<()> {
        let reads = self.view.healthy_voters(Some(id)).map(|voter| async {
            let read = async { self.cluster.admin(&self.record, voter)?.current_members().await };
            read.await
                .map_err(|error| format!("{}: {error:#}", voter.label()))
        });
        let reads = join_all(reads).await;

        let confirmed = reads.iter().flatten().count();
        let failures: Vec<String> = reads.into_iter().filter_map(Result::err).collect();
        let voters = self.view.voters().filter(|member| member.peer.id != id).count();
        ensure!(
            confirmed >= majority(voters),
            "etcd would lose its quorum, because only {confirmed} of the other {voters} members confirm a \
             read ({}): check their disks, and that they reach each other on etcd's peer port",
            failures.join("; ")
        );
        Ok(())
    }

    /// Takes the lock through a member that stays, so that it can be released afterwards.
    async fn acquire_lock(&self, id: u64) -> anyhow::Result<MaintenanceLock> {
        let staying = self.view.healthy_voter(Some(id));
        let endpoint = staying
            .and_then(|peer| self.record.endpoint(peer))
            .context("no other member is healthy")?;
        let config = self.cluster.config().for_member(endpoint);

        let purpose = format!("{} is removing a member", self.record.identity.name);
        match MaintenanceLock::try_acquire(&config, &purpose).await {
            Ok(lock) => Ok(lock),
            Err(LockError::Busy(purpose)) => Err(anyhow!("{purpose}; try again afterwards")),
            Err(error) => Err(error.into()),
        }
    }
}

/// Moves the data of a stopped server that is no member aside, so that its next start joins: at `server`, or
/// else at the server that has excluded it and at its former peers. Returns where the data is, if it had any.
pub fn rejoin(data_dir: &Path, server: Option<&str>) -> anyhow::Result<Option<PathBuf>> {
    prepare_rejoin(data_dir, server, false)
}

/// Like [`rejoin`], but also for a member, which abandons its cluster for that of `server`.
pub async fn force_rejoin(
    data_dir: &Path,
    data: &dyn ServerData,
    server: &str,
) -> anyhow::Result<Option<PathBuf>> {
    let directory = Directory::new(data_dir);
    let record = directory.require_record()?;
    let is_member = matches!(record.phase, Phase::Member | Phase::Joining) && record.member_id.is_some();
    if !is_member || !directory.has_data() {
        return rejoin(data_dir, Some(server));
    }

    // A wrong URL would stop this server's cluster, and leave it none to join.
    let token = data.peer_token().context("this server has no CA of a cluster")?;
    for url in rejoin_urls(&record, Some(server))? {
        check_other_cluster(&directory, &record, &url, &token)
            .await
            .with_context(|| format!("cannot rejoin at {url}, so this server's data is unchanged"))?;
    }
    prepare_rejoin(data_dir, Some(server), true)
}

async fn check_other_cluster(
    directory: &Directory,
    record: &Record,
    url: &str,
    token: &str,
) -> anyhow::Result<()> {
    let server = peers::Server::new(url, token)?;
    let status = server.peer_status().await?;

    // Servers that were rolled back to when they were the only members have a quorum under the same ID.
    let has_same_id = status.cluster_id == Some(record.cluster_id);
    if has_same_id && status.has_quorum && exclusion::is_removed_at(directory, record, url).await? {
        return Ok(());
    }

    split::check_rejoin(record, &status)?;
    Ok(())
}

fn prepare_rejoin(data_dir: &Path, server: Option<&str>, force: bool) -> anyhow::Result<Option<PathBuf>> {
    let directory = Directory::new(data_dir);
    directory.require_record()?;
    let _server_lock = process::lock_server(&directory)?;
    founding::recover(&directory)?;

    let mut record = directory.require_record()?;
    let name = &record.identity.name;
    let has_member = record.member_id.is_some() && directory.has_data();
    match record.phase {
        Phase::Member | Phase::Joining if has_member && !force => bail!(
            "this server is not excluded, as far as it can tell: if it should join again, first run `svcnet \
             etcd remove {name}` on another server, and pass that server's URL with --server if the former \
             peers are gone; to abandon its side of a split cluster, add --force and --server"
        ),
        Phase::Founding => bail!("this server has never been a member of etcd: --server joins a cluster"),
        Phase::Member | Phase::Joining | Phase::Excluded | Phase::Restored => {}
    }

    record.rejoin_at = rejoin_urls(&record, server)?;
    record.phase = Phase::Joining;
    record.member_id = None;
    record.exclusion.clear();

    // The manifests may have been edited in a cluster whose writes are discarded.
    svcnet_auto_deploy::mark_outdated(data_dir)?;

    // The data moves first, because a joiner deletes what it finds.
    let _etcd_lock = process::stop_and_lock(&directory)?;
    let had_data = directory.has_data();
    let aside = founding::move_aside(&directory)?;
    directory.save(&record)?;
    Ok(had_data.then_some(aside))
}

fn rejoin_urls(record: &Record, server: Option<&str>) -> anyhow::Result<Vec<String>> {
    let mut urls = Vec::new();
    for url in svcnet_runtime::servers::split(server.unwrap_or_default()) {
        peers::parse_server(url)?;
        urls.push(url.to_string());
    }
    if !urls.is_empty() {
        return Ok(urls);
    }

    let former = record.others().filter_map(|peer| record.api_url(peer));
    for url in record.rejoin_at.iter().cloned().chain(former) {
        if !urls.contains(&url) {
            urls.push(url);
        }
    }
    ensure!(
        !urls.is_empty(),
        "this server knows no other: name one with --server URL"
    );
    Ok(urls)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::test_record;

    fn with_data(data_dir: &Path, record: &Record) -> Directory {
        let directory = Directory::new(data_dir);
        directory.save(record).unwrap();
        svcnet_files::replace(&directory.data().join("member/wal/0.wal"), b"", 0o600).unwrap();
        directory
    }

    #[test]
    fn rejoin_keeps_the_data_and_prefers_the_server_that_has_excluded_this_one() {
        let dir = tempfile::tempdir().unwrap();
        let mut record = test_record(Phase::Excluded, 3);
        record.rejoin_at = vec!["https://10.0.0.3:6443".to_string()];
        let directory = with_data(dir.path(), &record);

        let aside = rejoin(dir.path(), None).unwrap().unwrap();

        let record = directory.require_record().unwrap();
        assert_eq!(record.phase, Phase::Joining);
        assert_eq!(
            record.rejoin_at,
            ["https://10.0.0.3:6443", "https://10.0.0.2:6443"]
        );
        assert!(!directory.has_data());
        assert!(aside.join("data/member/wal/0.wal").exists());

        assert_eq!(rejoin(dir.path(), None).unwrap(), None);
    }

    #[test]
    fn rejoin_changes_nothing_for_a_member_or_a_bad_url() {
        let dir = tempfile::tempdir().unwrap();
        let member = with_data(&dir.path().join("member"), &test_record(Phase::Member, 3));
        let excluded = with_data(&dir.path().join("excluded"), &test_record(Phase::Excluded, 3));

        let error = rejoin(member.data_dir(), None).unwrap_err();
        assert!(error.to_string().contains("svcnet etcd remove s1"), "{error}");
        let error = rejoin(excluded.data_dir(), Some("s2:6443")).unwrap_err();
        assert!(error.to_string().contains("--server"), "{error}");

        assert!(member.is_member());
        assert!(member.has_data());
        assert!(excluded.is_excluded());
        assert!(excluded.has_data());
    }

    #[test]
    fn a_forced_rejoin_keeps_the_data_and_joins_only_the_given_server() {
        let dir = tempfile::tempdir().unwrap();
        let directory = with_data(dir.path(), &test_record(Phase::Member, 2));

        let aside = prepare_rejoin(dir.path(), Some("https://10.0.0.9:6443"), true)
            .unwrap()
            .unwrap();

        let record = directory.require_record().unwrap();
        assert_eq!(record.phase, Phase::Joining);
        assert_eq!(record.rejoin_at.len(), 1);
        assert!(record.rejoin_at[0].starts_with("https://10.0.0.9:6443"));
        assert!(aside.join("data/member/wal/0.wal").exists());
    }

    #[tokio::test]
    async fn a_host_without_a_member_leaves_at_once() {
        let dir = tempfile::tempdir().unwrap();
        leave(dir.path()).await.unwrap();

        with_data(dir.path(), &test_record(Phase::Excluded, 3));
        check_leave(dir.path()).await.unwrap();
        leave(dir.path()).await.unwrap();
    }
}
