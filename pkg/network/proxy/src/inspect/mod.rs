//! Inspects a node's proxy: its desired state, the kernel's state, and the connected clients.
//!
//! An [`Inspector`] queries the running proxy for the desired state. Nothing here changes the kernel, except
//! for [`Ipvs::diff`](crate::ipvs::Ipvs::diff).

pub mod answers;
mod client;
mod connections;
mod inspector;
mod kernel;
mod ruleset;
mod show;

use std::path::PathBuf;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::jiff::Timestamp;
use serde::{Deserialize, Serialize};
use svcnet_runtime::Change;

pub use crate::backend::Difference;
pub use crate::compat::inspect::*;
pub use client::{affinity_of_client, connections_of_client};
pub use connections::{Connections, EndpointConnections, RECENT, count};
pub(crate) use inspector::Reply;
pub use inspector::{Comparison, Inspector, Snapshot};
pub use kernel::Kernel;
pub use ruleset::Ruleset;
pub use show::{EndpointSummary, FrontendSummary, Kind, ServiceSummary, Traffic, name_pods, show};

use crate::backend::{Backend, Report};
use crate::config::Config;
use crate::engine::{Engine, Update};
use crate::error::Error;
use crate::model::{Frontend, FrontendKey};
use crate::proxy_mode::Mode;

/// The settings that a running proxy publishes (the `proxy` section of `/status`).
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Facts {
    pub node: String,
    /// The mode in use.
    pub mode: Mode,
    pub config: Config,
    /// The agent's data directory.
    pub data_dir: PathBuf,
    pub services: usize,
    pub frontends: usize,
    /// When the last change was programmed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_sync: Option<Timestamp>,
}

/// A proxy on a node, running or not.
#[derive(Debug, Clone, Copy)]
pub struct OnNode<'a> {
    pub name: &'a str,
    pub config: &'a Config,
    /// The Node, if known. The zone affects endpoint selection, and the addresses affect node ports.
    pub node: Option<&'a Node>,
}

/// The desired frontends of that node according to the API, sorted by name and key.
pub fn frontends(
    on: OnNode<'_>,
    services: Vec<Arc<Service>>,
    slices: Vec<Arc<EndpointSlice>>,
) -> Vec<Frontend> {
    let mut engine = Engine::new(on.name, on.config.settings(), Box::new(NullBackend));
    if let Some(node) = on.node {
        let node = Arc::new(node.clone());
        engine.apply_change(Update::Node(Change::Reset(vec![node])));
    }

    engine.apply_change(Update::Services(Change::Reset(services)));
    engine.apply_change(Update::Slices(Change::Reset(slices)));

    // A sync resolves conflicts between Services that request the same frontend.
    _ = engine.sync();
    let mut frontends: Vec<Frontend> = engine.desired().collect();
    frontends.sort_by(|a, b| (&a.name, a.key).cmp(&(&b.name, b.key)));
    frontends
}

/// A backend that does nothing.
struct NullBackend;

impl Backend for NullBackend {
    fn name(&self) -> &'static str {
        Mode::Nftables.name()
    }

    fn converge(
        &mut self,
        frontends: &mut dyn Iterator<Item = Frontend>,
        _from_scratch: bool,
    ) -> Result<Report, Error> {
        frontends.for_each(drop);
        Ok(Report::default())
    }

    fn change(&mut self, _changes: Vec<(FrontendKey, Option<Frontend>)>) -> Result<Report, Error> {
        Ok(Report::default())
    }

    fn touched(&mut self) -> Result<bool, Error> {
        Ok(false)
    }
}
