//! Connections that have no request yet when the ingress stops.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, StatusCode};
use http_body_util::Empty;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use svcnet_model::connection_policy::HostNetworkPod;
use svcnet_model::types::ObjectKey;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::EntryPoint;
use super::Stream;
use crate::dataplane::head::Connection;
use crate::dataplane::{Config, Listener, Names, Server, self_signed};
use crate::routing::request::Scheme;

const DEADLINE: Duration = Duration::from_secs(60);

fn start() -> (Server, Listener) {
    let server = Server::start(Config {
        threads: 1,
        names: Names::new(&[], "cluster.local").unwrap(),
        default_certificate: self_signed().unwrap(),
        pod: HostNetworkPod {
            key: ObjectKey::new("ingress-nginx", "ingress-nginx-controller-n1"),
            labels: BTreeMap::new(),
            addresses: Vec::new(),
        },
        policy: None,
    })
    .unwrap();
    let listener = server.listen(([127, 0, 0, 1], 0).into(), Scheme::Http).unwrap();
    (server, listener)
}

struct Client {
    sender: SendRequest<Empty<Bytes>>,
    connection: JoinHandle<hyper::Result<()>>,
}

impl Client {
    async fn connect(listener: &Listener) -> Self {
        let stream = TokioIo::new(TcpStream::connect(listener.address).await.unwrap());
        let (sender, connection) = handshake(TokioExecutor::new(), stream).await.unwrap();
        Self {
            sender,
            connection: tokio::spawn(connection),
        }
    }

    async fn get(&mut self) -> StatusCode {
        let request = Request::get("http://w.test/").body(Empty::new()).unwrap();
        self.sender.send_request(request).await.unwrap().status()
    }

    async fn closed(self) {
        _ = timeout(DEADLINE, self.connection).await.unwrap();
    }
}

#[tokio::test]
async fn a_new_connection_gets_its_first_request_served_after_a_handover() {
    let (server, listener) = start();
    let mut new = Client::connect(&listener).await;
    // The only worker accepts in order, so this response shows that it has both connections.
    let mut used = Client::connect(&listener).await;
    assert_eq!(used.get().await, StatusCode::NOT_FOUND);

    server.hand_over();
    used.closed().await;
    // A GOAWAY that was sent to both connections arrives in this time.
    sleep(Duration::from_millis(100)).await;

    assert_eq!(new.get().await, StatusCode::NOT_FOUND);
    new.closed().await;
}

/// Reads a frame, and returns its type (RFC 9113, section 4.1).
async fn read_frame(stream: &mut TcpStream) -> u8 {
    let [high, middle, low, kind] = stream.read_u32().await.unwrap().to_be_bytes();
    let length = u32::from_be_bytes([0, high, middle, low]) as usize;
    // The flags and the stream's ID precede the payload.
    stream.read_exact(&mut vec![0; 5 + length]).await.unwrap();
    kind
}

#[tokio::test]
async fn a_connection_without_a_request_gets_a_goaway_before_the_drain_times_out() {
    const PREFACE_AND_SETTINGS: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    const GOAWAY: u8 = 7;

    for stop in [Server::hand_over, Server::shutdown] {
        let (server, listener) = start();
        let mut stream = TcpStream::connect(listener.address).await.unwrap();
        stream.write_all(PREFACE_AND_SETTINGS).await.unwrap();
        read_frame(&mut stream).await;

        stop(&server);
        let goaway = async { while read_frame(&mut stream).await != GOAWAY {} };
        timeout(DEADLINE, goaway).await.unwrap();
    }
}

/// A slow TLS handshake can end after idle connections were closed, with the request right behind it.
#[tokio::test]
async fn a_request_that_has_arrived_is_served_after_idle_connections_were_closed() {
    let (server, _) = start();
    let (_, worker) = &server.workers[0];
    server.shutdown();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();

    // `select!` chooses at random among ready branches.
    for _ in 0..20 {
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        client
            .write_all(b"GET / HTTP/1.1\r\nHost: w.test\r\n\r\n")
            .await
            .unwrap();
        let (stream, peer) = listener.accept().await.unwrap();
        stream.readable().await.unwrap();

        let connection = Connection {
            client: peer.ip(),
            scheme: Scheme::Http,
            handshake: None,
            entry_point: EntryPoint::Ingress,
            entrance: None,
        };
        tokio::spawn(worker.clone().http(Stream::Plain(stream), connection));

        let mut response = String::new();
        timeout(DEADLINE, client.read_to_string(&mut response))
            .await
            .unwrap()
            .unwrap();
        assert!(response.starts_with("HTTP/1.1 404"), "{response}");
    }
}
