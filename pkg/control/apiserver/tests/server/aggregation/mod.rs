//! APIServices, with a mock of an extension API server, and the discovery of custom kinds.

mod backend;

use std::sync::atomic::Ordering;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use serde_json::{Value, json};
use svcnet_poll::future::wait_until;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

pub use self::backend::Backend;
use crate::actor::{Actor, create, grant, rule};
use crate::harness::{EventType, NamedEvent, TestServer, read_until};

pub const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const AUTHENTICATION: &str = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";
const SERVICES: &str = "/api/v1/namespaces/default/services";
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const GROUP: &str = "fish.example.com";
const NAME: &str = "v1beta1.fish.example.com";
const FISH: &str = "/apis/fish.example.com/v1beta1/namespaces/default/fish";
const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
/// The response header with the number of earlier requests on the backend's connection.
const EARLIER_REQUESTS: &str = "x-earlier-requests";

/// Sends requests until one of them reuses a connection.
async fn wait_for_connection_reuse(server: &TestServer) {
    wait_until("a connection is reused", async || {
        let headers = server.http_raw(Method::GET, FISH, &[], "").await.headers;
        headers[EARLIER_REQUESTS] != "0"
    })
    .await;
}

async fn wait_for_reason(server: &TestServer, name: &str, reason: &str) {
    let path = format!("{API_SERVICES}/{name}");
    wait_until(reason, async || {
        server.get(&path).await.body["status"]["conditions"][0]["reason"] == reason
    })
    .await;
}

/// Returns the versions of a group in aggregated discovery.
async fn discovered_versions(server: &TestServer, group: &str) -> Value {
    let reply = server
        .http_raw(Method::GET, "/apis", &[("accept", AGGREGATED)], "")
        .await;
    let list = reply.json();
    let mut groups = list["items"].as_array().unwrap().iter();
    let found = groups.find(|item| item["metadata"]["name"] == group);
    found.map_or(Value::Null, |item| item["versions"].clone())
}

async fn patch(server: &TestServer, path: &str, patch: Value) {
    server
        .http(
            Method::PATCH,
            path,
            "application/merge-patch+json",
            patch.to_string(),
        )
        .await
        .assert_code(200);
}

#[tokio::test(flavor = "multi_thread")]
async fn authorized_requests_are_forwarded_with_the_identity_of_the_caller() {
    let server = TestServer::start().await;
    Backend::start(&server).await.register(&server, GROUP).await;
    assert_eq!(Actor::user(&server, "alice").get(FISH).await, 403);

    grant(
        &server,
        "angler",
        "alice",
        json!([rule(&["list"], GROUP, &["fish"])]),
    )
    .await;
    assert_eq!(Actor::user(&server, "alice").delete(FISH).await, 403);

    let headers = [
        ("impersonate-user", "alice"),
        ("x-remote-user", "root"),
        ("x-remote-group", "system:masters"),
        ("x-remote-extra-scope", "all"),
        ("connection", "x-remote-user"),
    ];
    let path = format!("{FISH}?limit=5");
    let reply = server.http_raw(Method::GET, &path, &headers, "").await;
    let echoed = reply.json();
    assert_eq!(reply.code, 200);
    assert_eq!(echoed["uri"], path);

    let echoed = echoed["headers"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(Value::as_str);
    let identity: Vec<&str> = echoed
        .filter(|value| value.starts_with("x-remote") || value.starts_with("impersonate"))
        .collect();
    assert_eq!(
        identity,
        ["x-remote-user: alice", "x-remote-group: system:authenticated"]
    );

    assert_eq!(server.post(FISH, &json!({})).await.body["method"], "POST");
    assert_eq!(server.get(&format!("{FISH}/moved")).await.code, 502);
    assert_eq!(server.get(&format!("{FISH}/../fish")).await.code, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_are_reused_while_they_are_open_and_match_the_api_service() {
    let server = TestServer::start().await;
    Backend::start(&server).await.register(&server, GROUP).await;
    wait_for_connection_reuse(&server).await;

    let upgrade = [("connection", "Upgrade"), ("upgrade", "refused")];
    let headers = server.http_raw(Method::GET, FISH, &upgrade, "").await.headers;
    assert_eq!(headers[EARLIER_REQUESTS], "0");

    let closing = format!("{FISH}/closing");
    assert_eq!(server.get(&closing).await.code, 200, "a read is repeated");

    wait_until("a write is not repeated", async || {
        server.post(&closing, &json!({})).await.code == 503
    })
    .await;

    wait_for_connection_reuse(&server).await;
    let service = format!("{SERVICES}/backend");
    let without_endpoints = json!({"type": "ClusterIP", "externalName": null, "ports": [{"port": 1}]});
    patch(&server, &service, json!({"spec": without_endpoints})).await;
    assert_eq!(server.get(FISH).await.code, 503);

    let as_before = json!({"type": "ExternalName", "externalName": "localhost"});
    patch(&server, &service, json!({"spec": as_before})).await;
    wait_until("it is available", async || server.get(FISH).await.code == 200).await;

    wait_for_connection_reuse(&server).await;
    let unrelated = rcgen::generate_simple_self_signed(["backend.default.svc".to_string()]).unwrap();
    let spec = json!({"caBundle": STANDARD.encode(unrelated.cert.pem())});
    patch(&server, &format!("{API_SERVICES}/{NAME}"), json!({"spec": spec})).await;
    wait_for_reason(&server, NAME, "FailedDiscoveryCheck").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_objects_of_a_backend_are_owners() {
    let server = TestServer::start().await;
    let backend = Backend::start(&server).await;
    let maps = "/api/v1/namespaces/default/configmaps";

    for (name, uid) in [("kept", "listed"), ("orphan", "replaced")] {
        let owner =
            json!({"apiVersion": "nets.example.com/v1beta1", "kind": "Net", "name": "listed", "uid": uid});
        let metadata = json!({"name": name, "ownerReferences": [owner]});
        create(&server, maps, json!({"metadata": metadata})).await;
    }

    backend.register(&server, "nets.example.com").await;
    wait_until("the orphan is deleted", async || {
        server.get(&format!("{maps}/orphan")).await.code == 404
    })
    .await;
    assert_eq!(server.get(&format!("{maps}/kept")).await.code, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backend_sees_the_selector_that_was_authorized() {
    let server = TestServer::start().await;
    Backend::start(&server).await.register(&server, GROUP).await;

    let mut only_cod = rule(&["list"], GROUP, &["fish"]);
    only_cod["resourceNames"] = json!(["cod"]);
    grant(&server, "angler", "alice", json!([only_cod])).await;

    let alice = Actor::user(&server, "alice");
    let cod = format!("{FISH}?fieldSelector=metadata.name%3Dcod");

    // A Go backend would drop the last two selectors, and list all objects.
    for (rest, code) in [
        ("", 200),
        (",spec.color%3Dred", 200),
        (",spec.color", 403),
        (",metadata.namespace!%3Da;b", 403),
        (",metadata.namespace!%3D%zz", 403),
    ] {
        assert_eq!(alice.get(&format!("{cod}{rest}")).await, code, "{rest}");
    }

    let echoed = server.get(&format!("{cod};&limit=1")).await.body;
    assert_eq!(echoed["uri"], format!("{FISH}?limit=1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_and_upgraded_connections_last_until_shutdown() {
    let server = TestServer::start().await;
    Backend::start(&server).await.register(&server, GROUP).await;

    let mut watch = server.watch(&format!("{FISH}?watch=1")).await;
    assert_eq!(watch.next_named().await, NamedEvent::new(EventType::Added, "cod"));

    let mut stream = TcpStream::connect(server.plain_url.trim_start_matches("http://"))
        .await
        .unwrap();
    let head =
        format!("GET {FISH}/cod/exec HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n");
    stream.write_all(head.as_bytes()).await.unwrap();
    assert!(
        read_until(&mut stream, "\r\n\r\n")
            .await
            .starts_with("HTTP/1.1 101")
    );

    stream.write_all(b"hello").await.unwrap();
    read_until(&mut stream, "hello").await;

    server.stop().await;
    assert_eq!(watch.next().await, None);
    assert_eq!(stream.read(&mut [0]).await.unwrap_or_default(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn discovery_includes_a_backend_and_does_not_wait_for_it() {
    let server = TestServer::start().await;
    let backend = Backend::start(&server).await;
    backend.register(&server, GROUP).await;

    let version = &discovered_versions(&server, GROUP).await[0];
    assert_eq!(version["freshness"], "Current");
    assert_eq!(
        version["resources"][0]["subresources"][0]["subresource"],
        "status"
    );
    assert_eq!(
        server.get(&format!("/apis/{GROUP}")).await.body["preferredVersion"]["version"],
        "v1beta1"
    );
    assert_eq!(
        server.get(&format!("/apis/{GROUP}/v1beta1")).await.body["resources"][0]["kind"],
        "Fish"
    );

    let index = server.get("/openapi/v3").await.body;
    let url = index["paths"]["apis/fish.example.com/v1beta1"]["serverRelativeURL"]
        .as_str()
        .unwrap();
    assert_eq!(url, "/openapi/v3/apis/fish.example.com/v1beta1?hash=AB12");
    assert_eq!(
        server.get(url).await.body["uri"],
        "/openapi/v3/apis/fish.example.com/v1beta1"
    );

    backend.hangs.store(true, Ordering::Relaxed);
    assert_eq!(server.get(&format!("{FISH}?timeout=100ms")).await.code, 504);

    // Removing the condition causes a probe.
    let status = format!("{API_SERVICES}/{NAME}/status");
    patch(&server, &status, json!({"status": {"conditions": null}})).await;
    wait_for_reason(&server, NAME, "FailedDiscoveryCheck").await;
    assert_eq!(discovered_versions(&server, GROUP).await[0]["freshness"], "Stale");
    assert_eq!(server.get(FISH).await.code, 503);

    backend.hangs.store(false, Ordering::Relaxed);
    wait_for_reason(&server, NAME, "Passed").await;
    assert_eq!(server.delete(&format!("{API_SERVICES}/{NAME}")).await.code, 200);

    wait_until("the group is gone", async || {
        discovered_versions(&server, GROUP).await.is_null()
    })
    .await;
    assert_eq!(server.get(FISH).await.code, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_condition_reports_what_is_missing() {
    let server = TestServer::start().await;
    let backend = Backend::start(&server).await;
    let mut api = backend.api_service(GROUP);
    api["spec"]["service"] = json!({"namespace": "default", "name": "other"});
    assert_eq!(
        create(&server, API_SERVICES, api).await["spec"]["service"]["port"],
        443
    );

    wait_for_reason(&server, NAME, "ServiceNotFound").await;

    let table = server.kubectl(&["get", "apiservice", NAME]).await;
    assert!(table.contains("default/other"), "{table}");
    assert!(table.contains("False (ServiceNotFound)"), "{table}");

    create(
        &server,
        SERVICES,
        json!({"metadata": {"name": "other"}, "spec": {"ports": [{"port": 80}]}}),
    )
    .await;
    wait_for_reason(&server, NAME, "ServicePortError").await;

    patch(
        &server,
        &format!("{SERVICES}/other"),
        json!({"spec": {"ports": [{"port": 443}]}}),
    )
    .await;
    wait_for_reason(&server, NAME, "EndpointsNotFound").await;

    let metadata = json!({"name": "other", "labels": {"kubernetes.io/service-name": "other"}});
    let slice = json!({"metadata": metadata, "addressType": "IPv4", "endpoints": []});
    create(
        &server,
        "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices",
        slice,
    )
    .await;
    wait_for_reason(&server, NAME, "MissingEndpoints").await;

    let unrelated = rcgen::generate_simple_self_signed(["backend.default.svc".to_string()]).unwrap();
    let mut spec = backend.api_service(GROUP)["spec"].take();
    spec["caBundle"] = STANDARD.encode(unrelated.cert.pem()).into();
    let path = format!("{API_SERVICES}/{NAME}");
    patch(&server, &path, json!({"spec": spec})).await;
    wait_for_reason(&server, NAME, "FailedDiscoveryCheck").await;

    patch(
        &server,
        &path,
        json!({"spec": {"caBundle": null, "insecureSkipTLSVerify": true}}),
    )
    .await;
    wait_for_reason(&server, NAME, "Passed").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn built_in_groups_are_listed_and_cannot_be_delegated() {
    let server = TestServer::start().await;
    for group in server.get("/apis").await.body["groups"].as_array().unwrap() {
        for version in group["versions"].as_array().unwrap() {
            let name = format!(
                "{}.{}",
                version["version"].as_str().unwrap(),
                group["name"].as_str().unwrap()
            );
            let api = server.get(&format!("{API_SERVICES}/{name}")).await;
            let is_local = api.code == 200 && api.body["status"]["conditions"][0]["reason"] == "Local";
            assert_eq!(is_local, name != "v1beta1.metrics.k8s.io", "{name}: {api}");
        }
    }

    let backend = Backend::start(&server).await;
    create(&server, API_SERVICES, backend.api_service("apps")).await;
    wait_for_reason(&server, "v1beta1.apps", "BuiltInGroup").await;
    assert_eq!(server.get("/apis/apps/v1beta1").await.code, 404);

    let apps = format!("{API_SERVICES}/v1.apps");
    let service = json!({"namespace": "default", "name": "backend"});
    patch(&server, &apps, json!({"spec": {"service": service}})).await;
    assert_eq!(
        server.get("/apis/apps/v1/deployments").await.body["kind"],
        "DeploymentList"
    );

    wait_until("it is restored", async || {
        server.get(&apps).await.body["spec"]["service"].is_null()
    })
    .await;
    assert_eq!(server.delete(&apps).await.code, 200);
    wait_for_reason(&server, "v1.apps", "Local").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_api_services_are_refused() {
    let server = TestServer::start().await;
    let spec = json!({
        "group": "a.b",
        "version": "v1",
        "versionPriority": 1001,
        "groupPriorityMinimum": 0,
        "caBundle": "YWJjZA==",
    });
    let status = server
        .post(API_SERVICES, &json!({"metadata": {"name": "x"}, "spec": spec}))
        .await
        .assert_code(422);
    assert_eq!(
        status["message"],
        "APIService.apiregistration.k8s.io \"x\" is invalid: [metadata.name: Invalid value: \"x\": must be \
         `spec.version+\".\"+spec.group`: \"v1.a.b\", spec.groupPriorityMinimum: Invalid value: 0: must be \
         positive and less than 20000, spec.versionPriority: Invalid value: 1001: must be positive and less \
         than 1000, spec.caBundle: Invalid value: \"4 bytes\": local APIServices may not have a caBundle]"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backend_trusts_the_server_after_a_restart() {
    let server = TestServer::start().await;
    Backend::start(&server).await.register(&server, GROUP).await;

    let before = server.get(AUTHENTICATION).await.body;
    assert_ne!(
        before["data"]["client-ca-file"],
        before["data"]["requestheader-client-ca-file"]
    );

    let server = TestServer::start_with_config(server.stop().await, |_| {}).await;
    assert_eq!(server.get(FISH).await.code, 200);
    assert_eq!(server.get(AUTHENTICATION).await.body, before);
}

fn crd_version(name: &str) -> Value {
    let schema = json!({
        "type": "object",
        "properties": {"spec": {"type": "object", "description": "Scales and fins."}},
    });
    json!({
        "name": name,
        "served": true,
        "storage": name == "v1",
        "subresources": {"status": {}},
        "schema": {"openAPIV3Schema": schema},
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn custom_kinds_are_discovered_and_published() {
    let server = TestServer::start().await;
    let definition = json!({
        "metadata": {"name": "eels.fish.example.com"},
        "spec": {
            "group": GROUP,
            "scope": "Namespaced",
            "versions": [crd_version("v2beta1"), crd_version("v1")],
            "names": {"plural": "eels", "kind": "Eel", "shortNames": ["ee"], "categories": ["sea"]},
        },
    });

    create(&server, DEFINITIONS, definition).await;
    wait_for_reason(&server, "v1.fish.example.com", "Local").await;

    let versions = discovered_versions(&server, GROUP).await;
    assert_eq!(versions[0]["version"], "v1");
    assert_eq!(versions[1]["version"], "v2beta1");

    let resources = &server.get(&format!("/apis/{GROUP}/v1")).await.body["resources"];
    assert_eq!(resources[0]["shortNames"][0], "ee");
    assert_eq!(resources[1]["name"], "eels/status");

    for output in ["plaintext", "plaintext-openapiv2"] {
        let text = server
            .kubectl(&["explain", "eels.spec", "--output", output])
            .await;
        assert!(text.contains("Scales and fins."), "{text}");
    }

    let headers = server.http_raw(Method::GET, "/openapi/v2", &[], "").await.headers;
    let if_none_match = [("if-none-match", headers["etag"].to_str().unwrap())];
    assert_eq!(
        server
            .http_raw(Method::GET, "/openapi/v2", &if_none_match, "")
            .await
            .code,
        304
    );

    assert_eq!(
        server.delete(&format!("{DEFINITIONS}/eels.{GROUP}")).await.code,
        200
    );

    let local = format!("{API_SERVICES}/v1.{GROUP}");
    wait_until("its APIService is gone", async || {
        server.get(&local).await.code == 404
    })
    .await;
    assert_eq!(
        server
            .http_raw(Method::GET, "/openapi/v2", &if_none_match, "")
            .await
            .code,
        200
    );
    assert_eq!(
        server.get(&format!("/openapi/v3/apis/{GROUP}/v1")).await.code,
        404
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_webhooks_are_reported_to_those_who_may_list_webhooks() {
    let server = TestServer::start().await;
    let path = "/svcnet/v1/extensions";
    let report = server.get(path).await.assert_code(200);
    assert_eq!(report, json!({"failures": [], "skipped": [], "denials": []}));
    assert_eq!(Actor::user(&server, "alice").get(path).await, 403);
    assert_eq!(
        Actor::user(&server, "alice")
            .in_group("svcnet:viewers")
            .get(path)
            .await,
        200
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn viewers_and_controllers_reach_aggregated_objects_but_open_no_sessions() {
    let server = TestServer::start().await;
    let backend = Backend::start(&server).await;
    backend.register(&server, GROUP).await;
    create(&server, API_SERVICES, backend.api_service("apps")).await;

    let viewer = Actor::user(&server, "alice").in_group("svcnet:viewers");
    let controller = Actor::user(&server, "controller").in_group("system:controller");

    for actor in [&viewer, &controller] {
        assert_eq!(actor.get(FISH).await, 200);
        assert_eq!(actor.get(&format!("{FISH}/cod/status")).await, 200);

        for subresource in ["console", "exec", "kubeconfig", "proxy"] {
            assert_eq!(actor.get(&format!("{FISH}/cod/{subresource}")).await, 403);
        }
        assert!(!actor.can("get", "apps", "fish").await, "a built-in group");
        assert!(!actor.can("get", "", "nodes/proxy").await);
    }

    assert!(!viewer.can("get", "", "secrets").await);
    assert_eq!(viewer.delete(&format!("{FISH}/cod")).await, 403);
    assert_eq!(controller.delete(&format!("{FISH}/cod")).await, 200);
}
