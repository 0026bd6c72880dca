//! The report about its node that an agent builds for `svcnet status`.

use std::collections::BTreeMap;
use std::path::Path;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use svcnet_agent_api::QueryError;
use svcnet_model::wellknown::component;
use svcnet_proxy::inspect::{Facts, Inspector};
use svcnet_runtime::{Status, reported};

use crate::{claim_directories, missing_resources, refused_udp_clients};

/// The path of the agent's handler that returns its [`NodeReport`].
pub const REPORT: &str = "/inspect/report";

/// The reports of agents, by node.
pub type Reports = BTreeMap<String, Result<NodeReport, QueryError>>;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ReportQuery {
    /// The pod CIDRs of the Node object. Without them, the node's pods are not checked.
    pub pod_cidrs: Vec<IpNet>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeReport {
    /// The status of the roles, as served at `/status`.
    pub roles: Status,
    /// The number of operations by which the kernel differs from the proxy's desired state, or why that is
    /// unknown. `None` without a proxy.
    pub missing_operations: Option<Result<usize, String>>,
    /// A note on UDP clients that the relays could not serve.
    pub refused_clients: Option<String>,
    /// A full disk, and pods without their network.
    pub missing_resources: Vec<String>,
}

impl NodeReport {
    /// Builds the report. This runs in the agent, and blocks. `metrics` renders the metrics of its process.
    pub fn read(
        query: &ReportQuery,
        mut roles: Status,
        data_dir: &Path,
        proxy: Option<&Inspector>,
        metrics: &dyn Fn() -> String,
    ) -> Self {
        let mode = reported::<Facts>(&roles, component::PROXY).map(|facts| facts.mode);

        let mut missing = Vec::new();
        if let Some(line) = missing_resources::disk(data_dir) {
            missing.push(line);
        }
        missing.extend(missing_resources::pods(data_dir, &query.pod_cidrs));
        claim_directories::report(&mut roles, data_dir);

        Self {
            missing_operations: proxy
                .map(|proxy| missing_operations(proxy).map_err(|error| error.to_string())),
            refused_clients: mode.and_then(|mode| refused_udp_clients::read(metrics, mode)),
            missing_resources: missing,
            roles,
        }
    }
}

fn missing_operations(proxy: &Inspector) -> anyhow::Result<usize> {
    let comparison = proxy.compare()?;
    let difference = comparison.difference?;
    Ok(difference.len())
}
