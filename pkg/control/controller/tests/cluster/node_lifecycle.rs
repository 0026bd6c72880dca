use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::Api;
use kube::api::DeleteParams;
use serde_json::json;
use svcnet_node::{Config, Machine, NodeRole};
use tokio_util::sync::CancellationToken;

use crate::harness::{Cluster, wait_for_value};

/// The condition `Ready` of a node or a pod.
#[derive(Debug, Clone, PartialEq)]
struct Readiness {
    status: String,
    reason: Option<String>,
}

fn readiness(status: &str, reason: Option<&str>) -> Readiness {
    Readiness {
        status: status.to_string(),
        reason: reason.map(str::to_string),
    }
}

/// The readiness of the server's own node.
async fn node_ready(cluster: &Cluster) -> Option<Readiness> {
    let nodes: Api<Node> = Api::all(cluster.client.clone());
    let conditions = nodes.get_opt("server").await.unwrap()?.status?.conditions?;
    let ready = conditions
        .into_iter()
        .find(|condition| condition.type_ == "Ready")?;
    Some(Readiness {
        status: ready.status,
        reason: ready.reason,
    })
}

async fn pod_ready(cluster: &Cluster, name: &str) -> Readiness {
    let conditions = cluster
        .api::<Pod>()
        .get(name)
        .await
        .unwrap()
        .status
        .unwrap()
        .conditions
        .unwrap();
    let ready = conditions
        .into_iter()
        .find(|condition| condition.type_ == "Ready")
        .unwrap();
    Readiness {
        status: ready.status,
        reason: ready.reason.filter(|reason| !reason.is_empty()),
    }
}

/// The node role of the server's own agent, until the token is cancelled.
async fn start_role(cluster: &Cluster) -> CancellationToken {
    let stop = cluster.shutdown.child_token();
    let context = cluster.agent_context(stop.clone()).await;
    let config = Config {
        node_ips: vec!["192.0.2.11".parse().unwrap()],
        follow: None,
        pod_networks: Vec::new,
        machine: Machine::this(),
    };
    let role = NodeRole::new(config, &context).unwrap();
    context.informers.start();
    tokio::spawn(async move { role.run().await.unwrap() });
    stop
}

async fn node_taints(nodes: &Api<Node>) -> Vec<String> {
    let taints = nodes.get("server").await.unwrap().spec.unwrap().taints;
    taints
        .into_iter()
        .flatten()
        .map(|taint| format!("{}:{}", taint.key, taint.effect))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_dies_with_its_lease_and_comes_back_with_it() {
    let cluster = Cluster::start().await;
    let stop = start_role(&cluster).await;
    let ready = Some(readiness("True", Some("KubeletReady")));
    wait_for_value(ready.clone(), async || node_ready(&cluster).await).await;

    let nodes: Api<Node> = Api::all(cluster.client.clone());
    wait_for_value(Some("10.244.0.0/24".to_string()), async || {
        nodes.get("server").await.unwrap().spec?.pod_cidr
    })
    .await;
    let leases: Api<Lease> = Api::namespaced(cluster.client.clone(), "kube-node-lease");
    wait_for_value(true, async || leases.get_opt("server").await.unwrap().is_some()).await;

    cluster.pod("a", "nginx", "server", "10.244.0.5").await;
    cluster.pod("down", "nginx", "server", "10.244.0.6").await;
    cluster.pod_ready("down", None, false).await;
    cluster.pod("elsewhere", "nginx", "other", "10.244.1.5").await;

    stop.cancel();
    wait_for_value(
        Some(readiness("Unknown", Some("NodeStatusUnknown"))),
        async || node_ready(&cluster).await,
    )
    .await;
    wait_for_value(readiness("False", Some("NodeNotReady")), async || {
        pod_ready(&cluster, "a").await
    })
    .await;
    assert_eq!(pod_ready(&cluster, "elsewhere").await, readiness("True", None));

    let unreachable =
        ["NoSchedule", "NoExecute"].map(|effect| format!("node.kubernetes.io/unreachable:{effect}"));
    wait_for_value(unreachable.to_vec(), async || node_taints(&nodes).await).await;
    assert_eq!(pod_ready(&cluster, "down").await, readiness("False", None));

    start_role(&cluster).await;
    wait_for_value(ready, async || node_ready(&cluster).await).await;
    wait_for_value(vec![], async || node_taints(&nodes).await).await;
    assert_eq!(nodes.get("server").await.unwrap().spec.unwrap().taints, None);
    wait_for_value(readiness("True", None), async || pod_ready(&cluster, "a").await).await;
    assert_eq!(pod_ready(&cluster, "down").await, readiness("False", None));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_its_kubelet_makes_a_node_and_its_pods_ready_again() {
    let cluster = Cluster::start().await;
    let nodes: Api<Node> = Api::all(cluster.client.clone());
    let status = json!({
        "nodeInfo": {"kubeletVersion": "v1.36.0"},
        "conditions": [{"type": "Ready", "status": "True"}, {"type": "DiskPressure", "status": "True"}],
    });
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "server"}, "status": status});
    let node = cluster.create(node).await;

    cluster.pod("container", "web", "server", "10.244.0.5").await;
    let process = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "process", "annotations": {"svcnet.io/not-for-kubelets": "true"}},
        "spec": {"nodeName": "server", "containers": [{"name": "c", "image": "none"}]},
    });
    cluster.create(process).await;
    cluster.pod_ready("process", Some("10.244.0.6"), true).await;

    let lease = json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {"name": "server", "namespace": "kube-node-lease"},
        "spec": {"leaseDurationSeconds": 1},
    });
    let lease = cluster.create(lease).await;
    for (name, reason) in [("container", None), ("process", Some("NodeNotReady"))] {
        wait_for_value(readiness("False", reason), async || {
            pod_ready(&cluster, name).await
        })
        .await;
    }
    let unreachable = vec!["node.kubernetes.io/unreachable:NoSchedule".to_string()];
    wait_for_value(unreachable, async || node_taints(&nodes).await).await;

    let renewal = json!({"leaseDurationSeconds": 3600, "renewTime": "2026-01-01T00:00:00.000000Z"});
    cluster.merge(&lease, json!({"spec": renewal})).await;
    let stored = nodes.get("server").await.unwrap();
    for (type_, reason) in [
        ("Ready", "NodeStatusUnknown"),
        ("DiskPressure", "NodeStatusUnknown"),
        ("MemoryPressure", "NodeStatusNeverUpdated"),
        ("PIDPressure", "NodeStatusNeverUpdated"),
    ] {
        let condition = svcnet_model::read::node::condition(&stored, type_).unwrap();
        assert_eq!(condition.status, "Unknown", "{type_}");
        assert_eq!(condition.reason.as_deref(), Some(reason), "{type_}");
    }

    let ready = json!({"type": "Ready", "status": "True", "lastHeartbeatTime": "2026-01-01T00:00:00Z"});
    cluster.merge_status(&node, json!({"conditions": [ready]})).await;
    wait_for_value(readiness("True", None), async || {
        pod_ready(&cluster, "process").await
    })
    .await;
    assert_eq!(pod_ready(&cluster, "container").await, readiness("False", None));
}

async fn node_addresses(nodes: &Api<Node>) -> Vec<String> {
    let status = nodes.get("server").await.unwrap().status.unwrap();
    let addresses = status.addresses.unwrap_or_default();
    addresses.into_iter().map(|entry| entry.address).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_node_that_runs_registers_again() {
    let cluster = Cluster::start().await;
    start_role(&cluster).await;
    wait_for_value(Some(readiness("True", Some("KubeletReady"))), async || {
        node_ready(&cluster).await
    })
    .await;

    let nodes: Api<Node> = Api::all(cluster.client.clone());
    let first = nodes.get("server").await.unwrap();
    let patch = kube::api::Patch::Merge(
        json!({"status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.99"}]}}),
    );
    nodes
        .patch_status("server", &Default::default(), &patch)
        .await
        .unwrap();
    wait_for_value(vec!["192.0.2.11".to_string(), "server".to_string()], async || {
        node_addresses(&nodes).await
    })
    .await;

    nodes.delete("server", &DeleteParams::default()).await.unwrap();
    wait_for_value(true, async || {
        let again = nodes.get_opt("server").await.unwrap();
        again.is_some_and(|node| node.metadata.uid != first.metadata.uid)
    })
    .await;
    wait_for_value(Some(readiness("True", Some("KubeletReady"))), async || {
        node_ready(&cluster).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tainting_a_failed_node_out_of_service_removes_its_pods() {
    let cluster = Cluster::start().await;
    let taints =
        json!([{"key": "node.kubernetes.io/out-of-service", "value": "nodeshutdown", "effect": "NoExecute"}]);
    let status = json!({"conditions": [{"type": "Ready", "status": "Unknown"}]});
    cluster
        .create(json!({
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": {"name": "off"},
            "status": status,
        }))
        .await;

    cluster.pod("a", "db", "off", "10.244.0.5").await;
    let started = kube::api::Patch::Merge(json!({"status": {"startTime": "2026-01-01T00:00:00Z"}}));
    let pods = cluster.api::<Pod>();
    pods.patch_status("a", &Default::default(), &started)
        .await
        .unwrap();

    let nodes: Api<Node> = Api::all(cluster.client.clone());
    let patch = kube::api::Patch::Merge(json!({"spec": {"taints": taints}}));
    nodes.patch("off", &Default::default(), &patch).await.unwrap();
    wait_for_value(true, async || pods.get_opt("a").await.unwrap().is_none()).await;
    wait_for_value(
        vec!["Marking for deletion Pod default/a".to_string()],
        async || cluster.events("default", "TaintManagerEviction").await,
    )
    .await;
}
