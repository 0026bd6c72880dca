//! The cluster's certificates and keys: the CA, the server's certificate, those of its clients, and the join
//! token.

mod authority;
mod clock;
#[cfg(test)]
mod clock_tests;
mod cluster_keys;
mod files;
mod front_proxy;
mod granted_addresses;
mod kubeconfig;
mod serving;
mod token;

use std::path::Path;

pub(crate) use authority::kubelet::LOCAL_AGENT;
pub(crate) use authority::signing_request::{CLIENT_SIGNER, SigningRequest, Terms, expiry_of_chain};
pub(crate) use authority::{
    Authority, ClientName, KUBELET_CLIENT, common_name, issued_after, issued_at, organizations,
};
pub(crate) use cluster_keys::ClusterKeys;
pub(crate) use front_proxy::FrontProxy;
pub(crate) use granted_addresses::GrantedAddresses;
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

/// The error for a file of the CA that is missing or invalid.
pub(crate) fn lost_ca(path: &Path, problem: &str) -> anyhow::Error {
    anyhow::anyhow!(
        "{} {problem}: restore the directory pki from a backup. If it is lost, `svcnet store new-ca` creates a new CA; all nodes \
         must then join again, and all kubeconfigs and ServiceAccount tokens become invalid",
        path.display()
    )
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
