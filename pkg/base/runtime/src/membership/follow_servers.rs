//! Follows an API server whose host has changed its address. The other nodes cannot read the new address from
//! the API, but they learn it from that host's heartbeats.

use std::path::Path;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::client::connect;
use crate::client::node_kubeconfig::NodeKubeconfig;
use crate::client::servers::{self, MovedNodes};

/// The interval between checks, and the timeout of each.
const INTERVAL: Duration = Duration::from_secs(5);

/// Waits until a server in a node's kubeconfig responds at a new address of its node and no longer at the
/// configured one, then updates the file. The caller must create a new client.
pub async fn follow_servers(
    client: &kube::Client,
    kubeconfig: &Path,
    mut nodes: watch::Receiver<MovedNodes>,
) {
    loop {
        let moved = nodes
            .wait_for(|nodes| !nodes.is_empty())
            .await
            .map(|nodes| nodes.clone());
        let Ok(moved) = moved else {
            return std::future::pending().await;
        };

        if update_kubeconfig(client, kubeconfig, &moved).await {
            return;
        }
        sleep(INTERVAL).await;
    }
}

/// Updates the kubeconfig if a server has moved. Returns whether the file has changed.
async fn update_kubeconfig(client: &kube::Client, kubeconfig: &Path, nodes: &MovedNodes) -> bool {
    let Some(current) = NodeKubeconfig::read(kubeconfig) else {
        return false;
    };
    let Some(server) = servers::replace_moved_addresses(&current.server, nodes) else {
        return false;
    };
    if is_reachable(client).await {
        return false;
    }

    let updated = NodeKubeconfig {
        server: server.clone(),
        ..current.clone()
    };
    // The client verifies that the server there belongs to the cluster.
    let candidate_path = kubeconfig.with_extension("moved");
    if updated.write(&candidate_path).is_err() {
        return false;
    }

    let is_candidate_reachable = match connect::client(&candidate_path).await {
        Ok(client) => is_reachable(&client).await,
        Err(_) => false,
    };
    _ = std::fs::remove_file(&candidate_path);

    if !is_candidate_reachable {
        return false;
    }
    if updated.write(kubeconfig).is_err() {
        return false;
    }

    tracing::warn!("the API server has moved from {} to {server}", current.server);
    true
}

async fn is_reachable(client: &kube::Client) -> bool {
    let version = timeout(INTERVAL, client.apiserver_version()).await;
    matches!(version, Ok(Ok(_)))
}
