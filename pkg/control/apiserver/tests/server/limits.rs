//! Limits for each client, and clients that do not read.

use std::sync::Arc;
use std::time::{Duration, Instant};

use http::{Method, Request};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Bytes;
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::{Value, json};
use svcnet_apiserver::Limits;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};

use crate::client::{Client, Identity};
use crate::harness::{Reply, TIMEOUT, TestServer, Watch, read_until, status_code};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

async fn start_with_limits(limits: Limits) -> TestServer {
    TestServer::start_with_config(Arc::new(tempfile::tempdir().unwrap()), |config| {
        config.limits = limits
    })
    .await
}

async fn json_of(body: hyper::body::Incoming) -> Value {
    serde_json::from_slice(&body.collect().await.unwrap().to_bytes()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_watches_of_a_client_are_limited() {
    let server = start_with_limits(Limits {
        watches_max: 2,
        ..Limits::default()
    })
    .await;
    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let client = Client::anonymous(&server);
    let alice = admin
        .create_token(json!({"role": "viewer", "user": "alice"}))
        .await;
    let bob = admin.create_token(json!({"role": "viewer", "user": "bob"})).await;

    let path = "/api/v1/namespaces?watch=true";
    let _first = client.watch(path, &alice).await;
    let second = client.watch(path, &alice).await;
    let bearer = format!("Bearer {alice}");
    let headers = [("authorization", bearer.as_str())];

    let third = client.request(Method::GET, path, &headers, "").await;
    assert_eq!(third.code, 429);
    assert_eq!(third.headers["retry-after"], "1");

    let refused = json_of(third.body).await;
    assert_eq!(refused["message"], "Too many requests, please try again later.");
    assert_eq!(refused["reason"], "TooManyRequests");
    assert_eq!(refused["details"], json!({"retryAfterSeconds": 1}));

    // Other clients, and other requests of this one, are not affected.
    _ = client.watch(path, &bob).await;
    assert_eq!(client.get_with_token("/api/v1/namespaces", &alice).await, 200);

    drop(second);
    let start = Instant::now();
    while client.request(Method::GET, path, &headers, "").await.code != 200 {
        assert!(start.elapsed() < TIMEOUT, "the watch that ended still counts");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_requests_in_flight_of_a_client_are_limited() {
    let server = start_with_limits(Limits {
        requests_max: 1,
        ..Limits::default()
    })
    .await;
    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let client = Client::anonymous(&server);
    let alice = admin
        .create_token(json!({"role": "admin", "user": "alice"}))
        .await;
    let bearer = format!("authorization: Bearer {alice}\r\nhost: x\r\n");

    // The body never arrives, so the request stays in flight.
    let head = format!("POST /api/v1/namespaces HTTP/1.1\r\n{bearer}content-length: 100\r\n\r\n");
    let mut stalled = Vec::new();

    let start = Instant::now();
    loop {
        // The stalled request itself is refused if the list overtakes it, so each attempt sends one.
        let mut stream = client.stream("127.0.0.1").await.unwrap();
        stream.write_all(head.as_bytes()).await.unwrap();
        stalled.push(stream);

        let reply = client
            .send(Method::GET, "/api/v1/pods", &alice, &Value::Null)
            .await;
        if reply.code == 429 {
            assert_eq!(reply.body["reason"], "TooManyRequests");
            break;
        }
        assert!(start.elapsed() < TIMEOUT, "never refused");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    // Health checks always get a response, and other clients are not affected.
    assert_eq!(client.get_with_token("/livez", &alice).await, 200);
    assert_eq!(admin.get("/api/v1/pods").await, 200);

    drop(stalled);
    let start = Instant::now();
    while client.get_with_token("/api/v1/pods", &alice).await != 200 {
        assert!(start.elapsed() < TIMEOUT, "the request that ended still counts");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn long_bodies_are_refused_with_the_limit() {
    let server = TestServer::start().await;
    let address = server.plain_url.trim_start_matches("http://").to_string();
    let limit = "Request entity too large: limit is 3145728";

    // With a length in the header: refused before any of the body is sent.
    let mut with_length = TcpStream::connect(&address).await.unwrap();
    let head = "POST /api/v1/namespaces HTTP/1.1\r\nhost: x\r\ncontent-length: 9999999\r\n\r\n";
    with_length.write_all(head.as_bytes()).await.unwrap();
    assert_too_large(with_length, "413 Payload Too Large", limit).await;

    // Without: refused at the limit.
    let mut chunked = TcpStream::connect(&address).await.unwrap();
    let head = "POST /api/v1/namespaces HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\n";
    chunked.write_all(head.as_bytes()).await.unwrap();
    let chunk = [b"10000\r\n".as_slice(), &[b' '; 0x10000], b"\r\n"].concat();

    for _ in 0..49 {
        if chunked.write_all(&chunk).await.is_err() {
            break;
        }
    }
    assert_too_large(chunked, "413 Payload Too Large", limit).await;

    server.stop().await;
}

async fn assert_too_large(mut stream: TcpStream, status: &str, message: &str) {
    let response = read_until(&mut stream, message).await;
    assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
    assert!(
        response.contains("\"reason\":\"RequestEntityTooLarge\""),
        "{response}"
    );
}

/// A connection with small buffers, so that unread data soon blocks the server.
async fn connect_with_small_buffer(address: &str) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(4096).unwrap();
    socket.connect(address.parse().unwrap()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watcher_that_does_not_read_is_disconnected() {
    let server = start_with_limits(Limits {
        unread_max: Duration::from_secs(1),
        watches_max: 1,
        ..Limits::default()
    })
    .await;
    let address = server.plain_url.trim_start_matches("http://").to_string();

    let mut stalled = connect_with_small_buffer(&address).await;
    let head = "GET /api/v1/configmaps?watch=true HTTP/1.1\r\nhost: x\r\n\r\n";
    stalled.write_all(head.as_bytes()).await.unwrap();

    let mut status_line = [0; 15];
    stalled.read_exact(&mut status_line).await.unwrap();
    assert_eq!(&status_line, b"HTTP/1.1 200 OK");

    let short_watch = "/api/v1/configmaps?watch=true&timeoutSeconds=1";

    let map = json!({"metadata": {"name": "m"}, "data": {"text": "x".repeat(500_000)}});
    assert_eq!(server.post(CONFIG_MAPS, &map).await.code, 201);

    let start = Instant::now();
    let mut number = 0;

    // The client's only watch counts until it is disconnected.
    while server.get(short_watch).await.code == 429 {
        assert!(start.elapsed() < TIMEOUT, "still there");

        number += 1;
        let mut map = map.clone();
        map["metadata"]["labels"] = json!({"number": number.to_string()});
        assert_eq!(server.put(&format!("{CONFIG_MAPS}/m"), &map).await.code, 200);
    }

    // Data in flight arrives, then the end or a reset, but never all events.
    let mut received = 0;
    let mut buffer = vec![0; 1 << 20];
    let start = Instant::now();
    while let Ok(read @ 1..) = stalled.read(&mut buffer).await {
        received += read;
        assert!(
            start.elapsed() < TIMEOUT,
            "the connection is still open after {received} bytes"
        );
    }

    server.stop().await;
}

fn large_config_map(number: usize, bytes: usize) -> Value {
    let labels = json!({"number": number.to_string()});
    json!({"metadata": {"name": "m", "labels": labels}, "data": {"text": "x".repeat(bytes)}})
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watcher_that_is_too_slow_must_list_again() {
    let server = start_with_limits(Limits {
        unread_max: Duration::from_secs(600),
        ..Limits::default()
    })
    .await;

    assert_eq!(
        server.post(CONFIG_MAPS, &large_config_map(0, 900_000)).await.code,
        201
    );

    let stream = connect_with_small_buffer(server.plain_url.trim_start_matches("http://")).await;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .unwrap();
    tokio::spawn(connection);

    let request = Request::get("/api/v1/configmaps?watch=true")
        .header("host", "x")
        .body(Full::new(Bytes::new()));
    let response = sender.send_request(request.unwrap()).await.unwrap();

    // More than the history and all buffers hold.
    for number in 1..60 {
        server
            .put(&format!("{CONFIG_MAPS}/m"), &large_config_map(number, 900_000))
            .await
            .assert_code(200);
    }

    let mut watch = Watch::new(response.into_body());
    let mut last = Value::Null;
    while let Some(event) = watch.next().await {
        last = event;
    }

    assert_eq!(last["type"], "ERROR");
    assert_eq!(last["object"]["code"], 410);
    assert_eq!(last["object"]["reason"], "Expired");

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_sends_nothing_after_the_handshake_is_disconnected() {
    let server = start_with_limits(Limits {
        unread_max: Duration::from_secs(1),
        ..Limits::default()
    })
    .await;

    for alpn in [&b"h2"[..], b"http/1.1"] {
        let mut stream = Client::new(&server, None, alpn)
            .stream("127.0.0.1")
            .await
            .unwrap();
        let result = tokio::time::timeout(TIMEOUT, stream.read(&mut [0; 64])).await;
        // Closed, or reset.
        assert!(matches!(result, Ok(Ok(0) | Err(_))), "{result:?}");
    }
    assert_eq!(server.get("/api/v1/namespaces").await.code, 200);

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unread_http_2_stream_closes_its_connection() {
    let server = start_with_limits(Limits {
        unread_max: Duration::from_secs(1),
        ..Limits::default()
    })
    .await;

    let identity = Identity::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let stream = Client::new(&server, Some(identity), b"h2")
        .stream("127.0.0.1")
        .await
        .unwrap();
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream))
            .await
            .unwrap();

    // The client answers pings and reads other streams, but not this one.
    let connection = tokio::spawn(connection);
    let watch =
        Request::get(format!("{}/api/v1/configmaps?watch=true", server.url)).body(Full::new(Bytes::new()));
    let response = sender.send_request(watch.unwrap()).await.unwrap();
    assert_eq!(response.status(), 200);
    assert_eq!(
        server.post(CONFIG_MAPS, &large_config_map(0, 500_000)).await.code,
        201
    );

    let start = Instant::now();
    let mut number = 0;
    while !connection.is_finished() {
        assert!(start.elapsed() < TIMEOUT, "the connection is still there");
        number += 1;
        server
            .put(&format!("{CONFIG_MAPS}/m"), &large_config_map(number, 500_000))
            .await
            .assert_code(200);
    }

    drop(response);

    server.stop().await;
}

/// Sends only the head of a request, so that the server waits for the body until the deadline.
async fn post_without_body(server: &TestServer, query: &str) -> Reply {
    let admin = Client::from_kubeconfig(server, "etc/kubeconfig.yaml");
    let mut stream = admin.stream("127.0.0.1").await.unwrap();
    let head = format!(
        "POST {CONFIG_MAPS}?{query} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: 100\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).await.unwrap();

    let mut response = String::new();

    // The server may close without a TLS closing message.
    _ = stream.read_to_string(&mut response).await;
    let (head, body) = response.split_once("\r\n\r\n").expect("an answer");
    Reply {
        code: status_code(head),
        body: serde_json::from_str(body).unwrap(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_end_at_the_deadline_of_client_or_server() {
    let timeout_message =
        "Timeout: request did not complete within requested timeout - context deadline exceeded";
    let default_server = TestServer::start().await;
    let status = post_without_body(&default_server, "timeout=300ms")
        .await
        .assert_code(504);
    assert_eq!(status["message"], timeout_message);
    assert_eq!(status["reason"], "Timeout");
    assert_eq!(status["details"], json!({}));

    let reply = post_without_body(&default_server, "timeout=soon").await;
    let reason = "invalid timeout specified in the request URL - time: invalid duration \"soon\"";
    assert_eq!(reply.code, 400);
    assert_eq!(reply.body["message"], reason);

    // kubectl sends this parameter. It does not affect faster requests, nor watches.
    let admin = Client::from_kubeconfig(&default_server, "etc/kubeconfig.yaml");
    assert_eq!(admin.get(&format!("{CONFIG_MAPS}?timeout=34s")).await, 200);

    let mut watch = admin.watch("/api/v1/namespaces?watch=true&timeout=1ms", "").await;
    let namespace = json!({"metadata": {"name": "late"}});
    tokio::time::sleep(Duration::from_millis(50)).await;
    admin
        .send(Method::POST, "/api/v1/namespaces", "", &namespace)
        .await
        .assert_code(201);

    while watch.next_named().await.name != "late" {}

    default_server.stop().await;

    let short_timeout_server = start_with_limits(Limits {
        request_max: Duration::from_millis(300),
        ..Limits::default()
    })
    .await;
    assert_eq!(
        post_without_body(&short_timeout_server, "timeout=34s").await.body["message"],
        timeout_message
    );

    short_timeout_server.stop().await;
}
