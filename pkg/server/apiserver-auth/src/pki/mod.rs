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
pub(crate) mod token;

use std::path::Path;
use std::time::Duration;

pub use authority::kubelet::LOCAL_AGENT;
pub use authority::signing_request::{CLIENT_SIGNER, CertificateOptions, SigningRequest, expiry_of_chain};
pub use authority::{Authority, ClientName, KUBELET_CLIENT, common_name};
pub(crate) use authority::{issued_after, issued_at, organizations};
pub use cluster_keys::ClusterKeys;
pub use front_proxy::FrontProxy;
pub use granted_addresses::GrantedAddresses;
pub use kubeconfig::write_kubeconfig;
pub use serving::Serving;
pub use token::Token;

/// Default lifetime of certificates (the default of kube-controller-manager's `--cluster-signing-duration`).
pub const DEFAULT_CERTIFICATE_LIFETIME: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// The error for a file with invalid content.
fn invalid_file(path: &Path, what: &str) -> anyhow::Error {
    anyhow::anyhow!(
        "{} does not contain a valid {what} (was it edited?); restore it from a backup",
        path.display()
    )
}

/// The error for a file of the CA that is missing or invalid.
pub fn ca_file_error(path: &Path, problem: &str) -> anyhow::Error {
    anyhow::anyhow!(
        "{} {problem}: restore the directory pki from a backup. If it is lost, `svcnet store new-ca` creates \
         a new CA; all nodes must then join again, and all kubeconfigs and ServiceAccount tokens become \
         invalid",
        path.display()
    )
}

pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
