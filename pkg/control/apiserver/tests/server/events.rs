//! Events, which two API groups show with different field names.

use std::time::{Duration, Instant};

use http::Method;
use k8s_openapi::api::core::v1::{ObjectReference, Service};
use kube::runtime::events::{Event, EventType, Recorder, Reporter};
use kube::{Api, Resource as _};
use serde_json::{Value, json};
use svcnet_runtime::connect;

use crate::harness::{Reply, TIMEOUT, TestServer};

const CORE_EVENTS: &str = "/api/v1/namespaces/default/events";
const EVENTS_V1: &str = "/apis/events.k8s.io/v1/namespaces/default/events";

/// Returns an Event as client-go's recorder (tools/events) creates it.
fn v1_event(name: &str) -> Value {
    json!({
        "apiVersion": "events.k8s.io/v1",
        "kind": "Event",
        "metadata": {"name": name, "namespace": "default"},
        "eventTime": "2026-12-01T10:00:00.000001Z",
        "reportingController": "example.com/scheduler",
        "reportingInstance": "scheduler-n1",
        "action": "Binding",
        "reason": "Scheduled",
        "type": "Normal",
        "regarding": {"kind": "Pod", "name": "web", "namespace": "default"},
        "note": "bound to n1",
        "deprecatedSource": {},
        "deprecatedFirstTimestamp": null,
        "deprecatedLastTimestamp": null,
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_is_the_same_in_both_groups() {
    let server = TestServer::start().await;
    let created = server.post(EVENTS_V1, &v1_event("a")).await.assert_code(201);
    assert_eq!(created["note"], "bound to n1", "{created}");

    let core = server.get(&format!("{CORE_EVENTS}/a")).await.body;
    assert_eq!(core["apiVersion"], "v1");
    assert_eq!(core["message"], "bound to n1");
    assert_eq!(core["involvedObject"]["name"], "web");
    assert_eq!(core["reportingComponent"], "example.com/scheduler");

    let mut watch = server
        .watch(&format!("{EVENTS_V1}?watch=1&fieldSelector=regarding.name%3Ddb"))
        .await;

    let core_event = json!({
        "metadata": {"name": "b"},
        "involvedObject": {"kind": "Pod", "name": "db", "namespace": "default"},
        "message": "old",
        "count": 3,
        "source": {"component": "kubelet"},
    });
    assert_eq!(server.post(CORE_EVENTS, &core_event).await.code, 201);

    let watch_event = watch.next().await.unwrap();
    assert_eq!(watch_event["object"]["apiVersion"], "events.k8s.io/v1");
    assert_eq!(watch_event["object"]["note"], "old");
    assert_eq!(watch_event["object"]["deprecatedCount"], 3);

    let list = server.get(EVENTS_V1).await.body;
    assert_eq!(list["apiVersion"], "events.k8s.io/v1");

    let notes: Vec<&Value> = list["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|e| &e["note"])
        .collect();
    assert_eq!(notes, [&json!("bound to n1"), &json!("old")]);

    // Generated clients refuse an Event without a time. With the time that it gets here, it can be written
    // back.
    let mut old = server.get(&format!("{EVENTS_V1}/b")).await.body;
    let created = old["metadata"]["creationTimestamp"].as_str().unwrap();
    assert_eq!(old["eventTime"], created.replace('Z', ".000000Z"));

    old["metadata"]["labels"] = json!({"seen": "yes"});
    let kept = server.put(&format!("{EVENTS_V1}/b"), &old).await.assert_code(200);
    assert_eq!(kept["eventTime"], old["eventTime"], "{kept}");
    assert_eq!(
        server.get(&format!("{CORE_EVENTS}/b")).await.body["eventTime"],
        Value::Null
    );

    let deleted = server.delete(&format!("{EVENTS_V1}/b")).await.assert_code(200);
    assert_eq!(deleted["status"], "Success");
    assert_eq!(server.get(&format!("{CORE_EVENTS}/b")).await.code, 404);

    server.stop().await;
}

fn series_patch(count: u32) -> Value {
    json!({"series": {"count": count, "lastObservedTime": "2026-12-01T10:00:05.000000Z"}})
}

async fn apply(server: &TestServer, object: &Value) -> Reply {
    let path = format!("{EVENTS_V1}/c?fieldManager=me");
    let text = object.to_string();
    server
        .http(Method::PATCH, &path, "application/apply-patch+yaml", text)
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_series_is_patched_in_every_form() {
    let server = TestServer::start().await;
    assert_eq!(server.post(EVENTS_V1, &v1_event("a")).await.code, 201);

    let path = format!("{EVENTS_V1}/a");
    for (count, media) in [
        (2, "application/strategic-merge-patch+json"),
        (3, "application/merge-patch+json"),
    ] {
        let patched = server
            .http(Method::PATCH, &path, media, series_patch(count).to_string())
            .await
            .assert_code(200);
        assert_eq!(patched["series"]["count"], count, "{patched}");
    }

    let operation = json!([{"op": "replace", "path": "/note", "value": "other"}]).to_string();
    let refused = server
        .http(Method::PATCH, &path, "application/json-patch+json", operation)
        .await
        .assert_code(422);
    assert_eq!(
        refused["message"],
        "Event \"a\" is invalid: message: Invalid value: \"other\": field is immutable"
    );

    let mut applied = v1_event("c");
    for old in [
        "deprecatedSource",
        "deprecatedFirstTimestamp",
        "deprecatedLastTimestamp",
    ] {
        applied.as_object_mut().unwrap().remove(old);
    }

    assert_eq!(apply(&server, &applied).await.code, 201);

    applied["series"] = series_patch(4)["series"].clone();
    let reapplied = apply(&server, &applied).await.assert_code(200);
    assert_eq!(reapplied["series"]["count"], 4, "{reapplied}");

    let refused = server
        .post(EVENTS_V1, &json!({"metadata": {"name": "d"}, "type": "Odd"}))
        .await
        .assert_code(422);

    let message = refused["message"].as_str().unwrap();
    assert!(message.contains("eventTime: Required value"), "{message}");

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_recorder_of_kube_rs_counts_up() {
    let server = TestServer::start().await;
    let client = connect::client(&server.kubeconfig).await.unwrap();
    let services: Api<Service> = Api::namespaced(client.clone(), "default");
    let regarding: ObjectReference = services.get("kubernetes").await.unwrap().object_ref(&());

    let reporter = Reporter {
        controller: "example.com/operator".to_string(),
        instance: Some("operator-0".to_string()),
    };
    let recorder = Recorder::new(client, reporter);

    let event = Event {
        type_: EventType::Warning,
        reason: "Failed".to_string(),
        note: Some("it does not work".to_string()),
        action: "Reconcile".to_string(),
        secondary: None,
    };

    for _ in 0..3 {
        recorder.publish(&event, &regarding).await.unwrap();
    }

    let described = server.kubectl(&["describe", "service", "kubernetes"]).await;
    assert!(described.contains("it does not work"), "{described}");

    let list = server.get(CORE_EVENTS).await.body;
    let all = list["items"].as_array().unwrap();
    assert_eq!(all.len(), 1, "{list}");
    assert_eq!(all[0]["series"]["count"], 3, "{list}");

    server.stop().await;
}

async fn create_large_event(server: &TestServer, name: &str, service: &str) {
    let regarding = json!({"apiVersion": "v1", "kind": "Service", "namespace": "default", "name": service});
    let event =
        json!({"metadata": {"name": name}, "involvedObject": regarding, "message": "x".repeat(200_000)});
    assert_eq!(server.post(CORE_EVENTS, &event).await.code, 201);
}

async fn exists(server: &TestServer, name: &str) -> bool {
    server.get(&format!("{CORE_EVENTS}/{name}")).await.code == 200
}

#[tokio::test]
async fn only_the_newest_events_about_deleted_objects_stay() {
    let server = TestServer::start().await;

    create_large_event(&server, "existing", "kubernetes").await;
    for name in ["oldest", "newer", "newest"] {
        create_large_event(&server, name, "deleted").await;
    }

    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(15)).await;
    tokio::time::resume();

    let deadline = Instant::now() + TIMEOUT;
    while exists(&server, "oldest").await {
        assert!(Instant::now() < deadline, "the oldest Event stays");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    for name in ["existing", "newer", "newest"] {
        assert!(exists(&server, name).await, "{name}");
    }
}
