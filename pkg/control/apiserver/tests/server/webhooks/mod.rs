//! Admission webhooks: what they are sent, and what their responses do.

mod failures;
mod isolation;
mod matching;
pub mod mock;
mod order;
mod unstored;

use std::sync::Arc;

use http::Method;
use serde_json::{Value, json};

use self::mock::{Call, Mock};
use crate::actor::{Actor, create};
use crate::harness::{Reply, TestServer, enable_audit_log};

pub const REGISTRATION: &str = "/apis/admissionregistration.k8s.io/v1";
pub const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const MUTATING: &str = "mutatingwebhookconfigurations";
const VALIDATING: &str = "validatingwebhookconfigurations";

/// Replaces the configuration `test`.
async fn configure(server: &TestServer, resource: &str, webhooks: &[Value]) {
    let path = format!("{REGISTRATION}/{resource}");
    server.delete(&format!("{path}/test")).await;
    create(
        server,
        &path,
        json!({"metadata": {"name": "test"}, "webhooks": webhooks}),
    )
    .await;
}

/// Creates and binds the policy `deny`, which refuses every request that the rules match.
async fn deny_by_policy(server: &TestServer, rules: Value) {
    let spec =
        json!({"matchConstraints": {"resourceRules": rules}, "validations": [{"expression": "false"}]});
    let policies = format!("{REGISTRATION}/validatingadmissionpolicies");
    create(
        server,
        &policies,
        json!({"metadata": {"name": "deny"}, "spec": spec}),
    )
    .await;

    let spec = json!({"policyName": "deny", "validationActions": ["Deny"]});
    let bindings = format!("{REGISTRATION}/validatingadmissionpolicybindings");
    create(
        server,
        &bindings,
        json!({"metadata": {"name": "deny"}, "spec": spec}),
    )
    .await;
}

/// Merges a patch into a value.
pub fn merged(mut value: Value, patch: &Value) -> Value {
    json_patch::merge(&mut value, patch);
    value
}

pub fn rules(group: &str, version: &str, resource: &str) -> Value {
    json!([{"operations": ["*"], "apiGroups": [group], "apiVersions": [version], "resources": [resource]}])
}

pub fn config_map(name: &str) -> Value {
    json!({"metadata": {"name": name}, "data": {"a": "1"}})
}

pub fn message(status: &Value) -> &str {
    status["message"].as_str().unwrap_or_default()
}

/// Creates a ConfigMap with a generated name.
async fn try_create_config_map(server: &TestServer) -> Reply {
    let object = json!({"metadata": {"generateName": "a-"}, "data": {"a": "1"}});
    server.post(CONFIG_MAPS, &object).await
}

/// What admission has added to the response and to the audit log.
pub struct Audited {
    pub warnings: Vec<String>,
    pub annotations: Value,
}

/// Creates an object. The user agent must be unique.
pub async fn create_audited(server: &TestServer, path: &str, object: &Value, user_agent: &str) -> Audited {
    let headers = [("content-type", "application/json"), ("user-agent", user_agent)];
    let reply = server
        .http_raw(Method::POST, path, &headers, object.to_string())
        .await;
    assert_eq!(reply.code, 201, "{:?}", reply.body);

    let mut event = server.wait_for_audit_event_of(user_agent).await;
    Audited {
        warnings: reply.warnings().into_iter().map(String::from).collect(),
        annotations: event["annotations"].take(),
    }
}

pub async fn audited_server() -> TestServer {
    TestServer::start_with_config(Arc::new(tempfile::tempdir().unwrap()), enable_audit_log).await
}

#[tokio::test]
async fn the_latency_objective_excludes_webhooks() {
    let server = TestServer::start().await;
    let mock = Mock::start().await;
    configure(&server, VALIDATING, &[mock.webhook("a", "/allow")]).await;
    assert_eq!(try_create_config_map(&server).await.code, 201);

    let scrape = crate::metrics::Scrape::fetch(&server).await;
    let own = scrape.sum(
        "apiserver_request_sli_duration_seconds_sum",
        "resource=configmaps",
    );
    let total = scrape.sum("apiserver_request_duration_seconds_sum", "resource=configmaps");
    assert!(own < total);

    server.stop().await;
}

#[tokio::test]
async fn a_review_describes_the_request() {
    let server = TestServer::start().await;
    let mock = Mock::start().await;
    configure(&server, VALIDATING, &[mock.webhook("a", "/allow")]).await;

    let alice = Actor::user(&server, "alice").in_group("system:masters");
    let path = format!("{CONFIG_MAPS}/a");
    assert_eq!(alice.post(CONFIG_MAPS, &config_map("a")).await.code, 201);

    let change = json!({"data": {"a": "2"}});
    assert_eq!(
        alice.patch(&format!("{path}?dryRun=All"), &change).await.code,
        200
    );
    assert_eq!(alice.delete(&path).await, 200);

    let calls = mock.calls();
    assert_eq!(calls.len(), 3);

    let creation = &calls[0].review["request"];
    assert_eq!(creation["operation"], "CREATE");
    assert_eq!(creation["oldObject"]["data"]["a"], Value::Null);
    assert_eq!(creation["object"]["data"]["a"], "1");
    assert_eq!(creation["dryRun"], false);
    assert_eq!(creation["options"]["kind"], "CreateOptions");

    let update = &calls[1].review["request"];
    assert_eq!(update["operation"], "UPDATE");
    assert_eq!(update["oldObject"]["data"]["a"], "1");
    assert_eq!(update["object"]["data"]["a"], "2");
    assert_eq!(update["dryRun"], true);
    assert_eq!(update["options"]["kind"], "UpdateOptions");

    let deletion = &calls[2].review["request"];
    assert_eq!(deletion["operation"], "DELETE");
    assert_eq!(deletion["oldObject"]["data"]["a"], "1");
    assert_eq!(deletion["object"]["data"]["a"], Value::Null);
    assert_eq!(deletion["dryRun"], false);
    assert_eq!(deletion["options"]["kind"], "DeleteOptions");

    let Call { uri, review } = &calls[0];
    let request = &review["request"];
    assert_eq!(uri, "/allow?timeout=30s");
    assert_eq!(review["apiVersion"], "admission.k8s.io/v1");
    assert_eq!(
        request["kind"],
        json!({"group": "", "version": "v1", "kind": "ConfigMap"})
    );
    assert_eq!(request["resource"]["resource"], "configmaps");
    assert_eq!(request["namespace"], "default");
    assert_eq!(request["name"], "a");
    assert_eq!(request["userInfo"]["username"], "alice");
    assert_eq!(mock.connections(), 1);
}

#[tokio::test]
async fn a_denial_has_the_code_and_message_of_the_webhook() {
    let server = TestServer::start().await;
    let mock = Mock::start().await;

    // The failure policy does not cover denials.
    let webhook = merged(mock.webhook("a", "/reply"), &json!({"failurePolicy": "Ignore"}));

    for resource in [VALIDATING, MUTATING] {
        configure(&server, resource, std::slice::from_ref(&webhook)).await;
        for (status, code, suffix) in [
            (json!(null), 400, " without explanation"),
            (json!({"code": 200, "reason": "no"}), 400, ": no"),
            (
                json!({"code": 403, "reason": "Forbidden", "message": "not today"}),
                403,
                ": not today",
            ),
            (json!({"code": 1_i64 << 31, "message": "?"}), 500, ": ?"),
        ] {
            mock.reply(json!({"allowed": false, "status": status}));
            let reply = try_create_config_map(&server).await;
            let expected = format!("admission webhook \"a.example.com\" denied the request{suffix}");
            assert_eq!(reply.code, code);
            assert_eq!(reply.message(), expected.as_str());
        }

        configure(&server, resource, &[]).await;
        assert_eq!(try_create_config_map(&server).await.code, 201);
    }
}

fn reinvoked_webhook(mock: &Mock, name: &str) -> Value {
    let webhook = mock.webhook(name, &format!("/set/{name}"));
    merged(webhook, &json!({"reinvocationPolicy": "IfNeeded"}))
}

#[tokio::test]
async fn mutating_webhooks_run_in_order_and_are_reinvoked_once() {
    let server = TestServer::start().await;
    let mock = Mock::start().await;

    configure(
        &server,
        MUTATING,
        &[
            reinvoked_webhook(&mock, "b"),
            mock.webhook("c", "/set/c"),
            reinvoked_webhook(&mock, "d"),
        ],
    )
    .await;
    configure(&server, VALIDATING, &[mock.webhook("v", "/allow")]).await;

    let first = json!({"metadata": {"name": "first"}, "webhooks": [mock.webhook("z", "/set/z")]});
    create(&server, &format!("{REGISTRATION}/{MUTATING}"), first).await;

    let mut created = create(&server, CONFIG_MAPS, config_map("a")).await;
    assert_eq!(
        created["data"],
        json!({"a": "1", "b": "set", "c": "set", "d": "set", "z": "set"})
    );
    assert_eq!(
        mock.paths(),
        ["/set/z", "/set/b", "/set/c", "/set/d", "/set/b", "/allow"]
    );

    // Patches that change nothing cause no second round.
    created["data"]["a"] = "2".into();
    assert_eq!(server.put(&format!("{CONFIG_MAPS}/a"), &created).await.code, 200);
    assert_eq!(mock.paths(), ["/set/z", "/set/b", "/set/c", "/set/d", "/allow"]);
}

#[tokio::test]
async fn a_patched_object_is_decoded_defaulted_and_validated() {
    let server = TestServer::start().await;
    let mock = Mock::start().await;
    let for_pods = json!({"rules": rules("", "v1", "pods")});
    let webhooks = [
        merged(mock.webhook("reply", "/reply"), &for_pods),
        merged(mock.webhook("allow", "/allow"), &for_pods),
    ];
    configure(&server, MUTATING, &webhooks).await;

    let pods = "/api/v1/namespaces/default/pods?dryRun=All";
    let pod = json!({"metadata": {"name": "a"}, "spec": {"containers": [{"name": "a", "image": "a"}]}});

    mock.reply_with_patch(&json!([
        {"op": "add", "path": "/spec/initContainers", "value": [{"name": "i", "image": "i", "unknown": 1}]},
        {"op": "replace", "path": "/spec/hostname", "value": "absent-before"},
    ]));
    let created = create(&server, pods, pod.clone()).await;

    for object in [&created, &mock.calls()[1].review["request"]["object"]] {
        let container = &object["spec"]["initContainers"][0];
        assert_eq!(container["terminationMessagePolicy"], "File");
        assert_eq!(container.get("unknown"), None);
        assert_eq!(object["spec"]["hostname"], "absent-before");
    }

    for (path, value, code, expected) in [
        ("/spec/hostname", json!("_"), 422, "spec.hostname: Invalid value"),
        (
            "/spec/containers",
            json!(1),
            500,
            "a patch with an invalid result",
        ),
        ("/metadata", json!("a"), 500, "a patch with an invalid result"),
        ("/no/parent", json!(1), 500, "a patch that does not apply"),
        ("", json!([]), 500, "a patch that does not apply"),
        (
            "/kind",
            json!("Secret"),
            500,
            "attempted to change the object's kind",
        ),
        ("/metadata/namespace", json!("kube-system"), 400, "namespace"),
    ] {
        mock.reply_with_patch(&json!([{"op": "add", "path": path, "value": value}]));
        let reply = server.post(pods, &pod).await;
        assert_eq!(reply.code, code, "{path}: {reply}");
        assert!(reply.message().contains(expected), "{path}: {reply}");
    }
}

#[tokio::test]
async fn validating_webhooks_are_called_concurrently() {
    let server = TestServer::start().await;
    let mock = Mock::start().await;

    // Neither responds before the other has been called.
    configure(
        &server,
        VALIDATING,
        &["a", "b"].map(|name| mock.webhook(name, "/pair")),
    )
    .await;
    assert_eq!(try_create_config_map(&server).await.code, 201);
    assert_eq!(mock.paths(), ["/pair", "/pair"]);
}

#[tokio::test]
async fn warnings_reach_the_client_and_annotations_the_audit_log() {
    let server = audited_server().await;
    let mock = Mock::start().await;
    let old = merged(
        mock.webhook("a", "/reply"),
        &json!({"admissionReviewVersions": ["v2", "v1beta1", "v1"]}),
    );
    let broken = merged(mock.webhook("b", "/broken"), &json!({"failurePolicy": "Ignore"}));
    configure(&server, MUTATING, &[old, broken, mock.webhook("c", "/set/c")]).await;

    // v1beta1 does not require the uid.
    let annotations = json!({"key": "value", "not a key": "value"});
    mock.reply(json!({"uid": "", "allowed": true, "warnings": ["careful"], "auditAnnotations": annotations}));

    let Audited {
        warnings,
        annotations,
    } = create_audited(&server, CONFIG_MAPS, &config_map("a"), "test").await;
    assert_eq!(mock.calls()[0].review["apiVersion"], "admission.k8s.io/v1beta1");
    assert_eq!(warnings, ["299 - \"careful\""]);
    assert_eq!(annotations["a.example.com/key"], "value");
    assert_eq!(annotations.get("a.example.com/not a key"), None);

    let key = "mutation.webhook.admission.k8s.io/round_0_index_";
    assert_eq!(annotations[format!("failed-open.{key}1")], "b.example.com");

    let record: Value = serde_json::from_str(annotations[format!("{key}2")].as_str().unwrap()).unwrap();
    assert_eq!(
        record,
        json!({"configuration": "test", "webhook": "c.example.com", "mutated": true})
    );
}
