//! Runs the flows, and records each exchange that fails.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use jiff::Timestamp;
use svcnet_netlink::netns::NetNs;
use tokio::runtime::Runtime;
use tokio::time::sleep;

use super::client::{self, OpenConnection};
use super::flows::Flow;

/// The timeout is generous, so that a busy machine does not fail a test.
const TIMEOUT: Duration = Duration::from_secs(20);
/// An affected flow only polls for its recovery, so it need not wait for TCP's backoff. This is its first
/// timeout.
const AFFECTED_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between the exchanges of a flow. Four topologies must fit on two cores, with debug binaries.
const INTERVAL: Duration = Duration::from_secs(1);
/// The interval of flows through a restarting node, where a gap would be short.
const FAST_INTERVAL: Duration = Duration::from_millis(125);

pub(crate) struct FlowState {
    pub(crate) flow: Flow,
    /// Whether the current fault is on its path.
    pub(crate) is_affected: AtomicBool,
    pub(crate) is_fast: AtomicBool,
    /// Rounds in which the recovery from the current fault has failed. Each extends the timeout of an
    /// affected flow, because the machine may just be slow.
    pub(crate) failed_rounds: AtomicU32,
    /// Finished exchanges, including those that failed.
    pub(crate) attempts: AtomicU64,
    pub(crate) successes: AtomicU64,
}

#[derive(Debug, Clone)]
pub(crate) struct Failure {
    /// An index of [`Traffic::flows`].
    pub(crate) flow: usize,
    pub(crate) started: Timestamp,
    pub(crate) error: String,
    /// Whether the flow was affected at the start or at the end of the exchange.
    pub(crate) was_affected: bool,
}

pub(crate) struct Traffic {
    pub(crate) flows: Vec<Arc<FlowState>>,
    pub(crate) failures: Arc<Mutex<Vec<Failure>>>,
    /// The runtimes by network namespace. Their threads are inside it, and so are the sockets of their tasks.
    runtimes: BTreeMap<String, Runtime>,
}

impl Traffic {
    /// All flows start as affected, because the cluster is still converging.
    pub(crate) fn start(flows: Vec<Flow>, tls: &Arc<rustls::ClientConfig>) -> Self {
        let mut traffic = Self {
            flows: Vec::new(),
            failures: Arc::default(),
            runtimes: BTreeMap::new(),
        };

        for (index, flow) in flows.into_iter().enumerate() {
            let runtime = traffic
                .runtimes
                .entry(flow.from.clone())
                .or_insert_with_key(|netns| {
                    let netns = NetNs::open(netns).unwrap();
                    tokio::runtime::Builder::new_multi_thread()
                        .worker_threads(1)
                        .on_thread_start(move || netns.enter_this_thread().unwrap())
                        .enable_all()
                        .build()
                        .unwrap()
                });

            let flow_state = Arc::new(FlowState {
                flow,
                is_affected: true.into(),
                is_fast: false.into(),
                failed_rounds: 0.into(),
                attempts: 0.into(),
                successes: 0.into(),
            });

            runtime.spawn(
                flow_state
                    .clone()
                    .run(index, tls.clone(), traffic.failures.clone()),
            );
            traffic.flows.push(flow_state);
        }
        traffic
    }

    /// Runs a check in the namespace of a client. It may time out, so callers poll.
    pub(crate) fn check_from(
        &self,
        netns: &str,
        check: impl Future<Output = Result<()>> + Send + 'static,
    ) -> Result<()> {
        let runtime = &self.runtimes[netns];
        let task = runtime.spawn(async { tokio::time::timeout(AFFECTED_TIMEOUT, check).await? });
        runtime
            .block_on(task)
            .unwrap()
            .with_context(|| format!("from {netns}"))
    }

    /// Waits until each selected flow has started and finished an exchange, successfully or not.
    pub(crate) fn await_exchanges(&self, filter: impl Fn(&FlowState) -> bool) {
        let selected = self.flows.iter().filter(|flow_state| filter(flow_state));
        let before: Vec<_> = selected
            .map(|flow_state| (flow_state, flow_state.attempts.load(SeqCst)))
            .collect();
        for (flow_state, attempts) in before {
            // Wait for two exchanges, because the first one may have started earlier.
            svcnet_e2e::wait_until(&format!("{} makes progress", flow_state.flow), || {
                flow_state.attempts.load(SeqCst) >= attempts + 2
            });
        }
    }
}

impl FlowState {
    async fn run(
        self: Arc<Self>,
        index: usize,
        tls: Arc<rustls::ClientConfig>,
        failures: Arc<Mutex<Vec<Failure>>>,
    ) {
        // Spread the flows over the interval.
        sleep(INTERVAL * u32::try_from(index * 37 % 100).unwrap() / 100).await;

        let mut open_connection = None;
        loop {
            let started = Timestamp::now();
            let was_affected = self.is_affected.load(SeqCst);
            let result = tokio::select! {
                biased;
                result = client::exchange(&self.flow, &tls, open_connection.take()) => result,
                waited = self.timeout(was_affected) => Err(anyhow!("no answer after {waited:.0?}")),
            };

            match result {
                Ok(connection) => {
                    open_connection = connection;
                    self.successes.fetch_add(1, SeqCst);
                }
                Err(error) => failures.lock().unwrap().push(Failure {
                    flow: index,
                    started,
                    error: format!("{error:#}"),
                    was_affected: was_affected || self.is_affected.load(SeqCst),
                }),
            }
            self.attempts.fetch_add(1, SeqCst);

            // The backend sets the pace of a stream.
            if !matches!(open_connection, Some(OpenConnection::Stream { .. })) {
                let is_fast = self.is_fast.load(SeqCst);
                sleep(if is_fast { FAST_INTERVAL } else { INTERVAL }).await;
            }
        }
    }

    async fn timeout(&self, was_affected: bool) -> Duration {
        let started = Instant::now();
        loop {
            sleep(AFFECTED_TIMEOUT).await;
            let timeout = if was_affected || self.is_affected.load(SeqCst) {
                TIMEOUT.min(AFFECTED_TIMEOUT * (1 + 2 * self.failed_rounds.load(SeqCst)))
            } else {
                TIMEOUT
            };
            if started.elapsed() >= timeout {
                return started.elapsed();
            }
        }
    }
}
