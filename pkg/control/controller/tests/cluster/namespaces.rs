use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Pod};
use kube::Api;
use kube::api::{DeleteParams, Patch, PatchParams};
use serde_json::{Value, json};
use svcnet_poll::future::until;

use crate::harness::{Cluster, wait_for_value};

#[tokio::test(flavor = "multi_thread")]
async fn a_namespace_goes_with_all_that_is_in_it() {
    let cluster = Cluster::start().await;
    let namespaces: Api<Namespace> = Api::all(cluster.client.clone());
    cluster
        .create(json!({
            "apiVersion": "v1",
            "kind": "Namespace",
            "metadata": {"name": "gone"},
        }))
        .await;

    for object in [
        json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": "s", "namespace": "gone"},
            "spec": {"selector": {"a": "b"}, "ports": [{"port": 80}]},
        }),
        json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": "held", "namespace": "gone", "finalizers": ["example.com/hold"]},
        }),
        json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": "p", "namespace": "gone", "labels": {"a": "b"}},
            "spec": {"containers": [{"name": "c", "image": "none"}]},
        }),
    ] {
        cluster.create(object).await;
    }

    namespaces.delete("gone", &DeleteParams::default()).await.unwrap();
    let configs: Api<ConfigMap> = Api::namespaced(cluster.client.clone(), "gone");
    until("the object with a finalizer is marked for deletion", async || {
        configs.get("held").await.unwrap().metadata.deletion_timestamp
    })
    .await;

    let phase = namespaces.get("gone").await.unwrap().status.unwrap().phase;
    assert_eq!(
        phase.as_deref(),
        Some("Terminating"),
        "an object with a finalizer keeps the namespace"
    );

    let reasons = until("the namespace reports what blocks its deletion", async || {
        let status = namespaces.get("gone").await.unwrap().status.unwrap();
        let reasons: Vec<String> = status
            .conditions
            .into_iter()
            .flatten()
            .filter(|condition| condition.status == "True")
            .filter_map(|condition| condition.message)
            .collect();
        if reasons.is_empty() { None } else { Some(reasons) }
    })
    .await;
    assert_eq!(
        reasons,
        [
            "Some resources are remaining: configmaps. has 1 resource instances",
            "Some content in the namespace has finalizers remaining: example.com/hold in 1 resource \
             instances",
        ]
    );

    let remove_finalizers = json!({"metadata": {"finalizers": null}});
    configs
        .patch("held", &PatchParams::default(), &Patch::Merge(&remove_finalizers))
        .await
        .unwrap();
    wait_for_value(true, async || namespaces.get_opt("gone").await.unwrap().is_none()).await;

    // The name can be reused; the new namespace holds only the default certificate ConfigMap.
    cluster
        .create(json!({
            "apiVersion": "v1",
            "kind": "Namespace",
            "metadata": {"name": "gone"},
        }))
        .await;
    let mut remaining = configs.list(&Default::default()).await.unwrap().items;
    remaining.retain(|config| config.metadata.name.as_deref() != Some("kube-root-ca.crt"));
    assert_eq!(remaining, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_other_objects_of_a_namespace_outlive_its_pods() {
    let cluster = Cluster::start().await;
    let namespace = json!({
        "apiVersion": "v1",
        "kind": "Namespace",
        "metadata": {"name": "shop"},
    });

    let metadata = json!({"name": "a", "namespace": "shop"});
    let mut pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": metadata,
        "spec": {"containers": [{"name": "c", "image": "none"}]},
    });
    pod["metadata"]["finalizers"] = json!(["example.com/hold"]);

    let others = [
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata}),
        json!({
            "apiVersion": "networking.k8s.io/v1",
            "kind": "NetworkPolicy",
            "metadata": metadata,
            "spec": {"podSelector": {}},
        }),
    ];

    for object in [&namespace, &pod].into_iter().chain(&others) {
        cluster.create(object.clone()).await;
    }

    let namespaces: Api<Namespace> = Api::all(cluster.client.clone());
    namespaces.delete("shop", &DeleteParams::default()).await.unwrap();
    until("the namespace reports its pod", async || {
        let conditions = cluster.reload(&namespace).await["status"]["conditions"].to_string();
        conditions.find("pods. has 1 resource instances")
    })
    .await;
    for object in &others {
        assert!(cluster.reload(object).await.is_object(), "{object}");
    }

    let pods: Api<Pod> = Api::namespaced(cluster.client.clone(), "shop");
    let remove_finalizers = Patch::Merge(json!({"metadata": {"finalizers": null}}));
    pods.patch("a", &PatchParams::default(), &remove_finalizers)
        .await
        .unwrap();
    wait_for_value(true, async || cluster.reload(&namespace).await.is_null()).await;
}

/// Defines the kind Note, which is stored as `v1` and preferred as `v2`.
async fn define_notes(cluster: &Cluster) -> Value {
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    let definition = json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": "notes.example.com"},
        "spec": {
            "group": "example.com",
            "scope": "Namespaced",
            "names": {"kind": "Note", "plural": "notes"},
            "versions": [
                {"name": "v1", "served": true, "storage": true, "schema": schema},
                {"name": "v2", "served": true, "storage": false, "schema": schema},
            ],
        },
    });

    cluster.create(definition.clone()).await;
    until("notes are served", async || {
        cluster
            .client
            .list_api_group_resources("example.com/v2")
            .await
            .ok()
    })
    .await;
    definition
}

async fn create_namespace(cluster: &Cluster, name: &str) -> Value {
    let namespace = json!({
        "apiVersion": "v1",
        "kind": "Namespace",
        "metadata": {"name": name},
    });
    cluster.create(namespace).await
}

async fn delete_namespace(cluster: &Cluster, name: &str) {
    let namespaces: Api<Namespace> = Api::all(cluster.client.clone());
    namespaces.delete(name, &DeleteParams::default()).await.unwrap();
}

/// Waits for a true condition with this reason, and returns its message.
async fn wait_for_condition(cluster: &Cluster, namespace: &Value, reason: &str) -> String {
    until(reason, async || {
        let namespace = cluster.reload(namespace).await;
        let mut conditions = namespace["status"]["conditions"].as_array()?.iter();
        let found = conditions.find(|c| c["status"] == "True" && c["reason"] == reason)?;
        found["message"].as_str().map(str::to_string)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn custom_resources_are_deleted_and_a_broken_conversion_holds_only_their_namespace() {
    let cluster = Cluster::start().await;
    let definition = define_notes(&cluster).await;
    let empty = create_namespace(&cluster, "empty").await;
    let used = create_namespace(&cluster, "used").await;

    let metadata = json!({"name": "a", "namespace": "used", "finalizers": ["example.com/hold"]});
    let note = json!({"apiVersion": "example.com/v1", "kind": "Note", "metadata": metadata});
    let note = cluster.create(note).await;

    let role = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1",
        "kind": "Role",
        "metadata": {"name": "a", "namespace": "used"},
    });
    let role = cluster.create(role).await;

    let client = json!({"service": {"namespace": "default", "name": "missing"}});
    let webhook = json!({"clientConfig": client, "conversionReviewVersions": ["v1"]});
    let conversion = json!({"strategy": "Webhook", "webhook": webhook});
    cluster
        .merge(&definition, json!({"spec": {"conversion": conversion}}))
        .await;

    delete_namespace(&cluster, "empty").await;
    delete_namespace(&cluster, "used").await;
    wait_for_value(true, async || cluster.reload(&empty).await.is_null()).await;

    let message = wait_for_condition(&cluster, &used, "ContentDeletionFailed").await;
    let expected =
        "Failed to delete all resource types, 1 remaining: notes.example.com: conversion webhook for";
    assert!(message.starts_with(expected), "{message}");
    assert!(!message.contains("Status {"), "{message}");
    assert!(cluster.reload(&role).await.is_null(), "other kinds are deleted");

    let conversion = json!({"strategy": "None", "webhook": null});
    cluster
        .merge(&definition, json!({"spec": {"conversion": conversion}}))
        .await;
    assert_eq!(
        wait_for_condition(&cluster, &used, "SomeResourcesRemain").await,
        "Some resources are remaining: notes.example.com has 1 resource instances"
    );

    cluster
        .merge(&note, json!({"metadata": {"finalizers": null}}))
        .await;
    wait_for_value(true, async || cluster.reload(&used).await.is_null()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unavailable_api_holds_an_emptied_namespace() {
    let cluster = Cluster::start().await;
    let api_service = json!({
        "apiVersion": "apiregistration.k8s.io/v1",
        "kind": "APIService",
        "metadata": {"name": "v1.fish.example.com"},
        "spec": {
            "group": "fish.example.com",
            "version": "v1",
            "groupPriorityMinimum": 100,
            "versionPriority": 10,
            "service": {"namespace": "default", "name": "missing"},
        },
    });
    cluster.create(api_service.clone()).await;

    let namespace = create_namespace(&cluster, "shop").await;
    let map = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": "a", "namespace": "shop"},
    });
    let map = cluster.create(map).await;

    delete_namespace(&cluster, "shop").await;
    let message = wait_for_condition(&cluster, &namespace, "DiscoveryFailed").await;
    assert!(
        message.contains("fish.example.com/v1: stale GroupVersion discovery"),
        "{message}"
    );
    assert!(cluster.reload(&map).await.is_null());

    cluster
        .merge(&api_service, json!({"spec": {"service": null}}))
        .await;
    wait_for_value(true, async || cluster.reload(&namespace).await.is_null()).await;
}
