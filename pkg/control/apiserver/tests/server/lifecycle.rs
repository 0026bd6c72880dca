//! The lifecycle of workloads, as Kubernetes' Conformance tests exercise it: each kind has the same
//! verbs, and a status subresource.

use http::Method;
use serde_json::{Value, json};

use crate::harness::{EventType, TestServer};

const MERGE: &str = "application/merge-patch+json";
const STRATEGIC: &str = "application/strategic-merge-patch+json";
const TIME: &str = "2026-01-01T00:00:00Z";

struct Kind {
    group: &'static str,
    plural: &'static str,
    spec: Value,
    /// What a client writes to the status.
    status: Value,
}

fn pod_template(policy: &str) -> Value {
    let spec = json!({"restartPolicy": policy, "containers": [{"name": "c", "image": "i"}]});
    json!({"metadata": {"labels": {"app": "a"}}, "spec": spec})
}

fn kind(group: &'static str, plural: &'static str, spec: &Value, status: &Value) -> Kind {
    Kind {
        group,
        plural,
        spec: spec.clone(),
        status: status.clone(),
    }
}

fn kinds() -> Vec<Kind> {
    let selector_spec =
        json!({"selector": {"matchLabels": {"app": "a"}}, "template": pod_template("Always")});
    let job = json!({"template": pod_template("Never")});
    let condition = json!({"conditions": [{"type": "StatusPatched", "status": "True"}]});
    vec![
        kind("apis/apps/v1", "deployments", &selector_spec, &condition),
        kind("apis/apps/v1", "replicasets", &selector_spec, &condition),
        kind("apis/apps/v1", "statefulsets", &selector_spec, &condition),
        kind("apis/apps/v1", "daemonsets", &selector_spec, &condition),
        kind(
            "api/v1",
            "replicationcontrollers",
            &json!({"template": pod_template("Always")}),
            &condition,
        ),
        kind("apis/batch/v1", "jobs", &job, &condition),
        kind(
            "apis/batch/v1",
            "cronjobs",
            &json!({"schedule": "* */1 * * ?", "jobTemplate": {"spec": job}}),
            &json!({"lastScheduleTime": TIME}),
        ),
        kind(
            "apis/policy/v1",
            "poddisruptionbudgets",
            &json!({"minAvailable": "1%", "selector": {"matchLabels": {"app": "a"}}}),
            &json!({"disruptedPods": {"p": TIME}}),
        ),
    ]
}

#[tokio::test]
async fn each_workload_is_created_changed_and_deleted() {
    let server = TestServer::start().await;
    for kind in kinds() {
        check_lifecycle(&server, &kind).await;
    }

    server.stop().await;
}

/// The path with a selector for the test's object of a kind.
fn selected(plural: &str, path: &str) -> String {
    format!("{path}?labelSelector=e2e%3D{plural}")
}

async fn check_lifecycle(server: &TestServer, kind: &Kind) {
    let Kind { group, plural, .. } = kind;
    let cluster_path = format!("/{group}/{plural}");
    let namespace_path = format!("/{group}/namespaces/default/{plural}");

    let list = server.get(&selected(plural, &cluster_path)).await.body;
    let revision = list["metadata"]["resourceVersion"].as_str().unwrap();
    let mut watch = server
        .watch(&format!(
            "{}&watch=1&resourceVersion={revision}",
            selected(plural, &namespace_path)
        ))
        .await;

    let object = json!({"metadata": {"name": "a", "labels": {"e2e": plural}}, "spec": kind.spec});
    let created = server.post(&namespace_path, &object).await;
    assert_eq!(created.code, 201, "{plural}: {created}");

    let object_path = format!("{namespace_path}/a");
    let labels = json!({"metadata": {"labels": {"test": "patched"}}});
    let patched = server
        .http(Method::PATCH, &object_path, STRATEGIC, labels.to_string())
        .await
        .assert_code(200);
    assert_eq!(patched["metadata"]["labels"]["test"], "patched");

    write_status(server, kind, &object_path, &created.body).await;
    let found = server.get(&selected(plural, &cluster_path)).await.body;
    assert_eq!(found["items"].as_array().unwrap().len(), 1, "{plural}");

    let options = json!({"propagationPolicy": "Background"}).to_string();
    let code = server
        .http(
            Method::DELETE,
            &selected(plural, &namespace_path),
            "application/json",
            options,
        )
        .await
        .code;
    assert_eq!(code, 200, "{plural}");

    let remaining = server.get(&selected(plural, &cluster_path)).await.body;
    assert_eq!(remaining["items"], json!([]), "{plural}");

    let mut event_types = Vec::new();
    for _ in 0..5 {
        event_types.push(watch.next_named().await.event_type);
    }

    assert_eq!(
        event_types,
        [
            EventType::Added,
            EventType::Modified,
            EventType::Modified,
            EventType::Modified,
            EventType::Deleted
        ],
        "{plural}"
    );
}

/// Whether the object has the status that the test writes for its kind.
fn has_written_status(kind: &Kind, object: &Value) -> bool {
    let (field, written) = kind.status.as_object().unwrap().iter().next().unwrap();
    match written {
        Value::Array(items) => object["status"][field][0]["type"] == items[0]["type"],
        written => object["status"][field] == *written,
    }
}

/// A write of the status changes the status, and annotations.
async fn write_status(server: &TestServer, kind: &Kind, object_path: &str, created: &Value) {
    let plural = kind.plural;
    let status = format!("{object_path}/status");
    let mut patch =
        json!({"metadata": {"annotations": {"by": "patch"}}, "spec": {"x": 1}, "status": kind.status});
    patch["metadata"]["labels"]["test"] = json!("by-status");

    let patched = server
        .http(Method::PATCH, &status, MERGE, patch.to_string())
        .await;
    assert_eq!(patched.code, 200, "{plural}: {patched}");

    let read = server.get(&status).await.body;

    assert!(has_written_status(kind, &read), "{plural}: {read}");
    assert_eq!(read["metadata"]["annotations"]["by"], "patch", "{plural}");
    assert_eq!(read["metadata"]["uid"], created["metadata"]["uid"]);
    assert_eq!(read["spec"], patched.body["spec"]);

    let label = if plural == "deployments" {
        "patched"
    } else {
        "by-status"
    };
    assert_eq!(read["metadata"]["labels"]["test"], label, "{plural}");

    // A write of the object does not change the status.
    let mut update = read;
    update["metadata"]["annotations"]["by"] = json!("update");
    update["status"] = json!({});
    let updated = server.put(object_path, &update).await;
    assert_eq!(updated.code, 200, "{plural}: {updated}");
    assert!(has_written_status(kind, &updated.body), "{plural}: {updated}");
}
