//! The scheduler with a CSI driver. The tests take the parts of its provisioner and of the kubelets.

use serde_json::{Value, json};
use svcnet_model::read::volume::LABEL_HOSTNAME;
use svcnet_model::wellknown::ANNOTATION_SELECTED_NODE;
use svcnet_poll::future::until;

use crate::harness::{Cluster, wait_for_value};
use crate::volumes::{claim, class, consumer, node_of, start, wait_for_event};

const DRIVER: &str = "disk.example.com";
const FAILED: &str = "FailedScheduling";

fn object(api_version: &str, kind: &str, name: &str) -> Value {
    json!({
        "apiVersion": api_version,
        "kind": kind,
        "metadata": {"name": name},
    })
}

/// Has the nodes n1 and n2, and the class `csi`.
async fn start_with_driver(publishes_capacity: bool) -> Cluster {
    let cluster = start().await;
    let mut driver = object("storage.k8s.io/v1", "CSIDriver", DRIVER);
    driver["spec"] = json!({"attachRequired": false, "storageCapacity": publishes_capacity});
    cluster.create(driver).await;

    let fields = json!({"provisioner": DRIVER, "volumeBindingMode": "WaitForFirstConsumer"});
    class(&cluster, "csi", fields).await;
    cluster
}

async fn csi_claim(cluster: &Cluster, name: &str) -> Value {
    claim(cluster, name, json!({"storageClassName": "csi"})).await
}

async fn wait_for_selected_node(cluster: &Cluster, claim: &Value, node: &str) {
    wait_for_value(json!(node), async || {
        cluster.reload(claim).await["metadata"]["annotations"][ANNOTATION_SELECTED_NODE].clone()
    })
    .await;
}

/// Creates the volume of a claim. Every node can reach it.
async fn provision(cluster: &Cluster, claim: &Value) {
    let claim = cluster.reload(claim).await;
    let name = claim["metadata"]["name"].as_str().unwrap();
    let mut volume = object("v1", "PersistentVolume", name);
    volume["spec"] = json!({
        "accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": "1Gi"},
        "claimRef": {"namespace": "default", "name": name, "uid": claim["metadata"]["uid"]},
        "csi": {"driver": DRIVER, "volumeHandle": name},
        "storageClassName": "csi",
    });
    cluster.create(volume).await;
}

async fn set_limit(cluster: &Cluster, node: &str, count: u32) {
    let mut csi_node = object("storage.k8s.io/v1", "CSINode", node);
    csi_node["spec"] =
        json!({"drivers": [{"name": DRIVER, "nodeID": node, "allocatable": {"count": count}}]});
    cluster.create(csi_node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_provisioner_that_rejects_a_node_gets_another_one() {
    let cluster = start_with_driver(false).await;
    let data = csi_claim(&cluster, "data").await;
    let pod = consumer(&cluster, "a", "data", None).await;
    let first = until("a node is selected", async || {
        let claim = cluster.reload(&data).await;
        let node = claim["metadata"]["annotations"][ANNOTATION_SELECTED_NODE].as_str();
        node.map(str::to_string)
    })
    .await;
    assert!(cluster.reload(&pod).await["spec"]["nodeName"].is_null());

    let rejection = json!({"metadata": {"annotations": {ANNOTATION_SELECTED_NODE: null}}});
    cluster.merge(&data, rejection).await;
    let second = if first == "n1" { "n2" } else { "n1" };
    wait_for_selected_node(&cluster, &data, second).await;

    provision(&cluster, &data).await;
    assert_eq!(node_of(&cluster, &pod).await, second);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_waits_for_storage_capacity() {
    let mut cluster = start_with_driver(true).await;
    // The watches are independent, so only a new list is certain to have the driver.
    cluster.stop_controllers().await;
    cluster.start_controllers().await;

    let data = csi_claim(&cluster, "data").await;
    let pod = consumer(&cluster, "a", "data", None).await;
    wait_for_event(&cluster, FAILED, "2 node(s) did not have enough free storage").await;

    for (node, size_max) in [("n1", "1Mi"), ("n2", "1Gi")] {
        let mut capacity = object("storage.k8s.io/v1", "CSIStorageCapacity", node);
        capacity["storageClassName"] = json!("csi");
        capacity["nodeTopology"] = json!({"matchLabels": {LABEL_HOSTNAME: node}});
        capacity["capacity"] = json!("1Ti");
        capacity["maximumVolumeSize"] = json!(size_max);
        cluster.create(capacity).await;
    }
    wait_for_selected_node(&cluster, &data, "n2").await;

    provision(&cluster, &data).await;
    assert_eq!(node_of(&cluster, &pod).await, "n2");
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_that_arrive_together_respect_the_volume_limit() {
    let mut cluster = start_with_driver(false).await;
    cluster.stop_controllers().await;
    set_limit(&cluster, "n1", 0).await;
    set_limit(&cluster, "n2", 1).await;

    let first_claim = csi_claim(&cluster, "a").await;
    let second_claim = csi_claim(&cluster, "b").await;
    let first = consumer(&cluster, "a", "a", None).await;
    consumer(&cluster, "b", "b", None).await;
    cluster.start_controllers().await;

    wait_for_selected_node(&cluster, &first_claim, "n2").await;
    wait_for_event(&cluster, FAILED, "2 node(s) exceed max volume count").await;
    provision(&cluster, &first_claim).await;
    assert_eq!(node_of(&cluster, &first).await, "n2");

    cluster.merge_status(&first, json!({"phase": "Succeeded"})).await;
    wait_for_selected_node(&cluster, &second_claim, "n2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_with_an_ephemeral_volume_waits_for_its_claim() {
    let cluster = start_with_driver(false).await;
    let template = json!({"spec": {
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Gi"}},
        "storageClassName": "csi",
    }});
    let mut pod = object("v1", "Pod", "a");
    pod["spec"] = json!({
        "containers": [{"name": "c", "image": "none"}],
        "nodeSelector": {LABEL_HOSTNAME: "n2"},
        "volumes": [{"name": "tmp", "ephemeral": {"volumeClaimTemplate": template}}],
    });
    let pod = cluster.create(pod).await;

    let claim = object("v1", "PersistentVolumeClaim", "a-tmp");
    wait_for_selected_node(&cluster, &claim, "n2").await;
    assert!(cluster.reload(&pod).await["spec"]["nodeName"].is_null());

    provision(&cluster, &claim).await;
    assert_eq!(node_of(&cluster, &pod).await, "n2");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_pod_of_a_stateful_set_leaves_a_node_that_is_out_of_service() {
    let cluster = start_with_driver(false).await;
    let data = csi_claim(&cluster, "data").await;
    provision(&cluster, &data).await;

    let spec = json!({
        "containers": [{"name": "c", "image": "none"}],
        "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}],
    });
    let mut set = object("apps/v1", "StatefulSet", "db");
    set["spec"] = json!({
        "selector": {"matchLabels": {"app": "db"}},
        "template": {"metadata": {"labels": {"app": "db"}}, "spec": spec},
    });
    cluster.create(set).await;
    let pod = object("v1", "Pod", "db-0");
    let failed = node_of(&cluster, &pod).await;

    // While the node is ready, its kubelet could still confirm the eviction.
    let node = object("v1", "Node", &failed);
    let taint = json!({"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"});
    cluster.merge(&node, json!({"spec": {"taints": [taint]}})).await;
    wait_for_value(true, async || {
        cluster.reload(&pod).await["metadata"]["deletionTimestamp"].is_string()
    })
    .await;

    let unknown = json!({"conditions": [{"type": "Ready", "status": "Unknown"}]});
    cluster.merge_status(&node, unknown).await;
    let survivor = if failed == "n1" { "n2" } else { "n1" };
    wait_for_value(json!(survivor), async || {
        cluster.reload(&pod).await["spec"]["nodeName"].clone()
    })
    .await;
}
