//! A client whose requests reach the routes without a connection.
//!
//! The controllers in the server's process send most of its requests, a hundred at a time during a rollout.
//! TLS and sockets would take a tenth of the server's processor time, and 90 kB for each concurrent request.
//! Authorization, admission, limits and the audit log apply as they do to any other client.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use axum::Router;
use axum::response::Response;
use bytes::Bytes;
use http::header::USER_AGENT;
use http::{HeaderValue, Request};
use http_body_util::BodyExt as _;
use kube::client::Body;
use tokio_util::task::AbortOnDropHandle;
use tower::{BoxError, ServiceExt as _};

use super::connections::{Connection, prepare};
use crate::auth::User;

/// The user agent of svcnet's other clients. Its first word becomes the field manager of writes.
const AGENT: HeaderValue = HeaderValue::from_static(concat!("svcnet/", env!("CARGO_PKG_VERSION")));

/// A client with the identity of `user`. Must be called within a tokio runtime.
pub(crate) fn client(router: Router, user: User) -> kube::Client {
    let service = tower::service_fn(move |request| send(router.clone(), user.clone(), request));
    kube::Client::new(service, "default")
}

async fn send(router: Router, user: User, mut request: Request<Body>) -> Result<Response, BoxError> {
    request.headers_mut().entry(USER_AGENT).or_insert(AGENT);
    let connection = Connection::new(user, Some(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))));
    let request = prepare(request, Arc::new(connection));

    // A handler may block its task, and the caller's task has other work, such as renewing a Lease.
    let handler = AbortOnDropHandle::new(svcnet_runtime::task::spawn(router.oneshot(request)));
    let response = handler.await??;
    Ok(response.map(copy_chunks))
}

/// Copies each chunk of a body. The original holds a share of the memory budget, and a client keeps the last
/// chunk of a watch until the next one arrives.
fn copy_chunks(body: axum::body::Body) -> axum::body::Body {
    let copies = body.map_frame(|frame| frame.map_data(|chunk| Bytes::copy_from_slice(&chunk)));
    axum::body::Body::new(copies)
}
