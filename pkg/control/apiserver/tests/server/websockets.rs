//! Watches over WebSocket, as browsers open them.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};
use svcnet_apiserver::Limits;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::client::{Client, CreatedToken};
use crate::harness::{EventType, NamedEvent, ROOT_CA, TIMEOUT, TestServer, status_code};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const TEXT: u8 = 0x81;
const CLOSE: u8 = 0x88;

/// The response to a WebSocket handshake.
struct Handshake {
    code: u16,
    /// The head of the response, in lowercase.
    head: String,
}

async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    path: &str,
    protocols: &str,
) -> Handshake {
    let offer = if protocols.is_empty() {
        String::new()
    } else {
        format!("Sec-WebSocket-Protocol: {protocols}\r\n")
    };

    let head = format!(
        "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\
         Origin: http://x\r\n{offer}\r\n"
    );
    stream.write_all(head.as_bytes()).await.unwrap();

    let mut response = Vec::new();
    while !response.ends_with(b"\r\n\r\n") {
        let byte = tokio::time::timeout(TIMEOUT, stream.read_u8()).await.unwrap();
        response.push(byte.unwrap());
    }

    let response = String::from_utf8(response).unwrap();
    Handshake {
        code: status_code(&response),
        head: response.to_lowercase(),
    }
}

struct Frame {
    /// The first byte: the FIN bit and the opcode.
    kind: u8,
    data: Vec<u8>,
}

async fn read_frame<S: AsyncRead + Unpin>(stream: &mut S) -> Frame {
    let read = async {
        let kind = stream.read_u8().await.unwrap();
        let length = match stream.read_u8().await.unwrap() {
            126 => u64::from(stream.read_u16().await.unwrap()),
            127 => stream.read_u64().await.unwrap(),
            length => u64::from(length),
        };

        let mut data = vec![0; usize::try_from(length).unwrap()];
        stream.read_exact(&mut data).await.unwrap();
        Frame { kind, data }
    };
    tokio::time::timeout(TIMEOUT, read)
        .await
        .expect("a frame in time")
}

/// Returns the type and name of the next event that is not about the cluster's default objects.
async fn read_event<S: AsyncRead + Unpin>(stream: &mut S) -> NamedEvent {
    loop {
        let Frame { kind, data } = read_frame(stream).await;
        assert_eq!(kind, TEXT, "{data:?}");

        let event = NamedEvent::parse(&serde_json::from_slice(&data).unwrap());
        if event.name != ROOT_CA {
            return event;
        }
    }
}

async fn connect_plain(server: &TestServer) -> TcpStream {
    let address = server.plain_url.trim_start_matches("http://");
    TcpStream::connect(address).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_browser_watches_with_a_token_as_subprotocol() {
    let server = TestServer::start().await;
    let admin = Client::from_kubeconfig(&server, "etc/kubeconfig.yaml");
    let CreatedToken { id, token } = admin
        .create_token_with_id(json!({"role": "viewer", "user": "alice"}))
        .await;

    let bearer = format!(
        "base64url.bearer.authorization.k8s.io.{}",
        URL_SAFE_NO_PAD.encode(&token)
    );
    let offer = format!("{bearer}, base64.binary.k8s.io");
    let browser = Client::anonymous(&server);
    server.post(MAPS, &json!({"metadata": {"name": "a"}})).await;

    for path in [
        format!("{MAPS}?watch=1"),
        "/api/v1/watch/namespaces/default/configmaps".to_string(),
        "/api/v1/watch/namespaces/default/configmaps/a".to_string(),
    ] {
        let mut socket = browser.stream("127.0.0.1").await.unwrap();
        let Handshake { code, head } = handshake(&mut socket, &path, &offer).await;
        assert_eq!(code, 101, "{head}");
        assert!(
            head.contains("sec-websocket-accept: s3pplmbitxaq9kygzzhzrbk+xoo=\r\n"),
            "{head}"
        );
        assert!(
            head.contains("sec-websocket-protocol: base64.binary.k8s.io\r\n"),
            "{head}"
        );
        assert!(head.contains("audit-id: "), "{head}");
        assert_eq!(
            read_event(&mut socket).await,
            NamedEvent::new(EventType::Added, "a")
        );
    }

    let mut socket = browser.stream("127.0.0.1").await.unwrap();
    handshake(&mut socket, &format!("{MAPS}?watch=yes"), &offer).await;
    assert_eq!(
        read_event(&mut socket).await,
        NamedEvent::new(EventType::Added, "a")
    );

    server.post(MAPS, &json!({"metadata": {"name": "b"}})).await;
    assert_eq!(
        read_event(&mut socket).await,
        NamedEvent::new(EventType::Added, "b")
    );

    // Revoking the token closes the watch.
    admin.revoke(&id).await;
    assert_eq!(read_frame(&mut socket).await.kind, CLOSE);

    for protocols in [offer.as_str(), ""] {
        let mut socket = browser.stream("127.0.0.1").await.unwrap();
        let Handshake { code, head } = handshake(&mut socket, &format!("{MAPS}?watch=1"), protocols).await;
        assert_eq!(code, 401, "{head}");
    }

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn other_requests_get_an_ordinary_response() {
    let server = TestServer::start().await;
    for (path, expected) in [(MAPS, 200), ("/api/v1/namespaces/default/pods/x/exec", 404)] {
        let Handshake { code, head } = handshake(&mut connect_plain(&server).await, path, "").await;
        assert_eq!(code, expected, "{head}");
    }

    server.stop().await;
}

fn large_config_map(number: usize) -> Value {
    let labels = json!({"number": number.to_string()});
    json!({"metadata": {"name": "m", "labels": labels}, "data": {"text": "x".repeat(900_000)}})
}

#[tokio::test(flavor = "multi_thread")]
async fn a_socket_counts_as_a_watch_until_it_is_closed() {
    let limits = Limits {
        watches_max: 1,
        unread_max: std::time::Duration::from_secs(1),
        ..Limits::default()
    };
    let server = TestServer::start_with_config(std::sync::Arc::new(tempfile::tempdir().unwrap()), |config| {
        config.limits = limits
    })
    .await;
    let path = format!("{MAPS}?watch=1");

    let mut first = connect_plain(&server).await;
    assert_eq!(handshake(&mut first, &path, "").await.code, 101);

    let mut second = connect_plain(&server).await;
    assert_eq!(handshake(&mut second, &path, "").await.code, 429);

    // The client sends a closing frame, masked with zeros.
    first.write_all(&[CLOSE, 0x80, 0, 0, 0, 0]).await.unwrap();

    let start = std::time::Instant::now();
    let stalled = loop {
        let mut socket = connect_plain(&server).await;
        if handshake(&mut socket, &path, "").await.code == 101 {
            break socket;
        }
        assert!(start.elapsed() < TIMEOUT, "the closed socket still counts");
    };

    assert_eq!(server.post(MAPS, &large_config_map(0)).await.code, 201);

    let mut number = 0;
    while handshake(&mut connect_plain(&server).await, &path, "").await.code != 101 {
        assert!(
            start.elapsed() < 2 * TIMEOUT,
            "the socket that nobody reads still counts"
        );

        number += 1;
        server
            .put(&format!("{MAPS}/m"), &large_config_map(number))
            .await
            .assert_code(200);
    }

    drop(stalled);

    server.stop().await;
}
