//! Requests that are forwarded to kubelets: `exec`, `attach`, `port-forward`, `logs`, and the proxy to nodes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use http::Method;
use serde_json::{Value, json};
use svcnet_apiserver::Limits;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::fake_kubelet::FakeKubelet;
use crate::harness::{TIMEOUT, TestServer, enable_audit_log, read_until, status_code};

const POD: &str = "/api/v1/namespaces/default/pods/web";
const VIEWER: [(&str, &str); 2] = [
    ("impersonate-user", "alice"),
    ("impersonate-group", "svcnet:viewers"),
];

fn pod(node: &str) -> Value {
    json!({
        "metadata": {"name": "web"},
        "spec": {
            "nodeName": node,
            "containers": [{"name": "c", "image": "i"}, {"name": "waiting", "image": "i"}],
        },
    })
}

async fn start_with_kubelet(
    customize: impl FnOnce(&mut svcnet_apiserver::Config),
) -> (TestServer, FakeKubelet) {
    let server = TestServer::start_with_config(Arc::new(tempfile::tempdir().unwrap()), customize).await;
    let kubelet = FakeKubelet::start(&server).await;
    assert_eq!(server.post("/api/v1/nodes", &kubelet.node("n1")).await.code, 201);

    server
        .post("/api/v1/namespaces/default/pods", &pod("n1"))
        .await
        .assert_code(201);
    (server, kubelet)
}

/// A connection on which an upgrade was requested.
struct Upgrade {
    stream: TcpStream,
    code: u16,
    /// The head of the response, and whatever has arrived with it.
    response: String,
}

async fn upgrade(server: &TestServer, method: &str, path: &str, protocol: &str) -> Upgrade {
    upgrade_with(server, method, path, protocol, "v4.channel.k8s.io").await
}

async fn upgrade_with(
    server: &TestServer,
    method: &str,
    path: &str,
    protocol: &str,
    subprotocol: &str,
) -> Upgrade {
    let address = server.plain_url.trim_start_matches("http://");
    let mut stream = TcpStream::connect(address).await.unwrap();

    let head = format!(
        "{method} {path} HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: {protocol}\r\n\
         Content-Length: 0\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\
         Sec-WebSocket-Protocol: {subprotocol}\r\nX-Stream-Protocol-Version: v4.channel.k8s.io\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).await.unwrap();

    let response = read_until(&mut stream, "\r\n\r\n").await;
    Upgrade {
        stream,
        code: status_code(&response),
        response,
    }
}

fn is_exec(line: &Value, code: u16) -> bool {
    line["objectRef"]["subresource"] == "exec" && line["responseStatus"]["code"] == code
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_run_through_the_kubelet_of_the_node() {
    let (server, mut kubelet) = start_with_kubelet(enable_audit_log).await;
    let exec = format!(
        "{POD}/exec?command=sh&command=-c&command=ls+%2F&container=c&stdin=true&stdout=true&stderr=false"
    );

    // Older WebSocket protocols are left to the kubelet, and this one refuses them.
    let refused = upgrade(&server, "GET", &exec, "websocket").await;
    assert_eq!(refused.code, 403, "{}", refused.response);

    let mut session = upgrade(&server, "POST", &exec, "SPDY/3.1").await;
    assert_eq!(session.code, 101, "{}", session.response);
    assert!(session.response.contains("SPDY/3.1"), "{}", session.response);
    assert_eq!(
        kubelet.last_request(),
        "POST /exec/default/web/c?input=1&output=1&command=sh&command=-c&command=ls+%2F"
    );

    kubelet.wait_for_tunnels(1).await;
    let mut echo = [0; 5];
    session.stream.write_all(b"hello").await.unwrap();
    session.stream.read_exact(&mut echo).await.unwrap();
    assert_eq!(&echo, b"hello");

    drop(session);
    kubelet.wait_for_tunnels(0).await;

    let tunnel = upgrade(&server, "POST", &format!("{POD}/portforward"), "SPDY/3.1").await;
    assert_eq!(tunnel.code, 101, "{}", tunnel.response);
    assert_eq!(kubelet.last_request(), "POST /portForward/default/web");

    kubelet.wait_for_tunnels(1).await;

    server
        .wait_for_audit_event("the GET for a WebSocket", |line| is_exec(line, 403))
        .await;
    let line = server
        .wait_for_audit_event("the command", |line| is_exec(line, 101))
        .await;
    assert!(
        line["requestURI"].as_str().unwrap().contains("command=ls"),
        "{line}"
    );

    // Tunnels are closed when the server stops.
    server.stop().await;
    kubelet.wait_for_tunnels(0).await;
}

async fn exec_over_websocket(server: &TestServer, container: &str) -> Upgrade {
    let path = format!("{POD}/exec?command=ls&stdout=1&container={container}");
    let session = upgrade_with(server, "GET", &path, "websocket", "v5.channel.k8s.io").await;
    assert_eq!(session.code, 101, "{}", session.response);
    assert!(
        session.response.contains("v5.channel.k8s.io"),
        "{}",
        session.response
    );
    session
}

#[tokio::test(flavor = "multi_thread")]
async fn the_websockets_of_kubectl_reach_the_kubelet_as_spdy() {
    let (server, mut kubelet) = start_with_kubelet(|_| {}).await;
    let forward = "SPDY/3.1+portforward.k8s.io";
    let path = format!("{POD}/portforward");
    let mut tunnel = upgrade_with(&server, "GET", &path, "websocket", forward).await;
    assert_eq!(tunnel.code, 101, "{}", tunnel.response);
    assert!(tunnel.response.contains(forward), "{}", tunnel.response);
    assert_eq!(kubelet.last_request(), "POST /portForward/default/web");

    // A mask of zeros changes nothing.
    tunnel.stream.write_all(b"\x82\x85\0\0\0\0hello").await.unwrap();
    read_until(&mut tunnel.stream, "\x05hello").await;
    drop(tunnel);
    kubelet.wait_for_tunnels(0).await;

    let session = exec_over_websocket(&server, "c").await;
    assert_eq!(
        kubelet.last_request(),
        "POST /exec/default/web/c?output=1&command=ls"
    );

    kubelet.wait_for_tunnels(1).await;
    drop(session);
    kubelet.wait_for_tunnels(0).await;

    // The status may have arrived with the head of the response.
    let refusal = "unable to upgrade connection: container not found (waiting)";
    let mut session = exec_over_websocket(&server, "waiting").await;
    if !session.response.contains(refusal) {
        read_until(&mut session.stream, refusal).await;
    }

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tunnel_counts_until_it_ends() {
    let limits = Limits {
        watches_max: 1,
        ..Limits::default()
    };
    let (server, mut kubelet) = start_with_kubelet(|config| config.limits = limits).await;
    let attach = format!("{POD}/attach?container=c&stdout=1");

    let first = upgrade(&server, "POST", &attach, "SPDY/3.1").await;
    assert_eq!(first.code, 101, "{}", first.response);

    kubelet.wait_for_tunnels(1).await;
    let second = upgrade(&server, "POST", &attach, "SPDY/3.1").await;
    assert_eq!(second.code, 429, "{}", second.response);

    drop(first);
    let start = Instant::now();
    while upgrade(&server, "POST", &attach, "SPDY/3.1").await.code != 101 {
        assert!(start.elapsed() < TIMEOUT, "the closed tunnel still counts");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn viewers_read_logs_and_do_nothing_else() {
    let (server, kubelet) = start_with_kubelet(|_| {}).await;

    let log = format!("{POD}/log?container=c&tailLines=5&follow=true");
    let reply = server.http_raw(Method::GET, &log, &VIEWER, "").await;
    assert_eq!(reply.code, 200);
    assert_eq!(reply.body, "first\nsecond\n");
    assert_eq!(reply.headers["content-type"], "text/plain");
    assert_eq!(
        kubelet.last_request(),
        "GET /containerLogs/default/web/c?follow=true&tailLines=5"
    );

    for path in [
        format!("{POD}/exec?command=ls&container=c&stdout=1"),
        format!("{POD}/attach?container=c&stdout=1"),
        format!("{POD}/portforward"),
        "/api/v1/nodes/n1/proxy/stats/summary".to_string(),
    ] {
        for method in [Method::GET, Method::POST] {
            let code = server.http_raw(method.clone(), &path, &VIEWER, "").await.code;
            assert_eq!(code, 403, "{method} {path}");
        }
    }

    let node = [
        ("impersonate-user", "system:node:n1"),
        ("impersonate-group", "system:nodes"),
    ];
    assert_eq!(server.http_raw(Method::GET, &log, &node, "").await.code, 403);

    let waiting = server
        .get(&format!("{POD}/log?container=waiting"))
        .await
        .assert_code(400);
    assert_eq!(waiting["message"], "container \"waiting\" is waiting to start");

    let ambiguous = server.get(&format!("{POD}/log")).await;
    ambiguous.assert_refused(400, "choose one of: [c waiting]");

    // A browser gets the output in frames.
    let mut socket = upgrade(&server, "GET", &log, "websocket").await;
    assert_eq!(socket.code, 101, "{}", socket.response);

    // The first frame may have arrived with the head of the response.
    let mut response = socket.response;
    if !response.contains("second\n") {
        response += &read_until(&mut socket.stream, "second\n").await;
    }
    assert!(response.contains("first\nsecond\n"), "{response}");

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn administrators_reach_kubelets_through_the_proxy() {
    let (server, kubelet) = start_with_kubelet(|_| {}).await;

    let port = kubelet.address.port();
    for name in ["n1".to_string(), format!("n1:{port}"), format!("https:n1:{port}")] {
        let code = server
            .get(&format!("/api/v1/nodes/{name}/proxy/stats/summary?a=b"))
            .await
            .code;
        assert_eq!(code, 200, "{name}");
        assert_eq!(kubelet.last_request(), "GET /stats/summary?a=b", "{name}");
    }

    let reply = server
        .http_raw(Method::GET, "/api/v1/nodes/n1/proxy", &[], "")
        .await;
    assert_eq!(reply.code, 301);
    assert_eq!(reply.headers["location"], "/api/v1/nodes/n1/proxy/");
    assert_eq!(server.get("/api/v1/nodes/n9/proxy/").await.code, 404);

    server.stop().await;
}

async fn patch(server: &TestServer, path: &str, patch: Value) {
    let merge = "application/merge-patch+json";
    server
        .http(Method::PATCH, path, merge, patch.to_string())
        .await
        .assert_code(200);
}

#[tokio::test(flavor = "multi_thread")]
async fn failures_name_the_node_and_the_remedy() {
    let (server, kubelet) = start_with_kubelet(|_| {}).await;
    let log = format!("{POD}/log?container=c");

    let node = "/api/v1/nodes/n1";
    let status = "/api/v1/nodes/n1/status";

    // Another program listens on the kubelet's port.
    let other = json!({"metadata": {"annotations": {"svcnet.io/kubelet-certificate": "00"}}});
    patch(&server, node, other).await;
    let reason = server.get(&log).await.message().to_string();
    assert!(reason.contains("the kubelet of node n1"), "{reason}");
    assert!(reason.contains("svcnet agent"), "{reason}");

    let insecure = format!("{log}&insecureSkipTLSVerifyBackend=true");
    assert_eq!(server.get(&insecure).await.code, 200);

    // Nothing listens on port 1, because binding it needs root.
    patch(
        &server,
        status,
        json!({"status": {"daemonEndpoints": {"kubeletEndpoint": {"Port": 1}}}}),
    )
    .await;

    let reason = server.get(&log).await.message().to_string();
    assert!(
        reason.contains("the kubelet of node n1: 127.0.0.1:1: "),
        "{reason}"
    );

    // The node runs an agent, but no kubelet.
    let without_kubelet =
        json!({"status": {"daemonEndpoints": null, "nodeInfo": {"kubeletVersion": "v1.33.0+svcnet"}}});
    patch(&server, status, without_kubelet).await;
    let reason = server.get(&log).await.message().to_string();
    assert!(reason.contains("node n1 has no kubelet"), "{reason}");
    assert!(reason.contains("crictl logs"), "{reason}");

    drop(kubelet);

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn containers_for_debugging_are_added_to_a_running_pod() {
    let (server, _kubelet) = start_with_kubelet(|_| {}).await;
    let merge = "application/strategic-merge-patch+json";
    let patch =
        json!({"spec": {"ephemeralContainers": [{"name": "debugger", "image": "busybox", "stdin": true}]}})
            .to_string();
    let path = format!("{POD}/ephemeralcontainers");

    let pod = server
        .http(Method::PATCH, &path, merge, patch.clone())
        .await
        .assert_code(200);
    assert_eq!(pod["spec"]["ephemeralContainers"][0]["imagePullPolicy"], "Always");
    assert_eq!(pod["spec"]["containers"].as_array().unwrap().len(), 2);

    let other = patch.replace("debugger", "other");
    let reply = server.http(Method::PATCH, POD, merge, other).await;
    reply.assert_refused(422, "kubectl debug");

    server.stop().await;
}
