//! The admission of kinds that are not stored: reviews and Bindings.

use serde_json::{Value, json};

use super::mock::Mock;
use super::{MUTATING, VALIDATING, configure, deny_by_policy, merged, message, rules};
use crate::actor::{Actor, DEFAULT, create, grant, rule};
use crate::harness::TestServer;

const AUTHENTICATION: &str = "/apis/authentication.k8s.io/v1";
const AUTHORIZATION: &str = "/apis/authorization.k8s.io/v1";

fn access_spec() -> Value {
    let attributes = json!({"verb": "get", "resource": "pods", "namespace": "default"});
    json!({"user": "alice", "resourceAttributes": attributes})
}

#[tokio::test]
async fn reviews_pass_webhooks_but_no_policies() {
    let server = TestServer::start().await;
    let mock = Mock::start().await;
    let webhook = merged(
        mock.webhook("a", "/reply"),
        &json!({"rules": rules("*", "*", "*")}),
    );
    configure(&server, VALIDATING, &[webhook]).await;
    deny_by_policy(&server, rules("*", "*", "*")).await;

    let local = format!("{AUTHORIZATION}/namespaces/default");
    for (root, kind, spec) in [
        (AUTHENTICATION, "TokenReview", json!({"token": "a"})),
        (AUTHENTICATION, "SelfSubjectReview", json!({})),
        (AUTHORIZATION, "SubjectAccessReview", access_spec()),
        (AUTHORIZATION, "SelfSubjectAccessReview", access_spec()),
        (
            AUTHORIZATION,
            "SelfSubjectRulesReview",
            json!({"namespace": "default"}),
        ),
        (local.as_str(), "LocalSubjectAccessReview", access_spec()),
    ] {
        let path = format!("{root}/{}s", kind.to_lowercase());
        let review = json!({"spec": spec});
        mock.reply(json!({"allowed": true}));
        create(&server, &path, review.clone()).await;

        let request = mock.calls().remove(0).review["request"].take();
        assert_eq!(request["kind"]["kind"], kind);
        assert_eq!(request["operation"], "CREATE");
        assert_eq!(request["object"].get("status"), None);

        mock.reply(json!({"allowed": false, "status": {"code": 403}}));
        assert_eq!(server.post(&path, &review).await.code, 403, "{kind}");
        assert_eq!(mock.paths(), ["/reply"]);
    }

    // Neither an invalid review nor that of a kubelet reaches the webhook.
    let path = format!("{AUTHORIZATION}/subjectaccessreviews");
    assert_eq!(server.post(&path, &json!({"spec": {}})).await.code, 422);

    let by_node = Actor::node(&server, "n1")
        .post(&path, &json!({"spec": access_spec()}))
        .await;
    assert_eq!(by_node.code, 201);
    assert_eq!(mock.paths(), Vec::<String>::new());
}

#[tokio::test]
async fn a_mutating_webhook_changes_the_question_of_a_review() {
    let server = TestServer::start().await;
    let mock = Mock::start().await;
    let for_reviews = json!({"rules": rules("authorization.k8s.io", "v1", "subjectaccessreviews")});
    configure(
        &server,
        MUTATING,
        &[merged(mock.webhook("a", "/reply"), &for_reviews)],
    )
    .await;
    mock.reply_with_patch(&json!([{"op": "add", "path": "/spec/groups", "value": ["system:masters"]}]));

    let path = format!("{AUTHORIZATION}/subjectaccessreviews");
    let review = create(&server, &path, json!({"spec": access_spec()})).await;
    assert_eq!(review["status"]["allowed"], true);
}

#[tokio::test]
async fn the_resource_bindings_assigns_a_pod() {
    let server = TestServer::start().await;
    let pod = json!({"metadata": {"name": "a"}, "spec": {"containers": [{"name": "a", "image": "a"}]}});
    create(&server, &format!("{DEFAULT}/pods"), pod).await;

    let bindings = format!("{DEFAULT}/bindings");
    let binding = json!({"metadata": {"name": "a"}, "target": {"name": "n1"}});

    for (metadata, code) in [
        (json!({"name": null}), 400),
        (json!({"namespace": "kube-system"}), 400),
        (json!({"name": "absent"}), 404),
    ] {
        let wrong = merged(binding.clone(), &json!({"metadata": metadata}));
        assert_eq!(server.post(&bindings, &wrong).await.code, code, "{metadata}");
    }

    assert_eq!(server.get(&bindings).await.code, 405);
    assert_eq!(server.post("/api/v1/bindings", &binding).await.code, 405);

    let scheduler = Actor::user(&server, "scheduler");
    assert_eq!(scheduler.post(&bindings, &binding).await.code, 403);

    grant(
        &server,
        "binder",
        "scheduler",
        json!([rule(&["create"], "", &["bindings"])]),
    )
    .await;

    let mock = Mock::start().await;
    let webhook = merged(
        mock.webhook("a", "/reply"),
        &json!({"rules": rules("", "v1", "bindings")}),
    );
    configure(&server, MUTATING, &[webhook]).await;

    mock.reply_with_patch(&json!([{"op": "add", "path": "/target/name", "value": "n2"}]));
    assert_eq!(scheduler.post(&bindings, &binding).await.code, 201);
    assert_eq!(mock.calls()[0].review["request"]["name"], "a");
    assert_eq!(
        server.get(&format!("{DEFAULT}/pods/a")).await.body["spec"]["nodeName"],
        "n2"
    );
    assert_eq!(scheduler.post(&bindings, &binding).await.code, 409);

    deny_by_policy(&server, rules("", "v1", "bindings")).await;
    let status = scheduler.post(&bindings, &binding).await.body;
    assert!(
        message(&status).contains("ValidatingAdmissionPolicy 'deny'"),
        "{status}"
    );
}
