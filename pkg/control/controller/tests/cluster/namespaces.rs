use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Pod};
use kube::Api;
use kube::api::{DeleteParams, Patch, PatchParams};
use serde_json::json;

use crate::harness::{Cluster, becomes, eventually};

#[tokio::test(flavor = "multi_thread")]
async fn a_namespace_goes_with_all_that_is_in_it() {
    let cluster = Cluster::start().await;
    let namespaces: Api<Namespace> = Api::all(cluster.client.clone());
    cluster
        .create(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "gone"}}))
        .await;
    for object in [
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "s", "namespace": "gone"},
               "spec": {"selector": {"a": "b"}, "ports": [{"port": 80}]}}),
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "held", "namespace": "gone",
               "finalizers": ["example.com/hold"]}}),
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "namespace": "gone", "labels": {"a": "b"}},
               "spec": {"containers": [{"name": "c", "image": "none"}]}}),
    ] {
        cluster.create(object).await;
    }
    namespaces.delete("gone", &DeleteParams::default()).await.unwrap();
    let configs: Api<ConfigMap> = Api::namespaced(cluster.client.clone(), "gone");
    eventually("the object with a finalizer is marked for deletion", async || {
        configs.get("held").await.unwrap().metadata.deletion_timestamp
    })
    .await;
    let phase = namespaces.get("gone").await.unwrap().status.unwrap().phase;
    assert_eq!(
        phase.as_deref(),
        Some("Terminating"),
        "an object with a finalizer keeps the namespace"
    );
    let reasons = eventually("the namespace reports what blocks its deletion", async || {
        let status = namespaces.get("gone").await.unwrap().status.unwrap();
        let held = status
            .conditions
            .into_iter()
            .flatten()
            .filter(|c| c.status == "True");
        let reasons: Vec<String> = held.filter_map(|condition| condition.message).collect();
        (!reasons.is_empty()).then_some(reasons)
    })
    .await;
    assert_eq!(
        reasons,
        [
            "Some resources are remaining: configmaps. has 1 resource instances",
            "Some content in the namespace has finalizers remaining: example.com/hold in 1 resource instances",
        ]
    );
    let free = json!({"metadata": {"finalizers": null}});
    configs
        .patch("held", &PatchParams::default(), &Patch::Merge(&free))
        .await
        .unwrap();
    becomes(true, async || namespaces.get_opt("gone").await.unwrap().is_none()).await;
    // The name can be reused; the new namespace holds only the default certificate ConfigMap.
    cluster
        .create(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "gone"}}))
        .await;
    let mut left = configs.list(&Default::default()).await.unwrap().items;
    left.retain(|config| config.metadata.name.as_deref() != Some("kube-root-ca.crt"));
    assert_eq!(left, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_other_objects_of_a_namespace_outlive_its_pods() {
    let cluster = Cluster::start().await;
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}});
    let metadata = json!({"name": "a", "namespace": "shop"});
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"containers": [{"name": "c", "image": "none"}]},
    });
    pod["metadata"]["finalizers"] = json!(["example.com/hold"]);
    let others = [
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata}),
        json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": {"podSelector": {}}}),
    ];
    for object in [&namespace, &pod].into_iter().chain(&others) {
        cluster.create(object.clone()).await;
    }

    let namespaces: Api<Namespace> = Api::all(cluster.client.clone());
    namespaces.delete("shop", &DeleteParams::default()).await.unwrap();
    eventually("the namespace reports its pod", async || {
        let conditions = cluster.reload(&namespace).await["status"]["conditions"].to_string();
        conditions
            .contains("pods. has 1 resource instances")
            .then_some(())
    })
    .await;
    for object in &others {
        assert!(cluster.reload(object).await.is_object(), "{object}");
    }

    let pods: Api<Pod> = Api::namespaced(cluster.client.clone(), "shop");
    let free = Patch::Merge(json!({"metadata": {"finalizers": null}}));
    pods.patch("a", &PatchParams::default(), &free).await.unwrap();
    becomes(true, async || cluster.reload(&namespace).await.is_null()).await;
}
