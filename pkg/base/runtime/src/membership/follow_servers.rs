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
        let Ok(moved) = nodes
            .wait_for(|nodes| !nodes.is_empty())
            .await
            .map(|nodes| nodes.clone())
        else {
            return std::future::pending().await;
        };
        if follow(client, kubeconfig, &moved).await.is_some() {
            return;
        }
        sleep(INTERVAL).await;
    }
}

async fn follow(client: &kube::Client, kubeconfig: &Path, nodes: &MovedNodes) -> Option<()> {
    let known = NodeKubeconfig::read(kubeconfig)?;
    let server = servers::moved(&known.server, nodes)?;
    if is_reachable(client).await {
        return None;
    }

    let followed = NodeKubeconfig {
        server: server.clone(),
        ..known.clone()
    };
    // The client verifies that the server there belongs to the cluster.
    let trial = kubeconfig.with_extension("moved");
    followed.write(&trial).ok()?;

    let is_there = match connect::client(&trial).await {
        Ok(client) => is_reachable(&client).await,
        Err(_) => false,
    };
    _ = std::fs::remove_file(&trial);

    if !is_there {
        return None;
    }

    followed.write(kubeconfig).ok()?;
    tracing::warn!("the API server has moved from {} to {server}", known.server);
    Some(())
}

async fn is_reachable(client: &kube::Client) -> bool {
    let version = timeout(INTERVAL, client.apiserver_version()).await;
    matches!(version, Ok(Ok(_)))
}
