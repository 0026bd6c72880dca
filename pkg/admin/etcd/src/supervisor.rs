//! The role of a member's server: keeps etcd running and its certificates valid, follows the members, and
//! maintains the cluster.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs::File;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde::Serialize;
use svcnet_runtime::backoff::Backoff;
use svcnet_runtime::task::spawn_blocking;
use svcnet_runtime::{Component, ticks};
use svcnet_store::EtcdConfig;
use svcnet_sync::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::cluster::Cluster;
use crate::config::{Config, DatastoreMode, ServerData};
use crate::directory::{Directory, EmbeddedStore, unix_time};
use crate::fsync::Samples;
use crate::peers::{Invitation, PeerStatus};
use crate::plan::maintenance::{Task, next_task};
use crate::plan::split;
use crate::plan::start::{Refusal, pin_different_cas};
use crate::record::Record;
use crate::report::{Problem, Report};
use crate::runner::Runner;
use crate::tls::{self, Authority};
use crate::view::{Observed, View};
use crate::{REPORT_INTERVAL, crash, exclusion, maintenance, peers, process};

const LOCAL_INTERVAL: Duration = Duration::from_secs(1);
const FSYNC_INTERVAL: Duration = Duration::from_secs(30);
const SPLIT_INTERVAL: Duration = Duration::from_secs(10);
const START_RETRY_FIRST: Duration = Duration::from_millis(20);
const START_RETRY_MAX: Duration = Duration::from_millis(250);
/// How long a start waits for this host's member, although the others have a quorum.
const OWN_MEMBER_GRACE: Duration = Duration::from_secs(5);
/// The pause after a failed task, or one that has paused this member.
const TASK_RETRY_FIRST: Duration = Duration::from_secs(2);
const TASK_RETRY_MAX: Duration = Duration::from_secs(300);

/// Supervises a member whose cluster has a quorum.
pub struct Supervisor {
    handle: Handle,
    runner: Runner,
    /// The Unix time of this host's certificates.
    issued_at: u64,
    /// The lock is not shared with the handle, because the keeper must not inherit it.
    _server_lock: File,
}

/// What the server needs from its supervisor. Cheap to clone.
#[derive(Clone)]
pub struct Handle(Arc<Shared>);

struct Shared {
    directory: Directory,
    cluster: Cluster,
    data: Arc<dyn ServerData>,
    /// A new server has no CA, and so no token, until its API server has started.
    peer_token: Mutex<Option<String>>,
    authority: Authority,
    settings: BTreeMap<String, String>,
    record: Mutex<Record>,
    /// The node's address, which the record follows.
    address: Mutex<IpAddr>,
    view: watch::Sender<View>,
    fsyncs: Mutex<Samples>,
    /// Why this host's member crashes at every start.
    crash: Mutex<Option<String>>,
}

/// A member ignores `--server`, which is unexpected only if the token is for another cluster.
fn warn_of_foreign_token(config: &Config) {
    if config.mode == DatastoreMode::Join
        && let Some(given) = &config.token
        && let Some(own) = config.data.peer_token()
        && pin_different_cas(&own, given)
    {
        tracing::warn!(
            "the token is for another cluster or an earlier CA, but this server stays a member of its own: \
             remove --server and the token, or, to join another cluster, first run `svcnet uninstall`, which \
             deletes this server's data and volumes"
        );
    }
}

impl Supervisor {
    pub(crate) fn new(
        config: &Config,
        directory: Directory,
        record: Record,
        runner: Runner,
        server_lock: File,
    ) -> anyhow::Result<Self> {
        warn_of_foreign_token(config);

        let shared = Shared {
            cluster: Cluster::new(&directory, &record),
            authority: Authority::read(&directory)?,
            directory,
            data: config.data.clone(),
            peer_token: Mutex::default(),
            settings: config.settings.clone(),
            address: Mutex::new(record.identity.address),
            record: Mutex::new(record),
            view: watch::Sender::new(View::default()),
            fsyncs: Mutex::default(),
            crash: Mutex::default(),
        };

        Ok(Self {
            handle: Handle(Arc::new(shared)),
            runner,
            issued_at: unix_time(),
            _server_lock: server_lock,
        })
    }

    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Waits until the cluster has a quorum, and does the pending tasks: the API server cannot start on a
    /// full etcd. Fails if this server is excluded.
    pub(crate) async fn wait_until_usable(&mut self, progress: &Component) -> anyhow::Result<()> {
        let shared = &self.handle.0;
        let started = Instant::now();
        let mut backoff = Backoff::new(START_RETRY_FIRST, START_RETRY_MAX);
        let mut done = Vec::new();
        loop {
            tls::refresh_if_due(&shared.directory, &shared.record(), &mut self.issued_at);
            self.runner.poll();
            let view = shared.review().await?;
            let record = shared.record();

            let is_own_healthy = view.get(record.member_id).is_some_and(Observed::is_healthy);
            if !view.is_current || (!is_own_healthy && started.elapsed() < OWN_MEMBER_GRACE) {
                let reason = shared
                    .crash_with_remedy()
                    .unwrap_or_else(|| waiting_reason(&view, &shared.report(), self.runner.problem()));
                progress.not_ready(format!("waiting for etcd: {reason}"));
                sleep(backoff.failed_quietly("waiting for etcd", &reason)).await;
                continue;
            }

            match next_task(&record, &view) {
                Some(task) if !task.needs_lock() && !done.contains(&std::mem::discriminant(&task)) => {
                    done.push(std::mem::discriminant(&task));
                    // The running role repeats a task that fails, and logs that.
                    _ = maintenance::run(&shared.cluster, &record, &view, task).await;
                }
                _ => return Ok(()),
            }
        }
    }

    /// Runs until `shutdown`, which leaves etcd running. Fails when this server is excluded.
    pub async fn run(mut self, shutdown: CancellationToken) -> anyhow::Result<()> {
        let shared = &self.handle.0;
        tokio::select! {
            () = shutdown.cancelled() => Ok(()),
            error = shared.follow_members() => Err(error),
            never = shared.keep_running(&mut self.runner, self.issued_at) => match never {},
            never = shared.maintain() => match never {},
            never = self.handle.detect_splits() => match never {},
            never = shared.sample_fsyncs() => match never {},
        }
    }
}

impl Handle {
    /// The configuration for the store. It follows the members, and prefers this host's.
    pub fn datastore(&self) -> EtcdConfig {
        self.0.cluster.config().clone()
    }

    /// Keeps a release without managed etcd from starting an empty cluster with this one's CA. Call this once
    /// the CA exists, because the API server creates none beside a store.
    pub fn retire_embedded_store(&self) -> anyhow::Result<()> {
        // The API server may have replaced the CA while it started.
        *self.0.peer_token.lock() = None;

        let directory = &self.0.directory;
        if directory.embedded_store() != EmbeddedStore::Absent {
            return Ok(());
        }

        directory
            .mark_store_as_retired()
            .with_context(|| format!("cannot write to {}", directory.data_dir().display()))
    }

    /// Moves the member to the node's new address, which restarts etcd.
    pub fn set_address(&self, address: IpAddr) {
        let mut current = self.0.address.lock();
        // A node with two families stays in that of the other members.
        if address.is_ipv4() == current.is_ipv4() {
            *current = address;
        }
    }

    /// The JSON of the [`Report`], which is a few seconds old.
    pub fn report(&self) -> String {
        to_json(&self.0.report())
    }

    /// Like [`Self::report`], but a member is healthy only if it responds now. It takes a few seconds if one
    /// has just stopped responding.
    pub async fn confirmed_report(&self) -> String {
        let view = self.0.view.borrow().clone();
        let view = self.0.cluster.confirm(&self.0.record(), view).await;
        to_json(&self.0.report_of(&view))
    }

    /// The JSON for a joining server. It contains the key of etcd's CA.
    pub fn invitation(&self) -> String {
        let record = self.0.record();
        to_json(&Invitation {
            authority: self.0.authority.clone(),
            cluster_id: record.cluster_id,
            generation: record.generation,
            members: record.members,
            former_members: record.former_members,
            settings: self.0.settings.clone(),
        })
    }

    /// The JSON by which other servers tell whether they are excluded, and a joiner whether it is reachable.
    pub fn peer_status(&self) -> String {
        let record = self.0.record();
        let view = self.0.view.borrow();
        let learners = view.members.iter().filter(|member| member.peer.is_learner);
        to_json(&PeerStatus {
            cluster_id: Some(record.cluster_id),
            generation: record.generation,
            has_quorum: view.is_current,
            crash: self.0.crash.lock().clone(),
            reachable_learners: learners
                .filter(|member| member.is_healthy())
                .map(|member| member.peer.id)
                .collect(),
        })
    }

    /// Records and logs the servers that run another cluster. It sends nothing while all members respond and
    /// there are no former ones.
    pub(crate) async fn detect_splits(&self) -> Infallible {
        let mut logged: Vec<String> = Vec::new();
        loop {
            sleep(SPLIT_INTERVAL).await;
            let names = self.0.update_split_servers().await;

            for name in names.iter().filter(|name| !logged.contains(*name)) {
                let problem = Problem::Split { name: name.clone() };
                tracing::error!(
                    reason = problem.message(),
                    remedy = problem.remedy(),
                    "the cluster has split"
                );
            }
            logged = names;
        }
    }
}

impl Shared {
    fn record(&self) -> Record {
        self.record.lock().clone()
    }

    fn report(&self) -> Report {
        self.report_of(&self.view.borrow())
    }

    fn report_of(&self, view: &View) -> Report {
        let record = self.record();
        view.report(&record, &self.fsyncs.lock())
            .with_own_crash(self.crash.lock().clone())
    }

    fn crash_with_remedy(&self) -> Option<String> {
        let problems = self.report().problems();
        let crash = problems
            .iter()
            .find(|problem| matches!(problem, Problem::Crashing { .. }))?;
        Some(format!("{}; {}", crash.message(), crash.remedy()))
    }

    async fn observe_crash(&self, record: &Record, view: &View) -> Option<String> {
        if view.get(record.member_id)?.is_healthy() {
            return None;
        }

        let (directory, record, view) = (self.directory.clone(), record.clone(), view.clone());
        spawn_blocking(move || crash::observe(&directory, &record, &view))
            .await
            .ok()?
    }

    fn peer_token(&self) -> Option<String> {
        let mut token = self.peer_token.lock();
        if token.is_none() {
            *token = self.data.peer_token();
        }
        token.clone()
    }

    /// Observes the members, and records them. Fails if this server is excluded.
    async fn review(&self) -> anyhow::Result<View> {
        let record = self.record();
        let view = self.cluster.observe(&record).await;
        let crash = self.observe_crash(&record, &view).await;
        *self.crash.lock() = crash;
        self.view.send_replace(view.clone());

        let directory = self.directory.clone();
        if let Some(exclusion) = exclusion::detect(&record, &view, self.peer_token().as_deref()).await {
            let refusal = Refusal::Excluded(exclusion.to_string());
            let applied = blocking(move || exclusion::apply(&directory, &view, &exclusion)).await;
            if let Err(error) = applied {
                tracing::warn!(reason = format!("{error:#}"), "cannot record the exclusion");
            }
            return Err(refusal.into());
        }

        let peers = view.peers();
        if view.is_current && peers != record.members {
            self.record.lock().members.clone_from(&peers);
            let saved = blocking(move || directory.update(|record| record.members = peers).map(drop)).await;
            if let Err(error) = saved {
                tracing::warn!(reason = format!("{error:#}"), "cannot record the members of etcd");
            }
        }
        Ok(view)
    }

    /// Queries the servers that may run another cluster, and returns the names of those that do. Their
    /// answers also say why their members crash.
    async fn update_split_servers(&self) -> Vec<String> {
        let record = self.record();
        let view = self.view.borrow().clone();
        let Some(token) = self.peer_token() else {
            return Vec::new();
        };

        let answers = peers::query_all(&record, &split::suspects(&record, &view), &token).await;
        let names = split::split_servers(&record, &answers);
        let former = split::remaining(&record, &view, &names, unix_time());
        let crashes: BTreeMap<String, String> = answers
            .into_iter()
            .filter_map(|answer| Some((answer.name, answer.status.crash?)))
            .collect();
        if names == record.split_servers && former == record.former_members && crashes == record.crashes {
            return names;
        }

        self.record.lock().split_servers.clone_from(&names);
        self.record.lock().former_members.clone_from(&former);
        self.record.lock().crashes.clone_from(&crashes);

        // Commands read the result from the state file while the API is down.
        let directory = self.directory.clone();
        let split_servers = names.clone();
        let saved = blocking(move || {
            directory.update(|record| {
                record.split_servers = split_servers;
                record.former_members = former;
                record.crashes = crashes;
            })?;
            Ok(())
        })
        .await;
        if let Err(error) = saved {
            tracing::warn!(
                reason = format!("{error:#}"),
                "cannot record the former members of etcd"
            );
        }
        names
    }

    /// Returns when this server is excluded.
    async fn follow_members(&self) -> anyhow::Error {
        let mut ticks = ticks::every(REPORT_INTERVAL);
        let mut reported = Backoff::default();
        loop {
            ticks.tick().await;
            if let Err(error) = self.review().await {
                return error;
            }

            // Every cluster of three has had two members for a while.
            let mut problems = self.report().problems();
            problems.retain(|problem| *problem != Problem::TwoMembers);
            if problems.is_empty() && reported.reset() {
                tracing::info!("etcd is healthy again");
            }
            for problem in problems {
                let reason = problem.message();
                // `detect_splits` logs a split.
                if !matches!(problem, Problem::Split { .. }) && reported.should_log(&reason) {
                    tracing::warn!(reason, "etcd has a problem");
                }
            }
        }
    }

    async fn keep_running(&self, runner: &mut Runner, mut issued_at: u64) -> Infallible {
        let mut ticks = ticks::every(LOCAL_INTERVAL);
        let mut failures = Backoff::default();
        loop {
            ticks.tick().await;
            runner.poll();

            let mut record = self.record();
            let address = *self.address.lock();
            let has_moved = address != record.identity.address;
            let now = unix_time();
            if !has_moved && !tls::is_renewal_due(issued_at, now, record.certificate_lifetime_seconds) {
                continue;
            }

            record.identity.address = address;
            let directory = self.directory.clone();
            if let Err(error) = blocking(move || reconfigure(&directory, &record)).await {
                sleep(failures.failed("cannot renew the certificates of etcd", &format!("{error:#}"))).await;
                continue;
            }

            issued_at = now;
            failures.reset();
            if has_moved {
                self.record.lock().identity.address = address;
                runner.forget_stopped();
                runner.poll();
            }
        }
    }

    async fn maintain(&self) -> Infallible {
        let mut views = self.view.subscribe();
        let mut backoff = Backoff::new(TASK_RETRY_FIRST, TASK_RETRY_MAX);
        loop {
            // `self` has the sender.
            _ = views.changed().await;
            let view = views.borrow_and_update().clone();
            let record = self.record();
            let Some(task) = next_task(&record, &view) else {
                if view.is_current {
                    backoff.reset();
                }
                continue;
            };

            match maintenance::run(&self.cluster, &record, &view, task).await {
                // A cluster may stay full until objects are deleted.
                Ok(()) if matches!(task, Task::FreeSpace { .. }) => sleep(backoff.next_delay()).await,
                Ok(()) => {}
                Err(error) => sleep(backoff.failed("cannot maintain etcd", &format!("{error:#}"))).await,
            }
        }
    }

    async fn sample_fsyncs(&self) -> Infallible {
        let mut ticks = ticks::every(FSYNC_INTERVAL);
        loop {
            ticks.tick().await;
            let record = self.record();
            let view = self.view.borrow().clone();
            let histograms = self.cluster.sample_fsyncs(&record, &view).await;
            self.fsyncs.lock().add(histograms);
        }
    }
}

/// Issues the certificates for `desired`, and records its settings. If its identity has changed, this stops
/// etcd first, so that none runs with an outdated one. Blocks.
pub(crate) fn reconfigure(directory: &Directory, desired: &Record) -> anyhow::Result<()> {
    let recorded = directory.require_record()?;
    let mut lock = None;
    if recorded.identity != desired.identity {
        let address = desired.identity.address;
        tracing::info!(%address, "restarting etcd with a new address, port or name");
        lock = Some(process::stop_and_lock(directory)?);
    }

    tls::issue(directory, desired)?;
    let has_changed = lock.is_some()
        || recorded.api_port != desired.api_port
        || recorded.certificate_lifetime_seconds != desired.certificate_lifetime_seconds;
    if has_changed {
        directory.update(|record| {
            record.identity.clone_from(&desired.identity);
            record.api_port = desired.api_port;
            record.certificate_lifetime_seconds = desired.certificate_lifetime_seconds;
        })?;
    }
    Ok(())
}

fn waiting_reason(view: &View, report: &Report, local_problem: Option<String>) -> String {
    let failures = local_problem.unwrap_or_else(|| view.failures());
    if view.is_current || view.voters().count() < 2 {
        return failures;
    }
    if let Some(remedy) = report.move_remedy() {
        return format!("{failures}. {remedy}");
    }
    format!(
        "{failures}. If the other servers are lost, stop svcnet and run `svcnet etcd reset`; if new ones have \
         replaced them, run `svcnet etcd rejoin --server URL` instead"
    )
}

async fn blocking(work: impl FnOnce() -> anyhow::Result<()> + Send + 'static) -> anyhow::Result<()> {
    spawn_blocking(work).await.context("a task has panicked")?
}

fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).unwrap_or_default()
}
