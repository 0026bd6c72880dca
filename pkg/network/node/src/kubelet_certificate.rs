//! The serving certificate of this host's kubelet. It may be self-signed, so that no other party can verify
//! it. The agent reads it on the host itself and publishes its hash in a Node annotation, which the API
//! server then trusts.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Node;
use svcnet_model::read::node::kubelet_port;
use svcnet_runtime::any_certificate;
use tokio::time::timeout;

use crate::desired::is_managed_by_kubelet;

const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval for checking whether the certificate was replaced.
const READ_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct KubeletCertificate {
    cached: Option<CachedHash>,
}

#[derive(Debug)]
struct CachedHash {
    hash: String,
    read_at: Instant,
}

impl KubeletCertificate {
    /// The hash of the certificate; `None` if there is no kubelet, or it does not respond.
    pub(crate) async fn hash(&mut self, node: Option<&Node>, address: Option<IpAddr>) -> Option<String> {
        let node = node.filter(|node| is_managed_by_kubelet(node))?;
        if let Some(CachedHash { hash, read_at }) = &self.cached
            && read_at.elapsed() < READ_INTERVAL
        {
            return Some(hash.clone());
        }

        let address = address?;
        let kubelet = SocketAddr::new(address, kubelet_port(node));
        let hash = timeout(READ_TIMEOUT, any_certificate::hash_of_server(kubelet)).await;
        match hash {
            Ok(Ok(hash)) => {
                let read_at = Instant::now();
                self.cached = Some(CachedHash { hash, read_at });
            }
            Ok(Err(error)) => {
                tracing::debug!(dst.addr = %kubelet, reason = %error, "cannot read the kubelet's certificate")
            }
            Err(_) => tracing::debug!(dst.addr = %kubelet, "the kubelet does not respond"),
        }

        self.cached.as_ref().map(|cached| cached.hash.clone())
    }
}
