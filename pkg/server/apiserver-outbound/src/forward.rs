//! Sends requests to extension API servers, and streams their responses.
//!
//! These connections carry a client certificate that can assert any identity, so they have their own pool: a
//! webhook call must never use one.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use http::header::{CONTENT_LENGTH, UPGRADE};
use http::{HeaderValue, Request, Response};
use hyper::body::{Body as _, Incoming};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use rustls::sign::CertifiedKey;
use svcnet_runtime::task::spawn;
use tokio::time::timeout;

use super::endpoints::{self, Route};
use super::pool::{Connection, Pool};
use super::{Error, Outbound, Target};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Limit on a connection's buffers, and thus on the head of a response.
const BUFFER_BYTES_MAX: usize = 64 << 10;

/// Whether a request may share its connection with other requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reuse {
    Allowed,
    Never,
}

#[derive(Debug)]
pub struct Forwarder {
    /// The client certificate.
    identity: Arc<CertifiedKey>,
    pool: Arc<Pool>,
}

impl Forwarder {
    pub fn new(identity: Arc<CertifiedKey>) -> Self {
        Self {
            identity,
            pool: Arc::default(),
        }
    }

    /// Returns when the head of the response has arrived. The caller sets the timeout.
    pub async fn send(
        &self,
        outbound: &Outbound,
        target: &Target,
        mut request: Request<Body>,
        reuse: Reuse,
    ) -> Result<Response<Incoming>, Error> {
        let route = endpoints::route(&outbound.store, target)?;
        // The backend would read the missing bytes from the next request, which may be another user's.
        if request.body().is_end_stream()
            && let Some(length) = request.headers_mut().get_mut(CONTENT_LENGTH)
        {
            *length = HeaderValue::from(0);
        }

        // A backend that refuses an upgrade may leave its connection in any state.
        let is_pooled = reuse == Reuse::Allowed && !request.headers().contains_key(UPGRADE);
        if is_pooled && let Some(mut idle) = self.pool.take(target, &route) {
            // The backend may be closing the connection. As in Go's net/http, a request moves to a new one
            // if nothing of it was written, or if it has no side effects.
            let copy = copy_if_replayable(&request);
            match idle.sender.try_send_request(request).await {
                Ok(response) => {
                    self.recycle(idle);
                    return Ok(response);
                }
                Err(mut failed) => match failed.take_message().or(copy) {
                    Some(retry) => request = retry,
                    None => return Err(Error::caused_by(&failed.into_error())),
                },
            }
        }

        let mut connection = self.connect(outbound, target, &route).await?;
        let response = connection
            .sender
            .send_request(request)
            .await
            .map_err(|error| Error::caused_by(&error))?;
        if is_pooled {
            self.recycle(connection);
        }
        Ok(response)
    }

    async fn connect(
        &self,
        outbound: &Outbound,
        target: &Target,
        route: &Route,
    ) -> Result<Connection, Error> {
        let connecting = outbound.open(target, route, Some(self.identity.clone()));
        let (peer, stream) = timeout(CONNECT_TIMEOUT, connecting)
            .await
            .map_err(|_| Error::new("timed out while connecting"))??;

        let (sender, driver) = http1::Builder::new()
            .max_buf_size(BUFFER_BYTES_MAX)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(|error| Error::caused_by(&error))?;
        // The task exits when the sender is dropped and the response is complete or dropped.
        spawn(driver.with_upgrades());
        Ok(Connection::new(target, route, peer, sender))
    }

    /// Returns a connection to the pool once its request and response are complete. hyper closes it if either
    /// is abandoned.
    fn recycle(&self, mut connection: Connection) {
        let pool = self.pool.clone();
        spawn(async move {
            if connection.sender.ready().await.is_ok() {
                pool.put(connection);
            }
        });
    }
}

fn copy_if_replayable(request: &Request<Body>) -> Option<Request<Body>> {
    if !request.method().is_safe() || !request.body().is_end_stream() {
        return None;
    }

    let mut copy = Request::new(Body::empty());
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.headers_mut() = request.headers().clone();
    Some(copy)
}
