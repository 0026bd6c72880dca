//! Objects have the form in which Go encodes them, also those that an earlier release stored.

use std::sync::Arc;

use http::Method;
use serde_json::{Value, json};
use svcnet_api::{Admission, ApiError, Kind, Request, Reservation};

use crate::harness::{Reply, TestServer};

const INGRESSES: &str = "/apis/networking.k8s.io/v1/namespaces/default/ingresses";
const MERGE: &str = "application/merge-patch+json";

/// Stores Ingresses without a status, NetworkPolicies without a pod selector, and Pods without tolerations,
/// as earlier releases did.
struct EarlierRelease;

impl Admission for EarlierRelease {
    fn admit(
        &self,
        request: &Request<'_>,
        new: Option<&mut Value>,
    ) -> Result<Option<Box<dyn Reservation>>, ApiError> {
        match (request.kind.kind, new) {
            ("Ingress", Some(Value::Object(fields))) => {
                fields.remove("status");
            }
            ("NetworkPolicy", Some(policy)) => {
                policy["spec"].as_object_mut().unwrap().remove("podSelector");
            }
            ("Pod", Some(pod)) => {
                pod["spec"].as_object_mut().unwrap().remove("tolerations");
            }
            _ => {}
        }
        Ok(None)
    }

    fn restore(&self, _: &'static Kind, _: &Value) {}
}

fn ingress(name: &str) -> Value {
    json!({
        "metadata": {"name": name},
        "spec": {"defaultBackend": {"service": {"name": "a", "port": {"number": 80}}}},
    })
}

#[tokio::test]
async fn an_ingress_has_a_status_once_it_is_written() {
    let server = TestServer::start_with(
        Arc::new(tempfile::tempdir().unwrap()),
        vec![Arc::new(EarlierRelease)],
    )
    .await;

    let stored = server.post(INGRESSES, &ingress("old")).await.assert_code(201);
    assert_eq!(stored.get("status"), None);

    let server = TestServer::start_with(server.stop().await, Vec::new()).await;
    let path = format!("{INGRESSES}/old");
    let status = json!({"loadBalancer": {}});
    assert_eq!(
        server.post(INGRESSES, &ingress("new")).await.body["status"],
        status
    );
    assert_eq!(
        server.get(&path).await.body,
        stored,
        "an upgrade changes no status"
    );

    let mut labelled = stored;
    labelled["metadata"]["labels"] = json!({"app": "web"});
    assert_eq!(server.put(&path, &labelled).await.body["status"], status);

    server.stop().await;
}

/// The taint controller relies on this.
#[tokio::test]
async fn an_empty_patch_adds_the_default_tolerations_once() {
    let server = TestServer::start_with(
        Arc::new(tempfile::tempdir().unwrap()),
        vec![Arc::new(EarlierRelease)],
    )
    .await;
    let pods = "/api/v1/namespaces/default/pods";
    let pod = json!({"metadata": {"name": "old"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let stored = server.post(pods, &pod).await.assert_code(201);
    assert_eq!(stored["spec"].get("tolerations"), None);

    let server = TestServer::start_with(server.stop().await, Vec::new()).await;
    let path = format!("{pods}/old");
    let patched = server
        .http(Method::PATCH, &path, MERGE, "{}")
        .await
        .assert_code(200);
    let expected = ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"].map(
        |key| json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300}),
    );
    assert_eq!(patched["spec"]["tolerations"], json!(expected));
    assert_eq!(server.http(Method::PATCH, &path, MERGE, "{}").await.body, patched);

    server.stop().await;
}

#[tokio::test]
async fn stored_objects_are_completed_once() {
    let server = TestServer::start_with(
        Arc::new(tempfile::tempdir().unwrap()),
        vec![Arc::new(EarlierRelease)],
    )
    .await;
    let policies = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";

    let stored = server
        .post(policies, &json!({"metadata": {"name": "old"}, "spec": {}}))
        .await
        .assert_code(201);
    assert_eq!(stored["spec"].get("podSelector"), None);

    let server = TestServer::start_with(server.stop().await, Vec::new()).await;
    let migrated = server.get(&format!("{policies}/old")).await.body;
    let mut expected = stored;
    expected["spec"]["podSelector"] = json!({});
    expected["metadata"]["resourceVersion"] = migrated["metadata"]["resourceVersion"].clone();
    assert_eq!(migrated, expected);

    let server = TestServer::start_with(server.stop().await, Vec::new()).await;
    assert_eq!(server.get(&format!("{policies}/old")).await.body, migrated);

    server.stop().await;
}

#[tokio::test]
async fn omitting_what_the_server_fills_in_is_not_a_change() {
    let server = TestServer::start().await;
    let path = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
    let policy = json!({"metadata": {"name": "p"}});
    let created = server.post(path, &policy).await.body;

    assert_eq!(created["spec"]["podSelector"], json!({}), "{created}");
    assert_eq!(server.put(&format!("{path}/p"), &policy).await.body, created);

    server.stop().await;
}

async fn set_condition(server: &TestServer, path: &str, time: Value) -> Reply {
    let condition =
        json!({"type": "Checked", "status": "True", "reason": "Test", "lastTransitionTime": time});
    let patch = json!({"status": {"conditions": [condition]}});
    server
        .http(Method::PATCH, &format!("{path}/status"), MERGE, patch.to_string())
        .await
}

#[tokio::test]
async fn conditions_are_stored_and_refused_as_in_kubernetes() {
    let server = TestServer::start().await;

    let service = "/api/v1/namespaces/default/services/kubernetes";
    let without_time = json!({"type": "Checked", "status": "True", "reason": "Test", "message": ""});
    let stored = set_condition(&server, service, Value::Null)
        .await
        .assert_code(200);
    assert_eq!(stored["status"]["conditions"][0], without_time);

    let in_utc = set_condition(&server, service, json!("2026-01-01T01:00:00.5+01:00"))
        .await
        .body;
    assert_eq!(
        in_utc["status"]["conditions"][0]["lastTransitionTime"],
        "2026-01-01T00:00:00Z"
    );

    for time in [
        "2026-01-01 00:00:00Z",
        "20260101T000000Z",
        "2026-01-01T00:00:00Z[UTC]",
        "2026-01-01T00:00Z",
    ] {
        assert_eq!(
            set_condition(&server, service, json!(time)).await.code,
            422,
            "{time}"
        );
    }

    let classes = "/apis/gateway.networking.k8s.io/v1/gatewayclasses";
    let class = json!({"metadata": {"name": "c"}, "spec": {"controllerName": "a.test/c"}});
    assert_eq!(server.post(classes, &class).await.code, 201);
    set_condition(&server, &format!("{classes}/c"), Value::Null)
        .await
        .assert_code(422);

    server.stop().await;
}
