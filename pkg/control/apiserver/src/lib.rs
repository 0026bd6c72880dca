//! The API server: objects, watches, patches, discovery and access control, over HTTPS.
//!
//! ```text
//! handlers    the endpoints and their routes: objects, reviews, discovery, health, the cluster API
//!    |
//!    +- registry    writes: defaulting, field ownership, admission, validation, commit; garbage collection
//!    +- http        connections, encoding, limits, deadlines, audit log; no endpoint logic
//! ```
//!
//! These layers build on the crates in `pkg/server`, which are imported here under short names: `object`,
//! `records`, `auth`, `pki`, `budget` and `outbound`.
//!
//! A request goes from `http::connections` through the layers of `handlers::router` to an endpoint. Reads
//! come from the store's memory; writes go through `registry`. Kinds and their special cases are entries of
//! `svcnet_api::registry`: no code here knows a kind by name.

mod account_secrets;
pub mod admin_kubeconfig;
mod aggregation;
mod bootstrap;
mod built_in_definitions;
mod compat;
mod config;
mod data_dir;
mod datastore;
mod default_roles;
mod event_retention;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod handlers;
mod http;
mod keys;
mod kubeconfig_access;
mod kubeconfigs;
mod managed_etcd;
mod namespace_objects;
mod node_watches;
#[cfg(any(test, fuzzing))]
mod readable;
mod reconcile;
mod registry;
mod server;
mod signing_requests;
mod standby;
#[cfg(test)]
mod stored_state_tests;
mod test_pod;
mod virtual_address;

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use futures::FutureExt as _;
pub use svcnet_apiserver_auth::IngressSecrets;
pub use svcnet_apiserver_auth::pki::DEFAULT_CERTIFICATE_LIFETIME;
use svcnet_apiserver_auth::{self as auth, pki};
use svcnet_apiserver_budget as budget;
pub use svcnet_apiserver_budget::{Limits, memory_limit};
use svcnet_apiserver_object::{self as object, records};
use svcnet_apiserver_outbound as outbound;
use svcnet_runtime::task::spawn;
pub use svcnet_store::{
    Contents, Endpoint, EtcdConfig, Finding, OpenError, Problem, Restored, Salvaged, is_snapshot,
};
use svcnet_store::{Keyring, KeyringError, Store};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::auth::{CONTROLLER_USER, GROUP_CONTROLLERS, SigningKey, TOKEN_COLLECTION, Tokens, User};
pub use crate::config::{AuditConfig, Config, Installer, Page, RenderMetrics};
pub use crate::data_dir::{
    check_restorable, check_store, replace_lost_ca, restore_datastore, restore_store, salvage_store,
    snapshot_store,
};
pub use crate::datastore::wait_for_datastore;
pub use crate::handlers::VERSION;
use crate::http::{connections, in_process};
pub use crate::keys::replace_keys;
pub use crate::kubeconfig_access::KubeconfigAccess;
use crate::kubeconfigs::Kubeconfigs;
pub use crate::managed_etcd::{
    EtcdRoute, check_datastore, export_datastore, export_store, import_datastore, peer_token, recover_token,
};
use crate::pki::{Authority, ClusterKeys, Serving, Token};
use crate::records::Records;
pub use crate::registry::Advertiser;
use crate::registry::{compaction, definitions, garbage_collector, interception, quota};
use crate::server::{Server, Task};
pub use crate::virtual_address::VirtualAddress;
pub use compat::*;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Store(#[from] OpenError),
    #[error(transparent)]
    Keys(#[from] KeyringError),
    #[error("{0} is not a loopback address: plain HTTP is only for tests on this host")]
    NotLoopback(SocketAddr),
    #[error(transparent)]
    Other(#[from] anyhow::Error),
}

const DATASTORE_WRITE_FAILED: &str = "cannot write to the shared datastore";

/// An API server that has bound its ports and opened its data, and is ready to run.
#[derive(Debug)]
pub struct ApiServer {
    server: Arc<Server>,
    listeners: Vec<TcpListener>,
    plain: Option<TcpListener>,
    tls: connections::TlsAcceptor,
    kubeconfigs: Kubeconfigs,
    plain_address: Option<SocketAddr>,
}

impl ApiServer {
    /// Binds the ports, opens the store and the certificates, restores the state of the admission hooks, and
    /// creates the objects that every cluster has.
    pub async fn start(config: Config) -> Result<Self, Error> {
        Self::start_at(config, None).await
    }

    /// Like [`start`](Self::start), with the servers' virtual address in the certificate and in the
    /// administrator's kubeconfig.
    pub async fn start_at(
        mut config: Config,
        virtual_address: Option<std::net::IpAddr>,
    ) -> Result<Self, Error> {
        if let Some(address) = virtual_address {
            config.tls_sans.push(address.to_string());
        }

        let mut listeners = Vec::new();
        for address in &config.listen {
            listeners.push(listen(*address, &config.listen)?);
        }
        let addresses: Vec<SocketAddr> = listeners.iter().filter_map(|l| l.local_addr().ok()).collect();
        config.listen.clone_from(&addresses);
        let plain = match config.listen_plain {
            Some(address) if !address.ip().is_loopback() => return Err(Error::NotLoopback(address)),
            Some(address) => Some(listen(address, &[])?),
            None => None,
        };

        let data_dir = config.data_dir.clone();
        let (store, cluster) = open_store(&config).await?;
        let authority = Arc::new(Authority::open(&data_dir.join("pki"), config.certificates_last)?);
        data_dir::bind_to_ca(&data_dir)?;
        let serving = Serving::open(authority.clone(), config.sans(config.advertise_address))?;

        let token_path = data_dir.join("token");
        // Servers with a shared datastore have already written the token that decrypts its keys.
        let configured = config.token.as_deref().filter(|_| cluster.is_none());
        let token = match Token::unless_revoked(&token_path, configured)? {
            Some(given) => Token::set(&token_path, Token::secret_of(given), &authority)?,
            None => Token::open(&token_path, &authority)?,
        };

        let records = Records::new(&store, TOKEN_COLLECTION);
        let signing_key = SigningKey::open(&records, &authority)
            .await
            .context(DATASTORE_WRITE_FAILED)?;
        let tokens = Tokens::new(records, token, cluster);

        let server = Arc::new(Server::new(
            config,
            store,
            authority,
            serving,
            tokens,
            signing_key,
        )?);
        server.set_virtual_address(virtual_address);

        server.registry.restore_admissions()?;
        server.registry.migrate_stored().await;
        server.tokens.share().await.context(DATASTORE_WRITE_FAILED)?;
        keys::start(&server).await;

        let tls = connections::TlsAcceptor::new(&server.authority, server.serving.clone())
            .context("cannot serve with the certificate")?;
        let kubeconfigs = Kubeconfigs {
            admin: server.config.admin_kubeconfig.clone(),
            private_admin: data_dir.join(admin_kubeconfig::PRIVATE_FILE),
            access: KubeconfigAccess::default(),
            has_warned: Arc::default(),
            controller: data_dir.join("controller/kubeconfig.yaml"),
            agent: data_dir.join("agent/kubeconfig.yaml"),
            addresses,
            virtual_address,
        };
        kubeconfigs.write(&server)?;
        let started = Self {
            plain_address: plain.as_ref().and_then(|l| l.local_addr().ok()),
            server,
            listeners,
            plain,
            tls,
            kubeconfigs,
        };

        let registry = &started.server.registry;
        let port = started.kubeconfigs.port();
        registry.servers.announce(port);
        registry
            .repair_allocations()
            .await
            .context(DATASTORE_WRITE_FAILED)?;
        publish_built_in_objects(&started.server, port).await;
        Ok(started)
    }

    /// Serves until `shutdown` is cancelled. Then leaves the endpoints of the Service `kubernetes`, closes
    /// watches, finishes the requests in flight, and closes the store.
    ///
    /// # Errors
    /// None at present: failures at run time are logged and shown at `/readyz`.
    pub async fn run(self, shutdown: CancellationToken) -> Result<(), Error> {
        let server = self.server.clone();
        let tasks = self.spawn_tasks(shutdown);
        for address in &self.kubeconfigs.addresses {
            tracing::info!(%address, "serving the API");
        }

        let frontend = handlers::frontend(&server);
        connections::serve(frontend, self.listeners, self.plain, self.tls).await;
        for task in tasks {
            _ = task.await;
        }

        if let Some(audit) = &server.audit {
            audit.close().await;
        }
        server.registry.store.close().await;
        Ok(())
    }

    /// Starts the background tasks. They exit once `shutdown` is cancelled.
    fn spawn_tasks(&self, shutdown: CancellationToken) -> Vec<JoinHandle<()>> {
        let server = &self.server;
        let registry = &server.registry;
        let stop = &server.shutdown;
        let port = self.kubeconfigs.port();

        let indexed = registry.clone();
        let indexer = async move { indexed.authorizer.follow_pods().await };
        let indexer = stop.clone().run_until_cancelled_owned(indexer).map(drop);
        let aggregation_task = aggregation::run(registry.clone(), server.aggregator.clone(), stop.clone());
        let retention = event_retention::run(registry.clone());
        let stopping_server = server.clone();
        let shutdown_task = async move {
            shutdown.cancelled().await;
            bootstrap::leave(&stopping_server, port).await;
            stopping_server.shutdown.cancel();
        };

        vec![
            spawn(bootstrap::run(server.clone(), port)),
            spawn(self.kubeconfigs.clone().run(server.clone())),
            spawn(garbage_collector::run(registry.clone(), stop.clone())),
            spawn(aggregation::objects::run(
                registry.clone(),
                server.aggregator.clone(),
                stop.clone(),
            )),
            spawn(keys::run(server.clone())),
            spawn(namespace_objects::run(server.clone())),
            spawn(account_secrets::run(server.clone())),
            spawn(built_in_definitions::run(server.clone())),
            spawn(quota::run(registry.clone(), stop.clone())),
            spawn(compaction::run(registry.clone(), stop.clone())),
            spawn(stop.clone().run_until_cancelled_owned(retention).map(drop)),
            spawn(default_roles::run(registry.clone(), stop.clone())),
            server.track(
                Task::Definitions,
                spawn(definitions::run(registry.clone(), stop.clone())),
            ),
            spawn(interception::run(registry.clone(), stop.clone())),
            server.track(Task::Aggregation, spawn(aggregation_task)),
            spawn(signing_requests::run(server.clone())),
            server.track(Task::PodIndex, spawn(indexer)),
            spawn(shutdown_task),
        ]
    }

    /// Serves `page` at `/ui/` to authenticated users.
    #[must_use]
    pub fn with_dashboard(self, page: impl Page) -> Self {
        _ = self.server.page.set(Box::new(page));
        self
    }

    /// Serves `installer` at `/svcnet/v1/install/` to join tokens, nodes and administrators.
    #[must_use]
    pub fn with_installer(self, installer: impl Installer) -> Self {
        _ = self.server.installer.set(Box::new(installer));
        self
    }

    /// Serves the JSON that `respond` returns at `/svcnet/v1/etcd` and below, also while etcd has no quorum.
    #[must_use]
    pub fn with_managed_etcd(self, respond: impl Fn(EtcdRoute) -> String + Send + Sync + 'static) -> Self {
        self.with_managed_etcd_async(move |route| std::future::ready(respond(route)))
    }

    /// Like [`Self::with_managed_etcd`], for responses that need I/O.
    #[must_use]
    pub fn with_managed_etcd_async<F>(self, respond: impl Fn(EtcdRoute) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = String> + Send + 'static,
    {
        let routes = managed_etcd::Routes::new(
            &self.server.authority,
            Box::new(move |route| Box::pin(respond(route))),
        );
        _ = self.server.managed_etcd.set(routes);
        self
    }

    /// Adds the warning that `warning` returns for a kind to the responses to creates and updates of its
    /// objects.
    #[must_use]
    pub fn with_kind_warning(self, warning: fn(&svcnet_api::Kind) -> Option<String>) -> Self {
        _ = self.server.kind_warning.set(warning);
        self
    }

    /// Lets upstream implementations run instead of these built-in components: `autoscaler`, `ingress`,
    /// `loadbalancer`, `local-storage` and `scheduler`. Other names are ignored.
    #[must_use]
    pub fn with_disabled(self, components: &[&str]) -> Self {
        let names = components.iter().map(ToString::to_string).collect();
        _ = self.server.registry.disabled.set(names);
        self
    }

    /// For a build without the volume controllers. New claims, volumes and attribute classes get no
    /// protection finalizer, and the server itself removes it from existing ones once they are deleted and
    /// unused.
    #[must_use]
    pub fn without_volume_controllers(self) -> Self {
        self.server.registry.disable_volume_controllers();
        self
    }

    /// Refuses objects that need more than `bytes` of memory when decoded. A write needs up to five times as
    /// much.
    #[must_use]
    pub fn with_object_memory_max(self, bytes: usize) -> Self {
        self.server.registry.budget.set_weight_max(bytes);
        self
    }

    /// Sizes the budget of requests for a process that may use `bytes` of memory, such as [`memory_limit`].
    /// The default and the minimum is 256 MiB.
    #[must_use]
    pub fn with_memory(self, bytes: u64) -> Self {
        tracing::info!(memory_mib = bytes >> 20, "sized the request budget");
        self.server.registry.budget.set_memory(bytes);
        self
    }

    /// Lets other users read the administrator's kubeconfig, now and after each renewal.
    #[must_use]
    pub fn with_kubeconfig_access(mut self, access: KubeconfigAccess) -> Self {
        access.warn_if_unintended(&self.kubeconfigs.admin);
        self.kubeconfigs.access = access;
        self.kubeconfigs.share_admin();
        self
    }

    /// Returns a function that takes a snapshot of the store, as parts of a file. It blocks.
    pub fn snapshots(&self) -> impl Fn() -> anyhow::Result<Vec<bytes::Bytes>> + Send + Sync + use<> {
        let server = self.server.clone();
        move || server.registry.store.take_snapshot()
    }

    /// Completes when a restart would end a failure of the embedded store.
    pub fn needs_restart(&self) -> impl Future<Output = ()> + Send + use<> {
        self.server.registry.store.needs_reopening()
    }

    /// `None` unless the server was [started](Self::start_at) with a virtual address.
    pub fn virtual_address(&self) -> std::io::Result<Option<VirtualAddress>> {
        VirtualAddress::new(&self.server, &self.listeners)
    }

    pub fn advertiser(&self) -> Advertiser {
        Advertiser(self.server.registry.servers.advertised.clone())
    }

    /// The addresses of the HTTPS listeners, with the ports that were bound.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.kubeconfigs.addresses
    }

    pub fn plain_address(&self) -> Option<SocketAddr> {
        self.plain_address
    }

    pub fn admin_kubeconfig(&self) -> &Path {
        &self.kubeconfigs.admin
    }

    /// The administrator's credentials for roles. [`Self::admin_kubeconfig`] may select another cluster.
    pub fn private_admin_kubeconfig(&self) -> &Path {
        &self.kubeconfigs.private_admin
    }

    /// A client for the controllers in this process, which needs no connection. Must be called in the
    /// runtime.
    pub fn controller_client(&self) -> kube::Client {
        let user = User::new(CONTROLLER_USER, [GROUP_CONTROLLERS.to_string()]);
        in_process::client(handlers::router(&self.server), user)
    }

    /// A kubeconfig with the identity of the controllers.
    pub fn controller_kubeconfig(&self) -> &Path {
        &self.kubeconfigs.controller
    }

    /// The kubeconfig of the agent on this host.
    pub fn agent_kubeconfig(&self) -> &Path {
        &self.kubeconfigs.agent
    }
}

/// Creates the objects that every cluster has. Failures are logged, and repaired while the server runs.
async fn publish_built_in_objects(server: &Arc<Server>, port: u16) {
    bootstrap::repair(server, port).await;
    _ = default_roles::reconcile(&server.registry).await;
    server.aggregator.start(&server.registry).await;
    built_in_definitions::publish(server).await;
    namespace_objects::Publisher::default().publish(server).await;
}

/// Opens the local store, or the shared one of the cluster.
async fn open_store(config: &Config) -> Result<(Store, Option<ClusterKeys>), Error> {
    let data_dir = &config.data_dir;
    let specs = registry::collection_specs();
    let keys = data_dir.join("encryption.key");
    let Some(datastore) = &config.datastore else {
        let store = data_dir.join("store");
        data_dir::check_complete(data_dir)?;
        let keyring = Keyring::open_or_create(&keys)?;
        if let Err(error) = keyring.keep_old_keys() {
            let reason = format!("{:#}", anyhow::Error::from(error));
            tracing::warn!(
                reason,
                "cannot retire the old encryption keys: keep their lines for older snapshots"
            );
        }
        return Ok((Store::open_encrypted(&store, &specs, keyring)?, None));
    };

    let cluster = ClusterKeys::join(datastore, data_dir, config.token.as_deref()).await?;
    let keyring = Keyring::open_or_create(&keys)?;
    let store =
        Store::open_etcd_with_shared_keys(datastore, &specs, keyring, Box::new(cluster.clone())).await?;
    Ok((store, Some(cluster)))
}

fn listen(address: SocketAddr, others: &[SocketAddr]) -> anyhow::Result<TcpListener> {
    let bound = svcnet_netlink::tcp::listen_beside(address, others);
    let hint = match &bound {
        Err(error) if error.kind() == ErrorKind::AddrInUse => " (the port is in use by another process)",
        _ => "",
    };
    bound.with_context(|| format!("cannot listen on {address}{hint}"))
}
