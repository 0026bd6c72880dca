//! Webhooks that cannot be reached, hang, or return invalid responses.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::mock::{Mock, ServingCertificate};
use super::{
    CONFIG_MAPS, MUTATING, REGISTRATION, VALIDATING, audited_server, config_map, configure, create_audited,
    merged, message, rules, try_create_config_map,
};
use crate::actor::{Actor, DEFAULT, create};
use crate::harness::{ROOT_CA, TIMEOUT, TestServer};

/// Expects that the webhook fails with this text, and that only its failure policy decides the request.
async fn assert_fails(server: &TestServer, webhook: Value, expected: &str) {
    configure(server, MUTATING, std::slice::from_ref(&webhook)).await;

    let reply = try_create_config_map(server).await;
    let prefix = "Internal error occurred: failed calling webhook \"a.example.com\": ";
    let reason = reply.message().strip_prefix(prefix);
    assert_eq!(reply.code, 500, "{expected}: {reply}");
    assert!(
        reason.is_some_and(|reason| reason.contains(expected)),
        "{expected}: {reply}"
    );

    configure(
        server,
        MUTATING,
        &[merged(webhook, &json!({"failurePolicy": "Ignore"}))],
    )
    .await;
    assert_eq!(try_create_config_map(server).await.code, 201, "{expected}");
}

#[tokio::test]
async fn bad_responses_follow_the_failure_policy() {
    let server = TestServer::start().await;
    let mock = Mock::start().await;
    let hanging = merged(mock.webhook("a", "/hang"), &json!({"timeoutSeconds": 1}));
    assert_fails(&server, hanging, "/hang?timeout=1s\": context deadline exceeded").await;

    for (path, expected) in [
        ("/huge", "the response is larger than"),
        ("/garbage", "cannot decode the response"),
        ("/broken", "an error on the server (\"broken\")"),
    ] {
        assert_fails(&server, mock.webhook("a", path), expected).await;
    }

    let maps = vec![json!({"a": 0}); 50_000];
    let heavy_patch = json!([{"op": "add", "path": "/x", "value": maps}]);
    for (reply, expected) in [
        (json!({"uid": "other"}), "expected response.uid="),
        (json!({"x": maps}), "more than 20 MiB when decoded"),
        (
            json!({"patch": STANDARD.encode(heavy_patch.to_string()), "patchType": "JSONPatch"}),
            "more than 20 MiB when decoded",
        ),
        (json!({"allowed": "yes"}), "response.allowed has the wrong type"),
        (
            json!({"patch": "W10="}),
            "response.patch but not response.patchType",
        ),
        (
            json!({"patch": "e30=", "patchType": "JSONPatch"}),
            "undecodable patch",
        ),
        (
            json!({"patch": "?", "patchType": "JSONPatch"}),
            "undecodable patch",
        ),
    ] {
        mock.reply(merged(json!({"allowed": true}), &reply));
        assert_fails(&server, mock.webhook("a", "/reply"), expected).await;
    }

    configure(&server, MUTATING, &[]).await;
    configure(&server, VALIDATING, &[mock.webhook("a", "/set/a")]).await;
    let status = try_create_config_map(&server).await.body;
    assert!(
        message(&status).ends_with("validating webhook may not return response.patch"),
        "{status}"
    );
}

#[tokio::test]
async fn a_review_that_has_reached_the_webhook_is_not_sent_again() {
    let server = TestServer::start().await;
    let mock = Mock::start().await;
    let webhooks = [mock.webhook("a", "/allow"), mock.webhook("b", "/close")];
    configure(&server, MUTATING, &webhooks).await;

    // The second call uses the connection of the first.
    try_create_config_map(&server).await.assert_code(500);
    assert_eq!(mock.paths(), ["/allow", "/close"]);
    assert_eq!(mock.connections(), 1);

    configure(&server, MUTATING, &webhooks[..1]).await;
    assert_eq!(try_create_config_map(&server).await.code, 201);
}

#[tokio::test]
async fn the_certificate_must_come_from_the_bundle() {
    let server = TestServer::start().await;
    let mock = Mock::start().await;
    let other = Mock::start_with(ServingCertificate::Ca).await;
    for trusted in [&other, &mock] {
        configure(&server, MUTATING, &[trusted.webhook("a", "/allow")]).await;
        assert_eq!(try_create_config_map(&server).await.code, 201);
        assert_eq!(trusted.paths().len(), 1);
    }

    // The pooled connection was verified against another bundle, and must not be used.
    for (bundle, expected) in [
        (json!(other.ca_bundle), "certificate signed by unknown authority"),
        (json!(null), "certificate signed by unknown authority"),
        (json!("bm90IFBFTQ=="), "unable to load root certificates"),
    ] {
        let webhook = merged(
            mock.webhook("a", "/allow"),
            &json!({"clientConfig": {"caBundle": bundle}}),
        );
        assert_fails(&server, webhook, expected).await;
    }
    assert_eq!(mock.paths(), Vec::<String>::new());
}

fn external_name_service(name: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"type": "ExternalName", "externalName": "localhost"}})
}

/// A webhook that is reached through a Service with the mock's port.
fn webhook_at_service(mock: &Mock, name: &str) -> Value {
    let service = json!({"namespace": "default", "name": name, "port": mock.port, "path": "/allow"});
    merged(
        mock.webhook("a", ""),
        &json!({"clientConfig": {"url": null, "service": service}}),
    )
}

#[tokio::test]
async fn a_service_is_resolved_for_every_call() {
    let server = TestServer::start().await;
    let mock = Mock::start().await;
    let services = format!("{DEFAULT}/services");
    let port = mock.port;

    create(&server, &services, external_name_service("hook")).await;
    configure(&server, MUTATING, &[webhook_at_service(&mock, "hook")]).await;
    assert_eq!(try_create_config_map(&server).await.code, 201);
    assert_eq!(mock.paths().len(), 1);

    // The certificate must cover the Service's name.
    create(&server, &services, external_name_service("other")).await;
    assert_fails(&server, webhook_at_service(&mock, "other"), "other.default.svc").await;

    server.delete(&format!("{services}/hook")).await;
    assert_fails(
        &server,
        webhook_at_service(&mock, "hook"),
        "service \"hook\" not found",
    )
    .await;

    let headless =
        json!({"metadata": {"name": "hook"}, "spec": {"clusterIP": "None", "ports": [{"port": port}]}});
    create(&server, &services, headless).await;
    assert_fails(
        &server,
        webhook_at_service(&mock, "hook"),
        "no endpoints available for service \"hook\"",
    )
    .await;
    assert_eq!(mock.paths(), Vec::<String>::new());

    server.delete(&format!("{services}/hook")).await;
    create(&server, &services, external_name_service("hook")).await;
    let unreachable = webhook_at_service(&mock, "hook");
    drop(mock);
    assert_fails(&server, unreachable, "no agent runs on this API server's host").await;
}

#[tokio::test]
async fn a_broken_webhook_for_everything_does_not_lock_the_cluster_out() {
    let server = TestServer::start().await;
    let mock = Mock::start().await;
    create(&server, "/api/v1/namespaces", json!({"metadata": {"name": "a"}})).await;
    let service = json!({"metadata": {"name": "a"}, "spec": {"clusterIP": "None"}});
    let service = create(&server, &format!("{DEFAULT}/services"), service).await;

    let everything = merged(
        mock.webhook("a", "/broken"),
        &json!({"rules": rules("*", "*", "*/*")}),
    );
    let root_ca = format!("/api/v1/namespaces/a/configmaps/{ROOT_CA}");

    for resource in [MUTATING, VALIDATING] {
        configure(&server, resource, std::slice::from_ref(&everything)).await;
    }
    assert_eq!(try_create_config_map(&server).await.code, 500);

    let server = TestServer::start_with(server.stop().await, Vec::new()).await;
    let published = async {
        while server.get(&root_ca).await.code != 200 {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, published).await.unwrap();
    mock.calls();

    let node = Actor::node(&server, "n2");
    let named = json!({"metadata": {"name": "n2"}});
    let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
    assert_eq!(node.post("/api/v1/nodes", &named).await.code, 201);
    node.patch(
        "/api/v1/nodes/n2/status",
        &json!({"status": {"phase": "Running"}}),
    )
    .await
    .assert_code(200);
    assert_eq!(node.post(leases, &named).await.code, 201);

    let controller = Actor::user(&server, "controller").in_group("system:controller");
    let slices = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
    let slice = json!({"metadata": {"name": "a"}, "addressType": "IPv4", "endpoints": []});
    assert_eq!(controller.post(slices, &slice).await.code, 201);
    controller
        .patch(&format!("{DEFAULT}/services/a/status"), &service)
        .await
        .assert_code(200);
    assert_eq!(mock.paths(), Vec::<String>::new());

    // The same writes by others, and other writes by the controller, are intercepted.
    assert_eq!(server.delete(&format!("{slices}/a")).await.code, 500);
    assert_eq!(controller.post(CONFIG_MAPS, &config_map("a")).await.code, 500);

    for resource in [MUTATING, VALIDATING] {
        server
            .delete(&format!("{REGISTRATION}/{resource}/test"))
            .await
            .assert_code(200);
    }
    assert_eq!(try_create_config_map(&server).await.code, 201);
}

#[tokio::test]
async fn a_webhook_that_names_an_exempt_resource_gets_a_warning() {
    let server = audited_server().await;
    let mock = Mock::start().await;
    let webhook = merged(
        mock.webhook("a", "/allow"),
        &json!({"rules": rules("", "v1", "nodes/status")}),
    );
    let configuration =
        json!({"metadata": {"name": "a"}, "webhooks": [webhook, mock.webhook("b", "/allow")]});

    let path = format!("{REGISTRATION}/{VALIDATING}");
    let warnings = create_audited(&server, &path, &configuration, "test")
        .await
        .warnings;
    let expected =
        r#"299 - "webhook \"a.example.com\" is not called when nodes or svcnet's controllers write nodes""#;
    assert_eq!(warnings, [expected]);
}
