//! The data plane: listeners, backend connections, and the handling of each request.
//!
//! Each worker is a thread with its own runtime, sockets and backend connections. All workers share one
//! routing table, which is replaced atomically on every change, so changes do not affect open connections.

pub(crate) mod access_log;
mod auth_cache;
mod auth_filter;
mod authorize;
mod balance;
mod body;
mod compression;
pub(crate) mod entrance;
mod error_page;
mod exchange;
mod external_auth;
mod forward;
mod head;
mod http1;
pub mod incidents;
mod limits;
mod listen;
mod live_routes;
mod mirror;
mod names;
mod outbound;
mod passthrough;
mod password;
mod pending;
mod pool;
pub(crate) mod proxy_protocol;
mod rate_limiter;
mod recent;
mod response_window;
pub mod responses;
mod target;
mod tee;
mod telemetry;
mod tls;
mod upgrade;

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use metrics::Gauge;
use rustls::sign::CertifiedKey;
use svcnet_handover::{Handover, Inherited, Part};
use svcnet_model::connection_policy::{Client, ConnectionPolicy, HostNetworkPod, PolicyDecision};
use svcnet_model::types::Protocol;
use svcnet_runtime::connections::{Connections, files_max};
use svcnet_sync::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

#[cfg(any(test, fuzzing))]
pub(crate) use http1::fuzzing;
pub use listen::{ListenError, Listener};
pub use names::Names;
pub use recent::RecentLines;
pub use response_window::ResponseReader;
pub use telemetry::AccessLog;
pub use tls::self_signed;

pub use crate::routing::log_format::Entry;

use self::entrance::{Challenges, Entrance};
use self::live_routes::LiveRoutes;
use crate::routing::certificate::Certificate;
use crate::routing::table::Table;

/// The timeout for a request's head, and for a TLS handshake.
const HEAD_TIMEOUT: Duration = Duration::from_secs(60);
/// The idle timeout between requests, like nginx's `keepalive_timeout`.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// The interval at which idle connections to backends are checked.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(30);
/// The time from a new table until the state of deleted routes is freed. This scans all routes and series,
/// and takes locks that requests need, so one scan covers all changes of this period.
const EVICTION_DELAY: Duration = Duration::from_secs(3);
/// How long idle connections stay open after the next process has taken over. Closing one loses a request
/// that the client is sending at that moment, so active clients get `Connection: close` with their next
/// response instead.
const IDLE_AFTER_HANDOVER: Duration = Duration::from_secs(5);

pub struct Config {
    pub threads: usize,
    pub names: Names,
    /// The certificate for hosts that have none.
    pub default_certificate: Certificate,
    /// The Pod that represents the ingress.
    pub pod: HostNetworkPod,
    pub policy: Option<Arc<dyn ConnectionPolicy>>,
}

/// The running data plane.
pub struct Server {
    shared: Arc<Shared>,
    workers: Vec<(Handle, Arc<Worker>)>,
    /// The listeners of the previous process.
    inherited: Mutex<Inherited>,
}

/// The state that all workers share.
struct Shared {
    /// The table of the default entrance and of all Gateways.
    table: ArcSwap<Table>,
    entrances: ArcSwap<BTreeMap<String, Arc<Entrance>>>,
    /// The endpoints of all tables.
    endpoints: ArcSwap<HashSet<SocketAddr>>,
    /// Notifies subscribers of each new table.
    changes: watch::Sender<()>,
    default_certificate: ArcSwap<CertifiedKey>,
    challenges: ArcSwap<Challenges>,
    tls: tls::Configs,
    names: Names,
    policy: Option<Arc<dyn ConnectionPolicy>>,
    limits: limits::Limits,
    passwords: password::Passwords,
    auth_cache: auth_cache::AuthCache,
    mirrors: mirror::Mirrors,
    log: AccessLog,
    /// The origin of the time slots in which recent responses are counted.
    epoch: Instant,
    pod: HostNetworkPod,
    open_connections: Gauge,
    connections: Connections,
    /// Tracks requests and upgraded connections until they complete.
    tasks: TaskTracker,
    /// Closes the listeners, and closes each connection after its next response.
    shutdown: CancellationToken,
    /// Closes idle connections.
    close_idle: CancellationToken,
    /// Cancelled when all connections are closed or the drain times out.
    drained: CancellationToken,
    handover: Handover,
}

impl Shared {
    /// Whether NetworkPolicies let the ingress connect to an endpoint.
    fn decide(&self, endpoint: SocketAddr) -> PolicyDecision {
        self.policy
            .as_ref()
            .map_or(PolicyDecision::Allowed { from: None }, |policy| {
                policy.decide(Client::Pod(&self.pod), endpoint, Protocol::Tcp)
            })
    }
}

struct Worker {
    shared: Arc<Shared>,
    pool: Arc<pool::Pool>,
    metrics: telemetry::Metrics,
    incidents: incidents::Incidents,
}

impl Server {
    pub fn start(config: Config) -> io::Result<Self> {
        Self::start_with(config, Handover::none(Part::Ingress))
    }

    /// Starts the workers on threads that keep draining connections after a handover.
    pub(crate) fn start_with(config: Config, handover: Handover) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            table: ArcSwap::default(),
            entrances: ArcSwap::default(),
            endpoints: ArcSwap::default(),
            changes: watch::Sender::default(),
            default_certificate: ArcSwap::from(config.default_certificate.key),
            challenges: ArcSwap::default(),
            tls: tls::Configs::new().map_err(io::Error::other)?,
            names: config.names,
            policy: config.policy,
            limits: limits::Limits::default(),
            passwords: password::Passwords::new(),
            auth_cache: auth_cache::AuthCache::default(),
            mirrors: mirror::Mirrors::default(),
            log: AccessLog::default(),
            epoch: Instant::now(),
            open_connections: telemetry::open_connections(&config.pod.key.name),
            pod: config.pod,
            connections: Connections::new(files_max() / 4),
            tasks: TaskTracker::new(),
            shutdown: CancellationToken::new(),
            close_idle: CancellationToken::new(),
            drained: CancellationToken::new(),
            handover,
        });

        let workers: Vec<_> = (0..config.threads.max(1))
            .map(|index| Worker::start(&shared, index == 0))
            .collect::<io::Result<_>>()?;

        let (runtime, _) = &workers[0];
        let weak = workers.iter().map(|(_, worker)| Arc::downgrade(worker)).collect();
        runtime.spawn(evict_deleted(
            Arc::downgrade(&shared),
            weak,
            shared.changes.subscribe(),
        ));

        Ok(Self {
            shared,
            workers,
            inherited: Mutex::default(),
        })
    }

    /// Uses a new table from the next request on.
    pub fn publish(&self, table: impl Into<Arc<Table>>) {
        let table = table.into();
        telemetry::record_reload(&self.shared.pod.key.name, &table.defaults);
        self.shared.table.store(table);
        self.shared.notify_workers();
    }

    /// Updates the metrics about this process.
    pub fn measure(&self) {
        telemetry::measure_process(&self.shared.pod.key.name);
    }

    pub fn set_default_certificate(&self, certificate: &Certificate) {
        self.shared.default_certificate.store(certificate.key.clone());
    }

    pub(crate) fn set_challenges(&self, challenges: Challenges) {
        self.shared.challenges.store(Arc::new(challenges));
    }

    pub fn access_log(&self) -> &AccessLog {
        &self.shared.log
    }

    pub fn responses(&self) -> ResponseReader {
        ResponseReader {
            epoch: self.shared.epoch,
            workers: self
                .workers
                .iter()
                .map(|(_, worker)| Arc::downgrade(worker))
                .collect(),
        }
    }

    /// Stops accepting connections, and closes open connections once their requests complete.
    pub fn shutdown(&self) {
        self.shared.shutdown.cancel();
        self.shared.close_idle.cancel();
    }

    /// Like [`shutdown`](Self::shutdown), but keeps idle connections open for a while. Called once the next
    /// process has taken over the listeners.
    pub(crate) fn hand_over(&self) {
        self.shared.shutdown.cancel();
    }

    /// Waits for the open connections after a shutdown.
    pub async fn drained(&self) {
        self.shared.drained.cancelled().await;
    }

    /// Like [`drained`](Self::drained), without borrowing the server.
    pub(crate) fn when_drained(&self) -> impl Future<Output = ()> + use<> {
        self.shared.drained.clone().cancelled_owned()
    }
}

/// Frees the metrics and caches of deleted routes shortly after each change. Entries that an in-flight
/// request recreates are freed after the role's next periodic sync.
async fn evict_deleted(shared: Weak<Shared>, workers: Vec<Weak<Worker>>, mut changes: watch::Receiver<()>) {
    while changes.changed().await.is_ok() {
        tokio::time::sleep(EVICTION_DELAY).await;
        changes.mark_unchanged();
        let Some(shared) = shared.upgrade() else {
            return;
        };

        let tables = shared.tables();
        let live = LiveRoutes::of(&tables);
        // A newer table may have routes that these lack. Its notification triggers another scan.
        if changes.has_changed().unwrap_or(true) {
            continue;
        }

        for worker in workers.iter().filter_map(Weak::upgrade) {
            worker.metrics.retain(&live);
        }
        shared.mirrors.retain(&live);
        shared.auth_cache.retain(&live);
        shared.limits.retain(&live, Instant::now());
    }
}

impl Shared {
    /// Completes after a shutdown, when all connections are closed or the drain times out.
    async fn drain(&self) {
        tokio::select! {
            () = self.shutdown.cancelled() => {}
            // The role has stopped without handing over its listeners.
            () = self.handover.abandoned() => self.shutdown.cancel(),
        }
        self.tasks.close();

        let closed = async {
            _ = tokio::time::timeout(IDLE_AFTER_HANDOVER, self.tasks.wait()).await;
            self.close_idle.cancel();
            self.tasks.wait().await;
        };
        tokio::select! {
            () = closed => {}
            () = self.handover.drain_timeout() => {
                tracing::info!(connections = self.tasks.len(), "closing connections that are still in use");
            }
        }
    }
}

impl Worker {
    fn start(shared: &Arc<Shared>, is_first: bool) -> io::Result<(Handle, Arc<Self>)> {
        let worker = Arc::new(Self {
            shared: shared.clone(),
            pool: Arc::default(),
            metrics: telemetry::Metrics::new(&shared.pod.key.name, shared.epoch),
            incidents: incidents::Incidents::default(),
        });
        let handle = shared.handover.spawn("ingress", worker.clone().run(is_first))?;
        Ok((handle, worker))
    }

    /// Cleans the pool periodically. The runtime serves connections until this returns. The first worker also
    /// runs the drain, whose completion stops all workers.
    async fn run(self: Arc<Self>, is_first: bool) {
        let mut changes = self.shared.changes.subscribe();
        let mut endpoints = self.shared.endpoints.load_full();

        let cleanup = async {
            let mut deadline = tokio::time::Instant::now() + CLEANUP_INTERVAL;
            loop {
                // This fails only if there is no sender, and `self` holds one.
                _ = tokio::time::timeout_at(deadline, changes.changed()).await;
                let next = self.shared.endpoints.load_full();
                let now = tokio::time::Instant::now();
                if now < deadline && Arc::ptr_eq(&next, &endpoints) {
                    continue;
                }

                deadline = now + CLEANUP_INTERVAL;
                self.pool.close_stale(&next, &endpoints);
                self.shared.auth_cache.remove_expired();
                endpoints = next;
            }
        };

        let stopped = async {
            if is_first {
                let _drained = self.shared.drained.clone().drop_guard();
                self.shared.drain().await;
            }
            self.shared.drained.cancelled().await;
        };

        tokio::select! {
            () = cleanup => {}
            () = stopped => {}
        }
    }
}
