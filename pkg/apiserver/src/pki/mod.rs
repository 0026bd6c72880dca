//! The cluster's certificates and keys: the CA, the server's certificate, those of its clients, and the join token.

mod authority;
mod cluster_keys;
mod files;
mod kubeconfig;
mod serving;
mod token;

use std::path::Path;

pub(crate) use authority::{Authority, ClientName, issued_after, issued_at};
pub(crate) use cluster_keys::ClusterKeys;
pub(crate) use kubeconfig::write_kubeconfig;
pub(crate) use serving::{Serving, first_host, sans};
pub(crate) use token::Token;

/// The error for a file with invalid content.
fn damaged(path: &Path, what: &str) -> anyhow::Error {
    anyhow::anyhow!(
        "{} does not contain a valid {what} (was it edited?); restore it from a backup",
        path.display()
    )
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
