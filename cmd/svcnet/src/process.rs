//! The infrastructure of long-running commands: runtime, logs, metrics, signals, health endpoints and roles.

use std::future::Future;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::pin::Pin;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use metrics_exporter_prometheus::PrometheusHandle;
use svcnet_agent_api::Routes;
use svcnet_api::wellknown::component;
use svcnet_check::data_dir::{self, Claim};
use svcnet_cleanup::{HostRecord, running_processes};
use svcnet_handover::{Handover, Part};
use svcnet_node::host_address;
use svcnet_runtime::backoff::Backoff;
use svcnet_runtime::cache::{Cache, Layout, Owner};
use svcnet_runtime::ops::OpsServer;
use svcnet_runtime::telemetry;
use svcnet_runtime::{Component, Context, Health, Informers, connect, memory};
use svcnet_status::FindingsGauge;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::flags::{Directories, LogFlags, ProcessFlags};
use crate::restart::{Restart, RestartConfig};

/// Worker threads for all roles. Agents are idle most of the time, and each thread costs memory.
const WORKERS: usize = 2;
/// How long roles may take to stop. The kernel keeps their state even after a timeout.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long roles may take to finish in-flight requests. systemd kills a service after 90 s.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(40);
/// How long blocking tasks may delay the exit. The fork of a keeper waits longer.
const BLOCKING_TIMEOUT: Duration = Duration::from_millis(500);
/// The retry interval for binding the operations port while the previous process holds it.
const OPS_RETRY_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct Process {
    pub(crate) health: Health,
    /// The handlers of the operations port under `/inspect/`.
    pub(crate) routes: Routes,
    pub(crate) findings: FindingsGauge,
    /// The TCP listeners that are opened before the roles of the node start, for the port arbiter.
    pub(crate) listeners: Vec<(&'static str, SocketAddr)>,
    /// The health component that becomes ready once the roles have started. Until then, it reports what the
    /// process is waiting for.
    pub(crate) start: Component,
    pub(crate) shutdown: CancellationToken,
    /// Cancelled before `shutdown`, so that roles can drain their requests while the roles they depend on
    /// still run.
    pub(crate) stopping: CancellationToken,
    /// Cancelled before `stopping` and `shutdown` if the process must restart itself.
    restart_requested: CancellationToken,
    restart: Restart,
    draining: TaskTracker,
    /// See [`Self::before_shutdown`].
    shutdown_hooks: Vec<Pin<Box<dyn Future<Output = ()> + Send>>>,
    metrics: PrometheusHandle,
    roles: JoinSet<RoleExit>,
}

struct RoleExit {
    name: &'static str,
    result: anyhow::Result<()>,
}

/// Runs until a signal arrives or a role fails.
pub(crate) fn run(
    logging: &LogFlags,
    restart: RestartConfig,
    body: impl AsyncFnOnce(&mut Process) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    memory::configure_allocator();
    telemetry::log_to_stderr(&logging.log_level, logging.log_format)?;
    let metrics = telemetry::record_metrics()?;

    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(WORKERS)
        .enable_all()
        .build()
        .context("start the runtime")?;
    let restart = Restart::new(restart);

    // The future is boxed so that the runtime's code is compiled once, not for each command.
    let work: Pin<Box<dyn Future<Output = anyhow::Result<bool>> + '_>> = Box::pin(async {
        let mut process = Process::new(metrics, restart.clone())?;
        let start = process.start.clone();
        let stopping = process.stopping.clone();

        let startup = async {
            restart.replace_running(stopping.clone()).await?;
            body(&mut process).await
        };
        let started = tokio::select! {
            started = startup => started.inspect(|()| start.ready()),
            // A signal can interrupt the start, for example while waiting for a server.
            () = stopping.cancelled() => Ok(()),
        };

        let restart_requested = process.restart_requested.clone();
        process
            .finish(started)
            .await
            .map(|()| restart_requested.is_cancelled())
    });
    let result = runtime.block_on(work);

    // A blocking task may hang in a system call.
    runtime.shutdown_timeout(BLOCKING_TIMEOUT);
    let finished = restart.finish();

    let must_restart = result?;
    if must_restart {
        return Err(reexec());
    }
    finished
}

/// Runs in place of a command whose data directory is missing. Starts the command again once it has appeared,
/// because even the validation of its settings reads it.
pub(crate) fn wait_for_data_dir(flags: &ProcessFlags, ops: Option<SocketAddr>) -> anyhow::Result<()> {
    run(&flags.logging, RestartConfig::none(), async |process| {
        if let Some(address) = ops {
            process.serve_ops(address).await?;
        }

        data_dir::wait(&flags.dirs.data_dir, &process.start).await;
        process.restart_after(async {});
        std::future::pending().await
    })
}

/// Marks and records the data directory. Call this once, before the first write to it. The process starts
/// again if the directory is unmounted, covered by a mount, renamed or deleted.
pub(crate) fn claim_data_dir(path: &Path) -> anyhow::Result<Claim> {
    let claim = Claim::new(path)?;
    let watched = claim.clone();

    svcnet_runtime::task::spawn(async move {
        watched.displaced().await;
        // etcd and the roles write by path, also when they stop in order. A kill loses nothing.
        svcnet_etcd::abort(&watched.pinned_path());
        tracing::error!("the data directory is no longer at its path; starting again");
        svcnet_runtime::output::flush();

        eprintln!("svcnet: {:#}", reexec());
        std::process::exit(1);
    });
    Ok(claim)
}

/// Re-executes this program with the same arguments. Returns only on failure.
fn reexec() -> anyhow::Error {
    let mut args = std::env::args_os();
    let name = args.next().unwrap_or_default();

    // An upgrade may have replaced the file. Prefer the real path, which preserves the process name in `ps`.
    let path = std::env::current_exe()
        .ok()
        .filter(|path| path.exists())
        .unwrap_or_else(|| "/proc/self/exe".into());

    let error = Command::new(path).arg0(name).args(args).exec();
    anyhow!(error).context("start svcnet again")
}

fn stop_on_signals(stopping: CancellationToken, restart: Restart) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate()).context("listen for SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("listen for SIGINT")?;
    // SIGHUP is caught and ignored, because closing a terminal must not stop a node's network.
    let mut hangup = signal(SignalKind::hangup()).context("listen for SIGHUP")?;

    svcnet_runtime::task::spawn(async move {
        loop {
            tokio::select! {
                _ = terminate.recv() => break,
                _ = interrupt.recv() => break,
                _ = hangup.recv() => {}
            }
        }

        restart.on_stop_requested();
        stopping.cancel();
        tracing::info!("stopping; the data plane keeps forwarding");

        // A second signal terminates the process immediately.
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        std::process::exit(1);
    });
    Ok(())
}

impl Process {
    /// This must be called inside the Tokio runtime.
    fn new(metrics: PrometheusHandle, restart: Restart) -> anyhow::Result<Self> {
        let health = Health::default();
        let process = Self {
            start: health.component(component::START),
            health,
            routes: Routes::default(),
            findings: FindingsGauge::default(),
            listeners: Vec::new(),
            shutdown: CancellationToken::new(),
            stopping: CancellationToken::new(),
            restart_requested: CancellationToken::new(),
            restart,
            draining: TaskTracker::new(),
            shutdown_hooks: Vec::new(),
            metrics,
            roles: JoinSet::new(),
        };

        stop_on_signals(process.stopping.clone(), process.restart.clone())?;
        if let Err(error) = running_processes::announce() {
            tracing::warn!(%error, "`svcnet cleanup` will not detect this process");
        }

        svcnet_runtime::task::spawn(memory::trim_periodically(process.shutdown.clone()));
        svcnet_runtime::task::spawn(telemetry::drain_histograms(process.metrics.clone()));
        Ok(process)
    }

    /// Waits until the process has to stop, unless its start failed, and stops the roles.
    async fn finish(mut self, started: anyhow::Result<()>) -> anyhow::Result<()> {
        let outcome = match started {
            Ok(()) => self.wait_for_shutdown().await,
            Err(error) => Err(error),
        };
        if outcome.is_err() {
            self.restart.on_failure();
        }

        self.stopping.cancel();
        self.drain().await;

        for hook in self.shutdown_hooks.drain(..) {
            hook.await;
        }

        self.shutdown.cancel();
        self.stop_roles().await;
        outcome
    }

    /// Returns the handle with which a role takes over from the previous process and hands over to the next.
    pub(crate) fn handover(&self, part: Part) -> Handover {
        self.restart.keeper.handover(part)
    }

    pub(crate) fn lan_zone_handover(&self) -> Handover {
        self.restart.keeper.lan_zone_handover()
    }

    /// Stops the parts of the previous process whose roles are now disabled. Call this after all roles have
    /// started.
    pub(crate) fn release_unused_parts(&self) {
        let keeper = self.restart.keeper.clone();
        svcnet_runtime::task::spawn_blocking(move || keeper.release_unused_parts());
    }

    /// Renders the metrics of the process.
    pub(crate) fn render_metrics(&self) -> impl Fn() -> String + Send + Sync + 'static {
        let metrics = self.metrics.clone();
        move || {
            metrics.run_upkeep();
            telemetry::render(&metrics)
        }
    }

    /// Opens the port for health and metrics, before any role starts, so that a port in use is reported
    /// first.
    pub(crate) async fn serve_ops(&mut self, address: SocketAddr) -> anyhow::Result<()> {
        host_address::wait_for_addresses(&self.start, &[address.ip()]).await;

        let mut failures = Backoff::default();
        let server = loop {
            match OpsServer::bind(address).await {
                // The previous process may be a release without --take-over. The DaemonSet controller will
                // delete its pod.
                Err(error) if self.restart.takes_over() => {
                    _ = failures.failed("waiting for the previous process to exit", &error.to_string());
                    tokio::time::sleep(OPS_RETRY_INTERVAL).await;
                }
                bound => {
                    let routes = self.routes.for_root().merge(self.findings.router(address));
                    let proxy_mode = svcnet_proxy::mode_router(self.health.clone());
                    break bound?.with_routes(routes.merge(proxy_mode));
                }
            }
        };

        self.listeners.push(("metrics", address));
        svcnet_runtime::task::spawn(server.run(
            self.health.clone(),
            self.metrics.clone(),
            self.shutdown.clone(),
        ));
        Ok(())
    }

    /// Creates the context of the roles. With a cache, they start from the last known objects
    /// while the API server is unreachable.
    pub(crate) async fn context(
        &self,
        kubeconfig: &Path,
        node: &str,
        dirs: &Directories,
        cache: Option<Layout>,
    ) -> anyhow::Result<Context> {
        let client = connect::client(kubeconfig).await?;
        let mut context = self.context_with(client, node, dirs);
        if let Some(layout) = cache {
            let dir = dirs.cache();
            svcnet_files::private_directory(&dir)
                .with_context(|| format!("create {}, readable by root only", dir.display()))?;
            let owner =
                Owner::of(kubeconfig, node).with_context(|| format!("read {}", kubeconfig.display()))?;

            let cache = Cache::open(layout, owner, &self.health);
            context.informers = context.informers.with_cache(cache);
        }

        Ok(context)
    }

    /// Like [`context`](Self::context), with an existing client and without a cache.
    pub(crate) fn context_with(&self, client: kube::Client, node: &str, dirs: &Directories) -> Context {
        let record = HostRecord {
            data_dirs: [dirs.data_dir.clone()].into(),
            run_dirs: [dirs.run_dir.clone()].into(),
            ..HostRecord::default()
        };
        record.save(&dirs.data_dir);

        let informers = Informers::new(client.clone(), None, self.shutdown.clone());
        Context {
            node_name: node.to_string(),
            informers: informers.reporting_to(&self.health),
            client,
            health: self.health.clone(),
            shutdown: self.shutdown.clone(),
            data_dir: dirs.data_dir.clone(),
            run_dir: dirs.run_dir.clone(),
        }
    }

    pub(crate) fn spawn<E>(
        &mut self,
        name: &'static str,
        role: impl Future<Output = Result<(), E>> + Send + 'static,
    ) where
        E: Into<anyhow::Error>,
    {
        // The future is boxed so that the code that runs a task is compiled once, not for each role.
        let role: Pin<Box<dyn Future<Output = _> + Send>> = Box::pin(async move {
            RoleExit {
                name,
                result: role.await.map_err(Into::into),
            }
        });
        self.roles.spawn(role);
    }

    /// Restarts the process when `event` completes. The data plane keeps forwarding meanwhile.
    pub(crate) fn restart_after(&self, event: impl Future<Output = ()> + Send + 'static) {
        let restart = self.restart_requested.clone();
        let stopping = self.stopping.clone();

        svcnet_runtime::task::spawn(async move {
            if stopping.run_until_cancelled(event).await.is_some() {
                tracing::info!("starting again");
                restart.cancel();
                stopping.cancel();
            }
        });
    }

    /// Runs a role that stops at `stopping`, while the others still run.
    #[cfg_attr(not(feature = "full"), expect(dead_code, reason = "only the ingress drains"))]
    pub(crate) fn spawn_draining<E>(
        &mut self,
        name: &'static str,
        role: impl Future<Output = Result<(), E>> + Send + 'static,
    ) where
        E: Into<anyhow::Error> + Send + 'static,
    {
        let role = self.draining.track_future(role);
        self.spawn(name, role);
    }

    /// Runs `hook` at a stop, after the draining roles and while the others still run. It must bound its
    /// time.
    pub(crate) fn before_shutdown(&mut self, hook: impl Future<Output = ()> + Send + 'static) {
        self.shutdown_hooks.push(Box::pin(hook));
    }

    async fn drain(&self) {
        self.draining.close();
        if tokio::time::timeout(DRAIN_TIMEOUT, self.draining.wait())
            .await
            .is_err()
        {
            tracing::warn!("a role did not drain its requests within {DRAIN_TIMEOUT:?}");
        }
    }

    /// Returns at shutdown, or with an error if a role exits earlier.
    async fn wait_for_shutdown(&mut self) -> anyhow::Result<()> {
        let outcome = tokio::select! {
            () = self.stopping.cancelled() => return Ok(()),
            Some(outcome) = self.roles.join_next() => outcome,
        };

        if self.stopping.is_cancelled() {
            return Ok(());
        }

        match outcome {
            Ok(RoleExit {
                name,
                result: Err(error),
            }) => Err(error.context(format!("the role {name} failed"))),
            Ok(RoleExit { name, result: Ok(()) }) => Err(anyhow!("the role {name} exited unexpectedly")),
            Err(error) => Err(anyhow!(error).context("a role panicked")),
        }
    }

    async fn stop_roles(&mut self) {
        let join_all = async {
            while let Some(outcome) = self.roles.join_next().await {
                match outcome {
                    Ok(RoleExit { result: Ok(()), .. }) => {}
                    Ok(RoleExit {
                        name,
                        result: Err(error),
                    }) => tracing::warn!(role = name, "stopped with an error: {error:#}"),
                    Err(error) => tracing::warn!(%error, "a role panicked while stopping"),
                }
            }
        };

        if tokio::time::timeout(STOP_TIMEOUT, join_all).await.is_err() {
            tracing::warn!("a role did not stop within {STOP_TIMEOUT:?}");
        }
    }
}
