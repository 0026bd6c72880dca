//! The subresources of workloads and their pods: `scale`, `eviction`, `binding`.

use http::Method;
use serde_json::{Value, json};

use crate::harness::{Reply, TestServer};

const PODS: &str = "/api/v1/namespaces/default/pods";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const BUDGETS: &str = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
const MERGE: &str = "application/merge-patch+json";

async fn patch(server: &TestServer, path: &str, patch: &Value) -> Reply {
    server.http(Method::PATCH, path, MERGE, patch.to_string()).await
}

#[tokio::test]
async fn the_annotations_of_a_deployment_count_for_its_generation() {
    let server = TestServer::start().await;
    let template =
        json!({"metadata": {"labels": {"app": "a"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let spec = json!({"selector": {"matchLabels": {"app": "a"}}, "template": template});
    let deployment = json!({"metadata": {"name": "web"}, "spec": spec});
    assert_eq!(server.post(DEPLOYMENTS, &deployment).await.code, 201);

    for (path, metadata, generation) in [
        ("web", json!({"labels": {"a": "1"}}), 1),
        ("web", json!({"annotations": {}}), 1),
        ("web", json!({"annotations": {"a": "1"}}), 2),
        ("web/status", json!({"annotations": {"a": "2"}}), 2),
    ] {
        let path = format!("{DEPLOYMENTS}/{path}");
        let patched = patch(&server, &path, &json!({"metadata": metadata})).await.body;
        assert_eq!(patched["metadata"]["generation"], generation, "{path} {metadata}");
    }
}

async fn apply(server: &TestServer, path: &str, manager: &str, object: &Value) -> Reply {
    let path = format!("{path}?fieldManager={manager}");
    let media = "application/apply-patch+yaml";
    server.http(Method::PATCH, &path, media, object.to_string()).await
}

#[tokio::test]
async fn a_deployment_is_scaled() {
    let server = TestServer::start().await;
    let template =
        json!({"metadata": {"labels": {"app": "a"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let spec = json!({"selector": {"matchLabels": {"app": "a"}}, "template": template});

    server
        .post(DEPLOYMENTS, &json!({"metadata": {"name": "web"}, "spec": spec}))
        .await
        .assert_code(201);

    let path = format!("{DEPLOYMENTS}/web/scale");
    let scale = patch(&server, &path, &json!({"spec": {"replicas": 3}}))
        .await
        .assert_code(200);
    assert_eq!(scale["kind"], "Scale");
    assert_eq!(scale["spec"], json!({"replicas": 3}));

    // Another client has scaled it meanwhile.
    patch(&server, &path, &json!({"spec": {"replicas": 4}}))
        .await
        .assert_code(200);

    let mut old = scale;
    old["spec"]["replicas"] = json!(5);
    assert_eq!(server.put(&path, &old).await.code, 409);

    // Server-side apply respects other managers of the number.
    let scale = json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "spec": {"replicas": 4}});

    assert_eq!(apply(&server, &path, "one", &scale).await.code, 200);

    let other = json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "spec": {"replicas": 9}});
    apply(&server, &path, "two", &other).await.assert_code(409);

    let refused = patch(&server, &path, &json!({"spec": {"replicas": "x"}}))
        .await
        .body;
    assert_eq!(refused["status"], "Failure", "{refused}");

    let web = server.get(&format!("{DEPLOYMENTS}/web")).await.body;
    assert_eq!(web["spec"]["replicas"], 4);
    assert_eq!(web["metadata"]["generation"], 3);

    server.stop().await;
}

async fn scale_web(server: &TestServer, replicas: u32) {
    let path = format!("{DEPLOYMENTS}/web/scale?fieldManager=admin");
    patch(server, &path, &json!({"spec": {"replicas": replicas}}))
        .await
        .assert_code(200);
}

#[tokio::test]
async fn scaling_to_zero_leaves_the_replicas_without_an_owner() {
    let server = TestServer::start().await;
    let template =
        json!({"metadata": {"labels": {"app": "a"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let web = json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "web"},
        "spec": {"replicas": 2, "selector": {"matchLabels": {"app": "a"}}, "template": template},
    });

    let path = format!("{DEPLOYMENTS}/web");

    assert_eq!(apply(&server, &path, "chart", &web).await.code, 201);

    scale_web(&server, 3).await;
    assert_eq!(apply(&server, &path, "chart", &web).await.code, 409);

    scale_web(&server, 0).await;
    assert_eq!(apply(&server, &path, "chart", &web).await.code, 200);

    // A count without an owner gets none.
    scale_web(&server, 0).await;
    scale_web(&server, 3).await;
    assert_eq!(apply(&server, &path, "chart", &web).await.code, 200);

    server.stop().await;
}

#[tokio::test]
async fn a_mistyped_status_of_a_missing_workload_is_not_found() {
    let server = TestServer::start().await;
    let web = json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "web"},
        "status": {"replicas": "x"},
    });
    let path = format!("{DEPLOYMENTS}/web/status?fieldManager=a");
    let media = "application/apply-patch+yaml";
    server
        .http(Method::PATCH, &path, media, web.to_string())
        .await
        .assert_code(404);

    server.stop().await;
}

async fn allow_disruptions(server: &TestServer, count: i64) {
    let status = json!({"status": {"observedGeneration": 1, "disruptionsAllowed": count}});
    patch(server, &format!("{BUDGETS}/b/status"), &status)
        .await
        .assert_code(200);
}

#[tokio::test]
async fn a_budget_delays_evictions() {
    let server = TestServer::start().await;
    let container = json!({"name": "c", "image": "i"});
    let pod = json!({"metadata": {"name": "p", "labels": {"app": "a"}}, "spec": {"containers": [container]}});
    assert_eq!(server.post(PODS, &pod).await.code, 201);

    let binding = json!({"metadata": {"name": "p"}, "target": {"kind": "Node", "name": "n1"}});
    assert_eq!(
        server.post(&format!("{PODS}/p/binding"), &binding).await.code,
        201
    );

    let bound = server.get(&format!("{PODS}/p")).await.body;
    assert_eq!(bound["spec"]["nodeName"], "n1");
    assert_eq!(bound["metadata"]["generation"], 1);

    let running =
        json!({"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}});
    assert_eq!(
        patch(&server, &format!("{PODS}/p/status"), &running).await.code,
        200
    );

    let spec = json!({"minAvailable": 1, "selector": {"matchLabels": {"app": "a"}}});
    let budget = json!({"metadata": {"name": "b"}, "spec": spec});
    assert_eq!(server.post(BUDGETS, &budget).await.code, 201);

    let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "p"}});
    let evict = format!("{PODS}/p/eviction");
    allow_disruptions(&server, 0).await;
    let refused = server.post(&evict, &eviction).await.assert_code(429);
    assert_eq!(refused["details"]["causes"][0]["reason"], "DisruptionBudget");
    assert_eq!(server.get(&format!("{PODS}/p")).await.code, 200);

    allow_disruptions(&server, 1).await;

    // Its node has started the pod, and stops it now.
    let started = json!({"status": {"startTime": "2026-01-01T00:00:00Z"}});
    assert_eq!(
        patch(&server, &format!("{PODS}/p/status"), &started).await.code,
        200
    );
    assert_eq!(server.post(&evict, &eviction).await.code, 201);

    let evicted = server.get(&format!("{PODS}/p")).await.body;
    assert!(evicted["metadata"]["deletionTimestamp"].is_string(), "{evicted}");

    let conditions = evicted["status"]["conditions"].as_array().unwrap();
    let reason = conditions
        .iter()
        .find(|condition| condition["type"] == "DisruptionTarget");
    assert_eq!(reason.unwrap()["reason"], "EvictionByEvictionAPI");

    let budget = server.get(&format!("{BUDGETS}/b")).await.body;
    assert_eq!(budget["status"]["disruptionsAllowed"], 0);
    assert!(budget["status"]["disruptedPods"]["p"].is_string(), "{budget}");

    server.stop().await;
}
