use k8s_openapi::api::core::v1::{Endpoints, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use serde_json::{Value, json};
use svcnet_poll::future::until;

use crate::harness::{Cluster, wait_for_value};

fn service(name: &str, spec: Value) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name},
        "spec": spec,
    })
}

/// An endpoint in a slice.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Backend {
    address: String,
    ports: Vec<i32>,
    is_ready: bool,
}

/// The addresses in an Endpoints object.
#[derive(Debug, Default, PartialEq)]
struct Addresses {
    ready: Vec<String>,
    not_ready: Vec<String>,
}

fn ready(address: &str, port: i32) -> Backend {
    Backend {
        address: address.to_string(),
        ports: vec![port],
        is_ready: true,
    }
}

fn addresses(ready: &[&str], not_ready: &[&str]) -> Addresses {
    Addresses {
        ready: ready.iter().map(ToString::to_string).collect(),
        not_ready: not_ready.iter().map(ToString::to_string).collect(),
    }
}

/// The endpoints in the slices of a Service.
async fn slices(cluster: &Cluster, service: &str) -> Vec<Backend> {
    let selector = ListParams::default().labels(&format!("kubernetes.io/service-name={service}"));
    let list = cluster.api::<EndpointSlice>().list(&selector).await.unwrap();

    let mut found = Vec::new();
    for slice in list.items {
        let ports: Vec<i32> = slice
            .ports
            .iter()
            .flatten()
            .filter_map(|port| port.port)
            .collect();
        for endpoint in slice.endpoints.iter().flatten() {
            let conditions = endpoint.conditions.as_ref().unwrap();
            found.push(Backend {
                address: endpoint.addresses[0].clone(),
                ports: ports.clone(),
                is_ready: conditions.ready.unwrap(),
            });
        }
    }

    found.sort();
    found
}

async fn endpoints(cluster: &Cluster, service: &str) -> Option<Addresses> {
    let object = cluster.api::<Endpoints>().get_opt(service).await.unwrap()?;

    let mut found = Addresses::default();
    for subset in object.subsets.unwrap_or_default() {
        for address in subset.addresses.unwrap_or_default() {
            found.ready.push(address.ip);
        }
        for address in subset.not_ready_addresses.unwrap_or_default() {
            found.not_ready.push(address.ip);
        }
    }
    Some(found)
}

async fn wait_until_without_endpoints(cluster: &Cluster, service: &str) {
    wait_for_value(Vec::new(), async || slices(cluster, service).await).await;
    wait_for_value(None, async || endpoints(cluster, service).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoints_follow_pods_and_the_service() {
    let cluster = Cluster::start().await;
    let spec = json!({
        "selector": {"app": "nginx"},
        "ports": [{"port": 80, "targetPort": "http"}],
    });
    let created = cluster.create(service("nginx", spec)).await;
    assert!(created["spec"]["clusterIP"].as_str().unwrap().starts_with("10."));

    cluster.pod("a", "nginx", "n1", "10.244.1.5").await;
    cluster.pod("b", "nginx", "n2", "10.244.2.5").await;
    cluster.pod("c", "other", "n2", "10.244.2.6").await;
    wait_for_value(
        vec![ready("10.244.1.5", 8080), ready("10.244.2.5", 8080)],
        async || slices(&cluster, "nginx").await,
    )
    .await;

    let both = addresses(&["10.244.1.5", "10.244.2.5"], &[]);
    wait_for_value(Some(both), async || endpoints(&cluster, "nginx").await).await;

    cluster.pod_ready("a", None, false).await;
    let one_ready = addresses(&["10.244.2.5"], &["10.244.1.5"]);
    wait_for_value(Some(one_ready), async || endpoints(&cluster, "nginx").await).await;

    cluster
        .api::<Pod>()
        .delete("a", &DeleteParams::default().grace_period(0))
        .await
        .unwrap();
    wait_for_value(vec![ready("10.244.2.5", 8080)], async || {
        slices(&cluster, "nginx").await
    })
    .await;

    cluster
        .api::<Service>()
        .delete("nginx", &DeleteParams::default())
        .await
        .unwrap();
    wait_until_without_endpoints(&cluster, "nginx").await;
    wait_for_value(0, async || {
        let selector = ListParams::default().labels("kubernetes.io/service-name=nginx");
        cluster
            .api::<EndpointSlice>()
            .list(&selector)
            .await
            .unwrap()
            .items
            .len()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hand_made_endpoints_are_mirrored() {
    let cluster = Cluster::start().await;
    cluster
        .create(service("db", json!({"ports": [{"port": 3306}]})))
        .await;

    cluster
        .create(json!({
            "apiVersion": "v1",
            "kind": "Endpoints",
            "metadata": {"name": "db"},
            "subsets": [{"addresses": [{"ip": "192.168.1.23"}], "ports": [{"port": 3306}]}],
        }))
        .await;
    wait_for_value(vec![ready("192.168.1.23", 3306)], async || {
        slices(&cluster, "db").await
    })
    .await;

    let change = json!({"subsets": [{"addresses": [{"ip": "192.168.1.24"}], "ports": [{"port": 3306}]}]});
    cluster
        .api::<Endpoints>()
        .patch("db", &PatchParams::default(), &Patch::Merge(&change))
        .await
        .unwrap();
    wait_for_value(vec![ready("192.168.1.24", 3306)], async || {
        slices(&cluster, "db").await
    })
    .await;

    cluster
        .api::<Service>()
        .delete("db", &DeleteParams::default())
        .await
        .unwrap();
    wait_until_without_endpoints(&cluster, "db").await;

    let own = cluster.api::<EndpointSlice>().get("kubernetes").await.unwrap();
    assert_eq!(
        own.endpoints.unwrap().len(),
        1,
        "the server's own slice is the server's"
    );
    assert_eq!(
        slices(&cluster, "kubernetes").await.len(),
        1,
        "and is not mirrored a second time"
    );
}

/// The zone in the hint of each endpoint of the Service `nginx`, sorted. It is empty without a hint.
async fn zone_hints(cluster: &Cluster) -> Vec<String> {
    let selector = ListParams::default().labels("kubernetes.io/service-name=nginx");
    let slices = cluster.api::<EndpointSlice>().list(&selector).await.unwrap();

    let mut zones: Vec<String> = slices
        .into_iter()
        .flat_map(|slice| slice.endpoints.unwrap_or_default())
        .map(|endpoint| Some(endpoint.hints?.for_zones?.first()?.name.clone()))
        .map(Option::unwrap_or_default)
        .collect();
    zones.sort();
    zones
}

/// Users may write endpoints themselves, and request topology hints.
#[tokio::test(flavor = "multi_thread")]
async fn a_service_keeps_its_endpoints_without_a_selector() {
    let cluster = Cluster::start().await;
    for (name, zone) in [("n1", "a"), ("n2", "b")] {
        let node = json!({
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": {"name": name, "labels": {"topology.kubernetes.io/zone": zone}},
            "status": {"allocatable": {"cpu": "2"}, "conditions": [{"type": "Ready", "status": "True"}]},
        });
        cluster.create(node).await;
    }

    let spec = json!({
        "selector": {"app": "nginx"},
        "ports": [{"port": 80, "targetPort": "http"}],
    });
    let mut object = service("nginx", spec);
    object["metadata"]["annotations"] = json!({"service.kubernetes.io/topology-mode": "Auto"});
    cluster.create(object).await;

    cluster.pod("a", "nginx", "n1", "10.244.1.5").await;
    cluster.pod("b", "nginx", "n2", "10.244.2.5").await;
    wait_for_value(vec!["a".to_string(), "b".to_string()], async || {
        zone_hints(&cluster).await
    })
    .await;

    let without_selector = json!({"spec": {"selector": null}});
    let services = cluster.api::<Service>();
    let params = PatchParams::default();
    services
        .patch("nginx", &params, &Patch::Merge(&without_selector))
        .await
        .unwrap();

    let both = vec![ready("10.244.1.5", 8080), ready("10.244.2.5", 8080)];
    // The next Service is planned after this one.
    cluster
        .create(service(
            "next",
            json!({"selector": {"app": "nginx"}, "ports": [{"port": 8080}]}),
        ))
        .await;
    wait_for_value(both.clone(), async || slices(&cluster, "next").await).await;
    assert_eq!(slices(&cluster, "nginx").await, both);

    let change = json!({"subsets": [{"addresses": [{"ip": "192.168.1.24"}], "ports": [{"port": 3306}]}]});
    let endpoints = cluster.api::<Endpoints>();
    endpoints
        .patch("nginx", &params, &Patch::Merge(&change))
        .await
        .unwrap();
    wait_for_value(vec![ready("192.168.1.24", 3306)], async || {
        slices(&cluster, "nginx").await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn controllers_that_were_away_catch_up() {
    let mut cluster = Cluster::start().await;
    let spec = json!({"selector": {"app": "nginx"}, "ports": [{"port": 80}]});
    cluster.create(service("nginx", spec.clone())).await;
    cluster.create(service("gone", spec)).await;
    cluster.pod("a", "nginx", "n1", "10.244.1.5").await;
    wait_for_value(vec![ready("10.244.1.5", 80)], async || {
        slices(&cluster, "gone").await
    })
    .await;

    cluster.stop_controllers().await;
    cluster
        .api::<Service>()
        .delete("gone", &DeleteParams::default())
        .await
        .unwrap();
    cluster.pod("b", "nginx", "n1", "10.244.1.6").await;
    cluster.start_controllers().await;

    wait_for_value(
        vec![ready("10.244.1.5", 80), ready("10.244.1.6", 80)],
        async || slices(&cluster, "nginx").await,
    )
    .await;
    wait_until_without_endpoints(&cluster, "gone").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_by_other_clients_are_repaired() {
    let cluster = Cluster::start().await;
    let spec = json!({"selector": {"app": "nginx"}, "ports": [{"port": 80}]});
    cluster.create(service("nginx", spec)).await;
    cluster.pod("a", "nginx", "n1", "10.244.1.5").await;

    let name = until("a slice with the pod", async || {
        let selector = ListParams::default().labels("kubernetes.io/service-name=nginx");
        let list = cluster.api::<EndpointSlice>().list(&selector).await.unwrap();
        let full = list
            .items
            .into_iter()
            .find(|slice| slice.endpoints.iter().flatten().count() == 1);
        full.and_then(|slice| slice.metadata.name)
    })
    .await;
    assert!(name.starts_with("nginx-"), "{name}");

    cluster
        .api::<EndpointSlice>()
        .delete(&name, &DeleteParams::default())
        .await
        .unwrap();
    wait_for_value(vec![ready("10.244.1.5", 80)], async || {
        slices(&cluster, "nginx").await
    })
    .await;

    let emptied = json!({"subsets": null});
    cluster
        .api::<Endpoints>()
        .patch("nginx", &PatchParams::default(), &Patch::Merge(&emptied))
        .await
        .unwrap();
    wait_for_value(Some(addresses(&["10.244.1.5"], &[])), async || {
        endpoints(&cluster, "nginx").await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn updates_keep_the_owners_and_finalizers_of_others() {
    let cluster = Cluster::start().await;
    let spec = json!({"selector": {"app": "web"}, "ports": [{"port": 80}]});
    cluster.create(service("web", spec)).await;
    cluster.pod("a", "web", "n1", "10.244.0.2").await;
    wait_for_value(1, async || slices(&cluster, "web").await.len()).await;
    until("the Endpoints exist", async || endpoints(&cluster, "web").await).await;

    let selector = ListParams::default().labels("kubernetes.io/service-name=web");
    let slice = cluster
        .api::<EndpointSlice>()
        .list(&selector)
        .await
        .unwrap()
        .items
        .remove(0);
    let name = slice.metadata.name.unwrap();

    let owner = json!({
        "apiVersion": "example.com/v1",
        "kind": "Mesh",
        "name": "m",
        "uid": "m",
    });
    let patch = Patch::Strategic(
        json!({"metadata": {"ownerReferences": [owner], "finalizers": ["example.com/hold"]}}),
    );
    let params = PatchParams::default();

    let slice = cluster
        .api::<EndpointSlice>()
        .patch(&name, &params, &patch)
        .await
        .unwrap();
    let legacy = cluster
        .api::<Endpoints>()
        .patch("web", &params, &patch)
        .await
        .unwrap();

    cluster.pod("b", "web", "n1", "10.244.0.3").await;
    wait_for_value(2, async || slices(&cluster, "web").await.len()).await;
    wait_for_value(2, async || endpoints(&cluster, "web").await.unwrap().ready.len()).await;

    for (object, owners) in [(json!(slice), 2), (json!(legacy), 1)] {
        let metadata = cluster.reload(&object).await["metadata"].take();
        let references = metadata["ownerReferences"].as_array().unwrap();
        assert_eq!(references.len(), owners, "{metadata}");
        assert!(references.contains(&owner), "{metadata}");
        assert_eq!(metadata["finalizers"], json!(["example.com/hold"]));
    }
}
