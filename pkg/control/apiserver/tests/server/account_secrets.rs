//! The Secrets of ServiceAccounts: which ones pods may use, and the upkeep of token Secrets.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use http::Method;
use serde_json::{Value, json};
use svcnet_api::wellknown::{ANNOTATION_MIRROR, ANNOTATION_NOT_FOR_KUBELETS};
use svcnet_api::{Admission, ApiError, Fields as _, Kind, Operation, Request, Reservation};
use svcnet_poll::future::{until, wait_until};

use crate::harness::{Reply, TestServer};

const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const PODS: &str = "/api/v1/namespaces/default/pods";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";

async fn create_account(server: &TestServer, name: &str, enforces: &str) {
    let account = json!({
        "metadata": {"name": name, "annotations": {"kubernetes.io/enforce-mountable-secrets": enforces}},
        "secrets": [{"name": "listed"}, {"name": "token"}],
        "imagePullSecrets": [{"name": "listed"}],
    });
    server.post(ACCOUNTS, &account).await.assert_code(201);
}

fn pod(account: &str, mut spec: Value) -> Value {
    spec["serviceAccountName"] = json!(account);
    if !spec.has("containers") {
        spec["containers"] = json!([{"name": "main", "image": "i"}]);
    }
    json!({"metadata": {"generateName": "p-"}, "spec": spec})
}

async fn patch(server: &TestServer, path: &str, patch: Value) -> Reply {
    let merge = "application/merge-patch+json";
    server.http(Method::PATCH, path, merge, patch.to_string()).await
}

fn importing_container(secret: &str) -> Value {
    json!({"name": "c", "image": "i", "envFrom": [{"secretRef": {"name": secret}}]})
}

/// Each way to refer to a Secret, with the start of its refusal.
fn references(secret: &str) -> [(Value, &'static str); 4] {
    let variable = json!({"name": "A", "valueFrom": {"secretKeyRef": {"name": secret, "key": "k"}}});
    [
        (
            json!({"volumes": [{"name": "v", "secret": {"secretName": secret}}]}),
            "volume with secret.secretName=",
        ),
        (
            json!({"containers": [{"name": "c", "image": "i", "env": [variable]}]}),
            "container c with envVar A referencing",
        ),
        (
            json!({"initContainers": [importing_container(secret)]}),
            "init container c with envFrom referencing",
        ),
        (
            json!({"imagePullSecrets": [{"name": secret}]}),
            "imagePullSecrets[0].name=",
        ),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn an_account_can_limit_the_secrets_of_its_pods() {
    let server = TestServer::start().await;
    create_account(&server, "strict", "True").await;
    create_account(&server, "lax", "false").await;

    for (spec, _) in references("listed") {
        server.post(PODS, &pod("strict", spec)).await.assert_code(201);
    }
    for (spec, refusal) in references("other") {
        server
            .post(PODS, &pod("lax", spec.clone()))
            .await
            .assert_code(201);

        let mut strict = pod("strict", spec);
        server.post(PODS, &strict).await.assert_refused(403, refusal);
        strict["metadata"]["annotations"] = json!({ANNOTATION_NOT_FOR_KUBELETS: "true"});
        server.post(PODS, &strict).await.assert_refused(403, refusal);
    }

    let created = server
        .post(PODS, &pod("strict", json!({})))
        .await
        .assert_code(201);
    let path = format!("{PODS}/{}/ephemeralcontainers", created["metadata"].text("name"));
    for (secret, code) in [("other", 403), ("listed", 200)] {
        let debug = json!({"spec": {"ephemeralContainers": [importing_container(secret)]}});
        patch(&server, &path, debug).await.assert_code(code);
    }

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_pod_has_no_account_and_no_secrets() {
    let server = TestServer::start().await;
    let create = async |account: &str, spec: Value| {
        let mut mirror = pod(account, spec);
        mirror["metadata"]["annotations"] = json!({ANNOTATION_MIRROR: "hash"});
        mirror["spec"]["nodeName"] = json!("n1");
        server.post(PODS, &mirror).await
    };

    let created = create("", json!({})).await.assert_code(201);
    assert_eq!(created["spec"].text("serviceAccountName"), "");

    create("default", json!({}))
        .await
        .assert_refused(403, "may not reference service accounts");
    for (spec, _) in references("any") {
        create("", spec)
            .await
            .assert_refused(403, "may not reference secrets");
    }
    let token = json!({"name": "v", "projected": {"sources": [{"serviceAccountToken": {"path": "t"}}]}});
    create("", json!({"volumes": [token]}))
        .await
        .assert_refused(403, "ServiceAccountToken volume projections");

    server.stop().await;
}

/// Creates the Secret `token` of the account `robot`, and returns its data once it is populated.
async fn create_token_secret(server: &TestServer) -> Value {
    let secret = json!({
        "metadata": {"name": "token", "annotations": {"kubernetes.io/service-account.name": "robot"}},
        "type": "kubernetes.io/service-account-token",
        "data": {"token": ""},
    });
    create_account(server, "robot", "false").await;
    server.post(SECRETS, &secret).await.assert_code(201);

    until("a token", async || {
        let data = server.get(&format!("{SECRETS}/token")).await.body["data"].take();
        (!data.text("token").is_empty()).then_some(data)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_secret_is_repaired_and_is_unlisted_when_it_is_deleted() {
    let server = TestServer::start().await;
    let data = create_token_secret(&server).await;

    let path = format!("{SECRETS}/token");
    let stale = json!({"data": {"ca.crt": "b2xk", "namespace": null}});
    patch(&server, &path, stale).await.assert_code(200);
    wait_until("the current CA beside the same token", async || {
        server.get(&path).await.body["data"] == data
    })
    .await;

    server.delete(&path).await.assert_code(200);
    wait_until("the account lists only its other Secret", async || {
        server.get(&format!("{ACCOUNTS}/robot")).await.body["secrets"] == json!([{"name": "listed"}])
    })
    .await;

    server.stop().await;
}

/// Refuses the first deletion of a Secret.
#[derive(Default)]
struct FailsOnce(AtomicBool);

impl Admission for FailsOnce {
    fn admit(
        &self,
        request: &Request<'_>,
        _: Option<&mut Value>,
    ) -> Result<Option<Box<dyn Reservation>>, ApiError> {
        let deletes_secret = request.kind.kind == "Secret" && request.operation == Operation::Delete;
        if deletes_secret && !self.0.swap(true, Ordering::SeqCst) {
            return Err(ApiError::internal("the disk is full"));
        }
        Ok(None)
    }

    fn restore(&self, _: &'static Kind, _: &Value) {}
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_write_of_a_token_secret_is_retried() {
    let admission = Arc::new(FailsOnce::default());
    let dir = Arc::new(tempfile::tempdir().unwrap());
    let server = TestServer::start_with(dir, vec![admission.clone()]).await;
    create_token_secret(&server).await;

    server.delete(&format!("{ACCOUNTS}/robot")).await.assert_code(200);
    wait_until("the Secret is deleted", async || {
        server.get(&format!("{SECRETS}/token")).await.code == 404
    })
    .await;
    assert!(admission.0.load(Ordering::SeqCst));

    server.stop().await;
}
