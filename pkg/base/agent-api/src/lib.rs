//! The transport from commands to the agent of any node: HTTP requests with JSON, through port-forwarding by
//! the API server.
//!
//! | module | purpose |
//! |---|---|
//! | `agents` | the client: finds a node's agent and sends it a request |
//! | `exchange` | one request over a connection |
//! | `routes` | the agent's handlers, below `/inspect/` |
//! | `logs` | the request for the log of a Pod without a kubelet |
//! | `peer` | which user of this host has opened a connection |
//! | `standby` | the connection that an agent keeps open to svcnet's own API server |
//!
//! In another Kubernetes the agent runs in a Pod on the host's network, and the kubelet forwards to its
//! operations port. Under svcnet's own API an agent has no Pod, and often no kubelet. There it is addressed
//! as `agent:NODE`, which is not a valid Pod name, and the server forwards to the agent's standby connection.
//! Either way no port is opened, and access requires permission for `pods/portforward` in [`NAMESPACE`].

mod agents;
mod compat;
mod exchange;
pub mod logs;
mod peer;
mod routes;
mod standby;

pub use agents::{Agents, QueryError, query_local};
pub use compat::*;
pub use routes::{NoParameters, Routes};
pub use standby::{Access, serve_standby};

/// The namespace of svcnet's Pods.
pub const NAMESPACE: &str = "svcnet-system";
/// The operations port of an agent in a Pod. kube-proxy uses the agent's default port, 10249.
pub const POD_PORT: u16 = 10261;
/// The prefix that turns a node name into the pseudo Pod name of its agent.
pub const AGENT_PREFIX: &str = "agent:";
/// The path at which an agent opens its standby connection.
pub const STANDBY_PATH: &str = "/svcnet/v1/standby";
/// The protocol of a standby connection: the server sends one byte, which is the client's [`Access`]. The
/// agent returns it, and then serves HTTP/1.1.
pub const STANDBY_PROTOCOL: &str = "svcnet-standby/1";
