//! The cluster DNS server: it answers for Service and pod names itself, and forwards all other queries to
//! upstream resolvers.
//!
//! Watch events update the [`zone::View`]; [`zone::View::plan`] computes what they change, and the resulting
//! [`zone::Zone`] replaces the previous one. The threads of the [`server`] answer from the current zone
//! without locks. [`wire`] parses and encodes messages, and `forward` queries the upstreams.
//! `custom` follows the ConfigMap with custom `entries`, which take precedence over both.

mod clients;
mod compat;
pub mod config;
mod custom;
mod entries;
mod feed;
mod forward;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod handover;
pub mod name;
mod readiness;
pub mod server;
mod sockets;
mod stats;
mod vip;
pub mod wire;
pub mod zone;

pub use compat::*;
pub use config::{Config, PodRecords};
pub use handover::{Handover, close_held_sockets, keep};
pub use server::{NFT_TABLE, Publisher, Server};

use k8s_openapi::api::core::v1::Node;
use svcnet_model::wellknown::component;
use svcnet_runtime::{Change, Context, Scope};
use tokio::sync::mpsc::Receiver;
use tokio_util::sync::CancellationToken;

use custom::CustomEntries;
use feed::Watches;
use readiness::Readiness;

#[derive(Debug, thiserror::Error)]
#[error("cannot start the DNS server: {0}")]
pub struct ConfigError(String);

/// The DNS role of a node.
pub struct Dns {
    server: Server,
    watches: Watches,
    custom: CustomEntries,
    /// Nodes may send queries even if the configuration restricts clients.
    nodes: Option<Receiver<Change<Node>>>,
    readiness: Readiness,
    shutdown: CancellationToken,
}

// Part of the public API. `run` consumes the role, so no caller can observe it after a panic.
impl std::panic::UnwindSafe for Dns {}
impl std::panic::RefUnwindSafe for Dns {}

impl Dns {
    /// Subscribes to Services, EndpointSlices and Namespaces, and to Pods and Nodes if the configuration
    /// needs them.
    pub fn new(config: Config, ctx: &Context) -> Result<Self, ConfigError> {
        config.check()?;

        let watches = Watches::subscribe(&ctx.informers, config.pods);
        let nodes = if config.clients.is_some() {
            Some(ctx.informers.subscribe(Scope::default()))
        } else {
            None
        };

        let component = ctx.health.component(component::DNS);
        component.set_facts(serde_json::json!({
            "addresses": config.addresses,
            "domain": config.cluster_domain.to_string().trim_end_matches('.'),
        }));

        let server = Server::new(config.clone());
        Ok(Self {
            custom: CustomEntries::subscribe(&config, ctx, server.publisher()),
            server,
            watches,
            nodes,
            readiness: Readiness::new(component),
            shutdown: ctx.shutdown.clone(),
        })
    }

    /// Serves until shutdown. Leaves the cluster DNS addresses on the node.
    pub async fn run(mut self) -> Result<(), ConfigError> {
        self.custom.restore().await;
        let clients = self.server.clients();

        let watching_nodes = async {
            if let Some(nodes) = self.nodes {
                clients.watch(nodes, self.shutdown.clone()).await;
            }
        };

        tokio::join!(
            watching_nodes,
            self.shutdown.run_until_cancelled(self.custom.watch()),
            self.watches.run(
                self.server.publisher(),
                self.readiness.clone(),
                self.shutdown.clone()
            ),
            self.server.run(self.readiness, self.shutdown.clone())
        );
        Ok(())
    }
}
