//! Discovers the servers of a cluster from the endpoints of the Service `kubernetes`, so that an agent can
//! fail over to servers that its kubeconfig does not name. They are stored next to the kubeconfig, where
//! clients read them, also after a restart.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::Path;

use k8s_openapi::api::discovery::v1::EndpointSlice;
use svcnet_model::read::endpoint_slice;
use tokio::time::{Instant, sleep_until};

use crate::backoff::Backoff;
use crate::client::servers;
use crate::{Change, Context, Scope, await_or_pending};

/// Subscribes to EndpointSlices, and returns the task that stores the servers for a node's kubeconfig until
/// shutdown.
pub fn discover_servers(
    context: &Context,
    kubeconfig: &Path,
) -> impl Future<Output = Result<(), Infallible>> + use<> {
    // All slices, because the other roles share that watch.
    let mut changes = context.informers.subscribe::<EndpointSlice>(Scope::default());
    let path = servers::discovered_path(kubeconfig);
    let shutdown = context.shutdown.clone();

    async move {
        let mut failures = Backoff::default();
        let mut unwritten = None;
        let mut retry_at = None;
        loop {
            tokio::select! {
                () = shutdown.cancelled() => break,
                () = await_or_pending(retry_at.map(sleep_until)) => {}
                change = changes.recv() => {
                    let Some(change) = change else { break };
                    let Some(found) = changed_servers(&change) else { continue };
                    unwritten = Some(found);
                }
            }
            let Some(found) = unwritten.clone() else { continue };

            // After a failure the previous list stays: clients verify each server that they try.
            let path = path.clone();
            let written = crate::task::spawn_blocking(move || servers::write_discovered(&path, &found));
            if let Ok(Err(error)) = written.await {
                let what = "cannot store the addresses of the API servers, retrying";
                retry_at = Some(Instant::now() + failures.failed(what, &error.to_string()));
            } else {
                failures.reset();
                unwritten = None;
                retry_at = None;
            }
        }

        shutdown.cancelled().await;
        Ok(())
    }
}

fn changed_servers(change: &Change<EndpointSlice>) -> Option<BTreeSet<SocketAddr>> {
    let found = match change {
        Change::Reset(slices) => slices.iter().find_map(|slice| api_servers(slice)),
        Change::Apply(slice) => api_servers(slice),
        Change::Delete(_) => None,
    };
    // With a single endpoint, either there is no other server, or the others are down and must stay in the
    // file.
    found.filter(|found| found.len() > 1)
}

/// Returns the addresses of the API servers, or `None` for any other slice.
fn api_servers(slice: &EndpointSlice) -> Option<BTreeSet<SocketAddr>> {
    if slice.metadata.namespace.as_deref()? != "default" || slice.metadata.name.as_deref()? != "kubernetes" {
        return None;
    }

    let (_, _, port) = endpoint_slice::ports(slice).next()?;
    let servers = endpoint_slice::endpoints(slice)
        .filter_map(|endpoint| endpoint.address())
        .map(|address| SocketAddr::new(address, port))
        .collect();
    Some(servers)
}
