//! The scheduler and the binder together.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, NodeSystemInfo};
use kube::Api;
use serde_json::{Value, json};
use svcnet_poll::future::until;

use crate::harness::{Cluster, wait_for_value};

/// Has the nodes n1 and n2. Their Leases last for a day, so they stay ready.
pub(crate) async fn start() -> Cluster {
    let cluster = Cluster::start().await;
    cluster.start_workloads();

    let mut info = json!(NodeSystemInfo::default());
    info["kubeletVersion"] = json!("v1.34.3");

    for name in ["n1", "n2"] {
        let metadata = json!({"name": name, "labels": {"kubernetes.io/hostname": name}});
        let status = json!({"nodeInfo": info, "conditions": [{"type": "Ready", "status": "True"}]});
        let node = json!({
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": metadata,
            "status": status,
        });
        cluster.create(node).await;

        let lease = json!({
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "metadata": {"name": name, "namespace": "kube-node-lease"},
            "spec": {"leaseDurationSeconds": 86400},
        });
        cluster.create(lease).await;

        let nodes: Api<Node> = Api::all(cluster.client.clone());
        until("the new Node loses its taint", async || {
            let taints = nodes.get(name).await.unwrap().spec?.taints;
            taints.unwrap_or_default().is_empty().then_some(())
        })
        .await;
    }
    cluster
}

fn merged(mut object: Value, fields: Value) -> Value {
    object
        .as_object_mut()
        .unwrap()
        .extend(fields.as_object().unwrap().clone());
    object
}

pub(crate) async fn claim(cluster: &Cluster, name: &str, spec: Value) -> Value {
    let base = json!({
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Gi"}},
    });
    let claim = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": name},
        "spec": merged(base, spec),
    });
    cluster.create(claim).await
}

async fn volume(cluster: &Cluster, name: &str, spec: Value) -> Value {
    let base = json!({
        "accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": "5Gi"},
        "hostPath": {"path": "/mnt"},
    });
    let metadata = json!({"name": name, "labels": {"disk": name}});
    let volume = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": metadata,
        "spec": merged(base, spec),
    });
    cluster.create(volume).await
}

pub(crate) async fn class(cluster: &Cluster, name: &str, fields: Value) {
    let base = json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": name},
    });
    cluster.create(merged(base, fields)).await;
}

pub(crate) async fn consumer(cluster: &Cluster, name: &str, claim: &str, node: Option<&str>) -> Value {
    let spec = json!({
        "nodeName": node,
        "containers": [{"name": "c", "image": "none"}],
        "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": claim}}],
    });
    let pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name},
        "spec": spec,
    });
    cluster.create(pod).await
}

pub(crate) async fn node_of(cluster: &Cluster, pod: &Value) -> String {
    until("the pod has a node", async || {
        let pod = cluster.reload(pod).await;
        pod["spec"]["nodeName"].as_str().map(str::to_string)
    })
    .await
}

async fn volume_of(cluster: &Cluster, claim: &Value) -> Value {
    wait_for_value(json!("Bound"), async || {
        cluster.reload(claim).await["status"]["phase"].take()
    })
    .await;

    let name = cluster.reload(claim).await["spec"]["volumeName"].take();
    let volume = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": name},
    });
    cluster.reload(&volume).await
}

fn affinity(node: &str) -> Value {
    let term =
        json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]});
    json!({"required": {"nodeSelectorTerms": [term]}})
}

pub(crate) async fn wait_for_event(cluster: &Cluster, reason: &str, text: &str) {
    until(text, async || {
        let messages = cluster.events("default", reason).await;
        messages.into_iter().find(|message| message.contains(text))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_that_share_a_claim_run_on_the_node_of_its_directory() {
    let mut cluster = start().await;

    // All pods are waiting when a new leader starts.
    cluster.stop_controllers().await;
    let shared = claim(&cluster, "shared", json!({})).await;
    let mut pods = Vec::new();
    for index in 0..6 {
        pods.push(consumer(&cluster, &format!("p{index}"), "shared", None).await);
    }
    cluster.start_controllers().await;

    let mut nodes = BTreeSet::new();
    for pod in &pods {
        nodes.insert(node_of(&cluster, pod).await);
    }
    assert_eq!(nodes.len(), 1, "{nodes:?}");

    let selected_node = nodes.first().unwrap();
    assert_eq!(
        volume_of(&cluster, &shared).await["spec"]["nodeAffinity"],
        affinity(selected_node)
    );

    // A node name decides, although the other node is emptier.
    consumer(&cluster, "pinned", "second", Some(selected_node)).await;
    let follower = consumer(&cluster, "follower", "second", None).await;
    claim(&cluster, "second", json!({})).await;
    assert_eq!(&node_of(&cluster, &follower).await, selected_node);
}

#[tokio::test(flavor = "multi_thread")]
async fn static_volumes_bind_by_class_name_and_selector() {
    let cluster = start().await;
    volume(&cluster, "other", json!({})).await;

    for (name, class, fields) in [
        ("by-class", "manual", json!({})),
        ("by-name", "", json!({"volumeName": "by-name"})),
        (
            "by-label",
            "",
            json!({"selector": {"matchLabels": {"disk": "by-label"}}}),
        ),
    ] {
        let claim = claim(&cluster, name, merged(json!({"storageClassName": class}), fields)).await;
        volume(&cluster, name, json!({"storageClassName": class})).await;

        let bound = volume_of(&cluster, &claim).await;
        assert_eq!(bound["metadata"]["name"], name);
        assert_eq!(bound["spec"]["claimRef"]["uid"], claim["metadata"]["uid"]);
        assert_eq!(
            cluster.reload(&claim).await["status"]["capacity"]["storage"],
            "5Gi"
        );
    }

    let huge = json!({"storageClassName": "", "resources": {"requests": {"storage": "1Ti"}}});
    claim(&cluster, "huge", huge).await;
    wait_for_event(
        &cluster,
        "FailedBinding",
        "volume \"other\": requested PV is too small",
    )
    .await;

    let taken = json!({"storageClassName": "", "volumeName": "by-name"});
    claim(&cluster, "thief", taken).await;
    wait_for_event(&cluster, "FailedBinding", "already bound to a different claim").await;

    let block = json!({
        "storageClassName": "",
        "volumeName": "other",
        "volumeMode": "Block",
    });
    claim(&cluster, "block", block).await;
    wait_for_event(&cluster, "VolumeMismatch", "incompatible volumeMode").await;

    claim(&cluster, "typo", json!({"storageClassName": "typo"})).await;
    wait_for_event(&cluster, "ProvisioningFailed", "\"typo\" not found").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_volume_is_bound_for_its_first_consumer() {
    let cluster = start().await;
    let fields =
        json!({"provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer"});
    class(&cluster, "disks", fields).await;

    let pinned = claim(&cluster, "pinned", json!({"storageClassName": "disks"})).await;
    let free = claim(&cluster, "free", json!({"storageClassName": "disks"})).await;
    wait_for_event(&cluster, "WaitForFirstConsumer", "waiting for first consumer").await;

    for (name, node) in [("a", "n1"), ("b", "n2"), ("c", "n2")] {
        volume(
            &cluster,
            name,
            json!({"storageClassName": "disks", "nodeAffinity": affinity(node)}),
        )
        .await;
    }

    consumer(&cluster, "pinned", "pinned", Some("n1")).await;
    assert_eq!(volume_of(&cluster, &pinned).await["metadata"]["name"], "a");
    assert_eq!(cluster.reload(&free).await["status"]["phase"], "Pending");

    for name in ["first", "second", "third"] {
        let pod = consumer(&cluster, name, "free", None).await;
        assert_eq!(node_of(&cluster, &pod).await, "n2");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn further_classes_are_provisioned() {
    let cluster = start().await;
    let topologies =
        json!([{"matchLabelExpressions": [{"key": "kubernetes.io/hostname", "values": ["n2"]}]}]);
    let fields = json!({
        "provisioner": "svcnet.io/local-path",
        "reclaimPolicy": "Retain",
        "allowedTopologies": topologies,
    });
    class(&cluster, "kept", fields).await;

    let kept = claim(&cluster, "kept", json!({"storageClassName": "kept"})).await;

    let spec = volume_of(&cluster, &kept).await["spec"].take();
    assert_eq!(spec["nodeAffinity"], affinity("n2"));
    assert_eq!(spec["storageClassName"], "kept");
    assert_eq!(spec["persistentVolumeReclaimPolicy"], "Retain");

    class(&cluster, "nfs", json!({"provisioner": "example.com/nfs"})).await;
    let external = claim(&cluster, "external", json!({"storageClassName": "nfs"})).await;
    wait_for_event(&cluster, "ExternalProvisioning", "example.com/nfs").await;

    let annotations = cluster.reload(&external).await["metadata"]["annotations"].take();
    assert_eq!(
        annotations["volume.kubernetes.io/storage-provisioner"],
        "example.com/nfs"
    );
}
