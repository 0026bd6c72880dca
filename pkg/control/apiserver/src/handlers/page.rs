//! `/ui/`: passes requests to the dashboard ([`Page`](crate::Page)), with a client that has the caller's
//! identity.
//!
//! The dashboard has no permissions of its own. Each of its requests enters this server over an in-memory
//! connection, with the caller's certificate, token and impersonation, so it is authenticated, authorized,
//! limited and audited like any other.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::Response;
use axum::routing::get;
use axum::{Extension, Router};
use futures::StreamExt as _;
use http::header::{AUTHORIZATION, HOST, USER_AGENT};
use http::{HeaderMap, HeaderValue};
use hyper::body::Incoming;
use jiff::Timestamp;
use svcnet_http_client::http1;
use tower::BoxError;

use crate::http::connections::{Frontend, serve_requests};
use crate::http::{Connection, ErrorResponse, errors};
use crate::server::Server;

const ROOT: &str = "/ui";
/// Buffer size of an in-memory connection, per direction.
const BUFFER_BYTES: usize = 64 << 10;

pub(super) fn routes() -> Router<Arc<Server>> {
    Router::new()
        .route(ROOT, get(respond))
        .route("/ui/{*path}", get(respond))
}

async fn respond(
    State(server): State<Arc<Server>>,
    Extension(connection): Extension<Arc<Connection>>,
    request: Request,
) -> Result<Response, ErrorResponse> {
    let page = server.page.get().ok_or_else(errors::not_found)?;
    let closing = connection.closing.started.clone();

    let caller = Arc::new(CallerAccess {
        frontend: super::frontend(&server),
        credentials: credentials(request.headers()),
        connection,
    });
    let service = tower::service_fn(move |request| caller.clone().send(request));

    let path = request.uri().path().strip_prefix(ROOT).unwrap_or_default();
    let path = path.trim_start_matches('/').to_string();
    let response = page.respond(kube::Client::new(service, "default"), path, request);

    // A stream of changes would delay the server's shutdown.
    let shutdown = server.shutdown.clone();
    let stopped = async move { _ = shutdown.run_until_cancelled(closing.cancelled()).await };
    Ok(response
        .await
        .map(|body| Body::from_stream(body.into_data_stream().take_until(stopped))))
}

fn credentials(headers: &HeaderMap) -> HeaderMap {
    headers
        .iter()
        .filter(|(name, _)| *name == AUTHORIZATION || name.as_str().starts_with("impersonate-"))
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect()
}

struct CallerAccess {
    frontend: Frontend,
    /// The caller's connection, which carries the user of its certificate.
    connection: Arc<Connection>,
    credentials: HeaderMap,
}

impl CallerAccess {
    async fn send(
        self: Arc<Self>,
        mut request: http::Request<kube::client::Body>,
    ) -> Result<http::Response<Incoming>, BoxError> {
        let Connection {
            user,
            from,
            expires_at,
            ..
        } = &*self.connection;
        if expires_at.is_some_and(|expires_at| expires_at <= Timestamp::now().as_second()) {
            return Err("the client certificate has expired".into());
        }

        let mut connection = Connection::new(user.clone(), *from);
        connection.expires_at = *expires_at;
        let (client_end, server_end) = tokio::io::duplex(BUFFER_BYTES);
        svcnet_runtime::task::spawn(serve_requests(self.frontend.clone(), server_end, connection));

        let headers = request.headers_mut();
        headers.extend(self.credentials.clone());
        headers.insert(HOST, HeaderValue::from_static("localhost"));
        headers.insert(USER_AGENT, HeaderValue::from_static("svcnet-ui"));
        Ok(http1::send(Box::new(client_end), request.map(Body::new)).await?)
    }
}
