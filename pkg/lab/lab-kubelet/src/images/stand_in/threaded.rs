//! Serves TLS and gRPC on the same ports as HTTP, because the stand-in for an unknown image cannot know which
//! one its probes use.
//!
//! Each such connection gets a thread, so that the event loop stays simple and an idle stand-in has only one.

use std::convert::Infallible;
use std::io::{self, Cursor, Read as _, Write as _};
use std::net::TcpStream;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Body, Frame, Incoming};
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::event_loop::{Next, Peer, Protocol};
use super::handlers::{TextHandler, hostname};
use super::http::Http;

/// The start of the client's preface (RFC 9113, section 3.4).
const HTTP2: &[u8] = b"PRI * HTTP/2.0";
/// The content type of a handshake record (RFC 8446, section 5.1).
const TLS_HANDSHAKE: u8 = 22;
const THREADS_MAX: usize = 32;
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
const INPUT_MAX: usize = 2 << 20;
const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";
/// An uncompressed `HealthCheckResponse` of 2 bytes, with the status `SERVING`.
const SERVING: &[u8] = &[0, 0, 0, 0, 2, 0x08, 1];

/// Responds to HTTP and HTTPS with a template, and to gRPC health checks with `SERVING`.
pub(super) struct AnyProtocol {
    plain: Http<TextHandler>,
    /// Each thread holds a reference, so the reference count is the number of threads.
    shared: Arc<Shared>,
}

struct Shared {
    template: String,
    /// Created for the first client that needs it.
    tls: OnceLock<Option<Arc<ServerConfig>>>,
}

impl AnyProtocol {
    pub(super) fn new(template: &str) -> Self {
        Self {
            plain: Http(TextHandler::template(template)),
            shared: Arc::new(Shared {
                template: template.to_string(),
                tls: OnceLock::new(),
            }),
        }
    }
}

impl Protocol for AnyProtocol {
    fn next(&mut self, input: &[u8], peer: &Peer) -> Next {
        if input.first() == Some(&TLS_HANDSHAKE) || input.starts_with(HTTP2) {
            Next::Detach
        } else if HTTP2.starts_with(input) {
            Next::Incomplete
        } else {
            self.plain.next(input, peer)
        }
    }

    fn adopt(&mut self, stream: TcpStream, input: Vec<u8>, peer: Peer) {
        if Arc::strong_count(&self.shared) > THREADS_MAX {
            return;
        }

        let shared = self.shared.clone();
        // Any failure closes the connection, which the client reports.
        _ = std::thread::Builder::new().spawn(move || {
            if input.starts_with(HTTP2) {
                serve_grpc(stream, input)
            } else {
                serve_tls(stream, &input, &peer, &shared)
            }
        });
    }
}

fn tls_config() -> anyhow::Result<ServerConfig> {
    let mut params = rcgen::CertificateParams::new([hostname()])?;
    params
        .distinguished_name
        .push(rcgen::DnType::CommonName, "svcnet stand-in");
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let chain = vec![params.self_signed(&key)?.into()];

    let config = ServerConfig::builder_with_provider(Arc::new(svcnet_tls::ring_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(chain, key.into())?;
    Ok(config)
}

fn serve_tls(stream: TcpStream, mut hello: &[u8], peer: &Peer, shared: &Shared) -> io::Result<()> {
    let config = shared
        .tls
        .get_or_init(|| tls_config().ok().map(Arc::new))
        .clone()
        .ok_or(io::ErrorKind::Unsupported)?;

    let mut connection = ServerConnection::new(config).map_err(io::Error::other)?;
    while !hello.is_empty() && connection.read_tls(&mut hello)? > 0 {
        connection.process_new_packets().map_err(io::Error::other)?;
    }

    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(IDLE_TIMEOUT))?;
    stream.set_write_timeout(Some(IDLE_TIMEOUT))?;
    let mut stream = StreamOwned::new(connection, stream);

    let mut http = Http(TextHandler::template(&shared.template));
    let mut input = Vec::new();
    let mut chunk = [0; 8 << 10];
    while input.len() <= INPUT_MAX {
        if let Next::Reply(reply) = http.next(&input, peer) {
            input.drain(..reply.consumed.min(input.len()));
            stream.write_all(&reply.data)?;
            if reply.close {
                break;
            }
            continue;
        }

        match stream.read(&mut chunk)? {
            0 => break,
            length => input.extend_from_slice(&chunk[..length]),
        }
    }

    stream.conn.send_close_notify();
    stream.flush()
}

fn serve_grpc(stream: TcpStream, input: Vec<u8>) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;

    runtime.block_on(async {
        let (reader, writer) = tokio::net::TcpStream::from_std(stream)?.into_split();
        let stream = tokio::io::join(tokio::io::AsyncReadExt::chain(Cursor::new(input), reader), writer);

        let mut server = http2::Builder::new(TokioExecutor::new());
        server.timer(TokioTimer::new()).keep_alive_interval(IDLE_TIMEOUT);
        server
            .serve_connection(TokioIo::new(stream), service_fn(respond))
            .await
            .map_err(io::Error::other)
    })
}

/// Reports every service as healthy, and every other method as `UNIMPLEMENTED`.
async fn respond(
    request: Request<Incoming>,
) -> Result<Response<impl Body<Data = Bytes, Error = Infallible>>, Infallible> {
    let is_health_check = request.uri().path() == HEALTH_CHECK;
    if is_health_check {
        // Responding earlier would reset the stream while the client still sends.
        let mut body = request.into_body();
        while let Some(Ok(_)) = body.frame().await {}
    }

    let mut trailers = HeaderMap::new();
    let status = if is_health_check { "0" } else { "12" };
    trailers.insert("grpc-status", HeaderValue::from_static(status));

    let mut frames = Vec::new();
    if is_health_check {
        frames.push(Ok(Frame::data(Bytes::from_static(SERVING))));
    }
    frames.push(Ok(Frame::trailers(trailers)));

    let mut response = Response::new(StreamBody::new(futures::stream::iter(frames)));
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    Ok(response)
}
