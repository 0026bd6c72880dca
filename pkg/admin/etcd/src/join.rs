//! Makes this host a member of an existing cluster. The crate's header has the protocol.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail, ensure};
use svcnet_runtime::backoff::Backoff;
use svcnet_runtime::{Component, servers};
use svcnet_store::{LockError, MaintenanceLock};
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::config::Config;
use crate::directory::{Directory, unix_time};
use crate::peers::{Invitation, RequestError, Server, ca_hash};
use crate::plan::exclusion::Exclusion;
use crate::plan::join::{self as plan, Admission, Obstacle, Promotion, Settlement};
use crate::program::{Launch, Program};
use crate::record::{Phase, Record};
use crate::runner::Runner;
use crate::view::View;
use crate::{exclusion, founding, process, tls};

const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// How long a step may fail without progress. etcd adds no member for five seconds after a member has
/// connected.
const STEP_TIMEOUT: Duration = Duration::from_secs(25);

struct Joiner<'a> {
    config: &'a Config,
    directory: &'a Directory,
    runner: &'a mut Runner,
    progress: &'a Component,
    cluster: Cluster,
    record: Record,
    lock: Option<MaintenanceLock>,
    /// Logs each reason for waiting once.
    waits: Backoff,
    /// The Unix time of this host's certificates.
    issued_at: u64,
}

/// Joins, or fails after undoing its changes. It waits for as long as no server responds.
pub(crate) async fn join(
    config: &Config,
    directory: &Directory,
    runner: &mut Runner,
    progress: &Component,
) -> anyhow::Result<()> {
    let program = Program::find(config.etcd_path.as_deref())?;
    let rejoin_at = directory
        .record()?
        .map(|record| record.rejoin_at)
        .unwrap_or_default();
    let mut urls = rejoin_at.clone();
    urls.extend(servers::split(&config.servers).map(str::to_string));

    let tokens = tokens(config)?;
    let (server, invitation) = request_invitation(&urls, &tokens, progress).await?;

    let differences = plan::differing_settings(&config.settings, &invitation.settings);
    ensure!(
        differences.is_empty(),
        "all servers need the same settings; the cluster has {}",
        differences.join(", ")
    );

    let mut record = Record::new(
        Phase::Joining,
        config.identity(),
        config.api_port,
        config.certificate_lifetime,
    );
    record.cluster_id = invitation.cluster_id;
    record.generation = invitation.generation;
    record.members = invitation.members;
    record.former_members = invitation.former_members;
    record.rejoin_at = rejoin_at;
    process::check_address(record.identity.peer().ip())?;
    process::check_ports(&Launch::of(&record))?;

    // An abandoned join has left no data, so this is that of a member whose state file was lost.
    if directory.has_data() {
        let _lock = process::stop_and_lock(directory)?;
        founding::move_aside(directory)?;
    }
    directory.remove_tree(&directory.data())?;
    directory.save(&record)?;
    invitation.authority.write(directory)?;
    tls::issue(directory, &record)?;

    let mut joiner = Joiner::new(config, directory, runner, progress, record);
    let mut joined = joiner.become_voter(&server, program.minor).await;
    if let Err(error) = joined {
        joined = joiner.roll_back(error).await;
    }
    if let Some(lock) = joiner.lock.take() {
        lock.release().await;
    }
    joined
}

/// Commits an interrupted join if it has made this host a voter, and abandons it otherwise. It waits for as
/// long as the cluster has no quorum.
pub(crate) async fn resume(
    config: &Config,
    directory: &Directory,
    runner: &mut Runner,
    progress: &Component,
    record: Record,
) -> anyhow::Result<()> {
    let mut joiner = Joiner::new(config, directory, runner, progress, record);
    joiner.settle(None).await.map(drop)
}

impl<'a> Joiner<'a> {
    fn new(
        config: &'a Config,
        directory: &'a Directory,
        runner: &'a mut Runner,
        progress: &'a Component,
        record: Record,
    ) -> Self {
        Self {
            config,
            directory,
            runner,
            progress,
            cluster: Cluster::new(directory, &record),
            record,
            lock: None,
            waits: Backoff::default(),
            issued_at: unix_time(),
        }
    }

    async fn become_voter(&mut self, server: &Server, minor: u32) -> anyhow::Result<()> {
        let id = self.add_learner(minor).await?;

        // etcd needs the exact list of members for its first start, including this one.
        let mut own = self.record.identity.as_peer(id);
        own.is_learner = true;
        self.record.members.push(own);
        self.record.member_id = Some(id);
        self.directory.save(&self.record)?;

        self.promote(server, id).await
    }

    async fn add_learner(&mut self, minor: u32) -> anyhow::Result<u64> {
        let mut deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            let view = self.observe().await;
            self.forget_expired_lock().await;

            let failure: anyhow::Error = match plan::admission(&view, &self.record.identity, minor) {
                Admission::Refuse(obstacle) => return Err(obstacle.into()),
                Admission::Wait(obstacle) => obstacle.into(),
                _ if self.lock.is_none() => match self.acquire_lock().await {
                    Ok(()) => continue,
                    Err(LockError::Busy(purpose)) => {
                        deadline = Instant::now() + STEP_TIMEOUT;
                        anyhow!(purpose)
                    }
                    Err(error) => error.into(),
                },
                Admission::RemoveLearner(id) => match self.remove_learner(&view, id).await {
                    Ok(()) => continue,
                    Err(error) => error,
                },
                Admission::AddLearner => match self.request_learner(&view).await {
                    Ok(id) => return Ok(id),
                    Err(error) => error,
                },
            };

            if Instant::now() >= deadline {
                return Err(failure);
            }
            self.wait(&format!("{failure:#}")).await;
        }
    }

    async fn acquire_lock(&mut self) -> Result<(), LockError> {
        let purpose = format!("{} is joining", self.record.identity.name);
        self.lock = Some(MaintenanceLock::try_acquire(self.cluster.config(), &purpose).await?);
        Ok(())
    }

    /// After an expiry, a learner may belong to the next holder, which is about to promote it.
    async fn forget_expired_lock(&mut self) {
        if let Some(lock) = &self.lock
            && matches!(lock.is_held().await, Ok(false))
        {
            self.lock = None;
        }
    }

    async fn remove_learner(&self, view: &View, id: u64) -> anyhow::Result<()> {
        let admin = self.cluster.any_admin(&self.record, view, Some(id))?;
        admin.remove(id).await.context("etcd does not remove a learner")
    }

    async fn request_learner(&self, view: &View) -> anyhow::Result<u64> {
        for member in view.voters() {
            if let Err(error) = self.cluster.check_peer_port(&member.peer).await {
                bail!(Obstacle::FailedMember {
                    name: member.peer.label(),
                    reason: format!("{error:#}"),
                });
            }
        }

        let own = self.record.identity.as_peer(0);
        let admin = self.cluster.next_admin(&self.record, view)?;
        admin
            .add_learner(&own.peer_url)
            .await
            .context("etcd does not add a learner")
    }

    async fn promote(&mut self, server: &Server, id: u64) -> anyhow::Result<()> {
        let mut deadline = Instant::now() + STEP_TIMEOUT;
        let mut received_bytes = 0;
        loop {
            self.runner.poll();
            let (view, status) = tokio::join!(self.observe(), server.peer_status());
            let is_reached = status.is_ok_and(|status| status.reachable_learners.contains(&id));

            let failure = match plan::promotion(&view, id, is_reached) {
                Promotion::Commit => return self.commit(),
                Promotion::Removed => {
                    bail!("the members have removed this host's learner, because its lock had expired")
                }
                Promotion::Promote => match self.request_promotion(&view, id).await {
                    Ok(()) => continue,
                    Err(error) => error,
                },
                Promotion::AwaitQuorum => Obstacle::NoQuorum(view.failures()).into(),
                Promotion::AwaitInbound => {
                    anyhow!("the other servers cannot reach this host; {}", self.open_ports())
                }
                Promotion::AwaitStart => {
                    let bytes = tree_size(&self.directory.data());
                    if bytes > received_bytes {
                        received_bytes = bytes;
                        deadline = Instant::now() + STEP_TIMEOUT;
                    }
                    match self.runner.problem() {
                        Some(problem) => anyhow!(problem),
                        None => anyhow!(
                            "this host's etcd has not caught up; if that lasts, {}",
                            self.open_ports()
                        ),
                    }
                }
            };

            if Instant::now() >= deadline {
                return Err(failure);
            }
            self.wait(&format!("{failure:#}")).await;
        }
    }

    async fn request_promotion(&self, view: &View, id: u64) -> anyhow::Result<()> {
        let admin = self.cluster.any_admin(&self.record, view, None)?;
        admin.set_api_port(id, self.record.api_port).await?;

        // Without the lock, a member may be about to remove the learner, and would hit the voter.
        if let Some(lock) = &self.lock {
            ensure!(lock.is_held().await?, "this host's lock on etcd has expired");
        }
        admin
            .promote(id)
            .await
            .context("etcd does not promote the learner")
    }

    /// Undoes a failed join, unless it turns out to have succeeded.
    async fn roll_back(&mut self, error: anyhow::Error) -> anyhow::Result<()> {
        match self.settle(Some(Instant::now() + STEP_TIMEOUT)).await {
            Ok(Settlement::Commit) => Ok(()),
            Ok(_) => Err(error),
            Err(unsettled) => Err(anyhow!(
                "{error:#}. This host may have become a member, so it keeps its etcd until its next start \
                 can tell ({unsettled:#})"
            )),
        }
    }

    /// Commits or discards this host's member, and returns which.
    async fn settle(&mut self, deadline: Option<Instant>) -> anyhow::Result<Settlement> {
        // If the request for a learner has got no response, the members remove it.
        let Some(id) = self.record.member_id else {
            return self.discard();
        };

        let token = self
            .config
            .data
            .peer_token()
            .or_else(|| self.config.token.clone());
        loop {
            self.runner.poll();
            let view = self.observe().await;
            let exclusion = exclusion::detect(&self.record, &view, token.as_deref()).await;
            let is_superseded = matches!(exclusion, Some(Exclusion::Superseded { .. }));

            let failure = match plan::settlement(&view, id, is_superseded) {
                Settlement::Commit => return self.commit().map(|()| Settlement::Commit),
                Settlement::Discard => return self.discard(),
                Settlement::RemoveLearner => match self.remove_learner(&view, id).await {
                    Ok(()) => return self.discard(),
                    Err(error) => error,
                },
                Settlement::Wait => Obstacle::NoQuorum(view.failures()).into(),
            };

            if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return Err(failure);
            }
            self.wait(&format!("{failure:#}")).await;
        }
    }

    fn commit(&mut self) -> anyhow::Result<()> {
        self.record.phase = Phase::Member;
        self.record.rejoin_at.clear();
        self.directory.save(&self.record)?;
        tracing::info!(members = self.record.members.len(), "joined etcd");
        Ok(())
    }

    fn discard(&mut self) -> anyhow::Result<Settlement> {
        founding::abandon(self.directory)?;
        self.runner.forget_stopped();
        Ok(Settlement::Discard)
    }

    async fn observe(&mut self) -> View {
        let view = self.cluster.observe(&self.record).await;
        if view.is_current {
            self.record.members = view.peers();
        }
        view
    }

    async fn wait(&mut self, reason: &str) {
        tls::refresh_if_due(self.directory, &self.record, &mut self.issued_at);
        self.progress.not_ready(format!("joining etcd: {reason}"));
        if self.waits.should_log(reason) {
            tracing::info!(reason, "waiting to join etcd");
        }
        sleep(RETRY_INTERVAL).await;
    }

    fn open_ports(&self) -> String {
        let identity = &self.record.identity;
        format!(
            "open the TCP ports {} and {} of {} to the other servers, or correct --node-ip",
            identity.client_port, identity.peer_port, identity.address
        )
    }
}

/// The tokens to try. On a server that rejoins, either may be from before a rotation.
fn tokens(config: &Config) -> anyhow::Result<Vec<String>> {
    let stored = fs::read_to_string(config.data_dir.join("token")).ok();
    let tokens: Vec<String> = config.token.iter().cloned().chain(stored).collect();
    let first = tokens.first().context(
        "an additional server needs the servers' token (--token-file), which `svcnet token create --role \
         server` prints on a running one",
    )?;

    if let Some(own) = config.data.peer_token().as_deref().and_then(ca_hash)
        && let Some(wanted) = ca_hash(first)
    {
        ensure!(
            own == wanted,
            "{} has the CA of another cluster than the token: delete this server's data first. If the \
             cluster's CA was replaced, move only its folder pki away, and pass the current token",
            config.data_dir.display()
        );
    }
    Ok(tokens)
}

async fn request_invitation(
    urls: &[String],
    tokens: &[String],
    progress: &Component,
) -> anyhow::Result<(Server, Invitation)> {
    let mut backoff = Backoff::default();
    loop {
        let mut refusal = None;
        let mut outages = Vec::new();
        for url in urls {
            match request_from(url, tokens).await {
                Ok(invited) => return Ok(invited),
                Err(error) if matches!(error.downcast_ref(), Some(RequestError::Unavailable(_))) => {
                    outages.push(format!("{url}: {error}"));
                }
                Err(error) => refusal = refusal.or(Some(error.context(url.clone()))),
            }
        }

        if outages.is_empty() {
            return Err(refusal.unwrap_or_else(|| anyhow!("no server is given (--server)")));
        }

        outages.extend(refusal.map(|error| format!("{error:#}")));
        let reason = outages.join("; ");
        progress.not_ready(format!("cannot join the cluster yet: {reason}"));
        let what = "cannot join the cluster until one of its servers (--server) responds";
        sleep(backoff.failed_quietly(what, &reason)).await;
    }
}

/// Tries each token. The first one's refusal is reported, because the user has chosen it.
async fn request_from(url: &str, tokens: &[String]) -> anyhow::Result<(Server, Invitation)> {
    let mut refusal = None;
    for token in tokens {
        let error = match Server::new(url, token) {
            Ok(server) => match server.invitation().await {
                Ok(invitation) => return Ok((server, invitation)),
                Err(error @ RequestError::WrongToken) => error.into(),
                Err(error) => return Err(error.into()),
            },
            Err(error) => error,
        };
        refusal = refusal.or(Some(error));
    }
    Err(refusal.unwrap_or_else(|| RequestError::WrongToken.into()))
}

fn tree_size(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| tree_size(&entry.path())).sum(),
        Err(_) => fs::metadata(path).map_or(0, |file| file.len()),
    }
}
