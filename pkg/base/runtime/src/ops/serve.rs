//! Small HTTP listeners for health and metrics.

use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::net::TcpListener;
use tower::ServiceExt as _;

use crate::ops::connections::Connections;

/// The pause after a failure to accept, for example without free file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The timeout for a request's headers, which also applies to idle connections.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(30);

/// The two ends of a connection, as an extension of its requests.
#[derive(Debug, Clone, Copy)]
pub struct Peer {
    pub from: SocketAddr,
    pub to: SocketAddr,
}

/// Serves the routes until the future is dropped. Unlike `axum::serve`, it limits the number of connections
/// and the time for requests.
pub async fn serve(listener: TcpListener, router: Router) {
    let connections = Connections::health();
    loop {
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "cannot accept an HTTP connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };

        let Ok(permit) = connections.admit(from.ip()) else {
            continue;
        };
        let Ok(to) = stream.local_addr() else {
            continue;
        };

        let service = TowerToHyperService::new(router.clone().map_request(
            move |mut request: http::Request<Incoming>| {
                request.extensions_mut().insert(Peer { from, to });
                request
            },
        ));

        crate::task::spawn(async move {
            let _permit = permit;
            let mut connection = hyper::server::conn::http1::Builder::new();
            connection
                .timer(TokioTimer::new())
                .header_read_timeout(HEADERS_TIMEOUT);
            if let Err(error) = connection.serve_connection(TokioIo::new(stream), service).await {
                tracing::debug!(%error, "an HTTP connection failed");
            }
        });
    }
}
