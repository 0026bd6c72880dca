use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::{IPAddress, ServiceCIDR};
use kube::Api;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use serde_json::{Value, json};
use svcnet_model::types::ObjectKey;
use svcnet_poll::future::until;

use crate::harness::{Cluster, wait_for_value};

const MANAGED_BY: &str = "ipaddress.kubernetes.io/managed-by";

fn service(name: &str, spec: Value) -> Value {
    let mut object = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name},
        "spec": spec,
    });
    object["spec"]["ports"] = json!([{"port": 80}]);
    object
}

fn range(name: &str, cidrs: &[&str]) -> Value {
    json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "ServiceCIDR",
        "metadata": {"name": name},
        "spec": {"cidrs": cidrs},
    })
}

/// An IPAddress of a Service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Owned {
    address: String,
    service: ObjectKey,
}

fn owned(address: &str, namespace: &str, service: &str) -> Owned {
    Owned {
        address: address.to_string(),
        service: ObjectKey::new(namespace, service),
    }
}

/// The IPAddresses of the built-in Services, followed by this one.
fn system_and(address: Option<Owned>) -> Vec<Owned> {
    let mut all = vec![
        owned("10.96.0.1", "default", "kubernetes"),
        owned("10.96.0.10", "kube-system", "kube-dns"),
    ];
    all.extend(address);
    all
}

async fn list_addresses(addresses: &Api<IPAddress>) -> Vec<Owned> {
    let list = addresses.list(&ListParams::default()).await.unwrap();

    let mut all = Vec::new();
    for address in &list.items {
        let parent = &address.spec.parent_ref;
        assert_eq!(parent.resource, "services");

        let namespace = parent.namespace.as_deref().unwrap_or_default();
        let name = address.metadata.name.as_deref().unwrap_or_default();
        all.push(owned(name, namespace, &parent.name));
    }

    all.sort();
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn every_cluster_ip_has_its_object() {
    let mut cluster = Cluster::start().await;
    let addresses: Api<IPAddress> = Api::all(cluster.client.clone());

    cluster
        .create(service("web", json!({"clusterIP": "10.96.7.7"})))
        .await;
    cluster
        .create(service("none", json!({"clusterIP": "None"})))
        .await;

    let with_web = system_and(Some(owned("10.96.7.7", "default", "web")));
    wait_for_value(with_web.clone(), async || list_addresses(&addresses).await).await;
    let labels = addresses.get("10.96.7.7").await.unwrap().metadata.labels.unwrap();
    assert_eq!(labels["ipaddress.kubernetes.io/ip-family"], "IPv4");

    // The label of earlier releases is replaced.
    let previous = json!({"metadata": {"labels": {MANAGED_BY: "ipallocator.svcnet.io"}}});
    addresses
        .patch("10.96.7.7", &PatchParams::default(), &Patch::Merge(&previous))
        .await
        .unwrap();
    wait_for_value("ipallocator.k8s.io".to_string(), async || {
        let labels = addresses.get("10.96.7.7").await.unwrap().metadata.labels.unwrap();
        labels[MANAGED_BY].clone()
    })
    .await;

    // A deleted IPAddress does not free the address.
    addresses
        .delete("10.96.7.7", &DeleteParams::default())
        .await
        .unwrap();
    wait_for_value(with_web.clone(), async || list_addresses(&addresses).await).await;

    // While the controllers are stopped, another Service takes the address. They update the object once
    // restarted.
    cluster.stop_controllers().await;
    let services: Api<Service> = cluster.api();
    services.delete("web", &DeleteParams::default()).await.unwrap();
    cluster
        .create(service("other", json!({"clusterIP": "10.96.7.7"})))
        .await;
    cluster.start_controllers().await;
    let with_other = system_and(Some(owned("10.96.7.7", "default", "other")));
    wait_for_value(with_other, async || list_addresses(&addresses).await).await;

    services.delete("other", &DeleteParams::default()).await.unwrap();
    wait_for_value(system_and(None), async || list_addresses(&addresses).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_address_of_others_is_kept_from_services() {
    let cluster = Cluster::start().await;
    let gateway = json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "IPAddress",
        "metadata": {"name": "10.96.5.5"},
        "spec": {"parentRef": {"group": "gateway.networking.k8s.io", "resource": "gateways", "name": "edge"}},
    });
    cluster.create(gateway.clone()).await;

    let request = service("web", json!({"clusterIP": "10.96.5.5"}));
    let error = cluster.create_error(request.clone()).await;
    assert!(
        error.contains("failed to allocate IP 10.96.5.5: provided IP is already allocated"),
        "{error}"
    );

    let addresses: Api<IPAddress> = Api::all(cluster.client.clone());
    addresses
        .delete("10.96.5.5", &DeleteParams::default())
        .await
        .unwrap();
    cluster.create(request).await;

    let error = cluster.create_error(gateway).await;
    assert!(error.contains("already exists"), "{error}");
}

fn service_in_new_range(name: &str) -> Value {
    service(name, json!({"clusterIP": "10.200.0.7"}))
}

#[tokio::test(flavor = "multi_thread")]
async fn ranges_are_extended_live_and_deleted_when_empty() {
    let cluster = Cluster::start().await;
    let cidrs: Api<ServiceCIDR> = Api::all(cluster.client.clone());
    let default = cidrs.get("kubernetes").await.unwrap();
    assert_eq!(default.spec.unwrap().cidrs.unwrap(), ["10.96.0.0/12"]);

    let error = cluster.create_error(service_in_new_range("web")).await;
    assert!(
        error.contains("The range of valid IPs is 10.96.0.0/12"),
        "{error}"
    );

    let created = cluster.create(range("more", &["10.200.0.0/24"])).await;
    assert_eq!(created["status"]["conditions"][0]["type"], "Ready");
    assert_eq!(created["status"]["conditions"][0]["status"], "True");
    cluster.create(service_in_new_range("web")).await;

    for (invalid, expected) in [
        (
            range("wide", &["fd00::/56"]),
            "spec.cidrs[0]: Invalid value: \"fd00::/56\": shortest allowed prefix length for service CIDR \
             is 64, got 56",
        ),
        (
            range("small", &["10.201.0.0/32"]),
            "service network 10.201.0.0/32 has no usable address; use a larger one, such as 10.96.0.0/12",
        ),
    ] {
        let error = cluster.create_error(invalid).await;
        assert!(error.contains(expected), "{error}");
    }

    cidrs.delete("more", &DeleteParams::default()).await.unwrap();
    let condition = until("the range reports that it is in use", async || {
        let conditions = cidrs.get("more").await.unwrap().status?.conditions?;
        conditions
            .into_iter()
            .find(|condition| condition.status == "False")
    })
    .await;
    assert_eq!(condition.reason, "Terminating");
    assert_eq!(
        condition.message,
        "There are still IPAddresses referencing the ServiceCIDR, please remove them or create a new \
         ServiceCIDR"
    );

    // The finalizer cannot be forced off, and the range hands out no new addresses.
    let force = Patch::Merge(json!({"metadata": {"finalizers": null}}));
    let error = cidrs.patch("more", &PatchParams::default(), &force).await;
    assert!(error.unwrap_err().to_string().contains("still IPAddresses"));

    let late = service("late", json!({"clusterIP": "10.200.0.8"}));
    assert!(
        cluster
            .create_error(late)
            .await
            .contains("not in the valid range")
    );

    let services: Api<Service> = cluster.api();
    services.delete("web", &DeleteParams::default()).await.unwrap();
    wait_for_value(true, async || cidrs.get_opt("more").await.unwrap().is_none()).await;

    // The default range is always in use, and addresses still come from the flag's range.
    cidrs
        .delete("kubernetes", &DeleteParams::default())
        .await
        .unwrap();
    until("the default range reports that it is in use", async || {
        let conditions = cidrs.get("kubernetes").await.unwrap().status?.conditions?;
        conditions.into_iter().find(|c| c.status == "False")
    })
    .await;
    cluster.create(service("last", json!({}))).await;
}
