//! Watches over HTTP.

use http::Method;
use serde_json::{Value, json};

use crate::harness::{EventType, NamedEvent, Reply, TestServer};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";

fn map(name: &str, labels: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "labels": labels}})
}

async fn set_labels(server: &TestServer, name: &str, labels: &Value) {
    let patch = json!({"metadata": {"labels": labels}}).to_string();
    let path = format!("{MAPS}/{name}");
    server
        .http(Method::PATCH, &path, "application/merge-patch+json", patch)
        .await
        .assert_code(200);
}

async fn create_secret(server: &TestServer, name: &str) -> u16 {
    server
        .post(SECRETS, &json!({"metadata": {"name": name}}))
        .await
        .code
}

async fn next_page(server: &TestServer, list: &Value) -> Reply {
    let token = list["metadata"]["continue"].as_str().unwrap();
    server.get(&format!("{SECRETS}?continue={token}")).await
}

#[tokio::test]
async fn continue_tokens_expire_while_watches_still_resume() {
    let server = TestServer::start().await;

    assert_eq!(create_secret(&server, "a").await, 201);
    assert_eq!(create_secret(&server, "b").await, 201);

    let first = server.get(&format!("{SECRETS}?limit=1")).await.body;
    assert_eq!(create_secret(&server, "c").await, 201);

    let mut minutes = 0;
    let expired = loop {
        let page = next_page(&server, &first).await;
        if page.code != 200 {
            break page.body;
        }
        assert!(minutes < 10, "the token does not expire");

        tokio::time::pause();
        tokio::time::advance(std::time::Duration::from_secs(61)).await;
        tokio::time::resume();
        minutes += 1;
    };
    assert!(minutes >= 5, "the token expired after {minutes} minutes");
    assert_eq!(expired["code"], 410);
    assert_eq!(expired["reason"], "Expired");

    let rest = next_page(&server, &expired).await.body;
    let names = rest["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|item| &item["metadata"]["name"]);
    assert_eq!(names.collect::<Vec<_>>(), ["b", "c"]);

    let revision = first["metadata"]["resourceVersion"].as_str().unwrap();
    let exact = format!("{SECRETS}?resourceVersion={revision}&resourceVersionMatch=Exact");
    assert_eq!(server.get(&exact).await.code, 410);

    let mut watch = server
        .watch(&format!("{SECRETS}?watch=1&resourceVersion={revision}"))
        .await;
    assert_eq!(watch.next_named().await.name, "c");

    server.stop().await;
}

#[tokio::test]
async fn a_watch_begins_with_the_existing_objects() {
    let server = TestServer::start().await;
    server.post(MAPS, &map("a", &json!({}))).await;
    for revision in ["", "&resourceVersion=0"] {
        let mut watch = server.watch(&format!("{MAPS}?watch=1{revision}")).await;
        assert_eq!(watch.next_named().await, NamedEvent::new(EventType::Added, "a"));

        server.post(MAPS, &map("b", &json!({}))).await;
        assert_eq!(watch.next_named().await, NamedEvent::new(EventType::Added, "b"));

        set_labels(&server, "b", &json!({"x": "y"})).await;
        assert_eq!(
            watch.next_named().await,
            NamedEvent::new(EventType::Modified, "b")
        );

        // An object in another namespace.
        server
            .post("/api/v1/namespaces/kube-system/configmaps", &map("c", &json!({})))
            .await;
        server.delete(&format!("{MAPS}/b")).await;
        assert_eq!(watch.next_named().await, NamedEvent::new(EventType::Deleted, "b"));
        server.delete("/api/v1/namespaces/kube-system/configmaps/c").await;
    }

    server.stop().await;
}

#[tokio::test]
async fn a_watch_from_a_revision_sends_each_change_once() {
    let server = TestServer::start().await;
    let list = server.get(MAPS).await.body;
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

        let revision = revision_of(&event["object"]);
        assert!(revision > last);
        last = revision;
    }

    let mut rest = server
        .watch(&format!("{MAPS}?watch=true&resourceVersion={last}"))
        .await;
    server.delete(&format!("{MAPS}/m3")).await;
    let event = rest.next().await.unwrap();
    assert_eq!(event["type"], "DELETED");

    let revision = revision_of(&event["object"]);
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
    assert_eq!(watch.next_named().await, NamedEvent::new(EventType::Added, "a"));

    set_labels(&server, "b", &json!({"app": "x"})).await;
    assert_eq!(watch.next_named().await, NamedEvent::new(EventType::Added, "b"));

    set_labels(&server, "a", &json!({"app": "z"})).await;
    let deletion = watch.next().await.unwrap();
    assert_eq!(deletion["type"], "DELETED");
    assert_eq!(deletion["object"]["metadata"]["labels"]["app"], "x");

    set_labels(&server, "a", &json!({"app": "w"})).await;
    server.delete(&format!("{MAPS}/a")).await;
    server.delete(&format!("{MAPS}/b")).await;
    assert_eq!(watch.next_named().await, NamedEvent::new(EventType::Deleted, "b"));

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
    assert_eq!(watch.next_named().await, NamedEvent::new(EventType::Added, "a"));

    let bookmark = watch.next().await.unwrap();
    assert_eq!(bookmark["type"], "BOOKMARK");
    assert_eq!(
        bookmark["object"]["metadata"]["annotations"]["k8s.io/initial-events-end"],
        "true"
    );
    assert_eq!(bookmark["object"]["kind"], "ConfigMap");

    // Changes of other objects advance the bookmark.
    let created = server
        .post("/api/v1/namespaces", &json!({"metadata": {"name": "x"}}))
        .await
        .body;
    let bookmark = watch.next().await.unwrap();
    assert_eq!(bookmark["type"], "BOOKMARK");
    assert!(revision_of(&bookmark["object"]) >= revision_of(&created));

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
    let a = server.post(MAPS, &map("a", &json!({}))).await.body;
    let b = server.post(MAPS, &map("b", &json!({}))).await.body;
    let dir = server.stop().await;
    let server = TestServer::start_with(dir, Vec::new()).await;
    let mut expired = server.watch(&watch_path_from(&a)).await;

    let event = expired.next().await.unwrap();
    assert_eq!(event["type"], "ERROR");
    assert_eq!(event["object"]["code"], 410);
    assert_eq!(event["object"]["reason"], "Expired");

    let mut resumed = server.watch(&watch_path_from(&b)).await;
    server.post(MAPS, &map("c", &json!({}))).await;
    assert_eq!(resumed.next_named().await, NamedEvent::new(EventType::Added, "c"));

    // A revision from another server is expired too.
    let mut foreign = server
        .watch(&format!("{MAPS}?watch=1&resourceVersion=999999999999"))
        .await;
    assert_eq!(foreign.next().await.unwrap()["object"]["code"], 410);

    server.stop().await;
}

async fn create_large_map(server: &TestServer, name: &str) {
    let map = json!({"metadata": {"name": name}, "data": {"text": "x".repeat(300_000)}});
    assert_eq!(server.post(MAPS, &map).await.code, 201);
}

/// Whether a watch can resume from the revision two minutes later.
async fn resumes_later(server: &TestServer, revision: &str) -> bool {
    for _ in 0..20 {
        tokio::time::pause();
        tokio::time::advance(std::time::Duration::from_secs(6)).await;
        tokio::time::resume();
        server.get("/livez").await;
    }

    let mut watch = server
        .watch(&format!("{MAPS}?watch=1&resourceVersion={revision}"))
        .await;

    // Only a watch that has expired begins with an error.
    watch.next().await.unwrap()["type"] != "ERROR"
}

#[tokio::test]
async fn the_history_of_a_busy_kind_is_freed_unless_a_list_needs_it() {
    let server = TestServer::start().await;

    create_large_map(&server, "a").await;
    create_large_map(&server, "b").await;
    let first = server.get(&format!("{MAPS}?limit=2")).await.body;
    let revision = first["metadata"]["resourceVersion"].as_str().unwrap();
    create_large_map(&server, "c").await;
    create_large_map(&server, "d").await;
    assert!(resumes_later(&server, revision).await);

    let token = first["metadata"]["continue"].as_str().unwrap();
    assert_eq!(server.get(&format!("{MAPS}?continue={token}")).await.code, 200);
    assert!(!resumes_later(&server, revision).await);
}
