//! Accepts connections: TLS, HTTP/1.1 and HTTP/2, and graceful shutdown.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use http::{Request, Uri};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use rustls::server::{Acceptor, ServerConfig};
use sha2::{Digest as _, Sha256};
use socket2::{SockRef, TcpKeepalive};
use svcnet_runtime::connections::{Connections, files_max};
use svcnet_tls::KeyExchange;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::ServiceExt as _;

use super::drain::{Closing, DRAIN_TIMEOUT, VirtualConnections};
use super::request_body::RequestBody;
use super::request_info;
use super::write_timeout::WriteTimeout;
use crate::auth::{self, Tokens, User};
use crate::budget::STREAM_WINDOW_BYTES;
use crate::pki::{Authority, Serving};

/// Timeout for the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for receiving the headers of a request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of the headers of an HTTP/2 request: selectors may be long (Go's
/// `http.DefaultMaxHeaderBytes`).
const HEADERS_MAX: u32 = 1 << 20;
/// The bytes that an HTTP/2 stream may buffer for a client that does not read.
const SEND_BUFFER_MAX: usize = 128 << 10;
/// Interval of pings on idle HTTP/2 connections.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// Detects a dead client after two minutes, even on an idle connection.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(60))
    .with_interval(Duration::from_secs(15))
    .with_retries(4);
/// Upper bound between checks for certificate expiry.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(60 * 60);

/// The server state that connections share.
#[derive(Debug, Clone)]
pub(crate) struct Frontend {
    pub(crate) router: Router,
    pub(crate) tokens: Arc<Tokens>,
    pub(crate) serving: Arc<Serving>,
    pub(crate) unread_max: Duration,
    pub(crate) connection_window_bytes: u32,
    pub(crate) shutdown: CancellationToken,
    pub(crate) virtual_connections: Option<Arc<VirtualConnections>>,
}

/// The connection of a request.
#[derive(Debug)]
pub(crate) struct Connection {
    /// The user of the client certificate.
    pub(crate) user: User,
    pub(crate) from: Option<SocketAddr>,
    /// When the client certificate expires, as Unix time in seconds.
    pub(crate) expires_at: Option<i64>,
    /// SHA-256 of the client certificate.
    pub(crate) certificate: Option<[u8; 32]>,
    /// Closes the connection when cancelled.
    pub(crate) abort: CancellationToken,
    /// Drains the connection before the address that the client has connected to moves to another server.
    pub(crate) closing: Closing,
    /// Tracks the WebSocket or tunnel that the connection was upgraded to.
    pub(crate) sockets: TaskTracker,
    /// See [`Self::begin_tunnel`].
    is_tunnel: Arc<AtomicBool>,
}

impl Connection {
    pub(crate) fn new(user: User, from: Option<SocketAddr>) -> Self {
        Self {
            user,
            from,
            expires_at: None,
            certificate: None,
            abort: CancellationToken::new(),
            closing: Closing::default(),
            sockets: TaskTracker::new(),
            is_tunnel: Arc::default(),
        }
    }

    /// Disables the write timeout: a user may be paging through the output of a command.
    pub(crate) fn begin_tunnel(&self) {
        self.is_tunnel.store(true, Ordering::Relaxed);
    }
}

/// Serves the server's certificate, and requests an optional client certificate.
#[derive(Debug, Clone)]
pub(crate) struct TlsAcceptor {
    fast: Arc<ServerConfig>,
    all_groups: Arc<ServerConfig>,
}

impl TlsAcceptor {
    pub(crate) fn new(authority: &Arc<Authority>, serving: Arc<Serving>) -> Result<Self, rustls::Error> {
        Ok(Self {
            fast: tls_config(authority, serving.clone(), KeyExchange::Fast)?,
            all_groups: tls_config(authority, serving, KeyExchange::All)?,
        })
    }

    /// A failure after the ClientHello returns the stream.
    async fn accept<S>(self, stream: S) -> Result<TlsStream<S>, (std::io::Error, Option<S>)>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let start = LazyConfigAcceptor::new(Acceptor::default(), stream)
            .await
            .map_err(|error| (error, None))?;
        let config = match KeyExchange::for_client(&start.client_hello()) {
            KeyExchange::Fast => self.fast,
            _ => self.all_groups,
        };

        let handshake = start.into_stream(config).into_fallible();
        handshake.await.map_err(|(error, stream)| (error, Some(stream)))
    }
}

fn tls_config(
    authority: &Arc<Authority>,
    serving: Arc<Serving>,
    key_exchange: KeyExchange,
) -> Result<Arc<ServerConfig>, rustls::Error> {
    let provider = Arc::new(key_exchange.provider());
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(authority.client_verifier()?)
        .with_cert_resolver(serving);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];

    // Neither client-go nor svcnet resumes sessions, and stored ones would keep pages all over the heap
    // resident.
    config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// Serves all listeners until shutdown, and then finishes the requests in flight.
pub(crate) async fn serve(
    frontend: Frontend,
    listeners: Vec<TcpListener>,
    plain: Option<TcpListener>,
    tls: TlsAcceptor,
) {
    let connections = TaskTracker::new();
    // Use at most half of the process's file descriptors: the store, etcd and an agent need the others.
    let admission = Connections::new(files_max() / 2);

    let secure = listeners
        .into_iter()
        .map(|listener| (listener, Some(tls.clone())));
    let all: Vec<_> = secure
        .chain(plain.map(|listener| (listener, None)))
        .map(|(listener, acceptor)| {
            svcnet_runtime::task::spawn(accept(
                frontend.clone(),
                listener,
                acceptor,
                connections.clone(),
                admission.clone(),
            ))
        })
        .collect();

    for listener in all {
        _ = listener.await;
    }

    connections.close();
    if tokio::time::timeout(DRAIN_TIMEOUT, connections.wait())
        .await
        .is_err()
    {
        tracing::info!("closed connections with requests in flight");
    }
}

async fn accept(
    frontend: Frontend,
    listener: TcpListener,
    acceptor: Option<TlsAcceptor>,
    connections: TaskTracker,
    admission: Connections,
) {
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = frontend.shutdown.cancelled() => return,
        };
        match accepted {
            Ok((stream, from)) => {
                let Ok(permit) = admission.admit(from.ip()) else {
                    continue;
                };
                let frontend = frontend.clone();
                let acceptor = acceptor.clone();
                connections.spawn(async move {
                    let _permit = permit;
                    serve_connection(frontend, stream, from, acceptor).await;
                });
            }
            Err(error) => {
                // The process has probably run out of file descriptors, until connections close.
                tracing::warn!(reason = %error, "cannot accept a connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

async fn serve_connection(
    frontend: Frontend,
    stream: TcpStream,
    from: SocketAddr,
    acceptor: Option<TlsAcceptor>,
) {
    _ = stream.set_nodelay(true);
    let local_addr = stream.local_addr();
    _ = SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE);

    let mut connection = Connection::new(User::unsecured(), Some(from));
    if let Some(connections) = &frontend.virtual_connections
        && let Ok(local_addr) = &local_addr
    {
        connections.register(local_addr.ip(), &mut connection.closing, &mut connection.abort);
    }

    let stream = WriteTimeout::new(stream, frontend.unread_max, connection.is_tunnel.clone());
    let Some(acceptor) = acceptor else {
        return serve_requests(frontend, stream, connection).await;
    };

    if let Ok(local_addr) = local_addr
        && let Err(error) = frontend.serving.cover(local_addr.ip())
    {
        tracing::warn!(
            address = %local_addr.ip(), reason = %error,
            "the server's certificate lacks an address of this host"
        );
    }

    // The handshake is boxed, because the task would otherwise keep room for several copies of the TLS state.
    let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, Box::pin(acceptor.accept(stream)));
    let mut stream = match connection.abort.run_until_cancelled(handshake).await {
        Some(Ok(Ok(stream))) => Box::new(stream),
        Some(Ok(Err((error, stream)))) => {
            tracing::debug!(src.addr = %from, reason = %error, "TLS handshake failed");
            let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
            if matches!(cause, Some(rustls::Error::InvalidCertificate(_)))
                && let Some(stream) = stream
            {
                connection.abort.run_until_cancelled(linger(stream)).await;
            }
            return;
        }
        Some(Err(_)) | None => return,
    };

    let (_, session) = stream.get_ref();
    let certificate = session.peer_certificates().and_then(|chain| chain.first());
    connection.certificate = certificate.map(|der| Sha256::digest(der).into());
    match certificate.and_then(|der| auth::from_certificate(der, &frontend.serving.authority)) {
        Some((user, expires_at)) => {
            connection.user = user;
            connection.expires_at = Some(expires_at);
        }
        None => connection.user = User::anonymous(),
    }

    // hyper's timeout for the headers begins with their first byte.
    let first = tokio::select! {
        first = tokio::time::timeout(frontend.unread_max, stream.fill_buf()) => first,
        () = expired(connection.expires_at) => return,
        () = connection.abort.cancelled() => return,
        () = frontend.shutdown.cancelled() => return,
    };
    if matches!(first, Ok(Ok([_, ..]))) {
        serve_requests(frontend, stream, connection).await;
    }
}

/// Lets a client read why its certificate was refused. With TLS 1.3 it is already sending its request, so
/// closing at once would reset the connection, and it would get a broken pipe instead of the alert.
async fn linger(stream: impl AsyncRead + Unpin) {
    const TIMEOUT: Duration = Duration::from_secs(2);
    const BYTES_MAX: u64 = 64 << 10;

    let mut request = tokio::io::AsyncReadExt::take(stream, BYTES_MAX);
    _ = tokio::time::timeout(TIMEOUT, tokio::io::copy(&mut request, &mut tokio::io::sink())).await;
}

/// Returns when a client certificate expires. The connection is then closed, and the client reconnects with
/// its new certificate. The time is checked repeatedly, because a sleep does not notice clock changes.
async fn expired(expires_at: Option<i64>) {
    let Some(expires_at) = expires_at else {
        return std::future::pending().await;
    };
    while let Ok(left @ 1..) = u64::try_from(expires_at - jiff::Timestamp::now().as_second()) {
        tokio::time::sleep(Duration::from_secs(left).min(CHECK_INTERVAL_MAX)).await;
    }
}

/// Closing an HTTP/1 connection loses a request that is in transit, so busy clients must reconnect earlier.
fn expires_soon(expires_at: Option<i64>) -> bool {
    const MARGIN_SECONDS: i64 = 2;
    expires_at.is_some_and(|at| at - jiff::Timestamp::now().as_second() <= MARGIN_SECONDS)
}

pub(crate) async fn serve_requests<S>(frontend: Frontend, stream: S, connection: Connection)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT);
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_INTERVAL)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(frontend.connection_window_bytes)
        .max_send_buf_size(SEND_BUFFER_MAX)
        .max_header_list_size(HEADERS_MAX)
        .max_concurrent_streams(1000);

    let Frontend {
        router,
        tokens,
        shutdown,
        ..
    } = frontend;

    let connection = Arc::new(connection);
    let shared = connection.clone();
    let responding = connection.clone();
    let service = router
        .map_request(move |request: Request<Incoming>| prepare(request.map(RequestBody::new), shared.clone()))
        .map_response(move |response| {
            responding
                .closing
                .add_connection_close(response, expires_soon(responding.expires_at))
        });

    let http =
        builder.serve_connection_with_upgrades(TokioIo::new(stream), TowerToHyperService::new(service));
    tokio::pin!(http);

    // If the certificate is already revoked, each request is rejected instead.
    let was_valid = !tokens.is_revoked(&connection.user);
    let should_drain = async {
        tokio::select! {
            () = shutdown.cancelled() => {}
            () = connection.closing.wait_for_shutdown() => {}
            () = expired(connection.expires_at) => {}
            () = tokens.certificate_revoked(&connection.user), if was_valid => {}
        }
    };

    let result = tokio::select! {
        result = http.as_mut() => result,
        () = connection.abort.cancelled() => return,
        () = should_drain => {
            http.as_mut().graceful_shutdown();
            tokio::select! {
                result = http => result,
                () = connection.abort.cancelled() => return,
            }
        }
    };

    if let Err(error) = result {
        tracing::trace!(reason = %error, "a connection broke");
    }

    // A WebSocket counts as a connection of its client.
    connection.sockets.close();
    connection.sockets.wait().await;
}

/// Attaches the connection to a request, and strips trailing slashes from its path, which routes do not have.
pub(super) fn prepare<B>(mut request: Request<B>, connection: Arc<Connection>) -> Request<B> {
    connection.closing.record_request(request.version());
    request.extensions_mut().insert(connection);

    // The path after `proxy` belongs to the pod.
    if request_info::split_proxy_path(request.uri().path()).is_some() {
        return request;
    }

    let path = request.uri().path().trim_matches('/');
    if path.len() + 1 < request.uri().path().len() {
        let query = request
            .uri()
            .query()
            .map_or(String::new(), |query| format!("?{query}"));
        if let Ok(uri) = format!("/{path}{query}").parse::<Uri>() {
            *request.uri_mut() = uri;
        }
    }
    request
}
