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

        if update_kubeconfig(client, kubeconfig, &moved).await.is_some() {
            return;
        }
        sleep(INTERVAL).await;
    }
}

/// Updates the kubeconfig if a server has moved. Returns `None` if the file is unchanged.
async fn update_kubeconfig(client: &kube::Client, kubeconfig: &Path, nodes: &MovedNodes) -> Option<()> {
    let current = NodeKubeconfig::read(kubeconfig)?;
    let server = servers::replace_moved_addresses(&current.server, nodes)?;
    if is_reachable(client).await {
        return None;
    }

    let updated = NodeKubeconfig {
        server: server.clone(),
        ..current.clone()
    };
    // The client verifies that the server there belongs to the cluster.
    let candidate_path = kubeconfig.with_extension("moved");
    updated.write(&candidate_path).ok()?;

    let is_candidate_reachable = match connect::client(&candidate_path).await {
        Ok(client) => is_reachable(&client).await,
        Err(_) => false,
    };
    _ = std::fs::remove_file(&candidate_path);

    if !is_candidate_reachable {
        return None;
    }

    updated.write(kubeconfig).ok()?;
    tracing::warn!("the API server has moved from {} to {server}", current.server);
    Some(())
}

async fn is_reachable(client: &kube::Client) -> bool {
    let version = timeout(INTERVAL, client.apiserver_version()).await;
    matches!(version, Ok(Ok(_)))
}
