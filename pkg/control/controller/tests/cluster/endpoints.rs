use k8s_openapi::api::core::v1::{Endpoints, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use serde_json::{Value, json};

use crate::harness::{Cluster, eventually, wait_for_value};

fn service(name: &str, spec: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
}

/// `address port ready` of each endpoint in the slices of a Service.
async fn slices(cluster: &Cluster, service: &str) -> Vec<String> {
    let selector = ListParams::default().labels(&format!("kubernetes.io/service-name={service}"));
    let list = cluster.api::<EndpointSlice>().list(&selector).await.unwrap();

    let mut found = Vec::new();
    for slice in list.items {
        let ports: Vec<String> = slice
            .ports
            .iter()
            .flatten()
            .filter_map(|p| p.port)
            .map(|p| p.to_string())
            .collect();
        for endpoint in slice.endpoints.iter().flatten() {
            let ready = endpoint
                .conditions
                .as_ref()
                .and_then(|conditions| conditions.ready)
                .unwrap();
            found.push(format!("{} {} {ready}", endpoint.addresses[0], ports.join(",")));
        }
    }

    found.sort();
    found
}

/// Ready and not-ready addresses in the Endpoints of a Service.
async fn endpoints(cluster: &Cluster, service: &str) -> Option<(Vec<String>, Vec<String>)> {
    let object = cluster.api::<Endpoints>().get_opt(service).await.unwrap()?;
    let mut ready = Vec::new();
    let mut not_ready = Vec::new();
    for subset in object.subsets.iter().flatten() {
        ready.extend(
            subset
                .addresses
                .iter()
                .flatten()
                .map(|address| address.ip.clone()),
        );
        not_ready.extend(
            subset
                .not_ready_addresses
                .iter()
                .flatten()
                .map(|address| address.ip.clone()),
        );
    }
    Some((ready, not_ready))
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoints_follow_pods_and_the_service() {
    let cluster = Cluster::start().await;
    let spec = json!({"selector": {"app": "nginx"}, "ports": [{"port": 80, "targetPort": "http"}]});
    let created = cluster.create(service("nginx", spec)).await;
    assert!(created["spec"]["clusterIP"].as_str().unwrap().starts_with("10."));

    cluster.pod("a", "nginx", "n1", "10.244.1.5").await;
    cluster.pod("b", "nginx", "n2", "10.244.2.5").await;
    cluster.pod("c", "other", "n2", "10.244.2.6").await;
    wait_for_value(
        vec![
            "10.244.1.5 8080 true".to_string(),
            "10.244.2.5 8080 true".to_string(),
        ],
        async || slices(&cluster, "nginx").await,
    )
    .await;
    let both = vec!["10.244.1.5".to_string(), "10.244.2.5".to_string()];
    wait_for_value(Some((both, vec![])), async || endpoints(&cluster, "nginx").await).await;

    cluster.pod_ready("a", None, false).await;
    let ready = vec!["10.244.2.5".to_string()];
    let not_ready = vec!["10.244.1.5".to_string()];
    wait_for_value(Some((ready, not_ready)), async || {
        endpoints(&cluster, "nginx").await
    })
    .await;

    cluster
        .api::<Pod>()
        .delete("a", &DeleteParams::default().grace_period(0))
        .await
        .unwrap();
    wait_for_value(vec!["10.244.2.5 8080 true".to_string()], async || {
        slices(&cluster, "nginx").await
    })
    .await;

    cluster
        .api::<Service>()
        .delete("nginx", &DeleteParams::default())
        .await
        .unwrap();
    wait_for_value((vec![], None), async || {
        (
            slices(&cluster, "nginx").await,
            endpoints(&cluster, "nginx").await,
        )
    })
    .await;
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
            "apiVersion": "v1", "kind": "Endpoints", "metadata": {"name": "db"},
            "subsets": [{"addresses": [{"ip": "192.168.1.23"}], "ports": [{"port": 3306}]}],
        }))
        .await;
    wait_for_value(vec!["192.168.1.23 3306 true".to_string()], async || {
        slices(&cluster, "db").await
    })
    .await;

    let change = json!({"subsets": [{"addresses": [{"ip": "192.168.1.24"}], "ports": [{"port": 3306}]}]});
    cluster
        .api::<Endpoints>()
        .patch("db", &PatchParams::default(), &Patch::Merge(&change))
        .await
        .unwrap();
    wait_for_value(vec!["192.168.1.24 3306 true".to_string()], async || {
        slices(&cluster, "db").await
    })
    .await;

    cluster
        .api::<Service>()
        .delete("db", &DeleteParams::default())
        .await
        .unwrap();
    wait_for_value((vec![], None), async || {
        (slices(&cluster, "db").await, endpoints(&cluster, "db").await)
    })
    .await;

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
        let node = json!({"apiVersion": "v1", "kind": "Node",
            "metadata": {"name": name, "labels": {"topology.kubernetes.io/zone": zone}},
            "status": {"allocatable": {"cpu": "2"}, "conditions": [{"type": "Ready", "status": "True"}]}});
        cluster.create(node).await;
    }

    let spec = json!({"selector": {"app": "nginx"}, "ports": [{"port": 80, "targetPort": "http"}]});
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

    let both = vec![
        "10.244.1.5 8080 true".to_string(),
        "10.244.2.5 8080 true".to_string(),
    ];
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
    wait_for_value(vec!["192.168.1.24 3306 true".to_string()], async || {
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
    wait_for_value(vec!["10.244.1.5 80 true".to_string()], async || {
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
        vec!["10.244.1.5 80 true".to_string(), "10.244.1.6 80 true".to_string()],
        async || slices(&cluster, "nginx").await,
    )
    .await;
    wait_for_value((vec![], None), async || {
        (slices(&cluster, "gone").await, endpoints(&cluster, "gone").await)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_by_other_clients_are_repaired() {
    let cluster = Cluster::start().await;
    let spec = json!({"selector": {"app": "nginx"}, "ports": [{"port": 80}]});
    cluster.create(service("nginx", spec)).await;
    cluster.pod("a", "nginx", "n1", "10.244.1.5").await;

    let name = eventually("a slice with the pod", async || {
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
    wait_for_value(vec!["10.244.1.5 80 true".to_string()], async || {
        slices(&cluster, "nginx").await
    })
    .await;

    let emptied = json!({"subsets": null});
    cluster
        .api::<Endpoints>()
        .patch("nginx", &PatchParams::default(), &Patch::Merge(&emptied))
        .await
        .unwrap();
    wait_for_value(Some((vec!["10.244.1.5".to_string()], vec![])), async || {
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
    eventually("the Endpoints exist", async || endpoints(&cluster, "web").await).await;

    let selector = ListParams::default().labels("kubernetes.io/service-name=web");
    let slice = cluster
        .api::<EndpointSlice>()
        .list(&selector)
        .await
        .unwrap()
        .items
        .remove(0);
    let name = slice.metadata.name.unwrap();

    let owner = json!({"apiVersion": "example.com/v1", "kind": "Mesh", "name": "m", "uid": "m"});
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
    wait_for_value(2, async || endpoints(&cluster, "web").await.unwrap().0.len()).await;

    for (object, owners) in [(json!(slice), 2), (json!(legacy), 1)] {
        let metadata = cluster.reload(&object).await["metadata"].take();
        let references = metadata["ownerReferences"].as_array().unwrap();
        assert!(
            references.len() == owners && references.contains(&owner),
            "{metadata}"
        );
        assert_eq!(metadata["finalizers"], json!(["example.com/hold"]));
    }
}
