//! Ingress: routes HTTP and HTTPS traffic into the cluster. It is compatible with ingress-nginx, but
//! generates no configuration file and needs no reloads.
//!
//! Each module imports only from the rows above its own:
//!
//! | module | job |
//! |---|---|
//! | [`routing`] | the routing table, and the lookup of a request in it |
//! | [`dataplane`] | listeners, backend connections, and the handling of each request |
//! | [`nginx`] | parses the annotations, snippets and ConfigMap of ingress-nginx |
//! | `relation` | the collections for the indexes of incremental updates |
//! | [`view`] | the relevant fields of the watched objects |
//! | `converted` | converts watched objects for the view, on a blocking thread |
//! | [`gateway`] | the Gateway API: route attachment, table entries and conditions |
//! | [`desired`] | builds the table from the view, and lists the problems of each Ingress |
//! | `watch` | keeps the view up to date |
//! | `status` | writes addresses, Events and conditions; [`Publisher`] runs with the controllers |
//! | [`inspect`] | offline analysis for `svcnet why` and `svcnet ingress report` |
//! | `role` | [`IngressRole`], which serves requests on a node |
//!
//! Only the first two run for each request.

mod compat;
mod converted;
pub mod dataplane;
pub mod desired;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
pub mod gateway;
pub mod inspect;
pub mod nginx;
mod relation;
mod role;
pub mod routing;
mod status;
pub mod view;
mod watch;

use std::path::{Path, PathBuf};

pub use compat::*;
pub use role::restart::Restart;
pub use role::{Config, IngressRole};
pub use status::certificate_problem::CertificateProblem;
pub use status::facts::Facts;
pub use status::publisher::Publisher;

// Aliases that are part of the public API.
pub use dataplane::{self as wire, responses};
pub use desired::problem;
pub use inspect::{explain, report};
pub use nginx::annotations;
pub use routing::{
    backend_tls, certificate, client_auth, defaults, handshake, headers, log_format, path, regex, request,
    rules, settings, table, template,
};
pub use view::gateway as gateway_view;

#[deprecated = "renamed to `routing::entry_point`"]
pub mod entrance {
    pub use crate::routing::entry_point::EntryPoint as Entrance;
}

#[deprecated = "renamed to `routing`"]
pub mod decide {
    pub use crate::routing::{RouteMatch as Found, SelectedBackend as Chosen, *};
}

/// The namespace of ingress-nginx, where users and their tools expect the ingress.
pub const NAMESPACE: &str = svcnet_model::ingress_names::NAMESPACE;
/// The Service through which external clients reach the ingress, and the ConfigMap with its defaults.
pub const CONTROLLER: &str = svcnet_model::ingress_names::CONTROLLER;
/// `spec.controller` of the IngressClasses of ingress-nginx.
const NGINX_CONTROLLER: &str = svcnet_model::ingress_class::CONTROLLER_NGINX;
/// The prefix of all files in the run directory.
const FILE_PREFIX: &str = svcnet_model::ingress_names::FILE_PREFIX;

/// The name of the Pod in [`NAMESPACE`] that represents the ingress of a node.
pub fn pod_name(node: &str) -> String {
    status::pod::name(node)
}

/// The files of the ingress in a run directory.
pub fn files(run_dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = std::fs::read_dir(run_dir) else {
        return Vec::new();
    };

    entries
        .flatten()
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(FILE_PREFIX))
        .map(|entry| entry.path())
        .collect()
}
