//! The order of validation, admission and storage.

use http::Method;
use serde_json::json;

use super::mock::Mock;
use super::{CONFIG_MAPS, MUTATING, config_map, configure, deny_by_policy, merged, message, rules};
use crate::actor::{Actor, DEFAULT, create};
use crate::harness::TestServer;

#[tokio::test]
async fn the_removal_of_the_last_finalizer_is_validated() {
    let server = TestServer::start().await;
    let admin = Actor::user(&server, "admin").in_group("system:masters");
    let with_finalizer = json!({"immutable": true, "metadata": {"finalizers": ["example.com/hold"]}});
    create(&server, CONFIG_MAPS, merged(config_map("a"), &with_finalizer)).await;
    let path = format!("{CONFIG_MAPS}/a");
    server.delete(&path).await;

    let release = json!({"metadata": {"finalizers": null}});
    let invalid = merged(release.clone(), &json!({"data": {"a": "2"}}));
    let reply = admin.patch(&path, &invalid).await;
    reply.assert_refused(422, "immutable");
    assert_eq!(server.get(&path).await.code, 200);

    assert_eq!(admin.patch(&path, &release).await.code, 200);
    assert_eq!(server.get(&path).await.code, 404);
}

#[tokio::test]
async fn a_resource_version_in_a_new_object_is_refused_last() {
    let server = TestServer::start().await;
    create(&server, CONFIG_MAPS, config_map("existing")).await;
    let versioned = ["new", "existing"]
        .map(|name| merged(config_map(name), &json!({"metadata": {"resourceVersion": "7"}})));

    for object in &versioned {
        let status = server.post(CONFIG_MAPS, object).await.assert_code(500);
        assert_eq!(
            message(&status),
            "resourceVersion should not be set on objects to be created"
        );

        let invalid = merged(object.clone(), &json!({"data": {"not a key": ""}}));
        assert_eq!(server.post(CONFIG_MAPS, &invalid).await.code, 422);
    }

    create(
        &server,
        &format!("{CONFIG_MAPS}?dryRun=All"),
        versioned[0].clone(),
    )
    .await;
    assert_eq!(server.get(&format!("{CONFIG_MAPS}/new")).await.code, 404);

    let zero = merged(config_map("zero"), &json!({"metadata": {"resourceVersion": "0"}}));
    assert_ne!(
        create(&server, CONFIG_MAPS, zero).await["metadata"]["resourceVersion"],
        "0"
    );

    let quota = json!({"metadata": {"name": "a"}, "spec": {"hard": {"count/configmaps": "0"}}});
    create(&server, &format!("{DEFAULT}/resourcequotas"), quota).await;
    for object in &versioned {
        let status = server.post(CONFIG_MAPS, object).await.body;
        assert!(message(&status).contains("exceeded quota"), "{status}");
    }

    deny_by_policy(&server, rules("", "v1", "configmaps")).await;
    for object in &versioned {
        let status = server.post(CONFIG_MAPS, object).await.body;
        assert!(
            message(&status).contains("ValidatingAdmissionPolicy 'deny'"),
            "{status}"
        );
    }
}

#[tokio::test]
async fn an_apply_creates_an_object_that_has_a_resource_version() {
    let server = TestServer::start().await;
    let admin = Actor::user(&server, "admin").in_group("system:masters");
    let metadata = json!({"name": "a", "resourceVersion": "7"});
    let exported = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata});

    let path = format!("{CONFIG_MAPS}/a?fieldManager=test");
    admin
        .send(Method::PATCH, &path, "application/apply-patch+yaml", &exported)
        .await
        .assert_code(201);
}

#[tokio::test]
async fn a_namespace_gets_its_finalizer_after_the_mutating_webhooks() {
    let server = TestServer::start().await;
    let mock = Mock::start().await;
    let for_namespaces = json!({"rules": rules("", "v1", "namespaces")});
    configure(
        &server,
        MUTATING,
        &[merged(mock.webhook("a", "/reply"), &for_namespaces)],
    )
    .await;
    let path = "/api/v1/namespaces?dryRun=All";
    let namespace = json!({"metadata": {"name": "a"}});

    mock.reply(json!({"allowed": true}));
    let created = create(&server, path, namespace.clone()).await;
    assert_eq!(mock.calls()[0].review["request"]["object"]["spec"], json!({}));
    assert_eq!(created["spec"]["finalizers"], json!(["kubernetes"]));

    let spec = json!({"finalizers": ["example.com/hold"]});
    let both = json!(["example.com/hold", "kubernetes"]);
    let created = create(&server, path, merged(namespace.clone(), &json!({"spec": spec}))).await;
    assert_eq!(created["spec"]["finalizers"], both);

    let unqualified = merged(namespace.clone(), &json!({"spec": {"finalizers": ["hold"]}}));
    let reply = server.post(path, &unqualified).await;
    reply.assert_refused(422, "fully qualified");

    mock.reply_with_patch(&json!([{"op": "add", "path": "/spec", "value": spec}]));
    assert_eq!(create(&server, path, namespace).await["spec"]["finalizers"], both);
}

#[tokio::test]
async fn a_webhook_sees_the_defaults_for_the_patch_of_the_previous_one() {
    let server = TestServer::start().await;
    let mock = Mock::start().await;
    let for_services = json!({"rules": rules("", "v1", "services"),
        "objectSelector": {"matchLabels": {"app": "a"}}});
    let webhooks = [mock.webhook("a", "/reply"), mock.webhook("b", "/allow")];
    configure(
        &server,
        MUTATING,
        &webhooks.map(|webhook| merged(webhook, &for_services)),
    )
    .await;
    mock.reply_with_patch(&json!([{"op": "replace", "path": "/spec/ports", "value": [{"port": 81}]}]));
    let defaulted = json!([{"port": 81, "protocol": "TCP", "targetPort": 81}]);

    let service =
        json!({"metadata": {"name": "a", "labels": {"app": "a"}}, "spec": {"ports": [{"port": 80}]}});
    create(&server, &format!("{DEFAULT}/services"), service).await;
    assert_eq!(
        mock.calls()[1].review["request"]["object"]["spec"]["ports"],
        defaulted
    );

    let admin = Actor::user(&server, "admin").in_group("system:masters");
    let change = json!({"metadata": {"labels": {"b": "c"}}});
    admin
        .patch(&format!("{DEFAULT}/services/a"), &change)
        .await
        .assert_code(200);
    assert_eq!(
        mock.calls()[1].review["request"]["object"]["spec"]["ports"],
        defaulted
    );
}

#[tokio::test]
async fn a_field_is_mirrored_only_after_the_last_webhook() {
    let server = TestServer::start().await;
    let mocks = [Mock::start().await, Mock::start().await];
    let for_services = json!({"rules": rules("", "v1", "services"),
        "objectSelector": {"matchLabels": {"app": "a"}}});
    let webhooks = [mocks[0].webhook("a", "/reply"), mocks[1].webhook("b", "/reply")];
    configure(
        &server,
        MUTATING,
        &webhooks.map(|webhook| merged(webhook, &for_services)),
    )
    .await;
    for (mock, address) in mocks.iter().zip(["10.96.1.1", "10.96.1.2"]) {
        mock.reply_with_patch(&json!([{"op": "add", "path": "/spec/clusterIP", "value": address}]));
    }

    let service =
        json!({"metadata": {"name": "a", "labels": {"app": "a"}}, "spec": {"ports": [{"port": 80}]}});
    let created = create(&server, &format!("{DEFAULT}/services"), service).await;
    assert_eq!(created["spec"]["clusterIPs"], json!(["10.96.1.2"]));
}
