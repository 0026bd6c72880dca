//! `svcnet test`: tries every kind of connection in a running cluster.
//!
//! Each node gets a client pod and a server pod in a temporary namespace. The pods run nothing: the node's
//! agent opens the sockets in their network namespaces. So the test needs no image of its own, and no `exec`.
//!
//! | module | job |
//! |---|---|
//! | `fixture` | creates and deletes the namespace, its pods, Services and policy |
//! | `checks` | the connections to try, and their expected results (pure) |
//! | `run` | tries them through the agents, and diagnoses failures with `svcnet why` |
//! | `report` | the tables and the JSON |
//! | [`agent`] | the agent's part: starts pods on nodes without a kubelet, listens and connects |
//! | `sockets` | the protocol between server and client |

pub mod agent;
mod checks;
mod fixture;
mod report;
mod run;
mod sockets;

pub use checks::CheckKind;
pub use report::Report;
pub use run::{Options, run};
pub use sockets::DURATION_MAX;

/// Agents open sockets only in pods whose namespace has this prefix.
const NAMESPACE_PREFIX: &str = "svcnet-test-";
/// After this time, pods and servers exit by themselves, and the next test deletes the namespace.
const LIFETIME: std::time::Duration = std::time::Duration::from_secs(2 * 60 * 60);
