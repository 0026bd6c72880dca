//! The common runtime of all roles: the API client, watches, the reconcile loop, health, metrics, logs and
//! shutdown.
//!
//! A role starts in two steps: `new` subscribes to the kinds that it watches, and `run` works until shutdown.
//! In between, [`Informers::start`] opens one watch for each kind, which all roles of the process share.
//!
//! The folders group the code by topic. Their public modules are exported at the root of the crate.

pub mod backoff;
pub mod cache;
mod client;
mod compat;
mod digest;
mod membership;
pub mod ops;
mod reconcile;
mod watch;

use std::path::PathBuf;

use tokio_util::sync::CancellationToken;

pub use client::create::create;
pub use client::denial::is_policy_denial;
pub use client::node_kubeconfig::node_of;
pub use client::reason::{reason, short};
pub use client::tls_reason::{is_refused_as_expired, refused_certificate, rejoin_instructions};
pub use client::{
    any_certificate, clock, connect, foreign, kubeconfig, lenient, resolv_conf, resolve, servers,
};
pub use compat::*;
pub use membership::discover_servers::discover_servers;
pub use membership::follow_servers::follow_servers;
pub use membership::host_id::{HostId, NameTaken};
pub use membership::{join, renew, shared_address};
pub use ops::health::{Component, ComponentStatus, Health, Status, reported};
pub use ops::local_socket::LocalSocket;
pub use ops::{connections, feature, health, histogram, memory, output, serve, task, telemetry, ticks};
pub use reconcile::node_fields::{NodeCondition, NodePart, one_node};
pub use reconcile::reconciler::{Reconciler, SyncError, Trigger, reconcile};
pub use reconcile::{controller, events, leader};
pub use watch::deletions::RecentDeletions;
pub use watch::encoded::watch_text;
pub use watch::index::{Index, Update};
pub use watch::informer::{Change, Informers, ResourceName, Scope, last_known};
pub use watch::interned::{Interned, SharedKey, SharedLabels};
pub use watch::whole_object::WholeObject;
pub use watch::{informer, interned, refusals, undecodable};

/// The environment of a role. Cheap to clone.
#[derive(Clone)]
pub struct Context {
    /// The name of this machine's Node.
    pub node_name: String,
    pub client: kube::Client,
    pub informers: Informers,
    pub health: Health,
    /// Cancelled when the process must stop.
    pub shutdown: CancellationToken,
    /// State that survives a reboot (`--data-dir`).
    pub data_dir: PathBuf,
    /// Sockets and state that need not survive a reboot (`--run-dir`).
    pub run_dir: PathBuf,
}

impl Context {
    /// The files from which roles restore their state while the API server is down.
    pub fn cache(&self) -> cache::Cache {
        match self.informers.managed_cache() {
            Some(cache) => cache.clone(),
            None => cache::Cache::unmanaged(self.data_dir.join("cache"), self.run_dir.clone()),
        }
    }
}

/// Awaits `future`, or stays pending forever if it is `None`. For optional branches of `tokio::select!`.
pub async fn await_or_pending<F: Future>(future: Option<F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}
