//! Sends a request to an endpoint, and retries with others if that fails.

use std::borrow::Cow;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, Method, Request, Response, StatusCode, Uri, header};
use hyper::body::Body as _;
use hyper::client::conn::http2::SendRequest;
use rustls_pki_types::ServerName;
use svcnet_model::connection_policy::PolicyDecision;
use tokio::time::{Instant, sleep, timeout};

use super::Worker;
use super::balance::{self, Order};
use super::body::{Progress, Source, Upload};
use super::http1::HeaderCase;
use super::pool::{LivenessCheck, Peer, PoolReturn, Sender};
use crate::routing::backend_tls::BackendTls;
use crate::routing::defaults::Defaults;
use crate::routing::request::Scheme;
use crate::routing::settings::{BackendProtocol, RetryOn, Settings};
use crate::routing::table::{Endpoints, Unavailable};
use crate::routing::{Answer, Reason};

/// Default of `proxy-next-upstream-tries`.
const DEFAULT_TRIES: u32 = 3;

/// A request for the backend, without its body.
pub(super) struct Head {
    pub(super) method: Method,
    /// Path and query.
    pub(super) uri: String,
    pub(super) headers: HeaderMap,
    pub(super) case: HeaderCase,
}

/// The destination of a request, and how to connect to it.
pub(super) struct Route<'a> {
    pub(super) endpoints: &'a Endpoints,
    pub(super) order: Order,
    pub(super) settings: &'a Settings,
    pub(super) defaults: &'a Defaults,
    /// The scheme of the client's connection.
    pub(super) scheme: Scheme,
    pub(super) backend_tls: Option<&'a BackendTls>,
}

pub(super) struct Timeouts {
    pub(super) connect: Duration,
    pub(super) send: Duration,
    pub(super) read: Duration,
}

/// The attempt limit and the deadline for retries.
struct RetryLimits {
    tries: u32,
    deadline: Option<Instant>,
    backoff: Option<Duration>,
}

/// Where a response came from, and how. As extensions of the response, this would take three allocations.
pub(super) struct Upstream {
    pub(super) endpoint: SocketAddr,
    pub(super) case: HeaderCase,
    /// Set for the first response on a connection.
    pub(super) connect_time: Option<ConnectTime>,
}

/// The time taken to establish a connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct ConnectTime(pub(super) Duration);

/// Why a request got no response.
#[derive(Debug, thiserror::Error)]
pub(super) enum SendError {
    #[error("invalid request")]
    Request(#[source] io::Error),
    #[error("the connection failed")]
    Connection(#[source] io::Error),
    #[error("invalid response")]
    Response(#[source] io::Error),
    #[error("timed out waiting for the response")]
    TimedOut,
    /// The client failed to send the request body.
    #[error("the request body is incomplete")]
    Body(#[source] io::Error),
}

/// A failed attempt to send a request.
struct FailedSend {
    error: SendError,
    /// The request body, if no part of the request was sent.
    unsent: Option<Upload>,
}

/// Why an endpoint did not respond.
struct Failure {
    reason: String,
    /// The status to return if no other endpoint responds.
    status: StatusCode,
    /// The backend may already have processed the request.
    was_sent: bool,
}

impl Worker {
    pub(super) async fn forward(
        &self,
        route: Route<'_>,
        head: &Head,
        upload: Upload,
    ) -> Result<(Response<Source>, Upstream), Answer> {
        let addresses = self.addresses(route.endpoints).await?;
        let mut timeouts = Timeouts::of(&route);
        let limits = RetryLimits::of(&route);

        let default_retry_on = RetryOn::usual();
        let per_route = &route.settings.retries;
        let global = &route.defaults.retries;
        let retry_on = per_route
            .on
            .as_ref()
            .or(global.on.as_ref())
            .unwrap_or(&default_retry_on);
        let idempotent =
            !matches!(head.method.as_str(), "POST" | "PATCH" | "LOCK") || retry_on.non_idempotent;
        let is_replayable = upload.is_end_stream() && idempotent;

        let progress = upload.progress().clone();
        let mut upload = Some(upload);
        let mut tried = Vec::new();
        let mut attempts = 0;
        let mut last_failure = None;
        let mut attempts_before_pass = 0;

        loop {
            let Some(address) = balance::next(&addresses, &tried, route.order) else {
                // With a backoff, start another pass over the endpoints, unless all of them were denied.
                if limits.backoff.is_none() || attempts == attempts_before_pass {
                    break;
                }
                attempts_before_pass = attempts;
                tried.clear();
                continue;
            };

            let Some(peer) = self.peer(address, &route) else {
                tried.push(address);
                continue;
            };

            if attempts > 0
                && let Some(backoff) = limits.backoff
            {
                // The future is boxed to keep the enclosing one small, because few requests need it.
                Box::pin(sleep(backoff)).await;
                timeouts.clamp_to(limits.deadline);
            }

            attempts += 1;
            match self
                .attempt(&peer, head, &mut upload, &progress, is_replayable, &timeouts)
                .await
            {
                Ok((response, upstream)) => {
                    let retry = retry_on.statuses.contains(&response.status())
                        && is_replayable
                        && limits.allows_retry(attempts);
                    let is_last_endpoint = limits.backoff.is_none() && tried.len() + 1 == addresses.len();
                    if !retry || is_last_endpoint {
                        return Ok((response, upstream));
                    }
                }

                Err(_) if progress.is_too_large() => {
                    return Err(Answer::new(StatusCode::PAYLOAD_TOO_LARGE, Reason::BodyTooLarge));
                }

                Err(failure) => {
                    let stop = !failure.is_retryable(retry_on)
                        || !limits.allows_retry(attempts)
                        || (failure.was_sent && !is_replayable);
                    last_failure = Some(failure);
                    if stop {
                        break;
                    }
                }
            }

            // Most requests succeed at once, and never allocate the list.
            tried.push(address);
        }

        Err(match last_failure {
            Some(Failure { reason, status, .. }) => backend_error(status, reason),
            None => Answer::new(
                StatusCode::SERVICE_UNAVAILABLE,
                Reason::Unavailable(Unavailable::Denied),
            ),
        })
    }

    async fn addresses<'e>(&self, endpoints: &'e Endpoints) -> Result<Cow<'e, [SocketAddr]>, Answer> {
        match endpoints {
            Endpoints::Addresses(addresses) => Ok(addresses.into()),
            Endpoints::Name { host, port } => Box::pin(self.shared.names.lookup(host, *port))
                .await
                .map(Cow::Owned)
                .map_err(|error| backend_error(StatusCode::BAD_GATEWAY, error.to_string())),
        }
    }

    /// Returns `None` if a NetworkPolicy denies the connection.
    fn peer(&self, address: SocketAddr, route: &Route<'_>) -> Option<Peer> {
        let PolicyDecision::Allowed { from: source } = self.shared.decide(address) else {
            return None;
        };

        let protocol = route.settings.protocol;
        let http2 = matches!(protocol, BackendProtocol::Grpc | BackendProtocol::Grpcs);
        let secure = match protocol {
            BackendProtocol::Http | BackendProtocol::Grpc => false,
            BackendProtocol::Https | BackendProtocol::Grpcs => true,
            BackendProtocol::Auto => route.scheme == Scheme::Https,
        };

        let name = route
            .settings
            .backend_tls_name
            .as_ref()
            .and_then(|name| ServerName::try_from(name.clone()).ok());
        let tls = match route.backend_tls.and_then(|tls| tls.server_name.clone()) {
            Some(required) => Some(required),
            // TLS sends no server name (SNI) for an IP address.
            None if secure => Some(name.unwrap_or_else(|| ServerName::IpAddress(address.ip().into()))),
            None => None,
        };

        Some(Peer {
            address,
            source,
            http2,
            tls,
            backend_tls: route.backend_tls.cloned(),
        })
    }

    /// Tries one endpoint. A pooled connection that the endpoint has already closed does not count as an
    /// attempt.
    async fn attempt(
        &self,
        peer: &Peer,
        head: &Head,
        upload: &mut Option<Upload>,
        progress: &Arc<Progress>,
        is_replayable: bool,
        timeouts: &Timeouts,
    ) -> Result<(Response<Source>, Upstream), Failure> {
        let check = if is_replayable {
            LivenessCheck::Readiness
        } else {
            LivenessCheck::Socket
        };

        loop {
            let pooled = self.pool.take(peer, check);
            let is_pooled = pooled.is_some();

            let mut connect_time = None;
            let sender = match pooled {
                Some(sender) => sender,
                // The future is boxed to keep the enclosing one small, because most requests use a pooled
                // connection.
                None => {
                    let started = Instant::now();
                    let sender = Box::pin(self.connect(peer, timeouts)).await?;
                    connect_time = Some(ConnectTime(started.elapsed()));
                    sender
                }
            };

            let body = upload.take().unwrap_or_else(|| Upload::empty(progress));
            let result = match sender {
                Sender::Http1(backend) => {
                    let pool_return = PoolReturn::new(&self.pool, peer);
                    backend
                        .send(head, body, timeouts, pool_return)
                        .await
                        .map_err(FailedSend::consumed)
                }
                Sender::Http2(sender) => Box::pin(send_http2(sender, peer, head, body, timeouts)).await,
            };

            let FailedSend { error, unsent } = match result {
                Ok((response, case)) => {
                    let upstream = Upstream {
                        endpoint: peer.address,
                        case,
                        connect_time,
                    };
                    return Ok((response, upstream));
                }
                Err(failure) => failure,
            };

            // The backend may have closed a pooled connection while the request was being sent.
            let can_resend = unsent.is_some() || (is_replayable && matches!(error, SendError::Connection(_)));
            let was_sent = unsent.is_none() && !matches!(error, SendError::Request(_));
            *upload = unsent;

            if !is_pooled || !can_resend {
                return Err(Failure::new(peer, &error, was_sent));
            }
        }
    }

    async fn connect(&self, peer: &Peer, timeouts: &Timeouts) -> Result<Sender, Failure> {
        match timeout(timeouts.connect, peer.connect(timeouts)).await {
            Ok(Ok(sender)) => {
                if let Sender::Http2(shared) = &sender {
                    self.pool.put(peer, Sender::Http2(shared.clone()));
                }
                Ok(sender)
            }
            Ok(Err(error)) => {
                let reason = format!("cannot connect to {}: {error}", peer.address);
                Err(Failure::unsent(StatusCode::BAD_GATEWAY, reason))
            }
            Err(_) => {
                let reason = format!("timed out connecting to {}", peer.address);
                Err(Failure::unsent(StatusCode::GATEWAY_TIMEOUT, reason))
            }
        }
    }
}

impl FailedSend {
    /// A failure after which the request body is no longer available.
    fn consumed(error: SendError) -> Self {
        Self { error, unsent: None }
    }
}

async fn send_http2(
    mut sender: SendRequest<Upload>,
    peer: &Peer,
    head: &Head,
    body: Upload,
    timeouts: &Timeouts,
) -> Result<(Response<Source>, HeaderCase), FailedSend> {
    let progress = body.progress().clone();
    let request = head
        .request(peer, body)
        .map_err(|error| FailedSend::consumed(SendError::Request(io::Error::other(error))))?;

    let result = tokio::select! {
        result = sender.try_send_request(request) => result,
        () = progress.timeout(timeouts.send, timeouts.read) => {
            return Err(FailedSend::consumed(SendError::TimedOut));
        }
    };

    match result {
        Ok(response) => Ok((response.map(Source::Http2), HeaderCase::default())),
        Err(mut error) => {
            let unsent = error.take_message().map(Request::into_body);
            let error = SendError::Connection(io::Error::other(error.into_error()));
            Err(FailedSend { error, unsent })
        }
    }
}

impl Timeouts {
    fn of(route: &Route<'_>) -> Self {
        let per_route = route.settings.timeouts;
        let defaults = route.defaults;
        Self {
            connect: per_route.connect.unwrap_or(defaults.connect_timeout),
            send: per_route.send.unwrap_or(defaults.send_timeout),
            read: per_route.read.unwrap_or(defaults.read_timeout),
        }
    }

    /// Shortens the timeouts so that none extends past the deadline.
    fn clamp_to(&mut self, deadline: Option<Instant>) {
        let Some(deadline) = deadline else { return };

        let remaining = deadline.saturating_duration_since(Instant::now());
        for timeout in [&mut self.connect, &mut self.send, &mut self.read] {
            *timeout = remaining.min(*timeout);
        }
    }
}

impl RetryLimits {
    fn of(route: &Route<'_>) -> Self {
        let per_route = &route.settings.retries;
        let global = &route.defaults.retries;
        Self {
            tries: match per_route.tries.or(global.tries).unwrap_or(DEFAULT_TRIES) {
                0 => u32::MAX,
                tries => tries,
            },
            deadline: per_route
                .timeout
                .or(global.timeout)
                .map(|timeout| Instant::now() + timeout),
            backoff: per_route.backoff,
        }
    }

    /// Whether another attempt is allowed after `attempts` attempts.
    fn allows_retry(&self, attempts: u32) -> bool {
        let start = Instant::now() + self.backoff.unwrap_or_default();
        attempts < self.tries && self.deadline.is_none_or(|deadline| start < deadline)
    }
}

fn backend_error(status: StatusCode, reason: String) -> Answer {
    Answer::new(status, Reason::Backend(reason))
}

impl Failure {
    fn is_retryable(&self, retry_on: &RetryOn) -> bool {
        match self.status {
            StatusCode::GATEWAY_TIMEOUT => retry_on.timeout,
            StatusCode::BAD_GATEWAY => retry_on.error,
            _ => false,
        }
    }

    fn unsent(status: StatusCode, reason: String) -> Self {
        Self {
            reason,
            status,
            was_sent: false,
        }
    }

    fn new(peer: &Peer, error: &SendError, was_sent: bool) -> Self {
        let status = match error {
            SendError::Request(_) | SendError::Connection(_) | SendError::Response(_) => {
                StatusCode::BAD_GATEWAY
            }
            SendError::TimedOut => StatusCode::GATEWAY_TIMEOUT,
            SendError::Body(error) if error.kind() == io::ErrorKind::TimedOut => StatusCode::REQUEST_TIMEOUT,
            SendError::Body(_) => StatusCode::BAD_REQUEST,
        };

        Self {
            reason: format!("{}: {}", peer.address, svcnet_runtime::reason(error)),
            status,
            was_sent,
        }
    }
}

impl Head {
    /// Builds the HTTP/2 request.
    fn request(&self, peer: &Peer, body: Upload) -> Result<Request<Upload>, http::Error> {
        let mut headers = self.headers.clone();
        let uri = match headers.get(header::HOST).and_then(|host| host.to_str().ok()) {
            None => self.uri.parse::<Uri>()?,
            Some(host) => {
                let scheme = if peer.tls.is_some() { "https" } else { "http" };
                let uri = Uri::builder()
                    .scheme(scheme)
                    .authority(host)
                    .path_and_query(self.uri.as_str())
                    .build()?;
                headers.remove(header::HOST);
                uri
            }
        };

        let mut request = Request::builder()
            .method(self.method.clone())
            .uri(uri)
            .body(body)?;
        *request.headers_mut() = headers;
        Ok(request)
    }
}
