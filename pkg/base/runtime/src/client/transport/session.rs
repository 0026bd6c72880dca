//! All connections of a client to one server.
//!
//! Lists and watches share connections in HTTP/2. An agent has about 40 watches, and a connection for each
//! would take 55 kB in the server and 40 kB here. Other requests use HTTP/1.1: upgrades need it, and a
//! heartbeat must not wait behind a large list.

use std::sync::Arc;
use std::time::Duration;

use http::uri::Scheme;
use http::{Request, Response, Uri};
use hyper::body::{Bytes, Incoming};
use hyper_rustls::ResolveServerName;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use kube::client::Body;
use rustls::ClientConfig;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tower::BoxError;

use super::connector::Connector;
use super::http2::{Pool, StreamPermit};
use super::is_list_or_watch;

/// Timeout for the response headers of a list or watch. API servers give up on a request after a minute by
/// default.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(70);

/// A server, and the name in its certificate.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) url: Uri,
    pub(super) name: Arc<dyn ResolveServerName + Send + Sync>,
}

pub(super) struct Session {
    pub(super) url: Uri,
    /// Cancelled when the client switches to another server, which closes all connections.
    pub(super) abandoned: CancellationToken,
    http1: Client<Connector, Body>,
    http2: Pool,
}

/// A response, and the permit that must live as long as its body.
pub(super) type Reply = (Response<Incoming>, Option<StreamPermit>);

impl Target {
    fn connector(&self, tls: ClientConfig, abort: &CancellationToken) -> Connector {
        Connector::new(Some(self.url.clone()), tls, self.name.clone(), abort.clone())
    }
}

impl Session {
    pub(super) fn new(target: &Target, tls: &ClientConfig) -> Self {
        let abandoned = CancellationToken::new();
        let mut with_http2 = tls.clone();
        with_http2.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];

        Self {
            url: target.url.clone(),
            http1: Client::builder(TokioExecutor::new()).build(target.connector(tls.clone(), &abandoned)),
            http2: Pool::new(target.connector(with_http2, &abandoned)),
            abandoned,
        }
    }

    pub(super) async fn send(&self, request: &Request<Bytes>) -> Result<Reply, BoxError> {
        if !is_list_or_watch(request) {
            return self.send_http1(request).await;
        }

        timeout(HEADERS_TIMEOUT, self.send_shared(request))
            .await
            .map_err(|_| "timed out waiting for the response headers")?
    }

    async fn send_shared(&self, request: &Request<Bytes>) -> Result<Reply, BoxError> {
        if self.url.scheme() == Some(&Scheme::HTTPS)
            && let Some((mut sender, permit)) = self.http2.reserve(&self.url).await?
            && let Ok(response) = sender.send_request(request.clone().map(Body::from)).await
        {
            return Ok((response, Some(permit)));
        }
        // Fall back to HTTP/1.1 after an error too: HTTP/2 loses the cause, such as why the server refused
        // the client's certificate.
        self.send_http1(request).await
    }

    async fn send_http1(&self, request: &Request<Bytes>) -> Result<Reply, BoxError> {
        let response = self.http1.request(request.clone().map(Body::from)).await?;
        Ok((response, None))
    }
}
