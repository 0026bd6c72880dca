//! The query that is sent to nodes about a connection. All nodes get the same query, and each observes
//! its own part of the path.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use svcnet_proxy::{Frontend, Protocol};

use crate::explain::Endpoint;
use crate::trace::{ConnectionPath, DnsExpected, Origin, Trace};

/// The maximum number of nodes that are queried only because they have endpoints.
const ENDPOINT_NODES_MAX: usize = 16;

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeQuery {
    pub(super) origin: Option<Origin>,
    /// The node that translates or routes the connection.
    pub(super) node: String,
    /// Whether the connection arrives there from another host.
    pub(super) arrives: bool,
    pub(super) to: SocketAddr,
    pub(super) protocol: Protocol,
    pub(super) frontend: Option<ExpectedFrontend>,
    pub(super) endpoints: Vec<Endpoint>,
    pub(super) dns: Option<DnsExpected>,
    /// Whether the client's node opens a real connection.
    pub(super) probe: bool,
}

/// A frontend as the API specifies it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ExpectedFrontend {
    /// The frontend's key, formatted with `Display`.
    pub(super) key: String,
    pub(super) endpoints: BTreeSet<SocketAddr>,
    pub(super) draining: BTreeSet<SocketAddr>,
    pub(super) has_affinity: bool,
}

impl ExpectedFrontend {
    pub(super) fn of(frontend: &Frontend) -> Self {
        Self {
            key: frontend.key.to_string(),
            endpoints: frontend.endpoints().map(|endpoint| endpoint.at).collect(),
            draining: frontend.draining.iter().map(|endpoint| endpoint.at).collect(),
            has_affinity: frontend.affinity_seconds.is_some(),
        }
    }
}

impl NodeQuery {
    /// Builds the query. `any_node` is used if the API does not determine the forwarding node.
    pub(super) fn of(trace: &Trace, connection: &ConnectionPath, any_node: &str, probe: bool) -> Self {
        Self {
            origin: trace.origin.clone(),
            node: connection.node.as_deref().unwrap_or(any_node).to_string(),
            arrives: connection.arrives,
            to: connection.to,
            protocol: connection.protocol,
            frontend: connection.frontend.as_ref().map(ExpectedFrontend::of),
            endpoints: connection.endpoints.clone(),
            dns: trace.dns.clone(),
            probe,
        }
    }

    /// The node of the client, or else the one that it connects to.
    pub(super) fn first_node(&self) -> &str {
        self.origin.as_ref().and_then(Origin::node).unwrap_or(&self.node)
    }

    /// The nodes on the path.
    pub(super) fn nodes(&self) -> BTreeSet<&str> {
        let endpoint_nodes: BTreeSet<&str> = self
            .endpoints
            .iter()
            .filter_map(|endpoint| endpoint.node.as_deref())
            .collect();

        endpoint_nodes
            .into_iter()
            .take(ENDPOINT_NODES_MAX)
            .chain([self.first_node(), &self.node])
            .collect()
    }

    /// Whether open connections may go to an endpoint. Terminating endpoints keep their connections.
    pub(super) fn may_route_to(&self, at: SocketAddr) -> bool {
        let frontend = self.frontend.as_ref();
        frontend.is_none_or(|frontend| frontend.endpoints.contains(&at) || frontend.draining.contains(&at))
    }
}
