//! The role: watches API objects and programs the kernel on its own thread.
//!
//! Changes queue up while the kernel commits, and become one batch, so bursts are coalesced for exactly as long as a commit
//! takes, and a single change does not wait.

use std::collections::BTreeSet;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::jiff::Timestamp;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use svcnet_api::connection_policy::ConnectionPolicy;
use svcnet_handover::Handover;
use svcnet_runtime::events::Recorder;
use svcnet_runtime::{Change, Component, Context, NodeCondition, Scope};
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::config::Config;
use crate::engine::{Engine, Update};
use crate::external_ips::RefusedExternalIps;
use crate::health::{self, Checks, ProxyHealth};
use crate::inspect::{Facts, Inspector, Reply, Snapshot};
use crate::mode::{CONDITION, Choice, ConfigMapWatch, KubeProxyConfig, Modes, keep_condition, report_mode};
use crate::proxy_mode::Mode;
use crate::sysctls::Sysctls;
use crate::tracking;
use crate::uplinks;
use crate::userspace::Restart;

/// The number of queued changes at which the watches are held back.
const QUEUE_LENGTH: usize = 4096;
/// Delay after the kernel refused a change, doubled up to the second value.
const RETRY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(5));
/// Interval of [`Engine::tidy`] while there is something to delete.
const TIDY_INTERVAL: Duration = Duration::from_secs(1);
/// Changes by other programs often come in bursts, as from a firewall that reloads: wait this long before checking.
const SETTLE: Duration = Duration::from_millis(50);
/// The interval at which to check for clients that exceed the session affinity map.
const CROWDED_INTERVAL: Duration = Duration::from_secs(60);
/// How long startup waits for the ConfigMap, if no earlier version is known.
const FIRST_CONFIG: Duration = Duration::from_secs(2);

/// The proxy of a node.
pub struct Proxy {
    config: Config,
    ctx: Context,
    services: mpsc::Receiver<Change<Service>>,
    slices: mpsc::Receiver<Change<EndpointSlice>>,
    node: mpsc::Receiver<Change<Node>>,
    health: Component,
    policy: Option<Arc<dyn ConnectionPolicy>>,
    restart: Restart,
    inspector: Inspector,
    inspections: mpsc::Receiver<Reply>,
}

/// The thread may be waiting to retry a failed sync.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
const START: &str = "start the proxy's thread";
const ENDED: &str = "the proxy's thread ended unexpectedly";

/// Messages to the thread.
enum Message {
    Update(Update),
    Config(KubeProxyConfig),
    /// Another program may have changed our objects in the kernel.
    Touched,
    /// Check whether the session affinity map is full.
    Crowded,
    Inspect(Reply),
}

impl Proxy {
    /// Subscribes to Services, EndpointSlices and this Node. Changes nothing yet.
    pub fn new(config: Config, ctx: &Context) -> Self {
        let this_node = Scope {
            fields: Some(format!("metadata.name={}", ctx.node_name)),
            ..Scope::default()
        };
        let (inspector, inspections) = Inspector::new();
        Self {
            inspector,
            inspections,
            services: ctx.informers.subscribe(Scope::default()),
            slices: ctx.informers.subscribe(Scope::default()),
            node: ctx.informers.subscribe(this_node),
            health: ctx.health.component("proxy"),
            config,
            ctx: ctx.clone(),
            policy: None,
            restart: Restart::default(),
        }
    }

    /// Relays evaluate policies with `policy`, because the kernel cannot.
    #[must_use]
    pub fn with_policy(self, policy: Arc<dyn ConnectionPolicy>) -> Self {
        Self {
            policy: Some(policy),
            ..self
        }
    }

    /// Relays take over from the previous process, and hand over to the next one.
    #[must_use]
    pub fn with_handover(self, handover: Handover) -> Self {
        let shutdown = self.ctx.shutdown.clone();
        Self {
            restart: Restart { handover, shutdown },
            ..self
        }
    }

    pub fn inspector(&self) -> Inspector {
        self.inspector.clone()
    }

    /// Runs until shutdown, and then leaves the data plane as it is.
    pub async fn run(mut self) -> anyhow::Result<()> {
        // Aborted when this function returns.
        let mut tasks = JoinSet::new();
        let (recorder, notices) = Recorder::new("svcnet-proxy");
        let client = self.ctx.client.clone();
        let mut configs = follow_config_map(&self.ctx, &mut tasks, &recorder).await;
        let first = configs.borrow_and_update().clone().unwrap_or_default();
        let (choice, desired) = watch::channel(None);
        let [relayed, ingress] = uplinks::start(&mut tasks, &self.ctx.run_dir);
        let (condition, observed) = watch::channel(None);
        let node = self.ctx.node_name.clone();
        tasks.spawn(notices.write(client.clone(), Some(node.clone())));
        tasks.spawn(keep_condition(client, node.clone(), desired, observed));
        let proxy_health = ProxyHealth::default();
        let checks = self.serve_health(&mut tasks, &proxy_health);
        let (sender, receiver) = mpsc::channel(QUEUE_LENGTH);
        let mut refused = RefusedExternalIps::new(&self.config.external_ranges, &node, &recorder);
        let out = Outputs {
            health: self.health.clone(),
            proxy_health: proxy_health.clone(),
            checks,
            choice,
            relayed,
            recorder,
            node,
        };
        let mut has_ended = self.start(&first, &sender, receiver, out)?;
        let mut crowded = tokio::time::interval(CROWDED_INTERVAL);
        loop {
            let work = tokio::select! {
                () = self.ctx.shutdown.cancelled() => break,
                _ = crowded.tick() => {
                    // If the queue is full, the next tick will do.
                    _ = sender.try_send(Message::Crowded);
                    continue;
                }
                Some(reply) = self.inspections.recv() => Message::Inspect(reply),
                _ = &mut has_ended => bail!(ENDED),
                Some(change) = self.services.recv() => {
                    count_changes("service", &change);
                    refused.update(&change);
                    Message::Update(Update::Services(change))
                }
                Some(change) = self.slices.recv() => {
                    count_changes("endpoint", &change);
                    Message::Update(Update::Slices(change))
                }
                Some(change) = self.node.recv() => {
                    let node = current(&change);
                    if let Some(node) = node {
                        proxy_health.set_node(node);
                        uplinks::publish(&ingress, uplinks::ingress_ports(node));
                    }
                    condition.send_replace(node.map(|node| NodeCondition::of(node, CONDITION)));
                    Message::Update(Update::Node(change))
                }
                Ok(()) = configs.changed() => Message::Config(configs.borrow_and_update().clone().unwrap_or_default()),
                else => break,
            };
            if !matches!(work, Message::Inspect(_)) {
                proxy_health.queued(Timestamp::now());
            }
            if sender.send(work).await.is_err() {
                bail!(ENDED);
            }
        }

        // The thread offers the sockets of relays when it stops.
        drop(sender);
        _ = timeout(STOP_TIMEOUT, has_ended).await;
        Ok(())
    }

    /// Answers health checks for the proxy, and for the Services that are sent to the returned channel.
    fn serve_health(&self, tasks: &mut JoinSet<()>, proxy_health: &ProxyHealth) -> watch::Sender<Checks> {
        let (checks, to_check) = watch::channel(Checks::default());
        tasks.spawn(health::keep(to_check, proxy_health.clone()));
        if let Some(at) = self.config.healthz {
            tasks.spawn(health::serve_proxy(at, proxy_health.clone()));
        }
        checks
    }

    /// Starts the thread that programs the kernel. The returned channel closes when it ends.
    fn start(
        &self,
        first: &KubeProxyConfig,
        sender: &mpsc::Sender<Message>,
        receiver: mpsc::Receiver<Message>,
        out: Outputs,
    ) -> anyhow::Result<oneshot::Receiver<()>> {
        let sysctls = Sysctls::new(&self.ctx.run_dir);
        let config = first.over(&self.config);
        let (modes, backend) = Modes::start(
            config.clone(),
            sysctls.clone(),
            self.policy.clone(),
            self.restart.clone(),
        )
        .map_err(|why| anyhow!("no proxy mode is possible: {why}"))?;
        let mut engine = Engine::new(&self.ctx.node_name, config.settings(), backend).awaiting_node();
        engine.set_node_ports(config.node_ports.clone());
        engine.set_tuning(config.tuning());
        let mut worker = Worker::new(engine, out, RETRY.0).context(START)?;
        worker.facts = Facts {
            node: self.ctx.node_name.clone(),
            data_dir: self.ctx.data_dir.clone(),
            config,
            ..Facts::default()
        };
        worker.tracking = Some(sysctls);
        worker.switching = Some(Switching {
            modes,
            flags: self.config.clone(),
            sender: sender.downgrade(),
            watcher: None,
        });
        worker.report_choice(None);
        worker.watch()?;
        let (ended, has_ended) = oneshot::channel::<()>();
        spawn("proxy", move || {
            let _ended = ended;
            worker.work(receiver);
        })?;
        Ok(has_ended)
    }
}

/// This node's Node object after a change, if it exists.
fn current(change: &Change<Node>) -> Option<&Arc<Node>> {
    match change {
        Change::Reset(all) => all.first(),
        Change::Apply(node) => Some(node),
        Change::Delete(_) => None,
    }
}

/// kube-proxy's metrics of changes received and pending.
fn count_changes<K>(of: &'static str, change: &Change<K>) {
    let count = match change {
        Change::Reset(all) => all.len(),
        Change::Apply(_) | Change::Delete(_) => 1,
    };
    metrics::counter!(format!("kubeproxy_sync_proxy_rules_{of}_changes_total")).increment(count as u64);
    metrics::gauge!(format!("kubeproxy_sync_proxy_rules_{of}_changes_pending")).increment(gauge(count));
    metrics::gauge!("kubeproxy_sync_proxy_rules_last_queued_timestamp_seconds")
        .set(seconds(Timestamp::now()));
}

fn spawn(name: &str, body: impl FnOnce() + Send + 'static) -> anyhow::Result<()> {
    let thread = std::thread::Builder::new().name(name.into());
    thread.spawn(body).map(drop).context(START)
}

/// Notifies the worker when another program may have changed our objects in the kernel, until the worker reads the sockets.
fn watch_for_changes(sockets: &[OwnedFd], sender: &mpsc::WeakSender<Message>, needed: &Weak<()>) {
    // The worker stops with the last strong sender, so none is kept while waiting.
    while needed.strong_count() > 0 && sender.upgrade().is_some_and(|sender| !sender.is_closed()) {
        let mut fds: Vec<_> = sockets
            .iter()
            .map(|fd| PollFd::new(fd.as_fd(), PollFlags::POLLIN))
            .collect();
        // The timeout lets the loop notice that the worker has ended.
        if !matches!(poll(&mut fds, PollTimeout::from(500u16)), Ok(1..)) {
            continue;
        }
        std::thread::sleep(SETTLE);
        if let Some(sender) = sender.upgrade() {
            // If the queue is full, the next round tries again.
            _ = sender.try_send(Message::Touched);
        }
    }
}

/// Starts the watch, and waits briefly for the first version. Without an API server, only flags apply.
async fn follow_config_map(
    ctx: &Context,
    tasks: &mut JoinSet<()>,
    recorder: &Recorder,
) -> watch::Receiver<Option<KubeProxyConfig>> {
    let (config_map, mut configs) = ConfigMapWatch::new(ctx.client.clone(), &ctx.data_dir, recorder.clone());
    tasks.spawn(config_map.follow());
    _ = timeout(FIRST_CONFIG, configs.wait_for(Option::is_some)).await;
    configs
}

/// The worker's outputs.
struct Outputs {
    health: Component,
    proxy_health: ProxyHealth,
    checks: watch::Sender<Checks>,
    choice: watch::Sender<Option<Choice>>,
    /// The frontends that relays serve.
    relayed: watch::Sender<uplinks::Served>,
    recorder: Recorder,
    /// The name of this node.
    node: String,
}

/// For switching to another mode. Tests run without.
struct Switching {
    modes: Modes,
    flags: Config,
    sender: mpsc::WeakSender<Message>,
    /// Keeps the thread of [`watch_for_changes`] running.
    watcher: Option<Arc<()>>,
}

/// Programs the kernel.
struct Worker {
    engine: Engine,
    facts: Facts,
    out: Outputs,
    switching: Option<Switching>,
    /// Set until the limits of connection tracking are raised: they exist once a rule needs connection tracking.
    tracking: Option<Sysctls>,
    /// Ports of Services with more clients than the session affinity map can store.
    crowded: BTreeSet<String>,
    /// Inspectors wait for the next sync, because the owners of frontends are known only then.
    inspections: Vec<Reply>,
    retry: Duration,
    tidied: Instant,
    /// For receiving with a timeout.
    clock: Runtime,
}

impl Worker {
    fn new(engine: Engine, out: Outputs, retry: Duration) -> std::io::Result<Self> {
        Ok(Self {
            engine,
            facts: Facts::default(),
            out,
            switching: None,
            tracking: None,
            crowded: BTreeSet::new(),
            inspections: Vec::new(),
            retry,
            tidied: Instant::now(),
            clock: tokio::runtime::Builder::new_current_thread()
                .enable_time()
                .build()?,
        })
    }

    fn work(mut self, mut receiver: mpsc::Receiver<Message>) {
        while let Some(first) = self.next(&mut receiver) {
            let begin = Instant::now();
            self.take(first);
            while let Ok(more) = receiver.try_recv() {
                self.take(more);
            }
            while self.engine.is_pending() && !self.sync(begin) {
                self.answer_inspections();
                std::thread::sleep(self.retry);
                self.retry = (self.retry * 2).min(RETRY.1);
                while let Ok(more) = receiver.try_recv() {
                    self.take(more);
                }
                if receiver.is_closed() && receiver.is_empty() {
                    return;
                }
            }
            self.answer_inspections();
            if self.engine.is_complete() && !self.engine.is_pending() {
                self.out.proxy_health.updated(Timestamp::now());
                for of in ["service", "endpoint"] {
                    metrics::gauge!(format!("kubeproxy_sync_proxy_rules_{of}_changes_pending")).set(0.0);
                }
            }
        }
    }

    fn answer_inspections(&mut self) {
        for reply in self.inspections.drain(..) {
            reply.send(|| Snapshot::of(&self.engine, &self.facts));
        }
    }

    /// Waits for the next message, and tidies in the meantime.
    fn next(&mut self, receiver: &mut mpsc::Receiver<Message>) -> Option<Message> {
        let drains = |switching: &Switching| switching.modes.is_untidy();
        while self.engine.is_untidy() || self.switching.as_ref().is_some_and(drains) {
            let left = TIDY_INTERVAL.saturating_sub(self.tidied.elapsed());
            if !left.is_zero()
                && let Ok(work) = self
                    .clock
                    .block_on(async { timeout(left, receiver.recv()).await })
            {
                return work;
            }
            self.tidied = Instant::now();
            if let Some(switching) = &mut self.switching {
                switching.modes.tidy(&self.engine);
            }
            self.report_choice(None);
            match self.engine.tidy() {
                Ok(report) if report.operations > 0 => {
                    tracing::debug!(plan.ops = report.operations, "deleted unused objects");
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot delete unused objects, checking the kernel's state");
                    return Some(Message::Touched);
                }
            }
        }
        receiver.blocking_recv()
    }

    fn take(&mut self, work: Message) {
        match work {
            Message::Update(update) => {
                metrics::counter!("svcnet_proxy_changes_total").increment(1);
                self.engine.apply_change(update);
            }
            Message::Config(config) => self.configure(&config),
            Message::Inspect(reply) => self.inspections.push(reply),
            Message::Crowded => self.check_affinity(),
            Message::Touched => match self.engine.check() {
                Ok(true) => tracing::info!("another program changed our tables, verifying them"),
                Ok(false) => {}
                Err(error) => tracing::warn!(%error, "cannot watch for changes by other programs"),
            },
        }
    }

    /// Logs each Service once while the session affinity map cannot store its clients.
    fn check_affinity(&mut self) {
        let crowded = match self.engine.crowded() {
            Ok(crowded) => crowded,
            Err(error) => {
                tracing::debug!(%error, "cannot read the full affinity map");
                return;
            }
        };
        for service in crowded.difference(&self.crowded) {
            tracing::warn!(
                object.name = %service,
                "the session affinity map is full: new clients get no affinity; a shorter \
                    sessionAffinityConfig.clientIP.timeoutSeconds frees entries sooner"
            );
        }
        self.crowded = crowded;
    }

    /// Applies a changed ConfigMap.
    fn configure(&mut self, config: &KubeProxyConfig) {
        let Some(switching) = &mut self.switching else {
            return;
        };
        self.facts.config = config.over(&switching.flags);
        let previous = switching.modes.choice().used;
        let switched = switching.modes.configure(&self.facts.config, &mut self.engine);
        if switched {
            if self.engine.is_complete() {
                switching.modes.clear(&self.engine);
            }
            if let Err(error) = self.watch() {
                tracing::warn!(%error, "cannot watch for changes by other programs");
            }
        }
        self.report_choice(Some(previous));
        // Commands such as `svcnet proxy diff` need the mode.
        if switched && self.engine.is_complete() {
            self.report();
        }
    }

    /// Reports the mode to the cluster if that has changed.
    fn report_choice(&self, previous: Option<Mode>) {
        let Some(switching) = &self.switching else { return };
        let choice = switching.modes.choice().clone();
        let previous = previous.filter(|previous| *previous != choice.used);
        let fell_back = choice.asked != choice.used;
        let mut known = None;
        self.out.choice.send_if_modified(|current| {
            known = current.replace(choice.clone());
            known.as_ref() != Some(&choice)
        });
        let stopped_relaying = known
            .as_ref()
            .is_some_and(|known| known.relaying && !choice.relaying);
        if known.as_ref() != Some(&choice) && !stopped_relaying && (previous.is_some() || fell_back) {
            report_mode(&self.out.recorder, &self.out.node, previous, &choice);
        }
    }

    /// Starts a thread that watches for changes by other programs, and stops that of the previous backend.
    fn watch(&mut self) -> anyhow::Result<()> {
        let Some(switching) = &mut self.switching else {
            return Ok(());
        };
        switching.watcher = None;
        let sockets = self.engine.wake().into_iter().map(|fd| fd.try_clone_to_owned());
        let sockets: Vec<OwnedFd> = sockets.collect::<Result<_, _>>().context(START)?;
        if sockets.is_empty() {
            return Ok(());
        }
        let needed = Arc::new(());
        let (sender, watched) = (switching.sender.clone(), Arc::downgrade(&needed));
        switching.watcher = Some(needed);
        spawn("proxy-watch", move || {
            watch_for_changes(&sockets, &sender, &watched)
        })
    }

    /// Reports the state after a sync: status, health checks and metrics.
    fn report(&mut self) {
        let now = Timestamp::now();
        self.out.health.ready();
        self.facts.mode = self.engine.mode().parse().unwrap_or_default();
        self.facts.services = self.engine.service_count();
        self.facts.frontends = self.engine.frontend_count();
        self.facts.last_sync = Some(now);
        self.out.health.tell(&self.facts);
        let relayed = (self.facts.mode == Mode::Userspace).then(|| self.engine.desired());
        uplinks::publish(
            &self.out.relayed,
            relayed
                .into_iter()
                .flatten()
                .map(|frontend| frontend.key)
                .collect(),
        );
        if let Some(checks) = self.engine.take_checks() {
            self.out.checks.send_replace(checks);
        }
        metrics::gauge!("kubeproxy_sync_proxy_rules_last_timestamp_seconds").set(seconds(now));
        // Created even without a trigger, so that it shows a count of 0 as in kube-proxy.
        let programming = metrics::histogram!("kubeproxy_network_programming_duration_seconds");
        for trigger in self.engine.take_triggers() {
            // The clock of the other host may be ahead.
            programming.record(now.duration_since(trigger).as_secs_f64().max(0.0));
        }
        let lack = self.engine.lack();
        for (policy, count) in [("internal", lack.internal), ("external", lack.external)] {
            let name = "kubeproxy_sync_proxy_rules_no_local_endpoints_total";
            metrics::gauge!(name, "traffic_policy" => policy).set(gauge(count));
        }
        metrics::gauge!("svcnet_proxy_services").set(gauge(self.facts.services));
        metrics::gauge!("svcnet_proxy_frontends").set(gauge(self.facts.frontends));
    }

    /// Programs the kernel, and returns whether that succeeded.
    fn sync(&mut self, begin: Instant) -> bool {
        let sync_begin = Instant::now();
        let report = match self.engine.sync() {
            Ok(report) => report,
            Err(error) => {
                metrics::counter!("svcnet_proxy_sync_failures_total").increment(1);
                self.out.health.not_ready(error.to_string());
                tracing::error!(%error, "cannot program services, retrying");
                return false;
            }
        };
        self.retry = RETRY.0;
        if let Some(sysctls) = self.tracking.take() {
            tracking::raise(&sysctls);
        }
        metrics::histogram!("kubeproxy_sync_proxy_rules_duration_seconds").record(sync_begin.elapsed());
        self.report();
        if let Some(switching) = &mut self.switching {
            switching.modes.clear(&self.engine);
        }
        if report.operations > 0 {
            metrics::counter!("svcnet_proxy_operations_total").increment(report.operations as u64);
            metrics::counter!("svcnet_proxy_stale_entries_cleared_total").increment(report.cleared as u64);
            tracing::info!(
                plan.ops = report.operations,
                bytes = report.bytes,
                cleared = report.cleared,
                elapsed_ms = svcnet_runtime::telemetry::milliseconds(begin.elapsed()),
                "services programmed"
            );
        }
        true
    }
}

#[expect(
    clippy::cast_precision_loss,
    reason = "a gauge is a float, and no cluster has 2^52 services"
)]
fn gauge(count: usize) -> f64 {
    count as f64
}

#[expect(clippy::cast_precision_loss, reason = "milliseconds fit for 285,000 years")]
fn seconds(at: Timestamp) -> f64 {
    at.as_millisecond() as f64 / 1000.0
}

#[cfg(test)]
#[path = "run_tests.rs"]
mod tests;
