use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{ListParams, Patch, PatchParams};
use serde_json::{Value, json};

use crate::harness::{Cluster, wait_for_value};

async fn address(cluster: &Cluster, name: &str) -> Option<String> {
    let status = cluster.api::<Service>().get(name).await.unwrap().status?;
    status.load_balancer?.ingress?.into_iter().next()?.ip
}

fn load_balancer(name: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name},
        "spec": {"type": "LoadBalancer", "selector": {"app": "nginx"}, "ports": [{"port": 80}]},
    })
}

async fn create_metallb_namespace(cluster: &Cluster) {
    let namespace = json!({
        "apiVersion": "v1",
        "kind": "Namespace",
        "metadata": {"name": "metallb-system"},
    });
    // The server may have created it.
    _ = cluster.try_create(namespace).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn addresses_come_from_pools_and_stay() {
    let mut cluster = Cluster::start().await;
    create_metallb_namespace(&cluster).await;

    cluster.create(load_balancer("a")).await;
    wait_for_value(
        vec!["Failed to allocate IP for \"default/a\": no available IPs".to_string()],
        async || cluster.events("default", "AllocationFailed").await,
    )
    .await;
    assert_eq!(address(&cluster, "a").await, None);

    cluster
        .create(json!({
            "apiVersion": "metallb.io/v1beta1",
            "kind": "IPAddressPool",
            "metadata": {"name": "p", "namespace": "metallb-system"},
            "spec": {"addresses": ["172.30.0.240-172.30.0.241"]},
        }))
        .await;
    wait_for_value(Some("172.30.0.240".to_string()), async || {
        address(&cluster, "a").await
    })
    .await;
    wait_for_value(vec!["Assigned IP [\"172.30.0.240\"]".to_string()], async || {
        cluster.events("default", "IPAllocated").await
    })
    .await;

    cluster.stop_controllers().await;
    cluster.create(load_balancer("b")).await;
    cluster.start_controllers().await;
    wait_for_value(Some("172.30.0.241".to_string()), async || {
        address(&cluster, "b").await
    })
    .await;
    assert_eq!(address(&cluster, "a").await.as_deref(), Some("172.30.0.240"));

    let plain = json!({"spec": {"type": "ClusterIP"}});
    cluster
        .api::<Service>()
        .patch("a", &PatchParams::default(), &Patch::Merge(&plain))
        .await
        .unwrap();
    wait_for_value(None, async || address(&cluster, "a").await).await;

    cluster.create(load_balancer("c")).await;
    wait_for_value(Some("172.30.0.240".to_string()), async || {
        address(&cluster, "c").await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_older_configuration_works_too() {
    let cluster = Cluster::start().await;
    create_metallb_namespace(&cluster).await;
    cluster.create(load_balancer("a")).await;

    let text =
        "address-pools:\n- name: default\n  protocol: layer2\n  addresses:\n  - 172.30.0.240-172.30.0.250\n";
    cluster
        .create(json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": "config", "namespace": "metallb-system"},
            "data": {"config": text},
        }))
        .await;

    wait_for_value(Some("172.30.0.240".to_string()), async || {
        address(&cluster, "a").await
    })
    .await;
}

/// As alongside a kube-controller-manager and an announcer with a class of its own.
#[tokio::test(flavor = "multi_thread")]
async fn selected_controllers_touch_only_their_class() {
    let mut cluster = Cluster::start().await;
    cluster.stop_controllers().await;
    cluster.selection = "loadbalancer".parse().unwrap();
    cluster.load_balancer_class = Some("example.com/lan".to_string());
    cluster.start_controllers().await;

    create_metallb_namespace(&cluster).await;
    cluster
        .create(json!({
            "apiVersion": "metallb.io/v1beta1",
            "kind": "IPAddressPool",
            "metadata": {"name": "p", "namespace": "metallb-system"},
            "spec": {"addresses": ["172.30.0.240-172.30.0.241"]},
        }))
        .await;

    cluster.create(load_balancer("others")).await;
    let mut own = load_balancer("own");
    own["spec"]["loadBalancerClass"] = json!("example.com/lan");
    cluster.create(own).await;
    wait_for_value(Some("172.30.0.240".to_string()), async || {
        address(&cluster, "own").await
    })
    .await;
    assert_eq!(address(&cluster, "others").await, None);

    // The controller for endpoints would have created one for each Service.
    let slices = cluster
        .api::<EndpointSlice>()
        .list(&ListParams::default())
        .await
        .unwrap();
    let names: Vec<_> = slices
        .iter()
        .filter_map(|slice| slice.metadata.name.as_deref())
        .collect();
    assert_eq!(names, ["kubernetes"]);
}
