use k8s_openapi::api::core::v1::Node;
use kube::Api;
use kube::api::DeleteParams;
use serde_json::json;
use svcnet_poll::future::until;

use crate::harness::{Cluster, wait_for_value};

/// The pod networks of a node.
async fn networks(cluster: &Cluster, name: &str) -> Vec<String> {
    let nodes: Api<Node> = Api::all(cluster.client.clone());
    let spec = nodes.get(name).await.unwrap().spec.unwrap_or_default();

    let networks = spec.pod_cidrs.unwrap_or_default();
    assert_eq!(spec.pod_cidr.as_ref(), networks.first());
    networks
}

/// Waits until a node has networks, and returns them.
async fn assigned_networks(cluster: &Cluster, name: &str) -> Vec<String> {
    until("the node has networks", async || {
        let networks = networks(cluster, name).await;
        if networks.is_empty() { None } else { Some(networks) }
    })
    .await
}

async fn create_node(cluster: &Cluster, name: &str) {
    cluster
        .create(json!({
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": {"name": name},
        }))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_node_has_a_network_of_its_own() {
    let mut cluster = Cluster::start_with("10.244.0.0/23,fd00:244::/48").await;
    create_node(&cluster, "n1").await;
    let first = ["10.244.0.0/24", "fd00:244::/64"];
    assert_eq!(assigned_networks(&cluster, "n1").await, first);

    cluster.stop_controllers().await;
    cluster.start_controllers().await;
    create_node(&cluster, "n2").await;
    assert_eq!(
        assigned_networks(&cluster, "n2").await,
        ["10.244.1.0/24", "fd00:244:0:1::/64"]
    );
    assert_eq!(networks(&cluster, "n1").await, first);

    create_node(&cluster, "n3").await;
    wait_for_value(
        vec!["Node n3 status is now: CIDRNotAvailable".to_string()],
        async || cluster.events("default", "CIDRNotAvailable").await,
    )
    .await;

    let nodes: Api<Node> = Api::all(cluster.client.clone());
    nodes.delete("n1", &DeleteParams::default()).await.unwrap();

    // The second family continues where it was: only an exhausted family reuses networks at once.
    let third = assigned_networks(&cluster, "n3").await;
    assert_eq!(third[0], "10.244.0.0/24");
    assert!(third[1].starts_with("fd00:"), "{third:?}");
}
