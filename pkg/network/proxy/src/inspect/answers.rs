//! The agent's handlers for `svcnet proxy services`, `diff` and `ruleset`, each with its path. All functions
//! block.

use serde::{Deserialize, Serialize};
use svcnet_model::read::endpoint_slice::Target;

use super::show::{Kinds, show_with};
use super::{Comparison, EndpointConnections, Inspector, Ruleset, ServiceSummary, count};
pub use crate::compat::answers::*;
use crate::proxy_mode::Mode;

pub const SERVICES: &str = "/inspect/services";
pub const CONNECTIONS: &str = "/inspect/connections";
pub const DIFF: &str = "/inspect/diff";
pub const RULESET: &str = "/inspect/ruleset";

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ServicesQuery {
    /// Restricts the result to this `namespace/name`.
    pub service: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Services {
    pub node: String,
    pub mode: Mode,
    /// Number of frontends across all Services.
    pub frontends: usize,
    pub services: Vec<ServiceSummary>,
    /// Number of operations needed to correct the kernel, if the comparison succeeded.
    pub missing_operations: Option<usize>,
    /// Explains which parts of the result could not be determined.
    pub warnings: Vec<String>,
}

pub fn services(proxy: &Inspector, query: &ServicesQuery) -> anyhow::Result<Services> {
    let Comparison {
        mut snapshot,
        difference,
    } = proxy.compare()?;
    let frontends = snapshot.frontends.len();

    // The result is still useful without the counts or the comparison.
    let connections = count(&snapshot.frontends);
    let mut warnings = Vec::new();
    if let Err(error) = &connections {
        warnings.push(format!("cannot count connections: {error}"));
    }
    if let Err(error) = &difference {
        warnings.push(format!("cannot compare with the kernel: {error}"));
    }

    if let Some(service) = &query.service {
        snapshot
            .frontends
            .retain(|frontend| frontend.name.split(':').next() == Some(service));
    }

    let kinds = Kinds {
        load_balancers: snapshot.load_balancers,
    };
    let services = show_with(
        &snapshot.frontends,
        &kinds,
        &|ip| {
            let names = snapshot.targets.get(&ip);
            Target {
                pod: names.and_then(|names| names.pod.as_deref()),
                node: names.and_then(|names| names.node.as_deref()),
            }
        },
        connections.as_ref().ok(),
        &|key| match &difference {
            Ok(difference) => Some(!difference.concerns(key)),
            Err(_) => None,
        },
    );

    Ok(Services {
        services,
        node: snapshot.facts.node,
        mode: snapshot.facts.mode,
        frontends,
        missing_operations: difference.ok().map(|difference| difference.len()),
        warnings,
    })
}

/// Counts connections without reading the rules, so it is cheap enough for polling.
pub fn connections(proxy: &Inspector) -> anyhow::Result<Vec<EndpointConnections>> {
    let frontends = proxy.snapshot()?.frontends;
    Ok(count(&frontends)?.by_endpoint(&frontends))
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Diff {
    pub frontends: usize,
    pub missing_operations: usize,
    /// The operations that would correct the kernel.
    pub text: String,
    /// Frontends that the mode cannot serve, each with the reason.
    pub not_served: Vec<String>,
}

pub fn diff(proxy: &Inspector) -> anyhow::Result<Diff> {
    let Comparison { snapshot, difference } = proxy.compare()?;
    let difference = difference?;

    Ok(Diff {
        frontends: snapshot.frontends.len(),
        missing_operations: difference.len(),
        text: difference.to_string(),
        not_served: difference
            .impossible()
            .iter()
            .map(|(key, reason)| format!("{key}: {reason}"))
            .collect(),
    })
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RulesetQuery {
    pub json: bool,
}

/// The kernel's rules as text; `None` if there are none. Does not need a running proxy.
pub fn ruleset(query: RulesetQuery) -> anyhow::Result<Option<String>> {
    let ruleset = Ruleset::read()?;
    if ruleset.is_empty() {
        return Ok(None);
    }

    let text = if query.json {
        format!("{}\n", ruleset.json(env!("CARGO_PKG_VERSION")))
    } else {
        ruleset.to_string()
    };
    Ok(Some(text))
}
