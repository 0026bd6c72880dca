//! Webhooks that cannot be reached, hang, or return invalid responses.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::mock::{Mock, ServingCertificate};
use super::{
    CONFIG_MAPS, MUTATING, REGISTRATION, VALIDATING, audited_server, config_map, configure, merged, message,
    rules, try_create_config_map, warnings_and_annotations,
};
use crate::actor::{Actor, DEFAULT, create};
use crate::harness::{ROOT_CA, TIMEOUT, TestServer};

/// Expects that the webhook fails with this text, and that only its failure policy decides the request.
async fn assert_fails(server: &TestServer, webhook: Value, expected: &str) {
    configure(server, MUTATING, std::slice::from_ref(&webhook)).await;
    let (code, status) = try_create_config_map(server).await;
    let reason =
        message(&status).strip_prefix("Internal error occurred: failed calling webhook \"a.example.com\": ");
    assert!(
        code == 500 && reason.is_some_and(|reason| reason.contains(expected)),
        "{expected}: {status}"
    );

    configure(
        server,
        MUTATING,
        &[merged(webhook, &json!({"failurePolicy": "Ignore"}))],
    )
    .await;
    assert_eq!(try_create_config_map(server).await.0, 201, "{expected}");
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
    let (_, status) = try_create_config_map(&server).await;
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
    let (code, status) = try_create_config_map(&server).await;
    assert_eq!(code, 500, "{status}");
    assert_eq!(mock.paths(), ["/allow", "/close"]);
    assert_eq!(mock.connections(), 1);

    configure(&server, MUTATING, &webhooks[..1]).await;
    assert_eq!(try_create_config_map(&server).await.0, 201);
}

#[tokio::test]
async fn the_certificate_must_come_from_the_bundle() {
    let server = TestServer::start().await;
    let mock = Mock::start().await;
    let other = Mock::start_with(ServingCertificate::Ca).await;
    for trusted in [&other, &mock] {
        configure(&server, MUTATING, &[trusted.webhook("a", "/allow")]).await;
        assert_eq!(
            (try_create_config_map(&server).await.0, trusted.paths().len()),
            (201, 1)
        );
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
    assert_eq!(mock.paths(), [""; 0]);
}

fn external_name_service(name: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"type": "ExternalName", "externalName": "localhost"}})
}

#[tokio::test]
async fn a_service_is_resolved_for_every_call() {
    let server = TestServer::start().await;
    let mock = Mock::start().await;
    let services = format!("{DEFAULT}/services");
    let port = mock.port;
    let webhook = |name: &str| {
        let service = json!({"namespace": "default", "name": name, "port": port, "path": "/allow"});
        merged(
            mock.webhook("a", ""),
            &json!({"clientConfig": {"url": null, "service": service}}),
        )
    };

    create(&server, &services, external_name_service("hook")).await;
    configure(&server, MUTATING, &[webhook("hook")]).await;
    assert_eq!(
        (try_create_config_map(&server).await.0, mock.paths().len()),
        (201, 1)
    );

    // The certificate must cover the Service's name.
    create(&server, &services, external_name_service("other")).await;
    assert_fails(&server, webhook("other"), "other.default.svc").await;

    server.delete(&format!("{services}/hook")).await;
    assert_fails(&server, webhook("hook"), "service \"hook\" not found").await;
    let headless =
        json!({"metadata": {"name": "hook"}, "spec": {"clusterIP": "None", "ports": [{"port": port}]}});
    create(&server, &services, headless).await;
    assert_fails(
        &server,
        webhook("hook"),
        "no endpoints available for service \"hook\"",
    )
    .await;
    assert_eq!(mock.paths(), [""; 0]);

    server.delete(&format!("{services}/hook")).await;
    create(&server, &services, external_name_service("hook")).await;
    let unreachable = webhook("hook");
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
    assert_eq!(try_create_config_map(&server).await.0, 500);

    let server = TestServer::start_with(server.stop().await, Vec::new()).await;
    let published = async {
        while server.get(&root_ca).await.0 != 200 {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, published).await.unwrap();
    mock.calls();

    let node = Actor::node(&server, "n2");
    let named = json!({"metadata": {"name": "n2"}});
    let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
    assert_eq!(node.post("/api/v1/nodes", &named).await.0, 201);
    assert_eq!(
        node.patch(
            "/api/v1/nodes/n2/status",
            &json!({"status": {"phase": "Running"}})
        )
        .await
        .0,
        200
    );
    assert_eq!(node.post(leases, &named).await.0, 201);

    let controller = Actor::user(&server, "controller").in_group("system:controller");
    let slices = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
    let slice = json!({"metadata": {"name": "a"}, "addressType": "IPv4", "endpoints": []});
    assert_eq!(controller.post(slices, &slice).await.0, 201);
    assert_eq!(
        controller
            .patch(&format!("{DEFAULT}/services/a/status"), &service)
            .await
            .0,
        200
    );
    assert_eq!(mock.paths(), [""; 0]);

    // The same writes by others, and other writes by the controller, are intercepted.
    assert_eq!(server.delete(&format!("{slices}/a")).await.0, 500);
    assert_eq!(controller.post(CONFIG_MAPS, &config_map("a")).await.0, 500);

    for resource in [MUTATING, VALIDATING] {
        assert_eq!(
            server.delete(&format!("{REGISTRATION}/{resource}/test")).await.0,
            200
        );
    }
    assert_eq!(try_create_config_map(&server).await.0, 201);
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

    let (warnings, _) = warnings_and_annotations(
        &server,
        &format!("{REGISTRATION}/{VALIDATING}"),
        &configuration,
        "test",
    )
    .await;
    let expected =
        r#"299 - "webhook \"a.example.com\" is not called when nodes or svcnet's controllers write nodes""#;
    assert_eq!(warnings, [expected]);
}
