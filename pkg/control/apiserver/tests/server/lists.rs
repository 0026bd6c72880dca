//! The types of the items of lists, and the storage versions in discovery.

use http::Method;
use serde_json::{Value, json};

use crate::actor::{DEFAULT, create};
use crate::harness::TestServer;

#[tokio::test]
async fn only_custom_resources_have_a_type_in_a_list() {
    let server = TestServer::start().await;
    let event = json!({"metadata": {"name": "a"}, "involvedObject": {"namespace": "default"}});
    create(&server, &format!("{DEFAULT}/events"), event).await;

    let classes = "/apis/gateway.networking.k8s.io/v1/gatewayclasses";
    let class = json!({"metadata": {"name": "a"}, "spec": {"controllerName": "example.com/a"}});
    create(&server, classes, class).await;

    for (path, is_typed) in [
        ("/api/v1/namespaces/default/events", false),
        ("/apis/events.k8s.io/v1/namespaces/default/events", false),
        (classes, true),
        ("/apis/gateway.networking.k8s.io/v1beta1/gatewayclasses", true),
    ] {
        let mut expected = server.get(&format!("{path}/a")).await.body;
        if !is_typed {
            let fields = expected.as_object_mut().unwrap();
            assert!(fields.remove("apiVersion").is_some());
            assert!(fields.remove("kind").is_some());
        }

        for query in ["", "?pretty=true"] {
            let list = server.get(&format!("{path}{query}")).await.body;
            assert_eq!(list["items"], json!([expected]), "{path}{query}");
        }
    }

    let deleted = server.delete(&format!("{DEFAULT}/events")).await.body;
    assert_eq!(deleted["items"][0]["metadata"]["name"], "a");
    assert_eq!(deleted["items"][0].get("kind"), None);
}

#[tokio::test]
async fn metadata_has_a_type_in_a_list_unless_the_client_prefers_protobuf() {
    let server = TestServer::start().await;
    let as_list = ";as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
    let json = format!("application/json{as_list}");
    let protobuf = format!("application/vnd.kubernetes.protobuf{as_list},{json}");

    for (accept, fields) in [(json, 3), (protobuf, 1)] {
        let headers = [("accept", accept.as_str())];
        let reply = server
            .http_raw(Method::GET, "/api/v1/namespaces", &headers, "")
            .await;
        let list = reply.json();
        assert_eq!(list["items"][0].as_object().unwrap().len(), fields, "{accept}");
    }
}

pub async fn storage_hash(server: &TestServer, path: &str, resource: &str) -> Value {
    let list = server.get(path).await.body;
    let resources = list["resources"].as_array().unwrap();
    let found = resources.iter().find(|entry| entry["name"] == resource).unwrap();
    found["storageVersionHash"].clone()
}

#[tokio::test]
async fn discovery_has_the_storage_version_hashes_of_kube_apiserver() {
    let server = TestServer::start().await;
    for (path, resource, expected) in [
        ("/api/v1", "pods", json!("xPOwRZ+Yhw8=")),
        ("/apis/apps/v1", "deployments", json!("8aSe+NMegvE=")),
        ("/apis/events.k8s.io/v1", "events", json!("r2yiGXH7wu8=")),
        ("/api/v1", "pods/status", Value::Null),
        ("/api/v1", "bindings", Value::Null),
        ("/api/v1", "componentstatuses", Value::Null),
    ] {
        assert_eq!(
            storage_hash(&server, path, resource).await,
            expected,
            "{resource}"
        );
    }
}
