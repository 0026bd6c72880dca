//! Garbage collection as clients see it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use http::Method;
use serde_json::{Value, json};
use svcnet_api::{Admission, ApiError, Kind, Operation, Request, Reservation};
use svcnet_poll::future::wait_until;

use crate::harness::{RawReply, Reply, TestServer};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

fn owner(name: &str, uid: &Value, blocks: bool) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "name": name, "uid": uid, "blockOwnerDeletion": blocks})
}

/// Creates a ConfigMap with owners, and returns its uid.
async fn create_config_map(server: &TestServer, name: &str, owners: &[Value], finalizers: &[&str]) -> Value {
    let metadata = json!({"name": name, "ownerReferences": owners, "finalizers": finalizers});
    let created = server
        .post(MAPS, &json!({"metadata": metadata}))
        .await
        .assert_code(201);
    created["metadata"]["uid"].clone()
}

async fn get(server: &TestServer, name: &str) -> Option<Value> {
    let reply = server.get(&format!("{MAPS}/{name}")).await;
    if reply.code == 200 { Some(reply.body) } else { None }
}

async fn delete(server: &TestServer, name: &str, policy: &str) -> Reply {
    let options = json!({"propagationPolicy": policy}).to_string();
    server
        .http(
            Method::DELETE,
            &format!("{MAPS}/{name}"),
            "application/json",
            options,
        )
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_are_deleted_after_their_last_owner() {
    let server = TestServer::start().await;
    let a = create_config_map(&server, "a", &[], &[]).await;
    let b = create_config_map(&server, "b", &[], &[]).await;

    create_config_map(&server, "of-a", &[owner("a", &a, false)], &[]).await;
    let of_a = get(&server, "of-a").await.unwrap()["metadata"]["uid"].clone();
    create_config_map(&server, "of-of-a", &[owner("of-a", &of_a, false)], &[]).await;
    create_config_map(
        &server,
        "of-both",
        &[owner("a", &a, false), owner("b", &b, false)],
        &[],
    )
    .await;

    let foreign = json!({"apiVersion": "example.com/v1", "kind": "Widget", "name": "d", "uid": "d"});
    create_config_map(&server, "of-a-kind-elsewhere", &[foreign], &[]).await;

    // The owner of that name has another uid.
    create_config_map(
        &server,
        "of-a-former-b",
        &[owner("b", &json!("former"), false)],
        &[],
    )
    .await;
    wait_until("an owner that is not there", async || {
        get(&server, "of-a-former-b").await.is_none()
    })
    .await;

    server.kubectl(&["delete", "configmap", "a"]).await;
    wait_until("the dependent goes", async || {
        get(&server, "of-a").await.is_none()
    })
    .await;
    wait_until("and what belongs to it", async || {
        get(&server, "of-of-a").await.is_none()
    })
    .await;
    wait_until("the reference goes", async || {
        let owners = get(&server, "of-both").await.unwrap()["metadata"]["ownerReferences"].clone();
        owners.as_array().unwrap().len() == 1 && owners[0]["name"] == "b"
    })
    .await;
    assert!(get(&server, "of-a-kind-elsewhere").await.is_some());

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dependents_can_be_orphaned() {
    let server = TestServer::start().await;
    let a = create_config_map(&server, "a", &[], &[]).await;
    create_config_map(&server, "of-a", &[owner("a", &a, true)], &[]).await;
    server
        .kubectl(&["delete", "configmap", "a", "--cascade=orphan"])
        .await;
    assert!(get(&server, "a").await.is_none());

    let orphan = get(&server, "of-a").await.unwrap();
    assert_eq!(orphan["metadata"].get("ownerReferences"), None, "{orphan}");
    assert_eq!(orphan["metadata"].get("deletionTimestamp"), None, "{orphan}");

    server.stop().await;
}

async fn is_terminating(server: &TestServer, name: &str) -> bool {
    let object = get(server, name).await.unwrap();
    object["metadata"]["deletionTimestamp"].is_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_owner_waits_for_dependents_that_block_it() {
    let server = TestServer::start().await;
    let a = create_config_map(&server, "a", &[], &[]).await;
    create_config_map(&server, "blocks", &[owner("a", &a, true)], &["example.com/hold"]).await;
    create_config_map(
        &server,
        "does-not",
        &[owner("a", &a, false)],
        &["example.com/hold"],
    )
    .await;

    let deleted = delete(&server, "a", "Foreground").await.assert_code(200);
    assert_eq!(deleted["metadata"]["finalizers"], json!(["foregroundDeletion"]));

    wait_until("the dependents go", async || {
        is_terminating(&server, "blocks").await && is_terminating(&server, "does-not").await
    })
    .await;
    assert!(is_terminating(&server, "a").await, "the owner waits");

    let patch = json!({"metadata": {"finalizers": null}}).to_string();
    let path = format!("{MAPS}/blocks");
    server
        .http(Method::PATCH, &path, "application/merge-patch+json", patch)
        .await
        .assert_code(200);

    wait_until("the owner goes", async || get(&server, "a").await.is_none()).await;
    assert!(get(&server, "does-not").await.is_some(), "which blocks nothing");

    // Without dependents, nothing delays the deletion.
    create_config_map(&server, "alone", &[], &[]).await;
    server
        .kubectl(&["delete", "configmap", "alone", "--cascade=foreground"])
        .await;

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cycle_of_owners_is_deleted_in_the_foreground() {
    let server = TestServer::start().await;
    for size in 1..=3 {
        let names: Vec<String> = (0..size).map(|index| format!("ring{size}-{index}")).collect();
        let mut owners = Vec::new();
        for name in &names {
            let uid = create_config_map(&server, name, &[], &[]).await;
            owners.push(owner(name, &uid, true));
        }

        for (index, name) in names.iter().enumerate() {
            let patch = json!({"metadata": {"ownerReferences": [owners[(index + 1) % size]]}}).to_string();
            let path = format!("{MAPS}/{name}");
            let merge = "application/merge-patch+json";
            assert_eq!(server.http(Method::PATCH, &path, merge, patch).await.code, 200);
        }

        // A dependent outside the cycle still blocks its owner.
        let outside = format!("outside{size}");
        create_config_map(&server, &outside, &owners[..1], &["example.com/hold"]).await;

        assert_eq!(delete(&server, &names[0], "Foreground").await.code, 200);

        wait_until("the dependent outside the cycle is deleted", async || {
            get(&server, &outside).await.unwrap()["metadata"]["deletionTimestamp"].is_string()
        })
        .await;
        assert!(get(&server, &names[0]).await.is_some());

        let path = format!("{MAPS}/{outside}");
        let release = r#"{"metadata": {"finalizers": null}}"#;
        server
            .http(Method::PATCH, &path, "application/merge-patch+json", release)
            .await;

        for name in &names {
            wait_until(name, async || get(&server, name).await.is_none()).await;
        }
    }

    server.stop().await;
}

/// Refuses the first deletions of the object `of-a`.
#[derive(Default)]
struct FailingDeletions {
    attempts: AtomicUsize,
}

impl Admission for FailingDeletions {
    fn admit(
        &self,
        request: &Request<'_>,
        _: Option<&mut Value>,
    ) -> Result<Option<Box<dyn Reservation>>, ApiError> {
        let is_counted = request.operation == Operation::Delete && request.name == "of-a";
        if is_counted && self.attempts.fetch_add(1, Ordering::Relaxed) < 3 {
            return Err(ApiError::internal("a transient failure"));
        }
        Ok(None)
    }

    fn restore(&self, _: &'static Kind, _: &Value) {}
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_deletion_is_retried() {
    let failing = Arc::new(FailingDeletions::default());
    let server = TestServer::start_with(Arc::new(tempfile::tempdir().unwrap()), vec![failing.clone()]).await;
    let a = create_config_map(&server, "a", &[], &[]).await;
    create_config_map(&server, "of-a", &[owner("a", &a, false)], &[]).await;

    assert_eq!(delete(&server, "a", "Background").await.code, 200);

    wait_until("the dependent is deleted", async || {
        get(&server, "of-a").await.is_none()
    })
    .await;
    assert_eq!(failing.attempts.load(Ordering::Relaxed), 4);

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn garbage_collection_resumes_after_a_restart() {
    let server = TestServer::start().await;
    let a = create_config_map(&server, "a", &[], &["example.com/hold"]).await;
    create_config_map(&server, "of-a", &[owner("a", &a, true)], &["example.com/hold"]).await;
    delete(&server, "a", "Foreground").await;
    let dir = server.stop().await;

    let server = TestServer::start_with(dir, Vec::new()).await;
    wait_until("the dependent goes", async || {
        get(&server, "of-a").await.unwrap()["metadata"]["deletionTimestamp"].is_string()
    })
    .await;

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_policies_are_refused() {
    let server = TestServer::start().await;
    create_config_map(&server, "a", &[], &[]).await;
    let refused = delete(&server, "a", "Sideways").await.assert_code(422);
    assert_eq!(
        refused["message"],
        "DeleteOptions.meta.k8s.io \"\" is invalid: propagationPolicy: Unsupported value: \"Sideways\": \
         supported values: \"Foreground\", \"Background\", \"Orphan\", \"nil\""
    );
    assert!(get(&server, "a").await.is_some());

    server.stop().await;
}

fn node_reference(uid: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Node", "name": "n", "uid": uid})
}

fn map_with_duplicate_owner(name: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {
            "name": name,
            "ownerReferences": [node_reference("u1"), node_reference("u2"), node_reference("u1")],
        },
    })
}

#[track_caller]
fn assert_owners_deduplicated(reply: &RawReply, stage: &str) {
    let object = reply.json();
    assert_eq!(object["metadata"]["ownerReferences"].as_array().unwrap().len(), 2);

    let warning = format!(
        "299 - \".metadata.ownerReferences contains duplicate entries{stage}; API server dedups owner \
         references in 1.20+, and may reject such requests as early as 1.24; please fix your requests; \
         duplicate UID(s) observed: u1\""
    );
    assert_eq!(reply.warnings(), [warning.as_str()]);
}

#[tokio::test(flavor = "multi_thread")]
async fn duplicate_owners_cause_a_warning() {
    let server = TestServer::start().await;
    let as_json = [("content-type", "application/json")];
    let as_patch = [("content-type", "application/merge-patch+json")];
    let object = map_with_duplicate_owner("a").to_string();

    // The missing owners would delete the object at once, so only the responses are checked.
    let path = format!("{MAPS}?dryRun=All");
    let created = server
        .http_raw(Method::POST, &path, &as_json, object.clone())
        .await;
    assert_eq!(created.code, 201);
    assert_owners_deduplicated(&created, "");

    let without_owners = json!({"metadata": {"name": "a"}});
    assert_eq!(server.post(MAPS, &without_owners).await.code, 201);

    let path = format!("{MAPS}/a?dryRun=All");
    let updated = server
        .http_raw(Method::PUT, &path, &as_json, object.clone())
        .await;
    assert_eq!(updated.code, 200);
    assert_owners_deduplicated(&updated, "");

    let patched = server.http_raw(Method::PATCH, &path, &as_patch, object).await;
    assert_eq!(patched.code, 200);
    assert_owners_deduplicated(&patched, " after mutating admission happens");

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_later_deletion_ends_a_foreground_deletion_that_is_stuck() {
    let server = TestServer::start().await;
    for (name, policy) in [("a", "Background"), ("b", "Orphan")] {
        let uid = create_config_map(&server, name, &[], &[]).await;
        let dependent = format!("of-{name}");
        create_config_map(
            &server,
            &dependent,
            &[owner(name, &uid, true)],
            &["example.com/hold"],
        )
        .await;
        delete(&server, name, "Foreground").await;

        server.delete(&format!("{MAPS}/{name}")).await;
        assert!(is_terminating(&server, name).await);

        delete(&server, name, policy).await;
        wait_until(policy, async || get(&server, name).await.is_none()).await;
    }

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_orphan_finalizer_protects_dependents_from_every_policy() {
    let server = TestServer::start().await;
    for (name, policy) in [("a", "Background"), ("b", "Foreground")] {
        let uid = create_config_map(&server, name, &[], &["orphan"]).await;
        let dependent = format!("of-{name}");
        create_config_map(&server, &dependent, &[owner(name, &uid, true)], &[]).await;

        delete(&server, name, policy).await;
        wait_until(policy, async || get(&server, name).await.is_none()).await;
        let orphan = get(&server, &dependent).await.unwrap();
        assert_eq!(orphan["metadata"].get("ownerReferences"), None, "{orphan}");
    }

    server.stop().await;
}
