//! Opens the connections to one server.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use http::Uri;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_rustls::{HttpsConnector, MaybeHttpsStream, ResolveServerName};
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tower::BoxError;
use tower_service::Service;

use crate::client::resolve::Resolver;

/// TCP keepalive: a watch has to notice a cut cable or a power failure.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(4);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_PROBES: u32 = 3;
/// TCP_USER_TIMEOUT (RFC 5482)
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(8);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The kernel of a hung server still accepts connections. client-go's `TLSHandshakeTimeout` is the same.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) type Stream = MaybeHttpsStream<AbortableStream>;

/// Connects with TCP, and with TLS for https URLs.
#[derive(Clone)]
pub(crate) struct Connector {
    https: HttpsConnector<TcpConnector>,
    /// Replaces the URL of each request.
    server: Option<Uri>,
}

impl Connector {
    /// Cancelling `abort` closes all connections, including upgraded ones.
    pub(crate) fn new(
        server: Option<Uri>,
        tls: ClientConfig,
        name: Arc<dyn ResolveServerName + Send + Sync>,
        abort: CancellationToken,
    ) -> Self {
        let mut tcp = HttpConnector::new_with_resolver(Resolver);
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        tcp.set_keepalive(Some(KEEPALIVE_IDLE));
        tcp.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
        tcp.set_keepalive_retries(Some(KEEPALIVE_PROBES));
        tcp.set_tcp_user_timeout(Some(TCP_USER_TIMEOUT));

        Self {
            https: HttpsConnector::new(TcpConnector { tcp, abort }, tls, false, name),
            server,
        }
    }
}

impl Service<Uri> for Connector {
    type Response = Stream;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Stream, BoxError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.https.poll_ready(context)
    }

    fn call(&mut self, requested: Uri) -> Self::Future {
        let connecting = self.https.call(self.server.clone().unwrap_or(requested));
        Box::pin(async move {
            timeout(HANDSHAKE_TIMEOUT, connecting)
                .await
                .map_err(|_| "the TLS handshake timed out")?
        })
    }
}

#[derive(Clone)]
struct TcpConnector {
    tcp: HttpConnector<Resolver>,
    abort: CancellationToken,
}

impl Service<Uri> for TcpConnector {
    type Response = AbortableStream;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<AbortableStream, BoxError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.tcp.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, server: Uri) -> Self::Future {
        let connecting = self.tcp.call(server);
        let abort = self.abort.clone();
        Box::pin(async move {
            let tcp = abort
                .run_until_cancelled(connecting)
                .await
                .ok_or_else(aborted)??;
            Ok(AbortableStream {
                tcp,
                abort: Box::pin(abort.cancelled_owned()),
            })
        })
    }
}

/// A TCP connection whose reads fail once a token is cancelled.
pub(crate) struct AbortableStream {
    tcp: TokioIo<TcpStream>,
    abort: Pin<Box<WaitForCancellationFutureOwned>>,
}

fn aborted() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, "switched to another API server")
}

impl Connection for AbortableStream {
    fn connected(&self) -> Connected {
        self.tcp.connected()
    }
}

impl Read for AbortableStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        if self.abort.as_mut().poll(context).is_ready() {
            return Poll::Ready(Err(aborted()));
        }
        Pin::new(&mut self.tcp).poll_read(context, buffer)
    }
}

impl Write for AbortableStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tcp).poll_write(context, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tcp).poll_write_vectored(context, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.tcp.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(context)
    }
}
