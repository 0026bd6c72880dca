//! Request bodies that are not stored are checked against their schemas too.

use http::Method;
use serde_json::{Value, json};

use crate::actor::create;
use crate::harness::TestServer;

const JSON: &str = "application/json";
const DEFAULT: &str = "/api/v1/namespaces/default";
const POD: &str = "/api/v1/namespaces/default/pods/a";
const TOKEN: &str = "/api/v1/namespaces/default/serviceaccounts/a/token";
const BINDING: &str = "/api/v1/namespaces/default/pods/a/binding";
const TOKEN_REVIEWS: &str = "/apis/authentication.k8s.io/v1/tokenreviews";
const ACCESS_REVIEWS: &str = "/apis/authorization.k8s.io/v1/subjectaccessreviews";

/// Creates a ServiceAccount and a Pod, and returns the Pod.
async fn create_objects(server: &TestServer) -> Value {
    let mut object = json!({"metadata": {"name": "a"}});
    create(server, &format!("{DEFAULT}/serviceaccounts"), object.clone()).await;

    object["spec"] = json!({"containers": [{"name": "c", "image": "i"}]});
    create(server, &format!("{DEFAULT}/pods"), object).await
}

#[tokio::test]
async fn mistyped_options_delete_nothing() {
    let server = TestServer::start().await;
    let pod = create_objects(&server).await;

    for (options, message) in [
        (json!({"dryRun": "All"}), "DeleteOptions.dryRun of type []string"),
        (json!({"dryRun": [true]}), "dryRun of type string"),
        (
            json!({"preconditions": {"resourceVersion": 1}}),
            "resourceVersion of type string",
        ),
        (
            json!({"orphanDependents": "true"}),
            "orphanDependents of type bool",
        ),
        (
            json!({"gracePeriodSeconds": "600"}),
            "gracePeriodSeconds of type int64",
        ),
        (json!([{"dryRun": ["All"]}]), "must be an object"),
        (json!({"kind": 5}), "kind of type string"),
        (pod.clone(), "cannot be converted to DeleteOptions"),
        (
            json!({"kind": "Eviction", "deleteOptions": {"dryRun": ["All"]}}),
            "cannot be converted to DeleteOptions",
        ),
    ] {
        for path in [POD, &format!("{DEFAULT}/pods")] {
            server
                .http(Method::DELETE, path, "application/json", options.to_string())
                .await
                .assert_refused(400, message);
        }
    }

    assert_eq!(server.get(POD).await.body, pod);
}

#[tokio::test]
async fn an_empty_dry_run_is_refused_by_every_verb() {
    let server = TestServer::start().await;
    let pod = create_objects(&server).await;
    let pods = format!("{DEFAULT}/pods");
    let eviction = format!("{POD}/eviction");

    for (method, path, media) in [
        (Method::POST, pods.as_str(), JSON),
        (Method::POST, eviction.as_str(), JSON),
        (Method::POST, BINDING, JSON),
        (Method::POST, TOKEN, JSON),
        (Method::PUT, POD, JSON),
        (Method::PATCH, POD, "application/merge-patch+json"),
        (Method::PATCH, POD, "application/apply-patch+yaml"),
        (Method::DELETE, POD, JSON),
        (Method::DELETE, pods.as_str(), JSON),
    ] {
        for query in ["dryRun", "dryRun=", "dryRun=All&dryRun="] {
            let path = format!("{path}?fieldManager=m&{query}");
            let reply = server.http(method.clone(), &path, media, "{}".to_string()).await;
            reply.assert_refused(422, "dryRun: Unsupported value");
        }
    }

    let body = json!({"metadata": {"name": "a"}, "deleteOptions": {"dryRun": [null]}});
    server
        .post(&eviction, &body)
        .await
        .assert_refused(422, "dryRun: Unsupported value");
    assert_eq!(server.get(POD).await.body, pod);
}

#[tokio::test]
async fn empty_options_and_other_kinds_delete_nothing_in_any_encoding() {
    let server = TestServer::start().await;
    let pod = create_objects(&server).await;

    let yaml = "application/yaml";
    let protobuf = "application/vnd.kubernetes.protobuf";
    let empty_dry_run = "k8s\0\n\x13\n\x02v1\x12\rDeleteOptions\x12\x02*\0";
    let service = "k8s\0\n\r\n\x02v1\x12\x07Service\x12\0";
    for (query, media, body, code, message) in [
        ("dryRun=", JSON, "", 422, "dryRun"),
        ("propagationPolicy=", JSON, "", 422, "propagationPolicy"),
        (
            "orphanDependents&propagationPolicy=Orphan",
            JSON,
            "",
            422,
            "both set",
        ),
        ("gracePeriodSeconds=", JSON, "", 400, "invalid syntax"),
        ("uid=other", JSON, "", 409, "UID"),
        ("", JSON, r#"{"preconditions": {"uid": ""}}"#, 409, "UID"),
        ("", JSON, r#"{"dryRun": [null]}"#, 422, "dryRun"),
        ("", yaml, "dryRun:\n-\n", 422, "dryRun"),
        ("", protobuf, empty_dry_run, 422, "dryRun"),
        ("", yaml, "kind: Service", 400, "DeleteOptions"),
        ("", protobuf, service, 400, "DeleteOptions"),
    ] {
        for path in [POD, &format!("{DEFAULT}/pods")] {
            server
                .http(
                    Method::DELETE,
                    &format!("{path}?{query}"),
                    media,
                    body.to_string(),
                )
                .await
                .assert_refused(code, message);
        }
    }

    assert_eq!(server.get(POD).await.body, pod);
}

#[tokio::test]
async fn a_mistyped_field_does_not_count_as_missing() {
    let server = TestServer::start().await;
    let pod = create_objects(&server).await;

    let binding = json!({"metadata": {"name": "a", "annotations": {"a": 1}}, "target": {"name": "n"}});
    let access = json!({"spec": {"user": "a", "resourceAttributes": {"subresource": ["exec"]}}});
    for (path, body, field) in [
        (BINDING, binding, "metadata.annotations"),
        (TOKEN, json!({"spec": {"audiences": "vault"}}), "spec.audiences"),
        (
            TOKEN,
            json!({"spec": {"expirationSeconds": "600"}}),
            "spec.expirationSeconds",
        ),
        (
            TOKEN,
            json!({"spec": {"boundObjectRef": "a"}}),
            "spec.boundObjectRef",
        ),
        (
            TOKEN_REVIEWS,
            json!({"spec": {"token": "t", "audiences": "vault"}}),
            "spec.audiences",
        ),
        (ACCESS_REVIEWS, access, "spec.resourceAttributes.subresource"),
    ] {
        server.post(path, &body).await.assert_refused(400, field);
    }

    assert_eq!(server.get(POD).await.body, pod);
}

#[tokio::test]
async fn an_unknown_field_is_a_warning_or_a_strict_error() {
    let server = TestServer::start().await;
    create_objects(&server).await;

    for (path, mut body) in [
        (TOKEN, json!({})),
        (TOKEN_REVIEWS, json!({"spec": {"token": "t"}})),
        (BINDING, json!({"target": {"name": "n"}})),
        (&format!("{POD}/eviction"), json!({})),
    ] {
        body["typo"] = 1.into();
        server
            .post(&format!("{path}?fieldValidation=Strict"), &body)
            .await
            .assert_refused(400, "unknown field");

        let headers = [("content-type", "application/json")];
        let reply = server
            .http_raw(Method::POST, path, &headers, body.to_string())
            .await;
        assert!(reply.warnings().concat().contains("typo"), "{path}");
        reply.into_reply().assert_code(201);
    }
}
