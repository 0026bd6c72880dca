//! Events, which two API groups show with different field names.

use std::time::{Duration, Instant};

use http::Method;
use k8s_openapi::api::core::v1::{ObjectReference, Service};
use kube::runtime::events::{Event, EventType, Recorder, Reporter};
use kube::{Api, Resource as _};
use serde_json::{Value, json};
use svcnet_runtime::connect;

use crate::harness::{Running, SOON};

const CORE: &str = "/api/v1/namespaces/default/events";
const NEWER: &str = "/apis/events.k8s.io/v1/namespaces/default/events";

/// As client-go's recorder (tools/events) creates it.
fn newer(name: &str) -> Value {
    json!({
        "apiVersion": "events.k8s.io/v1", "kind": "Event", "metadata": {"name": name, "namespace": "default"},
        "eventTime": "2026-12-01T10:00:00.000001Z", "reportingController": "example.com/scheduler",
        "reportingInstance": "scheduler-n1", "action": "Binding", "reason": "Scheduled", "type": "Normal",
        "regarding": {"kind": "Pod", "name": "web", "namespace": "default"}, "note": "bound to n1",
        "deprecatedSource": {}, "deprecatedFirstTimestamp": null, "deprecatedLastTimestamp": null,
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_is_the_same_in_both_groups() {
    let server = Running::start().await;
    let (code, made) = server.post(NEWER, &newer("a")).await;
    assert_eq!((code, &made["note"]), (201, &json!("bound to n1")), "{made}");
    let (_, core) = server.get(&format!("{CORE}/a")).await;
    assert_eq!(core["apiVersion"], "v1");
    assert_eq!(
        (
            &core["message"],
            &core["involvedObject"]["name"],
            &core["reportingComponent"]
        ),
        (
            &json!("bound to n1"),
            &json!("web"),
            &json!("example.com/scheduler")
        )
    );
    let mut watch = server
        .watch(&format!("{NEWER}?watch=1&fieldSelector=regarding.name%3Ddb"))
        .await;
    let older = json!({
        "metadata": {"name": "b"}, "involvedObject": {"kind": "Pod", "name": "db", "namespace": "default"},
        "message": "old", "count": 3, "source": {"component": "kubelet"},
    });
    assert_eq!(server.post(CORE, &older).await.0, 201);
    let seen = watch.next().await.unwrap();
    assert_eq!(
        (
            &seen["object"]["apiVersion"],
            &seen["object"]["note"],
            &seen["object"]["deprecatedCount"]
        ),
        (&json!("events.k8s.io/v1"), &json!("old"), &json!(3))
    );
    let (_, list) = server.get(NEWER).await;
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
    let (_, mut old) = server.get(&format!("{NEWER}/b")).await;
    let created = old["metadata"]["creationTimestamp"].as_str().unwrap();
    assert_eq!(old["eventTime"], created.replace('Z', ".000000Z"));
    old["metadata"]["labels"] = json!({"seen": "yes"});
    let (code, kept) = server.put(&format!("{NEWER}/b"), &old).await;
    assert_eq!((code, &kept["eventTime"]), (200, &old["eventTime"]), "{kept}");
    assert_eq!(server.get(&format!("{CORE}/b")).await.1["eventTime"], Value::Null);
    let (code, gone) = server.delete(&format!("{NEWER}/b")).await;
    assert_eq!((code, &gone["status"]), (200, &json!("Success")));
    assert_eq!(server.get(&format!("{CORE}/b")).await.0, 404);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_series_is_patched_in_every_form() {
    let server = Running::start().await;
    assert_eq!(server.post(NEWER, &newer("a")).await.0, 201);
    let series =
        |count: u32| json!({"series": {"count": count, "lastObservedTime": "2026-12-01T10:00:05.000000Z"}});
    let path = format!("{NEWER}/a");
    for (count, media) in [
        (2, "application/strategic-merge-patch+json"),
        (3, "application/merge-patch+json"),
    ] {
        let (code, patched) = server
            .http(Method::PATCH, &path, media, series(count).to_string())
            .await;
        assert_eq!(
            (code, &patched["series"]["count"]),
            (200, &json!(count)),
            "{patched}"
        );
    }
    let operation = json!([{"op": "replace", "path": "/note", "value": "other"}]).to_string();
    let (code, refused) = server
        .http(Method::PATCH, &path, "application/json-patch+json", operation)
        .await;
    assert_eq!(code, 422);
    assert_eq!(
        refused["message"],
        "Event \"a\" is invalid: message: Invalid value: \"other\": field is immutable"
    );
    let mut applied = newer("c");
    for old in [
        "deprecatedSource",
        "deprecatedFirstTimestamp",
        "deprecatedLastTimestamp",
    ] {
        applied.as_object_mut().unwrap().remove(old);
    }
    let apply = async |object: &Value| {
        let path = format!("{NEWER}/c?fieldManager=me");
        let text = object.to_string();
        server
            .http(Method::PATCH, &path, "application/apply-patch+yaml", text)
            .await
    };
    assert_eq!(apply(&applied).await.0, 201);
    applied["series"] = series(4)["series"].clone();
    let (code, again) = apply(&applied).await;
    assert_eq!((code, &again["series"]["count"]), (200, &json!(4)), "{again}");
    let (code, refused) = server
        .post(NEWER, &json!({"metadata": {"name": "d"}, "type": "Odd"}))
        .await;
    assert_eq!(code, 422);
    let message = refused["message"].as_str().unwrap();
    assert!(message.contains("eventTime: Required value"), "{message}");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_recorder_of_kube_rs_counts_up() {
    let server = Running::start().await;
    let client = connect::client(&server.kubeconfig).await.unwrap();
    let services: Api<Service> = Api::namespaced(client.clone(), "default");
    let about: ObjectReference = services.get("kubernetes").await.unwrap().object_ref(&());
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
        recorder.publish(&event, &about).await.unwrap();
    }
    let described = server.kubectl(&["describe", "service", "kubernetes"]).await;
    assert!(described.contains("it does not work"), "{described}");
    let (_, list) = server.get(CORE).await;
    let all = list["items"].as_array().unwrap();
    assert_eq!((all.len(), &all[0]["series"]["count"]), (1, &json!(3)), "{list}");
    server.stop().await;
}

#[tokio::test]
async fn only_the_newest_events_about_deleted_objects_stay() {
    let server = Running::start().await;
    let create = async |name: &str, service: &str| {
        let about = json!({"apiVersion": "v1", "kind": "Service", "namespace": "default", "name": service});
        let event =
            json!({"metadata": {"name": name}, "involvedObject": about, "message": "x".repeat(200_000)});
        assert_eq!(server.post(CORE, &event).await.0, 201);
    };
    let exists = async |name: &str| server.get(&format!("{CORE}/{name}")).await.0 == 200;
    create("existing", "kubernetes").await;
    for name in ["oldest", "newer", "newest"] {
        create(name, "deleted").await;
    }

    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(15)).await;
    tokio::time::resume();
    let deadline = Instant::now() + SOON;
    while exists("oldest").await {
        assert!(Instant::now() < deadline, "the oldest Event stays");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    for name in ["existing", "newer", "newest"] {
        assert!(exists(name).await, "{name}");
    }
}
