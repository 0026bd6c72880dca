//! The graceful deletion of pods.

use std::time::Instant;

use http::Method;
use serde_json::{Value, json};

use crate::harness::{EventType, NamedEvent, Reply, TIMEOUT, TestServer};

const PODS: &str = "/api/v1/namespaces/default/pods";

fn pod(name: &str, node: &str, grace: i64) -> Value {
    let mut pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name},
        "spec": {"terminationGracePeriodSeconds": grace, "containers": [{"name": "c", "image": "i"}]},
    });
    if !node.is_empty() {
        pod["spec"]["nodeName"] = node.into();
    }
    pod
}

async fn start_with_node() -> TestServer {
    let server = TestServer::start().await;
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n1"}});
    assert_eq!(server.post("/api/v1/nodes", &node).await.code, 201);
    server
}

/// A pod that its node has started.
async fn create_running_pod(server: &TestServer, pod: &Value) {
    assert_eq!(server.post(PODS, pod).await.code, 201);

    let path = format!("{PODS}/{}/status", pod["metadata"]["name"].as_str().unwrap());
    let status = json!({"status": {"phase": "Running", "startTime": "2026-11-27T00:00:00Z"}}).to_string();
    let merge = "application/merge-patch+json";
    assert_eq!(server.http(Method::PATCH, &path, merge, status).await.code, 200);
}

async fn delete(server: &TestServer, name: &str, options: Value) -> Reply {
    let path = format!("{PODS}/{name}");
    server
        .http(Method::DELETE, &path, "application/json", options.to_string())
        .await
}

#[tokio::test]
async fn a_negative_grace_period_becomes_one_second() {
    let server = TestServer::start().await;
    let created = server.post(PODS, &pod("p", "", -1)).await.assert_code(201);
    assert_eq!(created["spec"]["terminationGracePeriodSeconds"], 1);

    let mut changed = created.clone();
    changed["spec"]["terminationGracePeriodSeconds"] = json!(-5);
    let updated = server.put(&format!("{PODS}/p"), &changed).await.assert_code(200);
    assert_eq!(updated["spec"], created["spec"]);

    server.stop().await;
}

#[tokio::test]
async fn a_pod_on_a_node_is_deleted_when_its_node_confirms() {
    let server = start_with_node().await;
    create_running_pod(&server, &pod("p", "n1", 3600)).await;
    let mut watch = server.watch(&format!("{PODS}?watch=1")).await;
    assert_eq!(watch.next_named().await, NamedEvent::new(EventType::Added, "p"));

    let terminating = delete(&server, "p", json!({})).await.assert_code(200);
    assert_eq!(terminating["kind"], "Pod");
    assert_eq!(terminating["metadata"]["deletionGracePeriodSeconds"], 3600);
    assert!(terminating["metadata"]["deletionTimestamp"].is_string());
    assert_eq!(watch.next_named().await.event_type, EventType::Modified);

    let repeated = delete(&server, "p", json!({})).await.body;
    assert_eq!(repeated, terminating, "a second deletion changes nothing");

    let shortened = delete(&server, "p", json!({"gracePeriodSeconds": 1800}))
        .await
        .body;
    assert_eq!(shortened["metadata"]["deletionGracePeriodSeconds"], 1800);

    // It still exists: its status can be written, but it takes no new finalizer.
    let status = json!({"status": {"phase": "Running"}}).to_string();
    server
        .http(
            Method::PATCH,
            &format!("{PODS}/p/status"),
            "application/merge-patch+json",
            status,
        )
        .await
        .assert_code(200);

    let other = json!({"gracePeriodSeconds": 0, "preconditions": {"uid": "another"}});
    assert_eq!(delete(&server, "p", other).await.code, 409);

    let done = server
        .delete(&format!("{PODS}/p?gracePeriodSeconds=0"))
        .await
        .assert_code(200);
    assert_eq!(done["kind"], "Pod", "{done}");
    assert_eq!(server.get(&format!("{PODS}/p")).await.code, 404);

    server.stop().await;
}

#[tokio::test]
async fn pods_that_were_never_started_are_deleted_at_once() {
    let server = start_with_node().await;
    server.post(PODS, &pod("unbound", "", 3600)).await;
    server.post(PODS, &pod("by-hand", "n1", 3600)).await;
    create_running_pod(&server, &pod("forced", "n1", 3600)).await;
    create_running_pod(&server, &pod("quick", "n1", 0)).await;
    create_running_pod(&server, &pod("done", "n1", 3600)).await;

    let mut done = server.get(&format!("{PODS}/done")).await.body;
    done["status"]["phase"] = "Succeeded".into();
    assert_eq!(server.put(&format!("{PODS}/done/status"), &done).await.code, 200);

    for (name, options) in [
        ("unbound", json!({})),
        ("by-hand", json!({})),
        ("forced", json!({"gracePeriodSeconds": 0})),
        ("quick", json!({})),
        ("done", json!({})),
    ] {
        assert_eq!(delete(&server, name, options).await.code, 200, "{name}");
        assert_eq!(server.get(&format!("{PODS}/{name}")).await.code, 404, "{name}");
    }

    server.stop().await;
}

/// A kubelet may have started a pod without reporting it, and may be cut off instead of dead.
#[tokio::test]
async fn a_pod_stays_terminating_until_its_kubelet_confirms_or_its_node_is_deleted() {
    let server = start_with_node().await;
    let unreachable = json!({
        "metadata": {"name": "n2"},
        "status": {
            "nodeInfo": {"kubeletVersion": "v1.34.3"},
            "conditions": [{"type": "Ready", "status": "Unknown"}],
        },
    });
    assert_eq!(server.post("/api/v1/nodes", &unreachable).await.code, 201);

    create_running_pod(&server, &pod("a-running", "n2", 1)).await;
    assert_eq!(server.post(PODS, &pod("b-unreported", "n2", 1)).await.code, 201);

    create_running_pod(&server, &pod("c-without-kubelet", "n1", 1)).await;
    for name in ["a-running", "b-unreported", "c-without-kubelet"] {
        assert_eq!(delete(&server, name, json!({})).await.code, 200);
    }

    // The server checks pods in the order of their names, so it has passed over the others by then.
    wait_for_deletion(&server, "c-without-kubelet").await;
    for name in ["a-running", "b-unreported"] {
        let pod = server.get(&format!("{PODS}/{name}")).await.assert_code(200);
        assert!(pod["metadata"]["deletionTimestamp"].is_string(), "{pod}");
    }

    assert_eq!(server.delete("/api/v1/nodes/n2").await.code, 200);

    wait_for_deletion(&server, "a-running").await;
    wait_for_deletion(&server, "b-unreported").await;

    server.stop().await;
}

async fn wait_for_deletion(server: &TestServer, name: &str) {
    let start = Instant::now();
    while server.get(&format!("{PODS}/{name}")).await.code != 404 {
        assert!(start.elapsed() < TIMEOUT, "pod {name} is not deleted");
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
}

/// If the node no longer exists, the server does not wait.
#[tokio::test]
async fn a_pod_of_a_lost_node_is_deleted() {
    let server = start_with_node().await;
    create_running_pod(&server, &pod("p", "never", 3600)).await;
    assert_eq!(delete(&server, "p", json!({})).await.code, 200);

    wait_for_deletion(&server, "p").await;

    server.stop().await;
}

#[tokio::test]
async fn finalizers_hold_a_pod_beyond_its_grace_period() {
    let server = start_with_node().await;
    let mut with_finalizer = pod("p", "n1", 3600);
    with_finalizer["metadata"]["finalizers"] = json!(["example.com/x"]);
    create_running_pod(&server, &with_finalizer).await;
    delete(&server, "p", json!({})).await;

    let remove_finalizers = json!({"metadata": {"finalizers": null}}).to_string();
    let merge = "application/merge-patch+json";
    server
        .http(Method::PATCH, &format!("{PODS}/p"), merge, remove_finalizers)
        .await;

    let remaining = server.get(&format!("{PODS}/p")).await.assert_code(200);
    assert_eq!(
        remaining["metadata"].get("finalizers"),
        None,
        "its node still has it"
    );
    assert_eq!(
        delete(&server, "p", json!({"gracePeriodSeconds": 0})).await.code,
        200
    );
    assert_eq!(server.get(&format!("{PODS}/p")).await.code, 404);

    server.stop().await;
}

#[tokio::test]
async fn unsupported_subresources_name_an_alternative() {
    let server = start_with_node().await;
    server.post(PODS, &pod("p", "n1", 0)).await;
    let refused = server.get(&format!("{PODS}/p/log")).await;
    let expected = "node n1 has no kubelet, which this request requires: use the node's container runtime";
    assert_eq!(refused.code, 405);
    assert!(refused.message().contains(expected), "{refused}");

    let not_found = server.get(&format!("{PODS}/none/log")).await.assert_code(404);
    assert_eq!(not_found["message"], "pods \"none\" not found");

    server.stop().await;
}
