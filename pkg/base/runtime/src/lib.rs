//! The common runtime of all roles: the API client, watches, the reconcile loop, health, metrics, logs and
//! shutdown.
//!
//! A role starts in two steps: `new` subscribes to the kinds that it watches, and `run` works until shutdown. In
//! between, [`Informers::start`] opens one watch for each kind, which all roles of the process share.

pub mod any_certificate;
pub mod backoff;
mod causes;
pub mod clock;
mod compat;
pub mod connect;
pub mod connections;
pub mod controller;
mod create;
mod discover_servers;
mod encoded;
mod event_limit;
pub mod events;
mod follow_servers;
pub mod foreign;
pub mod health;
pub mod histogram;
mod host_id;
mod identity;
mod index;
pub mod informer;
pub mod join;
mod journal;
mod kinds;
pub mod kubeconfig;
pub mod leader;
pub mod lenient;
mod local_socket;
pub mod memory;
mod nesting;
mod node_fields;
mod node_kubeconfig;
pub mod ops;
pub mod output;
mod reason;
mod reconcile;
pub mod refusals;
pub mod renew;
pub mod resolv_conf;
pub mod resolve;
pub mod serve;
pub mod servers;
pub mod shared_address;
pub mod telemetry;
mod tls_reason;
mod token_file;
mod transport;
mod trim;
pub mod undecodable;
mod watch_failures;
mod whole_object;

use std::path::PathBuf;

use tokio_util::sync::CancellationToken;

pub use compat::*;
pub use create::create;
pub use discover_servers::discover_servers;
pub use follow_servers::follow_servers;
pub use health::{Component, ComponentStatus, Health, Status, reported};
pub use host_id::{HostId, NameTaken};
pub use index::{Index, Update};
pub use informer::{Change, Informers, ResourceName, Scope, last_known};
pub use local_socket::LocalSocket;
pub use node_fields::{NodeCondition, NodePart, one_node};
pub use node_kubeconfig::node_of;
pub use reason::{reason, short};
pub use reconcile::{Reconciler, SyncError, Trigger, reconcile};
pub use tls_reason::{join_again, refused_certificate};
pub use whole_object::WholeObject;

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

/// Waits forever without a future, for optional branches of `tokio::select!`.
pub async fn if_any<F: Future>(future: Option<F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}
