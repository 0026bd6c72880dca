//! Chooses the connection for a request to the API.
//!
//! Lists and watches share one connection in HTTP/2. An agent has about 40 watches, and a connection for each would take 55 kB in
//! the server and 40 kB here. Other requests use HTTP/1.1: upgrades need it, and a heartbeat must not wait behind a large list.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use http::{Request, Response};
use hyper::body::Incoming;
use hyper_rustls::{HttpsConnector, ResolveServerName};
use hyper_util::client::legacy::{Client, Error};
use hyper_util::rt::TokioExecutor;
use kube::client::Body;
use rustls::ClientConfig;
use tokio::time::{Instant, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::servers::AnyServer;

/// How long a connection takes new watches. A later one gets a new connection, which presents the current client certificate.
const SHARED_FOR: Duration = Duration::from_secs(60);
/// How long requests wait for the first one to connect, before they connect themselves.
const FIRST_WITHIN: Duration = Duration::from_secs(1);
/// Bytes that the server may send ahead on one watch.
const STREAM_WINDOW: u32 = 1 << 20;
/// More than all streams use together: a watch that nobody reads must not block the others.
const CONNECTION_WINDOW: u32 = 1 << 30;

type Connector = HttpsConnector<AnyServer>;

pub(crate) struct Transport {
    http1: Client<Connector, Body>,
    /// Offers HTTP/2. A server without it answers in HTTP/1.1.
    connector: Connector,
    shared: Mutex<Option<Shared>>,
}

#[derive(Clone)]
struct Shared {
    client: Client<Connector, Body>,
    since: Instant,
    /// Cancelled when the first request has its response, or has failed.
    connected: CancellationToken,
}

impl Transport {
    pub(crate) fn new(
        tcp: AnyServer,
        mut tls: ClientConfig,
        name: Arc<dyn ResolveServerName + Send + Sync>,
    ) -> Self {
        let http1 = HttpsConnector::new(tcp.clone(), tls.clone(), false, name.clone());
        tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Self {
            http1: Client::builder(TokioExecutor::new()).build(http1),
            connector: HttpsConnector::new(tcp, tls, false, name),
            shared: Mutex::default(),
        }
    }

    pub(crate) async fn send(self: Arc<Self>, request: Request<Body>) -> Result<Response<Incoming>, Error> {
        if !is_list_or_watch(&request) {
            return self.http1.request(request).await;
        }
        let (parts, body) = request.into_parts();
        let (shared, first) = self.shared();
        if first.is_none() {
            _ = timeout(FIRST_WITHIN, shared.connected.cancelled()).await;
        }
        let sent = shared.client.request(Request::from_parts(parts.clone(), body));
        match sent.await {
            // HTTP/2 loses the causes of errors, such as why the server refused the client's certificate.
            Err(error) if !error.is_connect() => {
                let again = Request::from_parts(parts, Body::empty());
                self.http1.request(again).await
            }
            result => result,
        }
    }

    /// The client for lists and watches. Its first user also gets a guard, for which the others wait.
    fn shared(&self) -> (Shared, Option<DropGuard>) {
        let mut current = self.shared.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(shared) = current.as_ref().filter(|it| it.since.elapsed() < SHARED_FOR) {
            return (shared.clone(), None);
        }
        // The connection of the former client closes with its last watch.
        let shared = current.insert(Shared {
            client: Client::builder(TokioExecutor::new())
                .http2_initial_stream_window_size(STREAM_WINDOW)
                .http2_initial_connection_window_size(CONNECTION_WINDOW)
                .build(self.connector.clone()),
            since: Instant::now(),
            connected: CancellationToken::new(),
        });
        (shared.clone(), Some(shared.connected.clone().drop_guard()))
    }
}

pub(crate) fn is_list_or_watch(request: &Request<Body>) -> bool {
    // kube names the verb of each request.
    matches!(request.extensions().get::<&str>(), Some(&("list" | "watch")))
}

#[cfg(test)]
mod tests;
