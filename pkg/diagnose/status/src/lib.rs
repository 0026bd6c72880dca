//! The findings about a cluster: one source for `svcnet status`, `status --watch`, the dashboard and the
//! metrics.
//!
//! | module | job |
//! |---|---|
//! | `catalogue`, `finding` | the identifiers, and what a finding consists of |
//! | `cluster_view`, `routing_objects` | the input of the checks: API objects and agents' responses |
//! | `inventory`, `extensions`, `waiting_claims` | the input that is listed instead of watched |
//! | `evidence`, `agent_messages` | queries the agents, and parses the plain text in their responses |
//! | `node_report`, `build`, `host_inspection` | what an agent reads on request: rules, routes and sockets |
//! | `host_health` | a host's services, settings, disks and clock, for the agent and the command |
//! | `etcd` | the findings about managed etcd, which need no quorum |
//! | `api_failure` | why the API cannot be read |
//! | `checks` | derives the findings: pure |
//! | `causes` | groups the findings under their root causes: pure |
//! | `host` | what the svcnet process of one host reports about its roles |
//! | `survey` | the findings of a cluster; `cluster_findings` prints them |
//! | `cluster`, `json` | the findings together with one node's status, as the command prints them |
//! | `gauge` | the findings for Prometheus |
//! | `route_audit` | the routes that new NetworkPolicies would block |
//!
//! Without the feature `ingress`, the files in `without_ingress/` replace the modules that check routes.

#![cfg_attr(
    not(feature = "ingress"),
    allow(dead_code, reason = "some helpers are only needed to check routes")
)]

mod agent_messages;
mod api_failure;
mod bind_failures;
mod build;
mod catalogue;
mod causes;
mod checks;
mod claim_directories;
mod cluster;
mod cluster_findings;
mod cluster_view;
mod compat;
mod etcd;
mod evidence;
mod extensions;
mod finding;
mod gauge;
mod host;
mod host_health;
mod host_inspection;
mod inventory;
mod json;
mod missing_resources;
mod node_report;
mod node_roles;
mod pod_warnings;
mod problem_ids;
mod problems;
mod refused_udp_clients;
mod replaced_programs;
#[cfg_attr(not(feature = "ingress"), path = "without_ingress/route_audit.rs")]
mod route_audit;
#[cfg_attr(not(feature = "ingress"), path = "without_ingress/routing_objects.rs")]
mod routing_objects;
mod split_claims;
mod survey;
mod waiting_claims;

pub use build::Build;
pub use catalogue::{FindingId, Severity};
pub use cluster::ClusterStatus;
pub use compat::*;
pub use etcd::{EtcdReader, EtcdStatus};
pub use evidence::{AgentQuery, Evidence};
pub use finding::{CauseRef, Finding, ObjectRef};
pub use gauge::FindingsGauge;
pub use host::HostStatus;
pub use host_health::{HostInspector, HostSettings, LocalHost};
pub use host_inspection::serve_host_inspection;
pub use inventory::{Inventory, InventoryReader};
pub use json::json;
pub use node_report::{NodeReport, REPORT, ReportQuery, Reports};
pub use problems::{Problem, ProblemKind};
pub use route_audit::RouteAudit;
pub use routing_objects::RoutingObjects;
pub use survey::{Survey, survey};

/// The maximum number of names in one message.
const LISTED_MAX: usize = 3;

/// Formats a number with a noun, as in `1 operation` or `2 operations`.
fn count(number: usize, noun: &str) -> String {
    let plural = if number == 1 { "" } else { "s" };
    format!("{number} {noun}{plural}")
}

/// Lists the first few items, as in `a, b, c and 2 more`.
fn abbreviated_list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    let mut items = items.into_iter();
    let named: Vec<String> = items
        .by_ref()
        .take(LISTED_MAX)
        .map(|item| item.to_string())
        .collect();

    match items.count() {
        0 => named.join(", "),
        rest => format!("{} and {rest} more", named.join(", ")),
    }
}
