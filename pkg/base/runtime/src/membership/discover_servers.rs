//! Discovers the servers of a cluster from the endpoints of the Service `kubernetes`, so that an agent can
//! fail over to servers that its kubeconfig does not name. They are stored next to the kubeconfig, where
//! clients read them, also after a restart.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::Path;

use k8s_openapi::api::discovery::v1::EndpointSlice;
use svcnet_api::read::endpoint_slice;

use crate::backoff::Backoff;
use crate::client::servers;
use crate::{Change, Context, Scope};

/// Subscribes to EndpointSlices, and returns the task that stores the servers for a node's kubeconfig until
/// shutdown.
pub fn discover_servers(
    context: &Context,
    kubeconfig: &Path,
) -> impl Future<Output = Result<(), Infallible>> + use<> {
    // All slices, because the other roles share that watch.
    let mut changes = context.informers.subscribe::<EndpointSlice>(Scope::default());
    let (path, shutdown) = (servers::discovered_path(kubeconfig), context.shutdown.clone());

    async move {
        let mut failures = Backoff::default();
        while let Some(Some(change)) = shutdown.run_until_cancelled(changes.recv()).await {
            let found = match &change {
                Change::Reset(slices) => slices.iter().find_map(|slice| api_servers(slice)),
                Change::Apply(slice) => api_servers(slice),
                Change::Delete(_) => None,
            };
            // With a single endpoint, either there is no other server, or the others are down and must stay
            // in the file.
            let Some(found) = found.filter(|found| found.len() > 1) else {
                continue;
            };

            let path = path.clone();
            let written = crate::task::spawn_blocking(move || servers::write_discovered(&path, &found));
            match written.await {
                Ok(Err(error)) => {
                    failures.failed(
                        "cannot store the addresses of the API servers",
                        &error.to_string(),
                    );
                }
                _ => _ = failures.reset(),
            }
        }
        shutdown.cancelled().await;
        Ok(())
    }
}

/// Returns the URLs of the API servers, or `None` for any other slice.
fn api_servers(slice: &EndpointSlice) -> Option<BTreeSet<SocketAddr>> {
    let key = (
        slice.metadata.namespace.as_deref()?,
        slice.metadata.name.as_deref()?,
    );
    if key != ("default", "kubernetes") {
        return None;
    }
    let (_, _, port) = endpoint_slice::ports(slice).next()?;
    let addresses = endpoint_slice::endpoints(slice).filter_map(|endpoint| endpoint.address());
    Some(addresses.map(|address| SocketAddr::new(address, port)).collect())
}
