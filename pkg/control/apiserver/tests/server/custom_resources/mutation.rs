//! Pruning and defaulting around mutating webhooks and policies.

use serde_json::json;

use super::{WIDGETS, define, definition, merge, server_with_widgets, version, widget};
use crate::actor::create;
use crate::harness::TestServer;
use crate::webhooks::mock::Mock;
use crate::webhooks::{REGISTRATION, merged, rules};

/// Adds two webhooks for v1. The first replies with the mock's patch.
async fn add_webhooks(server: &TestServer, mock: &Mock) {
    let for_widgets = json!({"rules": rules("example.com", "v1", "*/*")});
    let webhooks = [mock.webhook("a", "/reply"), mock.webhook("b", "/allow")];
    let configuration = json!({
        "metadata": {"name": "test"},
        "webhooks": webhooks.map(|webhook| merged(webhook, &for_widgets)),
    });
    let configurations = format!("{REGISTRATION}/mutatingwebhookconfigurations");
    create(server, &configurations, configuration).await;
}

/// Adds a policy for v1 that sets 5 replicas, using each type of patch.
async fn add_policy(server: &TestServer, resource: &str) {
    let patch = "[JSONPatch{op: 'add', path: '/spec/replicas', value: 4}]";
    let applied = "Object{spec: Object.spec{replicas: object.spec.replicas + 1}}";
    let policy = json!({
        "matchConstraints": {"resourceRules": rules("example.com", "v1", resource)},
        "reinvocationPolicy": "IfNeeded",
        "mutations": [
            {"patchType": "JSONPatch", "jsonPatch": {"expression": patch}},
            {"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": applied}},
        ],
    });
    let binding = json!({"policyName": "test"});
    for (resource, spec) in [
        ("mutatingadmissionpolicies", policy),
        ("mutatingadmissionpolicybindings", binding),
    ] {
        let object = json!({"metadata": {"name": "test"}, "spec": spec});
        create(server, &format!("{REGISTRATION}/{resource}"), object).await;
    }
}

#[tokio::test]
async fn a_mutation_in_another_version_keeps_the_fields_that_it_lacks() {
    let server = TestServer::start().await;
    let mut newer = version("v2", true);
    newer["selectableFields"] = json!([]);
    newer["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]["size"] =
        json!({"type": "integer", "nullable": true});
    let mut widgets = definition("Widget");
    widgets["spec"]["versions"] = json!([version("v1", false), newer]);
    define(&server, widgets).await;
    let path = WIDGETS.replace("/v1/", "/v2/");
    let sized = |name| {
        merged(
            widget(name, &json!({"size": 3})),
            &json!({"apiVersion": "example.com/v2"}),
        )
    };

    let mock = Mock::start().await;
    add_webhooks(&server, &mock).await;
    mock.reply_with_patch(&json!([{"op": "add", "path": "/spec/replicas", "value": 2.0}]));
    let created = create(&server, &path, sized("a")).await;
    assert_eq!(created["spec"], json!({"color": "red", "replicas": 2, "size": 3}));

    assert_eq!(
        mock.calls()[1].review["request"]["object"]["spec"],
        created["spec"]
    );

    // Only the stored version decides what is pruned.
    mock.reply_with_patch(&json!([{"op": "add", "path": "/spec", "value": {"size": 3, "unknown": 1}}]));
    create(&server, WIDGETS, widget("older", &json!({}))).await;
    let stored = server.get(&format!("{path}/older")).await.body;
    assert_eq!(stored["spec"], json!({"color": "red", "size": 3}));

    add_policy(&server, "widgets").await;
    let created = create(&server, &path, sized("b")).await;
    assert_eq!(created["spec"], json!({"color": "red", "replicas": 5, "size": 3}));

    mock.reply_with_patch(&json!([]));
    let mut with_null = sized("c");
    with_null["spec"]["size"] = json!(null);
    let created = create(&server, &path, with_null).await;
    assert_eq!(
        created["spec"],
        json!({"color": "red", "replicas": 5, "size": null})
    );
}

#[tokio::test]
async fn an_unknown_field_reaches_the_next_webhook_but_is_not_stored() {
    let server = server_with_widgets().await;
    let mock = Mock::start().await;
    add_webhooks(&server, &mock).await;

    let unpruned = json!({"replicas": 2, "unknown": 1});
    mock.reply_with_patch(&json!([
        {"op": "add", "path": "/spec", "value": unpruned},
        {"op": "add", "path": "/status", "value": unpruned},
    ]));
    let defaulted = json!({"color": "red", "replicas": 2, "unknown": 1});
    let pruned = json!({"color": "red", "replicas": 2});

    let created = create(&server, WIDGETS, widget("a", &json!({}))).await;
    assert_eq!(mock.calls()[1].review["request"]["object"]["spec"], defaulted);
    assert_eq!(created["spec"], pruned);

    let path = format!("{WIDGETS}/a");
    let change = json!({"spec": {"replicas": 2}});
    for (subresource, seen) in [("/status", &defaulted), ("", &defaulted), ("/scale", &unpruned)] {
        let reply = merge(&server, &format!("{path}{subresource}"), &change).await;
        reply.assert_code(200);
        assert_eq!(mock.calls()[1].review["request"]["object"]["spec"], *seen);

        let stored = server.get(&path).await.body;
        assert_eq!(stored["spec"], pruned);
        assert_eq!(stored["status"], json!({"replicas": 2}));
    }

    // A reinvoked policy tolerates the webhook's field.
    add_policy(&server, "widgets/scale").await;
    let reply = merge(&server, &format!("{path}/scale"), &change).await;
    assert_eq!(reply.assert_code(200)["spec"], json!({"replicas": 5}));
}

#[tokio::test]
async fn a_mistyped_scale_is_refused_after_the_last_webhook() {
    let server = server_with_widgets().await;
    create(&server, WIDGETS, widget("a", &json!({"replicas": 1}))).await;
    let mock = Mock::start().await;
    add_webhooks(&server, &mock).await;

    let change = json!({"spec": {"replicas": 2}});
    for (path, value, why) in [
        ("/spec/replicas", json!("3"), "unrecognized type: int32"),
        ("/spec/replicas", json!(1.5), "cannot convert float64 to int32"),
        ("/metadata/name", json!(1), "cannot convert int64 to string"),
        ("/spec", json!(true), "cannot restore struct from: bool"),
        ("/metadata/labels", json!(1), "cannot restore map from int64"),
        ("/metadata/finalizers", json!({}), "cannot restore slice from map"),
    ] {
        mock.reply_with_patch(&json!([{"op": "add", "path": path, "value": value}]));
        let reply = merge(&server, &format!("{WIDGETS}/a/scale"), &change).await;

        reply.assert_refused(500, &format!("to autoscaling/v1, Kind=Scale: {why}"));
        assert_eq!(reply.body["reason"], json!(null));
        let cause = reply.body["details"]["causes"][0]["message"].as_str().unwrap();
        let field = path[1..].replace('/', ".");
        assert!(
            cause.starts_with("admission webhook \"a.") && cause.contains(&field),
            "{cause}"
        );

        let seen = &mock.calls()[1].review["request"]["object"];
        assert_eq!(seen.pointer(path), Some(&value));
    }

    let stored = server.get(&format!("{WIDGETS}/a")).await.body;
    assert_eq!(stored["spec"]["replicas"], 1);
}

#[tokio::test]
async fn a_later_webhook_can_correct_a_scale_and_is_not_blamed_otherwise() {
    let server = server_with_widgets().await;
    create(&server, WIDGETS, widget("a", &json!({"replicas": 1}))).await;

    let (first, second) = (Mock::start().await, Mock::start().await);
    let for_widgets = json!({"rules": rules("example.com", "v1", "*/*")});
    let webhooks = [first.webhook("a", "/reply"), second.webhook("b", "/reply")];
    let configuration = json!({
        "metadata": {"name": "test"},
        "webhooks": webhooks.map(|webhook| merged(webhook, &for_widgets)),
    });
    let configurations = format!("{REGISTRATION}/mutatingwebhookconfigurations");
    create(&server, &configurations, configuration).await;

    let path = format!("{WIDGETS}/a");
    let change = json!({"spec": {"replicas": 2}});
    first.reply_with_patch(&json!([{"op": "add", "path": "/spec/replicas", "value": "3"}]));

    second.reply_with_patch(&json!([{"op": "add", "path": "/metadata/labels", "value": {"a": "b"}}]));
    let reply = merge(&server, &format!("{path}/scale"), &change).await;
    let details = reply.assert_code(500)["details"].to_string();
    assert!(details.contains("a.example.com"), "{details}");
    assert_eq!(server.get(&path).await.body["spec"]["replicas"], 1);

    second.reply_with_patch(&json!([{"op": "add", "path": "/spec/replicas", "value": 3}]));
    let reply = merge(&server, &format!("{path}/scale"), &change).await;
    reply.assert_code(200);
    assert_eq!(server.get(&path).await.body["spec"]["replicas"], 3);
}
