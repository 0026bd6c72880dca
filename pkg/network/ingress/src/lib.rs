//! Ingress: routes HTTP and HTTPS traffic into the cluster as ingress-nginx does, without its reloads and without its
//! configuration text.
//!
//! [`view`] keeps the relevant fields of the watched objects, [`desired`] builds a [`table::Table`] from them and lists
//! the problems of each Ingress, and [`routing`] looks up requests in the table. All three are pure.
//!
//! [`gateway`] does the same for the Gateway API, into the same table.
//!
//! Two roles use them: [`IngressRole`] serves requests on a node ([`wire`]), and [`Publisher`], which runs beside the
//! controllers, writes the addresses and Events of Ingresses.

pub mod annotations;
mod api_objects;
mod assumed_secrets;
pub mod backend_tls;
mod backend_urls;
mod backends;
mod blocked_addresses;
mod built_in;
pub mod certificate;
mod certificate_status;
pub mod client_auth;
mod compat;
pub mod defaults;
pub mod desired;
pub mod entrance;
mod expiry;
pub mod explain;
mod feed;
mod forwarded_ports;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
pub mod gateway;
pub mod gateway_view;
pub mod handshake;
pub mod headers;
mod log;
pub mod log_format;
mod node_condition;
pub mod path;
mod plan;
mod pod;
mod pod_endpoints;
mod ports;
pub mod problem;
mod publisher;
mod referenced_objects;
pub mod regex;
mod registration;
pub mod report;
pub mod request;
pub mod responses;
mod restart;
mod role;
pub mod routing;
pub mod rules;
mod serving_nodes;
pub mod settings;
mod source_addresses;
pub mod table;
pub mod template;
mod variables;
pub mod view;
pub mod wire;

use std::path::{Path, PathBuf};

pub use compat::*;
pub use publisher::Publisher;
pub use restart::Restart;
pub use role::{Config, IngressRole};

#[deprecated = "renamed to `routing`"]
pub mod decide {
    pub use crate::routing::{RouteMatch as Found, SelectedBackend as Chosen, *};
}

/// The namespace of ingress-nginx, where users and their tools expect the ingress.
pub const NAMESPACE: &str = "ingress-nginx";
/// The Service through which external clients reach the ingress, and the ConfigMap with its defaults.
pub const CONTROLLER: &str = "ingress-nginx-controller";
/// The prefix of all files in the run directory.
const FILE_PREFIX: &str = "ingress-";

/// The name of the Pod in [`NAMESPACE`] that represents the ingress of a node.
pub fn pod_name(node: &str) -> String {
    pod::name(node)
}

/// The files of the ingress in a run directory.
pub fn files(run_dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(run_dir).into_iter().flatten().flatten();
    let own = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(FILE_PREFIX));
    own.map(|entry| entry.path()).collect()
}
