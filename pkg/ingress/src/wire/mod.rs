//! The data plane: listeners, connections to backends, and what happens to a request between them.
//!
//! Each worker is a thread with its own runtime, sockets and backend connections. All of them use the same routing table,
//! which every change replaces as a whole, so that changes do not affect connections.

mod auth_cache;
mod authorize;
mod balance;
mod body;
mod compression;
mod error_page;
mod exchange;
mod external_auth;
mod forward;
mod head;
mod http1;
mod limits;
mod listen;
mod mirror;
mod names;
mod outbound;
mod passthrough;
mod password;
mod pool;
mod proxy_protocol;
mod rate_limiter;
mod target;
mod tee;
mod telemetry;
mod tls;
mod upgrade;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use arc_swap::ArcSwap;
use metrics::Gauge;
use rustls::sign::CertifiedKey;
use svcnet_api::connection_policy::{Client, ConnectionPolicy, HostNetworkPod, PolicyDecision};
use svcnet_api::types::Protocol;
use svcnet_runtime::connections::{Connections, files_max};
use tokio::runtime::{Builder, Handle};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

#[cfg(any(test, fuzzing))]
pub(crate) use http1::fuzzing;
pub use listen::{ListenError, Listener};
pub use names::Names;
pub use telemetry::AccessLog;
pub use tls::self_signed;

pub use crate::log_format::Entry;

use crate::certificate::Certificate;
use crate::table::Table;

/// The timeout for a request's head, and for a TLS handshake.
const HEAD_WITHIN: Duration = Duration::from_secs(60);
/// Between requests, as nginx's `keepalive_timeout`.
const IDLE_MAX: Duration = Duration::from_secs(75);
/// The interval at which idle connections to backends are checked.
const CLEANING_INTERVAL: Duration = Duration::from_secs(30);
/// The time for requests to complete after shutdown.
const DRAIN_MAX: Duration = Duration::from_secs(30);

pub struct Config {
    pub threads: usize,
    pub names: Names,
    /// For hosts without a certificate.
    pub default_certificate: Certificate,
    /// The Pod that represents the ingress.
    pub pod: HostNetworkPod,
    pub policy: Option<Arc<dyn ConnectionPolicy>>,
}

/// The running data plane.
pub struct Server {
    shared: Arc<Shared>,
    workers: Vec<(Handle, Arc<Worker>)>,
}

/// The state that all workers share.
struct Shared {
    table: ArcSwap<Table>,
    /// Notifies of each new table.
    changes: watch::Sender<()>,
    default_certificate: ArcSwap<CertifiedKey>,
    tls: tls::Configs,
    names: Names,
    policy: Option<Arc<dyn ConnectionPolicy>>,
    limits: limits::Limits,
    passwords: password::Passwords,
    auth_cache: auth_cache::AuthCache,
    mirrors: mirror::Mirrors,
    log: AccessLog,
    pod: HostNetworkPod,
    open_connections: Gauge,
    connections: Connections,
    /// Tracks requests and upgraded connections until they end.
    open: TaskTracker,
    shutdown: CancellationToken,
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
}

impl Server {
    pub fn start(config: Config) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            table: ArcSwap::default(),
            changes: watch::Sender::default(),
            default_certificate: ArcSwap::from(config.default_certificate.key),
            tls: tls::Configs::new().map_err(io::Error::other)?,
            names: config.names,
            policy: config.policy,
            limits: limits::Limits::default(),
            passwords: password::Passwords::new(),
            auth_cache: auth_cache::AuthCache::default(),
            mirrors: mirror::Mirrors::default(),
            log: AccessLog::default(),
            open_connections: telemetry::open_connections(&config.pod.key.name),
            pod: config.pod,
            connections: Connections::new(files_max() / 4),
            open: TaskTracker::new(),
            shutdown: CancellationToken::new(),
        });
        let workers = (0..config.threads.max(1))
            .map(|_| Worker::start(&shared))
            .collect::<io::Result<_>>()?;
        Ok(Self { shared, workers })
    }

    /// Uses a new table from the next request on.
    pub fn publish(&self, table: impl Into<Arc<Table>>) {
        let table = table.into();
        telemetry::reloaded(&self.shared.pod.key.name, &table.defaults);
        self.shared.table.store(table);
        self.shared.changes.send_replace(());
    }

    /// Updates the metrics about this process.
    pub fn measure(&self) {
        telemetry::measure_process(&self.shared.pod.key.name);
    }

    pub fn set_default_certificate(&self, certificate: &Certificate) {
        self.shared.default_certificate.store(certificate.key.clone());
    }

    pub fn access_log(&self) -> &AccessLog {
        &self.shared.log
    }

    /// Stops accepting connections, and closes the open ones when their requests are complete.
    pub fn shutdown(&self) {
        self.shared.shutdown.cancel();
        self.shared.open.close();
    }

    /// Waits for the open connections after a shutdown.
    pub async fn drained(&self) {
        if tokio::time::timeout(DRAIN_MAX, self.shared.open.wait())
            .await
            .is_err()
        {
            tracing::info!(
                connections = self.shared.open.len(),
                "closing connections that are still in use"
            );
        }
    }
}

impl Worker {
    fn start(shared: &Arc<Shared>) -> io::Result<(Handle, Arc<Self>)> {
        let worker = Arc::new(Self {
            shared: shared.clone(),
            pool: Arc::default(),
            metrics: telemetry::Metrics::new(&shared.pod.key.name),
        });
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let running = worker.clone();
        thread::Builder::new()
            .name("ingress".to_string())
            .spawn(move || runtime.block_on(running.run()))?;
        Ok((handle, worker))
    }

    /// Cleans the pool periodically. The runtime serves connections as long as this runs.
    async fn run(self: Arc<Self>) {
        let mut changes = self.shared.changes.subscribe();
        let mut endpoints = self.shared.table.load().endpoints.clone();
        let cleaning = async {
            loop {
                // Fails only without a sender, and `self` has one.
                _ = tokio::time::timeout(CLEANING_INTERVAL, changes.changed()).await;
                let next = self.shared.table.load().endpoints.clone();
                self.pool.clean(&next, &endpoints);
                self.shared.auth_cache.clean();
                endpoints = next;
            }
        };
        let stopped = async {
            self.shared.shutdown.cancelled().await;
            _ = tokio::time::timeout(DRAIN_MAX, self.shared.open.wait()).await;
        };
        tokio::select! {
            () = cleaning => {}
            () = stopped => {}
        }
    }
}
