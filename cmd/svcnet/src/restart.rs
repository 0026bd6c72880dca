//! Runs between the stop of the roles and the exit, when a process forks a keeper or becomes one. A keeper is
//! a background process that holds the sockets during a restart, until the next process takes them over.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use svcnet_handover::replace::{self, Listener, Predecessor, Successor};
use svcnet_handover::{Forked, Keeper, Part, Timeouts};
use svcnet_runtime::output;
use svcnet_sync::Mutex;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// How long threads may delay the fork of the keeper: half of the default grace period, which runs meanwhile.
const THREADS_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Clone)]
pub(crate) struct RestartConfig {
    pub(crate) run_dir: PathBuf,
    pub(crate) timeouts: Timeouts,
    pub(crate) takes_over: bool,
}

impl RestartConfig {
    /// The configuration for commands whose roles serve no clients on the node.
    pub(crate) fn none() -> Self {
        Self {
            run_dir: PathBuf::new(),
            timeouts: Timeouts {
                grace: Duration::ZERO,
                drain: Duration::ZERO,
            },
            takes_over: false,
        }
    }
}

/// The restart state of a process. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Restart {
    pub(crate) keeper: Keeper,
    config: RestartConfig,
    peers: Arc<Mutex<Peers>>,
    /// Cancelled when a signal has arrived or a role has failed.
    must_exit: CancellationToken,
}

/// The processes before and after this one, with `--take-over`.
#[derive(Default)]
struct Peers {
    predecessor: Option<Predecessor>,
    successor: Option<Successor>,
}

impl Restart {
    pub(crate) fn new(config: RestartConfig) -> Self {
        Self {
            keeper: Keeper::new(&config.run_dir, config.timeouts),
            config,
            peers: Arc::default(),
            must_exit: CancellationToken::new(),
        }
    }

    pub(crate) fn takes_over(&self) -> bool {
        self.config.takes_over
    }

    /// With `--take-over`, stops the roles of the running process, and cancels `stopping` when the next one
    /// requests the same.
    pub(crate) async fn replace_running(&self, stopping: CancellationToken) -> anyhow::Result<()> {
        if !self.config.takes_over {
            return Ok(());
        }

        match replace::request(&self.config.run_dir).await {
            Ok(predecessor) => self.peers.lock().predecessor = predecessor,
            Err(error) => tracing::warn!(%error, "the running process has not confirmed the takeover"),
        }

        let listener = Listener::open(&self.config.run_dir).context("listen for a takeover (--take-over)")?;
        let this = self.clone();
        svcnet_runtime::task::spawn(async move {
            if let Some(successor) = stopping.run_until_cancelled(listener.accept()).await {
                tracing::info!("another process is taking over");
                this.peers.lock().successor = Some(successor);
                stopping.cancel();
            }
        });
        Ok(())
    }

    /// Called when a signal stops the process. In a container, the keeper would be killed with it.
    pub(crate) fn on_stop_requested(&self) {
        self.must_exit.cancel();
        let is_in_container = self.config.takes_over || std::process::id() == 1;
        if is_in_container && self.peers.lock().successor.is_none() {
            self.keeper.terminate();
        }
    }

    /// Called when a role or the start has failed. Another host may be using this node's name.
    pub(crate) fn on_failure(&self) {
        self.on_stop_requested();
        self.keeper.expire(Part::Lease);
        self.keeper.expire(Part::Announcer);
    }

    /// Called outside the runtime, after the roles have stopped. Returns in the process that was started, not
    /// in a keeper.
    pub(crate) fn finish(&self) -> anyhow::Result<()> {
        let has_offers = self.keeper.has_offers();
        let successor = self.peers.lock().successor.take();
        if let Some(successor) = successor {
            return self.drain_after_takeover(successor);
        }

        if !has_offers {
            return Ok(());
        }

        match self.fork() {
            Ok(None | Some(Forked::Parent)) => Ok(()),
            Ok(Some(Forked::Keeper)) => {
                let pid = std::process::id();
                let grace = self.config.timeouts.grace;
                tracing::info!(
                    pid,
                    "serving in the background until the next process takes over, for {grace:?} at most"
                );

                let result = self.keeper.serve();
                tracing::info!(pid, "the background process has finished");

                output::flush();
                let exit_code = if result.is_ok() { 0 } else { 1 };
                std::process::exit(exit_code)
            }
            Err(error) => {
                tracing::warn!(
                    %error,
                    "cannot start the keeper: closing open connections; new ones wait for the next process"
                );
                self.hold_sockets()
            }
        }
    }

    fn fork(&self) -> std::io::Result<Option<Forked>> {
        let deadline = Instant::now() + THREADS_TIMEOUT;
        svcnet_store::stop_io_threads(&self.config.run_dir, deadline)?;
        self.keeper
            .fork_before(deadline, &[output::THREAD], output::suspend)
    }

    fn hold_sockets(&self) -> anyhow::Result<()> {
        if let Err(error) = self.keeper.pass_sockets_to_holder() {
            tracing::warn!(%error, "cannot keep the sockets open: clients are refused until the next start");
            self.keeper.terminate();
            self.keeper.serve()?;
        }
        Ok(())
    }

    /// Drains after a takeover. Exiting before SIGTERM would make the kubelet start this container again, and
    /// replace its successor.
    fn drain_after_takeover(&self, successor: Successor) -> anyhow::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;

        runtime.block_on(async {
            let mut terminate = signal(SignalKind::terminate())?;
            let mut interrupt = signal(SignalKind::interrupt())?;
            successor.proceed();

            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
                () = self.must_exit.cancelled() => {}
                () = successor.exited() => {
                    tracing::warn!("the process that took over has exited; exiting, to be started again");
                    self.keeper.terminate();
                }
            }

            self.keeper.finished().await;
            Ok(())
        })
    }
}
