//! The ExternalAuth filter of the Gateway API. A request is forwarded only after the service has allowed it:
//! an error, a timeout or a malformed response denies it.

mod changes;
mod ext_authz;
mod grpc_service;
mod http_service;

use std::io;
use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use hyper::body::Body as _;
use tokio::time::timeout;

pub(super) use self::changes::AuthChanges;
use super::Worker;
use super::balance::Order;
use super::body::{Source, Upload};
use super::external_auth::{AuthGrant, auth_error};
use super::forward::{Head, Route};
use crate::routing::defaults::Defaults;
use crate::routing::gateway::auth_filter::{AuthProtocol, Authorizer};
use crate::routing::headers::{strip_body, strip_connection, to_backend_via};
use crate::routing::request::{Request, without_port};
use crate::routing::table::Table;
use crate::routing::{Answer, Reason, RouteMatch};

/// The time that the service has for its decision, including connections and retries.
const DECISION_TIMEOUT: Duration = Duration::from_secs(10);

/// The request that the service decides on.
struct Check<'a> {
    authorizer: &'a Authorizer,
    request: &'a Request<'a>,
    /// The host name that selected the route, and the client's port.
    authority: String,
    defaults: &'a Defaults,
    /// The headers as the backend would receive them, so with trustworthy forwarding headers.
    headers: HeaderMap,
    /// The body is empty without `forwardBody`.
    body: Bytes,
    /// The length of the client's body, if it is known.
    body_length: Option<u64>,
}

impl Worker {
    /// Runs the checks of a rule that has the filter.
    pub(super) async fn admit_by_filter(
        &self,
        authorizer: &Authorizer,
        table: &Table,
        matched: &RouteMatch<'_>,
        request: &Request<'_>,
        upload: &mut Upload,
        peer: IpAddr,
    ) -> Result<AuthGrant, Answer> {
        // Only authorized clients learn where a rule redirects to. Preflight requests have no credentials.
        let redirect = match matched.answer(table, request) {
            Some(answer) if answer.reason != Reason::Redirect => return Err(answer),
            redirect => redirect,
        };

        let body = match authorizer.filter.body_bytes_max {
            0 => Bytes::new(),
            bytes_max => upload.buffer(bytes_max).await.map_err(unreadable_body)?,
        };

        let mut headers = to_backend_via(matched, request, peer, &table.defaults);
        strip_body(&mut headers);
        // The service must judge the host that selected the route, and not one from a URLRewrite filter or
        // from the client's `X-Forwarded-Host`. Its policies may not cover capitals or a trailing dot.
        let port = &request.host[without_port(request.host).len()..];
        let authority = request.host_name() + port;
        if let Ok(host) = HeaderValue::from_bytes(authority.as_bytes()) {
            headers.insert("x-forwarded-host", host.clone());
            headers.insert(header::HOST, host);
        }

        let check = Check {
            authorizer,
            request,
            authority,
            defaults: &table.defaults,
            headers,
            body,
            body_length: upload.size_hint().exact(),
        };
        let rule_timeout = matched.route.settings.timeouts.read;
        let limit = rule_timeout.unwrap_or(DECISION_TIMEOUT).min(DECISION_TIMEOUT);
        let Ok(decision) = timeout(limit, self.request_decision(&check)).await else {
            return Err(check.error("timed out waiting for the response"));
        };

        let mut changes = decision?;
        if let Some(mut redirect) = redirect {
            for added in changes.response {
                redirect.headers.push((added.name, added.value));
            }
            return Err(redirect);
        }

        changes.later.clone_from(&authorizer.filter.later_changes);
        Ok(AuthGrant {
            changes: Some(Box::new(changes)),
            ..AuthGrant::default()
        })
    }

    async fn request_decision(&self, check: &Check<'_>) -> Result<AuthChanges, Answer> {
        match &check.authorizer.filter.protocol {
            AuthProtocol::Http {
                path_prefix,
                response_headers,
            } => {
                let head = http_service::request_head(check, path_prefix);
                let response = self.send_check(check, &head, check.body.clone()).await?;
                http_service::decision(check, response, response_headers).await
            }
            AuthProtocol::Grpc => {
                let head = grpc_service::request_head(check);
                let message = grpc_service::request_body(check);
                let response = self.send_check(check, &head, message).await?;
                grpc_service::decision(check, response).await
            }
        }
    }

    async fn send_check(
        &self,
        check: &Check<'_>,
        head: &Head,
        body: Bytes,
    ) -> Result<Response<Source>, Answer> {
        let authorizer = check.authorizer;
        let backend = &authorizer.backend;
        let endpoints = backend.endpoints.as_ref().map_err(|reason| check.error(reason))?;

        let route = Route {
            endpoints,
            order: Order::RoundRobin(backend.turn.fetch_add(1, Ordering::Relaxed)),
            settings: &authorizer.settings,
            defaults: check.defaults,
            scheme: check.request.scheme,
            backend_tls: authorizer.tls.as_ref(),
        };
        let upload = Upload::new(Source::Full(body), 0, DECISION_TIMEOUT);

        match self.forward(route, head, upload).await {
            Ok((response, _)) => Ok(response),
            Err(answer) => Err(check.error(answer.reason)),
        }
    }
}

impl Check<'_> {
    /// The response if the service has made no decision.
    fn error(&self, cause: impl std::fmt::Display) -> Answer {
        auth_error(format!("Service {}: {cause}", self.authorizer.backend))
    }

    /// The response if the service denies the request. It may redirect to a login page.
    fn denial(&self, status: StatusCode, mut headers: HeaderMap, body: String) -> Answer {
        strip_connection(&mut headers);
        for name in [header::CONTENT_LENGTH, header::DATE, header::SERVER] {
            headers.remove(name);
        }

        let service = &self.authorizer.backend;
        let reason = Reason::ExternalAuth(format!("Service {service} returned {}", status.as_u16()));
        // The client must not mistake a denial for a success.
        let status = if status.is_informational() || status.is_success() {
            StatusCode::FORBIDDEN
        } else {
            status
        };

        let mut answer = Answer::new(status, reason);
        answer.text = Some(body);
        for (name, value) in &headers {
            answer.headers.push((name.clone(), value.clone()));
        }
        answer
    }
}

fn unreadable_body(error: io::Error) -> Answer {
    let (status, cause) = match error.kind() {
        io::ErrorKind::FileTooLarge => (
            StatusCode::PAYLOAD_TOO_LARGE,
            "is larger than forwardBody.maxSize",
        ),
        io::ErrorKind::TimedOut => (StatusCode::REQUEST_TIMEOUT, "did not arrive in time"),
        _ => (StatusCode::BAD_REQUEST, "is incomplete"),
    };
    Answer::new(status, Reason::ExternalAuth(format!("the request body {cause}")))
}
