//! Decides what `svcnet status` reports: the health of this host's svcnet and of its cluster.
//!
//! | module | what |
//! |---|---|
//! | `host` | what the svcnet process of this host reports about its roles |
//! | `cluster_view` | the objects of the API, as read |
//! | `cluster_findings` | nodes, Services and LoadBalancer addresses with a problem: pure |
//! | `node_report` | what an agent adds when it is asked: the kernel's rules, the disk, the pods' links |
//! | `survey` | the API's objects with the reports of all agents; `problems` has its findings as data |
//! | `cluster` | the same beside one node, as the command prints it |
//! | `json` | `svcnet status -o json`; the text is how each part displays itself |

mod claim_directories;
mod cluster;
mod cluster_findings;
mod cluster_view;
mod gateways;
mod host;
mod json;
mod load_balancers;
mod missing_resources;
mod node_report;
mod problems;
mod refused_udp_clients;
mod replaced_programs;
mod split_claims;
mod survey;

pub use cluster::ClusterStatus;
pub use host::HostStatus;
pub use json::json;
pub use node_report::{NodeReport, REPORT, ReportQuestion, Reports};
pub use problems::{Problem, ProblemKind};
pub use survey::{Survey, survey};

/// `1 operation`, `2 operations`.
fn count(number: usize, what: &str) -> String {
    let plural = if number == 1 { "" } else { "s" };
    format!("{number} {what}{plural}")
}
