//! Sends the requests of an API client to one of the cluster's servers.
//!
//! | module | |
//! |---|---|
//! | `failover` | chooses the server |
//! | `session` | chooses the connection to that server |
//! | `http2` | the connections that lists and watches share |
//! | `connector` | TCP and TLS |
//!
//! After a failover, a failed request is retried only if it is a read, or if the previous server cannot have
//! processed it.

mod connector;
mod failover;
mod http2;
mod session;

use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http::{Method, Request, Response, StatusCode, Uri, header};
use http_body_util::BodyExt as _;
use hyper::body::Bytes;
use hyper_rustls::ResolveServerName;
use hyper_util::client::legacy;
use kube::client::Body;
use rustls::ClientConfig;
use svcnet_model::wellknown::NAMESPACE_NODE_LEASE;
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;
use tower::BoxError;

pub(crate) use self::connector::Connector;
use self::failover::{CheckReason, Failover};
pub(crate) use self::http2::ConnectFailed;
use self::session::{Reply, Session, Target};
use crate::client::nesting::NestingLimit;

/// A request without a response after this time starts a check of the server.
const SLOW_REQUEST_THRESHOLD: Duration = Duration::from_millis(500);
/// A heartbeat without a response after this time endangers the node's Lease.
const SLOW_HEARTBEAT_THRESHOLD: Duration = Duration::from_millis(1500);
/// A heartbeat without a response after this time counts as failed. Its sender gives up after 4 s.
const FAILED_HEARTBEAT_THRESHOLD: Duration = Duration::from_millis(3500);
/// The maximum number of servers to which one request is sent.
const ATTEMPTS_MAX: usize = 3;

/// The servers of a cluster.
#[derive(Debug, Default)]
pub(crate) struct ServerList {
    /// The servers in the kubeconfig. Empty if it has only one.
    pub(crate) configured: Vec<Uri>,
    /// The file with discovered servers, which need not exist.
    pub(crate) discovered: Option<PathBuf>,
}

pub(crate) struct Transport {
    failover: Arc<Failover>,
    _checks: AbortOnDropHandle<()>,
}

impl Transport {
    /// `url` is the server of the kubeconfig. Must be called in the runtime.
    pub(crate) fn new(
        url: Uri,
        servers: ServerList,
        tls: ClientConfig,
        name: &Arc<dyn ResolveServerName + Send + Sync>,
    ) -> Self {
        let urls = if servers.configured.len() > 1 {
            servers.configured
        } else {
            vec![url]
        };
        let configured: Vec<Target> = urls
            .into_iter()
            .map(|url| Target {
                url,
                name: name.clone(),
            })
            .collect();

        let first = configured[0].clone();
        let failover = Arc::new(Failover::new(&first, configured, servers.discovered, tls));
        Self {
            _checks: AbortOnDropHandle::new(crate::task::spawn(failover.clone().run())),
            failover,
        }
    }

    pub(crate) async fn send(
        self: Arc<Self>,
        request: Request<Body>,
    ) -> Result<Response<impl hyper::body::Body<Data = Bytes, Error = hyper::Error>>, BoxError> {
        let (head, body) = request.into_parts();
        let request = Request::from_parts(head, body.collect_bytes().await?);
        let (response, permit) = self.send_to_any(&request).await?;

        let mut limit = if is_list_or_watch(&request) {
            Some(NestingLimit::default())
        } else {
            None
        };
        Ok(response.map(|body| {
            body.map_frame(move |frame| {
                // The closure captures the permit, so the stream counts as open until the body is dropped.
                let _permit = &permit;
                frame.map_data(|chunk| {
                    let filtered = limit.as_mut().and_then(|limit| limit.filter(&chunk));
                    filtered.map_or(chunk, Bytes::from)
                })
            })
        }))
    }

    async fn send_to_any(&self, request: &Request<Bytes>) -> Result<Reply, BoxError> {
        let check_reason = if is_heartbeat(request) {
            CheckReason::Heartbeat
        } else {
            CheckReason::Request
        };

        let mut attempts = 0;
        loop {
            let session = self.failover.current();
            let result = self.send_to(&session, request, check_reason).await;
            attempts += 1;

            if matches!(&result, Ok((response, _)) if !is_server_failure(response.status())) {
                if check_reason == CheckReason::Heartbeat {
                    self.failover.heartbeat_succeeded();
                }
                return result;
            }

            if attempts == ATTEMPTS_MAX || !is_retryable(request, &result) {
                self.failover.request_check(&session, check_reason);
                return result;
            }

            if !self.failover.fail_over(&session, check_reason).await {
                return result;
            }
        }
    }

    /// Sends a request once, and reports the server if it is slow.
    async fn send_to(
        &self,
        session: &Session,
        request: &Request<Bytes>,
        check_reason: CheckReason,
    ) -> Result<Reply, BoxError> {
        let sent_at = Instant::now();
        let mut response = pin!(session.send(request));
        for (threshold, reason_max) in [
            (SLOW_REQUEST_THRESHOLD, CheckReason::Request),
            (SLOW_HEARTBEAT_THRESHOLD, CheckReason::SlowHeartbeat),
            (FAILED_HEARTBEAT_THRESHOLD, CheckReason::StalledHeartbeat),
        ] {
            if let Ok(result) = timeout_at(sent_at + threshold, &mut response).await {
                return result;
            }
            self.failover.request_check(session, check_reason.min(reason_max));
        }
        response.await
    }
}

fn is_list_or_watch<B>(request: &Request<B>) -> bool {
    // kube stores the verb of each request in its extensions.
    matches!(request.extensions().get::<&str>(), Some(&("list" | "watch")))
}

/// Whether a request reads or writes the Lease of a node.
fn is_heartbeat(request: &Request<Bytes>) -> bool {
    let namespace = request
        .uri()
        .path()
        .strip_prefix("/apis/coordination.k8s.io/v1/namespaces/")
        .and_then(|rest| rest.split('/').next());
    namespace == Some(NAMESPACE_NODE_LEASE) && !is_list_or_watch(request)
}

fn is_server_failure(status: StatusCode) -> bool {
    status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS
}

/// Whether a failed request can be sent again without taking effect twice.
fn is_retryable(request: &Request<Bytes>, result: &Result<Reply, BoxError>) -> bool {
    // An upgrade may run a command in a container.
    let is_read = request.method() == Method::GET && !request.headers().contains_key(header::UPGRADE);
    let is_unprocessed = match result {
        Ok((response, _)) => response.status() == StatusCode::TOO_MANY_REQUESTS,
        Err(error) => error.downcast_ref().is_some_and(legacy::Error::is_connect),
    };
    is_read || is_unprocessed
}

#[cfg(test)]
mod failover_tests;
#[cfg(test)]
mod tests;
