//! One exchange of a client, in each of the protocols. Nothing is retried, except as HTTP requires for idle
//! connections.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use http::{Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Empty};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::{http1, http2};
use hyper::upgrade::Upgraded;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio_rustls::TlsConnector;

use super::backend::STREAM_BYTES;
use super::flows::{Flow, Pattern, Transport};
use super::lived_in::FAST_PATH_THRESHOLD;
use super::path::Via;
use super::workload::host_name;

pub(crate) const CLUSTER_DNS: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::new(10, 96, 0, 10)), 53);
/// This lifetime is well within the ingress's drain timeout. Connections that only pass the kernel stay open
/// for the whole run.
const INGRESS_CONNECTION_LIFETIME: Duration = Duration::from_secs(60);
/// The messages of a busy connection in each exchange. The fast path estimates the rate from samples.
const BUSY_MESSAGES: u64 = 3 * FAST_PATH_THRESHOLD;

/// A connection that outlives an exchange.
pub(crate) enum OpenConnection {
    Idle(Sender),
    Stream {
        body: Incoming,
        received: usize,
    },
    Echo {
        io: TokioIo<Upgraded>,
        opened: Instant,
        sent: u64,
    },
}

pub(crate) enum Sender {
    Http1(http1::SendRequest<Empty<Bytes>>),
    Http2(http2::SendRequest<Empty<Bytes>>),
}

/// Performs one exchange, and returns the connection for the next one.
pub(crate) async fn exchange(
    flow: &Flow,
    tls: &rustls::ClientConfig,
    open_connection: Option<OpenConnection>,
) -> Result<Option<OpenConnection>> {
    match open_connection {
        None => open(flow, tls).await,
        Some(OpenConnection::Idle(mut sender)) => match sender.send(flow, "/").await {
            Ok(response) => finish_request(flow, response, sender).await,
            // A server may close an idle connection at any time, even while a request is on its way (RFC
            // 9112, section 9.5).
            Err(_) => open(flow, tls).await,
        },
        Some(OpenConnection::Stream { mut body, received }) => {
            let Some(frame) = body.frame().await else {
                ensure!(
                    received == STREAM_BYTES,
                    "the response ended after {received} bytes"
                );
                return Ok(None);
            };
            let frame = frame.with_context(|| format!("after {received} bytes of the response"))?;
            let received = received + frame.data_ref().map_or(0, Bytes::len);
            Ok(Some(OpenConnection::Stream { body, received }))
        }
        Some(OpenConnection::Echo { io, opened, sent }) => echo(flow, io, opened, sent).await,
    }
}

async fn open(flow: &Flow, tls: &rustls::ClientConfig) -> Result<Option<OpenConnection>> {
    if let Some(record) = &flow.record {
        resolve(flow.transport, flow.to, &record.name, record.address).await?;
        return Ok(None);
    }
    if flow.route.via == Via::Api {
        check_api(flow, tls).await?;
        return Ok(None);
    }
    if flow.transport == Transport::Udp {
        let response = exchange_datagram(flow.to, b"?").await?;
        check_backend(flow, &response)?;
        return Ok(None);
    }

    let mut sender = connect(flow, tls).await?;
    match flow.pattern {
        Pattern::Requests | Pattern::KeepAlive => {
            let response = sender.send(flow, "/").await.context("request")?;
            finish_request(flow, response, sender).await
        }

        Pattern::Stream => {
            let response = sender.send(flow, "/stream").await.context("request")?;
            ensure!(response.status() == StatusCode::OK, "{}", response.status());
            let body = response.into_body();
            Ok(Some(OpenConnection::Stream { body, received: 0 }))
        }

        Pattern::Echo | Pattern::Busy => {
            let response = sender.send(flow, "/echo").await.context("request")?;
            ensure!(
                response.status() == StatusCode::SWITCHING_PROTOCOLS,
                "{}",
                response.status()
            );

            let io = TokioIo::new(hyper::upgrade::on(response).await?);
            echo(flow, io, Instant::now(), 0).await
        }
    }
}

/// Requests `/readyz`, which needs the datastore, from a server whose certificate has the address.
async fn check_api(flow: &Flow, tls: &rustls::ClientConfig) -> Result<()> {
    let tcp = TcpStream::connect(flow.to).await.context("connect")?;
    let connector = TlsConnector::from(std::sync::Arc::new(tls.clone()));
    let stream = connector.connect(ServerName::from(flow.to.ip()), tcp).await;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream.context("TLS handshake")?)).await?;
    tokio::spawn(connection);

    let request = Request::get("/readyz").header(header::HOST, flow.to.to_string());
    let response = sender.send_request(request.body(Empty::<Bytes>::new())?).await;
    let response = response.context("request")?;
    let status = response.status();
    let body = response.into_body().collect().await.context("response body")?;
    ensure!(status == StatusCode::OK, "{status}: {:?}", body.to_bytes());
    Ok(())
}

async fn finish_request(
    flow: &Flow,
    response: Response<Incoming>,
    sender: Sender,
) -> Result<Option<OpenConnection>> {
    ensure!(response.status() == StatusCode::OK, "{}", response.status());
    let body = response.into_body().collect().await.context("response body")?;
    check_backend(flow, &body.to_bytes())?;
    Ok((flow.pattern == Pattern::KeepAlive).then_some(OpenConnection::Idle(sender)))
}

fn check_backend(flow: &Flow, response: &[u8]) -> Result<()> {
    let response = String::from_utf8_lossy(response);
    ensure!(
        flow.route.backends.contains(&&*response),
        "wrong backend: {response:?}"
    );
    Ok(())
}

async fn echo(
    flow: &Flow,
    mut io: TokioIo<Upgraded>,
    opened: Instant,
    sent: u64,
) -> Result<Option<OpenConnection>> {
    let count = if flow.pattern == Pattern::Busy {
        BUSY_MESSAGES
    } else {
        1
    };

    for message in sent..sent + count {
        let round_trip = async {
            io.write_u64(message).await?;
            io.flush().await?;
            io.read_u64().await
        };
        let received = round_trip
            .await
            .with_context(|| format!("message {message} of an open connection"))?;
        ensure!(received == message, "message {message} came back as {received}");
    }

    let is_expired = flow.route.via == Via::Ingress && opened.elapsed() > INGRESS_CONNECTION_LIFETIME;
    let sent = sent + count;
    Ok((!is_expired).then_some(OpenConnection::Echo { io, opened, sent }))
}

async fn connect(flow: &Flow, tls: &rustls::ClientConfig) -> Result<Sender> {
    let tcp = TcpStream::connect(flow.to).await.context("connect")?;
    tcp.set_nodelay(true)?;
    if flow.transport == Transport::Tcp {
        return handshake(tcp, false).await;
    }

    let is_http2 = flow.transport == Transport::Http2;
    let mut tls = tls.clone();
    tls.alpn_protocols = vec![if is_http2 {
        b"h2".to_vec()
    } else {
        b"http/1.1".to_vec()
    }];

    let name = host_name(flow.route.backends[0]).try_into()?;
    let stream = TlsConnector::from(std::sync::Arc::new(tls))
        .connect(name, tcp)
        .await;
    handshake(stream.context("TLS handshake")?, is_http2).await
}

async fn handshake(
    io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    is_http2: bool,
) -> Result<Sender> {
    let io = TokioIo::new(io);
    if is_http2 {
        let (sender, connection) = http2::handshake(TokioExecutor::new(), io).await?;
        tokio::spawn(connection);
        Ok(Sender::Http2(sender))
    } else {
        let (sender, connection) = http1::handshake(io).await?;
        tokio::spawn(connection.with_upgrades());
        Ok(Sender::Http1(sender))
    }
}

impl Sender {
    async fn send(&mut self, flow: &Flow, path: &str) -> hyper::Result<Response<Incoming>> {
        let host = host_name(flow.route.backends[0]);
        match self {
            Self::Http1(sender) => {
                let mut request = Request::get(path).header(header::HOST, host);
                if matches!(flow.pattern, Pattern::Echo | Pattern::Busy) {
                    request = request
                        .header(header::CONNECTION, "upgrade")
                        .header(header::UPGRADE, "websocket");
                }

                sender.ready().await?;
                sender.send_request(request.body(Empty::new()).unwrap()).await
            }
            Self::Http2(sender) => {
                let request = Request::get(format!("https://{host}{path}"));
                sender.send_request(request.body(Empty::new()).unwrap()).await
            }
        }
    }
}

async fn exchange_datagram(to: SocketAddr, request: &[u8]) -> Result<Vec<u8>> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
    // The reply to a multicast query comes from the responder's own address.
    if !to.ip().is_multicast() {
        socket.connect(to).await?;
    }
    socket.send_to(request, to).await?;

    let mut response = Vec::with_capacity(512);
    socket.recv_buf(&mut response).await?;
    Ok(response)
}

/// Checks a DNS server's address record for a name.
pub(crate) async fn resolve(
    transport: Transport,
    server: SocketAddr,
    name: &str,
    expected: Ipv4Addr,
) -> Result<()> {
    // RFC 1035, section 4.1: a header with one question, the name, type A and class IN.
    let mut query = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.').chain([""]) {
        query.push(label.len().try_into()?);
        query.extend(label.bytes());
    }
    query.extend([0, 1, 0, 1]);

    let response = if transport == Transport::Udp {
        exchange_datagram(server, &query).await?
    } else {
        let mut stream = TcpStream::connect(server).await.context("connect")?;
        let length = u16::try_from(query.len())?.to_be_bytes();
        stream.write_all(&[&length[..], &query].concat()).await?;

        let response_length = stream.read_u16().await?;
        let mut response = vec![0; usize::from(response_length)];
        stream.read_exact(&mut response).await?;
        response
    };

    let code = response.get(3).map(|flags| flags & 0xf);
    ensure!(
        response.ends_with(&expected.octets()),
        "no record {expected}; response code {code:?}"
    );
    Ok(())
}
