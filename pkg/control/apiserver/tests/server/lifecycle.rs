//! The life of a workload's object, as Kubernetes' Conformance tests go through it: each kind has the same
//! verbs, and a status that is read and written apart.

use http::Method;
use serde_json::{Value, json};

use crate::harness::Running;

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

fn kinds() -> Vec<Kind> {
    let template = |policy: &str| {
        let spec = json!({"restartPolicy": policy, "containers": [{"name": "c", "image": "i"}]});
        json!({"metadata": {"labels": {"app": "a"}}, "spec": spec})
    };
    let selecting = json!({"selector": {"matchLabels": {"app": "a"}}, "template": template("Always")});
    let job = json!({"template": template("Never")});
    let condition = json!({"conditions": [{"type": "StatusPatched", "status": "True"}]});
    let kind = |group, plural, spec: &Value, status: &Value| Kind {
        group,
        plural,
        spec: spec.clone(),
        status: status.clone(),
    };
    vec![
        kind("apis/apps/v1", "deployments", &selecting, &condition),
        kind("apis/apps/v1", "replicasets", &selecting, &condition),
        kind("apis/apps/v1", "statefulsets", &selecting, &condition),
        kind("apis/apps/v1", "daemonsets", &selecting, &condition),
        kind(
            "api/v1",
            "replicationcontrollers",
            &json!({"template": template("Always")}),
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
    let server = Running::start().await;
    for kind in kinds() {
        go_through(&server, &kind).await;
    }
    server.stop().await;
}

async fn go_through(server: &Running, kind: &Kind) {
    let Kind { group, plural, .. } = kind;
    let (all, own) = (
        format!("/{group}/{plural}"),
        format!("/{group}/namespaces/default/{plural}"),
    );
    let selected = |path: &str| format!("{path}?labelSelector=e2e%3D{plural}");
    let (_, list) = server.get(&selected(&all)).await;
    let revision = list["metadata"]["resourceVersion"].as_str().unwrap();
    let mut watch = server
        .watch(&format!("{}&watch=1&resourceVersion={revision}", selected(&own)))
        .await;

    let object = json!({"metadata": {"name": "a", "labels": {"e2e": plural}}, "spec": kind.spec});
    let (code, created) = server.post(&own, &object).await;
    assert_eq!(code, 201, "{plural}: {created}");
    let one = format!("{own}/a");
    let labels = json!({"metadata": {"labels": {"test": "patched"}}});
    let (code, patched) = server
        .http(Method::PATCH, &one, STRATEGIC, labels.to_string())
        .await;
    assert_eq!(
        (code, &patched["metadata"]["labels"]["test"]),
        (200, &json!("patched"))
    );

    write_status(server, kind, &one, &created).await;
    let (_, found) = server.get(&selected(&all)).await;
    assert_eq!(found["items"].as_array().unwrap().len(), 1, "{plural}");
    let options = json!({"propagationPolicy": "Background"}).to_string();
    let (code, _) = server
        .http(Method::DELETE, &selected(&own), "application/json", options)
        .await;
    assert_eq!(code, 200, "{plural}");
    let (_, left) = server.get(&selected(&all)).await;
    assert_eq!(left["items"], json!([]), "{plural}");
    let mut seen = Vec::new();
    for _ in 0..5 {
        seen.push(watch.next_named().await.0);
    }
    assert_eq!(
        seen,
        ["ADDED", "MODIFIED", "MODIFIED", "MODIFIED", "DELETED"],
        "{plural}"
    );
}

/// A write of the status changes the status, and annotations.
async fn write_status(server: &Running, kind: &Kind, one: &str, created: &Value) {
    let (plural, status) = (kind.plural, format!("{one}/status"));
    let mut given =
        json!({"metadata": {"annotations": {"by": "patch"}}, "spec": {"x": 1}, "status": kind.status});
    given["metadata"]["labels"]["test"] = json!("by-status");
    let (code, patched) = server
        .http(Method::PATCH, &status, MERGE, given.to_string())
        .await;
    assert_eq!(code, 200, "{plural}: {patched}");
    let (_, read) = server.get(&status).await;
    let (field, written) = kind.status.as_object().unwrap().iter().next().unwrap();
    let is_written = |object: &Value| match written {
        Value::Array(items) => object["status"][field][0]["type"] == items[0]["type"],
        written => object["status"][field] == *written,
    };
    assert!(is_written(&read), "{plural}: {read}");
    assert_eq!(read["metadata"]["annotations"]["by"], "patch", "{plural}");
    assert_eq!(read["metadata"]["uid"], created["metadata"]["uid"]);
    assert_eq!(read["spec"], patched["spec"]);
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
    let (code, updated) = server.put(one, &update).await;
    assert_eq!(code, 200, "{plural}: {updated}");
    assert!(is_written(&updated), "{plural}: {updated}");
}
