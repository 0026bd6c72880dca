//! APIServices, with a mock of an extension API server, and the discovery of custom kinds.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use axum::body::Body;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::StreamExt as _;
use http::{Method, Request, Response};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use rustls::server::{ServerConfig, WebPkiClientVerifier};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use crate::actor::{Actor, create, grant, rule};
use crate::collect::wait_until;
use crate::harness::{TestServer, read_until};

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

/// An extension API server behind the Service `default/backend`. It requires the front proxy's certificate.
pub struct Backend {
    port: u16,
    certificate: String,
    hangs: Arc<AtomicBool>,
}

impl Backend {
    pub async fn start(server: &TestServer) -> Self {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let published = server.get(AUTHENTICATION).await.1;
        let ca = published["data"]["requestheader-client-ca-file"]
            .as_str()
            .unwrap();
        let mut roots = rustls::RootCertStore::empty();
        roots
            .add(CertificateDer::from_pem_slice(ca.as_bytes()).unwrap())
            .unwrap();

        let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone()).build();

        let certified = rcgen::generate_simple_self_signed(["backend.default.svc".to_string()]).unwrap();
        let key = PrivateKeyDer::from_pem_slice(certified.signing_key.serialize_pem().as_bytes()).unwrap();
        let tls = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(clients.unwrap())
            .with_single_cert(vec![certified.cert.der().clone()], key);

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let backend = Self {
            port: listener.local_addr().unwrap().port(),
            certificate: certified.cert.pem(),
            hangs: Arc::default(),
        };
        let acceptor = TlsAcceptor::from(Arc::new(tls.unwrap()));
        let hangs = backend.hangs.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(acceptor.clone(), stream, hangs.clone()));
            }
        });

        // Endpoints cannot have a loopback address.
        let spec = json!({"type": "ExternalName", "externalName": "localhost"});
        create(
            server,
            SERVICES,
            json!({"metadata": {"name": "backend"}, "spec": spec}),
        )
        .await;
        backend
    }

    fn api_service(&self, group: &str) -> Value {
        json!({"metadata": {"name": format!("v1beta1.{group}")}, "spec": {
            "group": group, "version": "v1beta1", "groupPriorityMinimum": 2000, "versionPriority": 10,
            "service": {"namespace": "default", "name": "backend", "port": self.port},
            "caBundle": STANDARD.encode(&self.certificate),
        }})
    }

    pub async fn register(&self, server: &TestServer, group: &str) {
        create(server, API_SERVICES, self.api_service(group)).await;
        wait_for_reason(server, &format!("v1beta1.{group}"), "Passed").await;
    }
}

async fn serve(acceptor: TlsAcceptor, stream: TcpStream, hangs: Arc<AtomicBool>) {
    let Ok(stream) = acceptor.accept(stream).await else {
        return;
    };
    let requests = AtomicUsize::new(0);
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        let hangs = hangs.load(Ordering::Relaxed);
        let earlier = requests.fetch_add(1, Ordering::Relaxed);
        async move {
            if hangs {
                std::future::pending::<()>().await;
            }
            // Closes an idle connection just as a request arrives.
            if earlier > 0 && request.uri().path().ends_with("/closing") {
                return Err(io::Error::other("closing"));
            }
            let mut response = respond(request);
            response.headers_mut().insert(EARLIER_REQUESTS, earlier.into());
            Ok(response)
        }
    });
    let http = hyper::server::conn::http1::Builder::new();
    _ = http
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades()
        .await;
}

fn respond(request: Request<Incoming>) -> Response<Body> {
    let uri = request.uri().to_string();
    let document = match uri.rsplit('/').next().unwrap() {
        "v3" => json!({"paths": {"apis/fish.example.com/v1beta1": {"serverRelativeURL": "/x?hash=AB12"}}}),
        "v1beta1" if uri.starts_with("/apis/nets.") => json!({"resources": [
            {"name": "nets", "namespaced": true, "kind": "Net", "verbs": ["get", "list", "watch", "delete"]},
        ]}),
        "v1beta1" if uri.starts_with("/apis") => json!({"resources": [
            {"name": "fish", "namespaced": true, "kind": "Fish", "verbs": ["get", "list"]},
            {"name": "fish/status", "namespaced": true, "kind": "Fish", "verbs": null},
        ]}),
        "nets?limit=500" => json!({"metadata": {"resourceVersion": "1"}, "items": [net("listed")]}),
        "listed" => net("listed"),
        last if last.starts_with("nets?watch=true") => {
            let event = format!("{}\n", json!({"type": "DELETED", "object": net("watched")}));
            return Response::new(event.into());
        }
        "fish?watch=1" => return open_watch(),
        "moved" => {
            let response = Response::builder().status(302).header("location", "/api");
            return response.body(Body::empty()).unwrap();
        }
        "exec" => return upgrade_to_echo(request),
        _ => {
            let headers = request.headers().iter();
            let headers: Vec<String> = headers
                .map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()))
                .collect();
            json!({"method": request.method().as_str(), "uri": uri, "headers": headers})
        }
    };
    Response::new(document.to_string().into())
}

/// A watch that sends one event and stays open.
fn open_watch() -> Response<Body> {
    let event = format!(
        "{}\n",
        json!({"type": "ADDED", "object": {"metadata": {"name": "cod"}}})
    );
    let events = futures::stream::iter([Ok::<_, Infallible>(event)]);
    Response::new(Body::from_stream(events.chain(futures::stream::pending())))
}

fn upgrade_to_echo(mut request: Request<Incoming>) -> Response<Body> {
    let upgrade = hyper::upgrade::on(&mut request);
    tokio::spawn(async move {
        let (mut reader, mut writer) = tokio::io::split(TokioIo::new(upgrade.await.unwrap()));
        _ = tokio::io::copy(&mut reader, &mut writer).await;
    });

    let response = Response::builder().status(101).header("connection", "Upgrade");
    response.header("upgrade", "echo").body(Body::empty()).unwrap()
}

/// An object that is larger than the limit on its metadata.
fn net(name: &str) -> Value {
    let metadata = json!({"namespace": "default", "name": name, "uid": name, "resourceVersion": "1"});
    json!({"metadata": metadata, "spec": "x".repeat(300 << 10)})
}

/// Sends requests until one of them reuses a connection.
async fn wait_for_connection_reuse(server: &TestServer) {
    wait_until("a connection is reused", async || {
        let (_, headers, _) = server.http_raw(Method::GET, FISH, &[], "").await;
        headers[EARLIER_REQUESTS] != "0"
    })
    .await;
}

async fn wait_for_reason(server: &TestServer, name: &str, reason: &str) {
    let path = format!("{API_SERVICES}/{name}");
    wait_until(reason, async || {
        server.get(&path).await.1["status"]["conditions"][0]["reason"] == reason
    })
    .await;
}

/// A group's versions in aggregated discovery.
async fn discovered_versions(server: &TestServer, group: &str) -> Value {
    let (_, _, body) = server
        .http_raw(Method::GET, "/apis", &[("accept", AGGREGATED)], "")
        .await;
    let list: Value = serde_json::from_slice(&body).unwrap();
    let mut groups = list["items"].as_array().unwrap().iter();
    let found = groups.find(|item| item["metadata"]["name"] == group);
    found.map_or(Value::Null, |item| item["versions"].clone())
}

async fn patch(server: &TestServer, path: &str, patch: Value) {
    let (code, patched) = server
        .http(
            Method::PATCH,
            path,
            "application/merge-patch+json",
            patch.to_string(),
        )
        .await;
    assert_eq!(code, 200, "{patched}");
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
    let (code, _, body) = server.http_raw(Method::GET, &path, &headers, "").await;
    let echoed: Value = serde_json::from_slice(&body).unwrap();
    assert_eq!((code, &echoed["uri"]), (200, &json!(path)));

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

    assert_eq!(server.post(FISH, &json!({})).await.1["method"], "POST");
    assert_eq!(server.get(&format!("{FISH}/moved")).await.0, 502);
    assert_eq!(server.get(&format!("{FISH}/../fish")).await.0, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_are_reused_while_they_are_open_and_match_the_api_service() {
    let server = TestServer::start().await;
    Backend::start(&server).await.register(&server, GROUP).await;
    wait_for_connection_reuse(&server).await;

    let upgrade = [("connection", "Upgrade"), ("upgrade", "refused")];
    let (_, headers, _) = server.http_raw(Method::GET, FISH, &upgrade, "").await;
    assert_eq!(headers[EARLIER_REQUESTS], "0");

    let closing = format!("{FISH}/closing");
    assert_eq!(server.get(&closing).await.0, 200, "a read is repeated");
    wait_until("a write is not repeated", async || {
        server.post(&closing, &json!({})).await.0 == 503
    })
    .await;

    wait_for_connection_reuse(&server).await;
    let service = format!("{SERVICES}/backend");
    let without_endpoints = json!({"type": "ClusterIP", "externalName": null, "ports": [{"port": 1}]});
    patch(&server, &service, json!({"spec": without_endpoints})).await;
    assert_eq!(server.get(FISH).await.0, 503);

    let as_before = json!({"type": "ExternalName", "externalName": "localhost"});
    patch(&server, &service, json!({"spec": as_before})).await;
    wait_until("it is available", async || server.get(FISH).await.0 == 200).await;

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
        server.get(&format!("{maps}/orphan")).await.0 == 404
    })
    .await;
    assert_eq!(server.get(&format!("{maps}/kept")).await.0, 200);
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

    let (_, echoed) = server.get(&format!("{cod};&limit=1")).await;
    assert_eq!(echoed["uri"], format!("{FISH}?limit=1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_and_upgraded_connections_last_until_shutdown() {
    let server = TestServer::start().await;
    Backend::start(&server).await.register(&server, GROUP).await;
    let mut watch = server.watch(&format!("{FISH}?watch=1")).await;
    assert_eq!(watch.next_named().await, ("ADDED".to_string(), "cod".to_string()));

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
        server.get(&format!("/apis/{GROUP}")).await.1["preferredVersion"]["version"],
        "v1beta1"
    );
    assert_eq!(
        server.get(&format!("/apis/{GROUP}/v1beta1")).await.1["resources"][0]["kind"],
        "Fish"
    );

    let index = server.get("/openapi/v3").await.1;
    let url = index["paths"]["apis/fish.example.com/v1beta1"]["serverRelativeURL"]
        .as_str()
        .unwrap();
    assert_eq!(url, "/openapi/v3/apis/fish.example.com/v1beta1?hash=AB12");
    assert_eq!(
        server.get(url).await.1["uri"],
        "/openapi/v3/apis/fish.example.com/v1beta1"
    );

    backend.hangs.store(true, Ordering::Relaxed);
    assert_eq!(server.get(&format!("{FISH}?timeout=100ms")).await.0, 504);

    // Removing the condition causes a probe.
    let status = format!("{API_SERVICES}/{NAME}/status");
    patch(&server, &status, json!({"status": {"conditions": null}})).await;
    wait_for_reason(&server, NAME, "FailedDiscoveryCheck").await;
    assert_eq!(discovered_versions(&server, GROUP).await[0]["freshness"], "Stale");
    assert_eq!(server.get(FISH).await.0, 503);

    backend.hangs.store(false, Ordering::Relaxed);
    wait_for_reason(&server, NAME, "Passed").await;
    assert_eq!(server.delete(&format!("{API_SERVICES}/{NAME}")).await.0, 200);
    wait_until("the group is gone", async || {
        discovered_versions(&server, GROUP).await.is_null()
    })
    .await;
    assert_eq!(server.get(FISH).await.0, 404);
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
    assert!(
        table.contains("default/other") && table.contains("False (ServiceNotFound)"),
        "{table}"
    );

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
    for group in server.get("/apis").await.1["groups"].as_array().unwrap() {
        for version in group["versions"].as_array().unwrap() {
            let name = format!(
                "{}.{}",
                version["version"].as_str().unwrap(),
                group["name"].as_str().unwrap()
            );
            let (code, api) = server.get(&format!("{API_SERVICES}/{name}")).await;
            let is_local = code == 200 && api["status"]["conditions"][0]["reason"] == "Local";
            assert_eq!(is_local, name != "v1beta1.metrics.k8s.io", "{name}: {api}");
        }
    }

    let backend = Backend::start(&server).await;
    create(&server, API_SERVICES, backend.api_service("apps")).await;
    wait_for_reason(&server, "v1beta1.apps", "BuiltInGroup").await;
    assert_eq!(server.get("/apis/apps/v1beta1").await.0, 404);

    let apps = format!("{API_SERVICES}/v1.apps");
    let service = json!({"namespace": "default", "name": "backend"});
    patch(&server, &apps, json!({"spec": {"service": service}})).await;
    assert_eq!(
        server.get("/apis/apps/v1/deployments").await.1["kind"],
        "DeploymentList"
    );
    wait_until("it is restored", async || {
        server.get(&apps).await.1["spec"]["service"].is_null()
    })
    .await;
    assert_eq!(server.delete(&apps).await.0, 200);
    wait_for_reason(&server, "v1.apps", "Local").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_api_services_are_refused() {
    let server = TestServer::start().await;
    let spec = json!({"group": "a.b", "version": "v1", "versionPriority": 1001, "groupPriorityMinimum": 0, "caBundle": "YWJjZA=="});
    let (code, status) = server
        .post(API_SERVICES, &json!({"metadata": {"name": "x"}, "spec": spec}))
        .await;
    assert_eq!(code, 422);
    assert_eq!(
        status["message"],
        "APIService.apiregistration.k8s.io \"x\" is invalid: [metadata.name: Invalid value: \"x\": must be \
         `spec.version+\".\"+spec.group`: \"v1.a.b\", spec.groupPriorityMinimum: Invalid value: 0: must be positive and less \
         than 20000, spec.versionPriority: Invalid value: 1001: must be positive and less than 1000, spec.caBundle: Invalid \
         value: \"4 bytes\": local APIServices may not have a caBundle]"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backend_trusts_the_server_after_a_restart() {
    let server = TestServer::start().await;
    Backend::start(&server).await.register(&server, GROUP).await;
    let before = server.get(AUTHENTICATION).await.1;
    assert_ne!(
        before["data"]["client-ca-file"],
        before["data"]["requestheader-client-ca-file"]
    );

    let server = TestServer::start_with_config(server.stop().await, |_| {}).await;
    assert_eq!(server.get(FISH).await.0, 200);
    assert_eq!(server.get(AUTHENTICATION).await.1, before);
}

fn crd_version(name: &str) -> Value {
    let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "description": "Scales and fins."}}});
    json!({
        "name": name, "served": true, "storage": name == "v1", "subresources": {"status": {}},
        "schema": {"openAPIV3Schema": schema},
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn custom_kinds_are_discovered_and_published() {
    let server = TestServer::start().await;
    let definition = json!({"metadata": {"name": "eels.fish.example.com"}, "spec": {
        "group": GROUP, "scope": "Namespaced", "versions": [crd_version("v2beta1"), crd_version("v1")],
        "names": {"plural": "eels", "kind": "Eel", "shortNames": ["ee"], "categories": ["sea"]},
    }});

    create(&server, DEFINITIONS, definition).await;
    wait_for_reason(&server, "v1.fish.example.com", "Local").await;

    let versions = discovered_versions(&server, GROUP).await;
    assert_eq!(
        [&versions[0]["version"], &versions[1]["version"]],
        ["v1", "v2beta1"]
    );

    let resources = &server.get(&format!("/apis/{GROUP}/v1")).await.1["resources"];
    assert_eq!(
        [&resources[0]["shortNames"][0], &resources[1]["name"]],
        ["ee", "eels/status"]
    );

    for output in ["plaintext", "plaintext-openapiv2"] {
        let text = server
            .kubectl(&["explain", "eels.spec", "--output", output])
            .await;
        assert!(text.contains("Scales and fins."), "{text}");
    }

    let (_, headers, _) = server.http_raw(Method::GET, "/openapi/v2", &[], "").await;
    let if_none_match = [("if-none-match", headers["etag"].to_str().unwrap())];
    assert_eq!(
        server
            .http_raw(Method::GET, "/openapi/v2", &if_none_match, "")
            .await
            .0,
        304
    );
    assert_eq!(server.delete(&format!("{DEFINITIONS}/eels.{GROUP}")).await.0, 200);

    let local = format!("{API_SERVICES}/v1.{GROUP}");
    wait_until("its APIService is gone", async || {
        server.get(&local).await.0 == 404
    })
    .await;
    assert_eq!(
        server
            .http_raw(Method::GET, "/openapi/v2", &if_none_match, "")
            .await
            .0,
        200
    );
    assert_eq!(server.get(&format!("/openapi/v3/apis/{GROUP}/v1")).await.0, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_webhooks_are_reported_to_those_who_may_list_webhooks() {
    let server = TestServer::start().await;
    let path = "/svcnet/v1/extensions";
    assert_eq!(
        server.get(path).await,
        (200, json!({"failures": [], "skipped": [], "denials": []}))
    );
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
