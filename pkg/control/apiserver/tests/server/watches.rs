//! Watches over HTTP.

use http::Method;
use serde_json::{Value, json};

use crate::harness::TestServer;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

fn map(name: &str, labels: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "labels": labels}})
}

async fn set_labels(server: &TestServer, name: &str, labels: &Value) {
    let patch = json!({"metadata": {"labels": labels}}).to_string();
    let path = format!("{MAPS}/{name}");
    let (code, _) = server
        .http(Method::PATCH, &path, "application/merge-patch+json", patch)
        .await;
    assert_eq!(code, 200);
}

fn expected_event(event_type: &str, name: &str) -> (String, String) {
    (event_type.to_string(), name.to_string())
}

#[tokio::test]
async fn continue_tokens_expire_while_watches_still_resume() {
    const SECRETS: &str = "/api/v1/namespaces/default/secrets";
    let server = TestServer::start().await;
    let create = async |name: &str| server.post(SECRETS, &json!({"metadata": {"name": name}})).await.0;
    let next_page = async |list: &serde_json::Value| {
        let token = list["metadata"]["continue"].as_str().unwrap();
        server.get(&format!("{SECRETS}?continue={token}")).await
    };

    assert_eq!([create("a").await, create("b").await], [201; 2]);
    let (_, first) = server.get(&format!("{SECRETS}?limit=1")).await;
    assert_eq!(create("c").await, 201);

    let mut minutes = 0;
    let expired = loop {
        let (code, page) = next_page(&first).await;
        if code != 200 {
            break page;
        }
        assert!(minutes < 10, "the token does not expire");
        tokio::time::pause();
        tokio::time::advance(std::time::Duration::from_secs(61)).await;
        tokio::time::resume();
        minutes += 1;
    };
    assert!(minutes >= 5, "the token expired after {minutes} minutes");
    assert_eq!(
        (&expired["code"], &expired["reason"]),
        (&json!(410), &json!("Expired"))
    );

    let (_, rest) = next_page(&expired).await;
    let names = rest["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|item| &item["metadata"]["name"]);
    assert_eq!(names.collect::<Vec<_>>(), ["b", "c"]);

    let revision = first["metadata"]["resourceVersion"].as_str().unwrap();
    let exact = format!("{SECRETS}?resourceVersion={revision}&resourceVersionMatch=Exact");
    assert_eq!(server.get(&exact).await.0, 410);

    let mut watch = server
        .watch(&format!("{SECRETS}?watch=1&resourceVersion={revision}"))
        .await;
    assert_eq!(watch.next_named().await.1, "c");

    server.stop().await;
}

#[tokio::test]
async fn a_watch_begins_with_the_existing_objects() {
    let server = TestServer::start().await;
    server.post(MAPS, &map("a", &json!({}))).await;
    for revision in ["", "&resourceVersion=0"] {
        let mut watch = server.watch(&format!("{MAPS}?watch=1{revision}")).await;
        assert_eq!(watch.next_named().await, expected_event("ADDED", "a"));
        server.post(MAPS, &map("b", &json!({}))).await;
        assert_eq!(watch.next_named().await, expected_event("ADDED", "b"));

        set_labels(&server, "b", &json!({"x": "y"})).await;
        assert_eq!(watch.next_named().await, expected_event("MODIFIED", "b"));

        // An object in another namespace.
        server
            .post("/api/v1/namespaces/kube-system/configmaps", &map("c", &json!({})))
            .await;
        server.delete(&format!("{MAPS}/b")).await;
        assert_eq!(watch.next_named().await, expected_event("DELETED", "b"));
        server.delete("/api/v1/namespaces/kube-system/configmaps/c").await;
    }
    server.stop().await;
}

#[tokio::test]
async fn a_watch_from_a_revision_sends_each_change_once() {
    let server = TestServer::start().await;
    let (_, list) = server.get(MAPS).await;
    let revision = list["metadata"]["resourceVersion"].as_str().unwrap();
    for i in 0..20 {
        server.post(MAPS, &map(&format!("m{i}"), &json!({}))).await;
    }

    let mut watch = server
        .watch(&format!("{MAPS}?watch=true&resourceVersion={revision}"))
        .await;
    let mut last = 0;
    for i in 0..20 {
        let event = watch.next().await.unwrap();
        assert_eq!(event["object"]["metadata"]["name"], format!("m{i}"));
        let revision = event["object"]["metadata"]["resourceVersion"]
            .as_str()
            .unwrap()
            .parse()
            .unwrap();
        assert!(revision > last);
        last = revision;
    }

    let mut rest = server
        .watch(&format!("{MAPS}?watch=true&resourceVersion={last}"))
        .await;
    server.delete(&format!("{MAPS}/m3")).await;
    let event = rest.next().await.unwrap();
    assert_eq!(event["type"], "DELETED");

    let revision: u64 = event["object"]["metadata"]["resourceVersion"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap();
    assert!(revision > last, "a deletion has a revision of its own");

    server.stop().await;
}

#[tokio::test]
async fn objects_that_leave_the_selection_are_deleted_for_the_watcher() {
    let server = TestServer::start().await;
    server.post(MAPS, &map("a", &json!({"app": "x"}))).await;
    server.post(MAPS, &map("b", &json!({"app": "y"}))).await;
    let mut watch = server
        .watch(&format!("{MAPS}?watch=1&labelSelector=app%3Dx"))
        .await;
    assert_eq!(watch.next_named().await, expected_event("ADDED", "a"));

    set_labels(&server, "b", &json!({"app": "x"})).await;
    assert_eq!(watch.next_named().await, expected_event("ADDED", "b"));
    set_labels(&server, "a", &json!({"app": "z"})).await;
    let deletion = watch.next().await.unwrap();
    assert_eq!(
        (
            deletion["type"].as_str().unwrap(),
            &deletion["object"]["metadata"]["labels"]["app"]
        ),
        ("DELETED", &json!("x"))
    );

    set_labels(&server, "a", &json!({"app": "w"})).await;
    server.delete(&format!("{MAPS}/a")).await;
    server.delete(&format!("{MAPS}/b")).await;
    assert_eq!(watch.next_named().await, expected_event("DELETED", "b"));
    server.stop().await;
}

fn revision_of(object: &Value) -> u64 {
    object["metadata"]["resourceVersion"]
        .as_str()
        .unwrap()
        .parse::<u64>()
        .unwrap()
}

#[tokio::test]
async fn bookmarks_have_the_current_revision() {
    let server = TestServer::start().await;
    server.post(MAPS, &map("a", &json!({}))).await;
    let path = format!(
        "{MAPS}?watch=1&allowWatchBookmarks=true&sendInitialEvents=true&resourceVersionMatch=NotOlderThan"
    );

    let mut watch = server.watch(&path).await;
    assert_eq!(watch.next_named().await, expected_event("ADDED", "a"));
    let bookmark = watch.next().await.unwrap();
    assert_eq!(bookmark["type"], "BOOKMARK");
    assert_eq!(
        bookmark["object"]["metadata"]["annotations"]["k8s.io/initial-events-end"],
        "true"
    );
    assert_eq!(bookmark["object"]["kind"], "ConfigMap");

    // Changes of other objects advance the bookmark.
    let (_, created) = server
        .post("/api/v1/namespaces", &json!({"metadata": {"name": "x"}}))
        .await;
    let bookmark = watch.next().await.unwrap();
    assert_eq!(
        (
            bookmark["type"].as_str().unwrap(),
            revision_of(&bookmark["object"]) >= revision_of(&created)
        ),
        ("BOOKMARK", true)
    );

    server.stop().await;
}

#[tokio::test]
async fn watches_end_at_their_timeout_and_with_the_server() {
    let server = TestServer::start().await;
    let mut short = server.watch(&format!("{MAPS}?watch=1&timeoutSeconds=1")).await;
    assert_eq!(short.next().await, None);
    let mut long = server.watch(&format!("{MAPS}?watch=1")).await;
    server.stop().await;
    assert_eq!(long.next().await, None);
}

fn watch_path_from(object: &Value) -> String {
    let revision = object["metadata"]["resourceVersion"].as_str().unwrap();
    format!("{MAPS}?watch=1&resourceVersion={revision}")
}

#[tokio::test]
async fn a_watch_resumes_after_a_restart_unless_its_revision_is_gone() {
    let server = TestServer::start().await;
    let (_, a) = server.post(MAPS, &map("a", &json!({}))).await;
    let (_, b) = server.post(MAPS, &map("b", &json!({}))).await;
    let dir = server.stop().await;
    let server = TestServer::start_with(dir, Vec::new()).await;
    let mut expired = server.watch(&watch_path_from(&a)).await;

    let event = expired.next().await.unwrap();
    assert_eq!(
        (event["type"].as_str().unwrap(), &event["object"]["code"]),
        ("ERROR", &json!(410))
    );
    assert_eq!(event["object"]["reason"], "Expired");

    let mut resumed = server.watch(&watch_path_from(&b)).await;
    server.post(MAPS, &map("c", &json!({}))).await;
    assert_eq!(resumed.next_named().await, expected_event("ADDED", "c"));

    // A revision from another server is expired too.
    let mut foreign = server
        .watch(&format!("{MAPS}?watch=1&resourceVersion=999999999999"))
        .await;
    assert_eq!(foreign.next().await.unwrap()["object"]["code"], 410);
    server.stop().await;
}

#[tokio::test]
async fn the_history_of_a_busy_kind_is_freed_unless_a_list_needs_it() {
    const MAPS: &str = "/api/v1/namespaces/default/configmaps";
    let server = TestServer::start().await;
    let create = async |name: &str| {
        let map = json!({"metadata": {"name": name}, "data": {"text": "x".repeat(300_000)}});
        assert_eq!(server.post(MAPS, &map).await.0, 201);
    };

    // Only a watch that has expired begins with an error.
    let resumes_later = async |revision: &str| {
        for _ in 0..20 {
            tokio::time::pause();
            tokio::time::advance(std::time::Duration::from_secs(6)).await;
            tokio::time::resume();
            server.get("/livez").await;
        }
        let mut watch = server
            .watch(&format!("{MAPS}?watch=1&resourceVersion={revision}"))
            .await;
        watch.next().await.unwrap()["type"] != "ERROR"
    };

    create("a").await;
    create("b").await;
    let (_, first) = server.get(&format!("{MAPS}?limit=2")).await;
    let revision = first["metadata"]["resourceVersion"].as_str().unwrap();
    create("c").await;
    create("d").await;
    assert!(resumes_later(revision).await);

    let token = first["metadata"]["continue"].as_str().unwrap();
    assert_eq!(server.get(&format!("{MAPS}?continue={token}")).await.0, 200);
    assert!(!resumes_later(revision).await);
}
