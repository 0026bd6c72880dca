//! Handles one request, from its head to the head of the response.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use http::header::{self, HeaderValue};
use http::response::Parts;
use http::{HeaderMap, Method, Response, StatusCode, Version};
use jiff::Timestamp;

use super::Worker;
use super::balance::{self, Order};
use super::body::{Body, Source, Upload};
use super::external_auth::{AuthGrant, AuthHeaders};
use super::forward::{Head, Route};
use super::head::{self, Connection};
use super::http1::HeaderCase;
use super::incidents::{Exchange, Subject, Symptom};
use super::limits::LimitExceeded;
use super::pending::PendingRequest;
use super::response_window::route_id;
use super::telemetry::Trace;
use super::upgrade::{UPGRADE_IDLE_TIMEOUT, Upgrade, UpgradedBackend};
use super::{compression, error_page};
use crate::routing::defaults::{Defaults, Headers};
use crate::routing::gateway::backend_ref::HeaderChanges;
use crate::routing::request::Request;
use crate::routing::settings::Affinity;
use crate::routing::table::{Endpoints, Table};
use crate::routing::{Answer, Reason, RouteMatch, SelectedBackend};
use crate::routing::{headers, reuse};

/// The parts of a request that HTTP/2 lacks.
#[derive(Default)]
pub(super) struct Http1Details {
    pub(super) upgrade: Option<Upgrade>,
    pub(super) case: HeaderCase,
}

impl Worker {
    pub(super) async fn respond(
        self: &Arc<Self>,
        connection: &Connection,
        request: http::Request<Source>,
        http1: Http1Details,
    ) -> Response<Body> {
        let started = Instant::now();
        let (parts, incoming) = request.into_parts();
        let table = self.shared.table_of(connection).load();
        let request = match head::read(&parts, connection, &table.defaults) {
            Ok(request) => request,
            Err(status) => {
                if let Some(symptom) = Symptom::of_invalid_head(connection.client, status, &[]) {
                    self.incidents.record(Subject::Client(connection.client), symptom);
                }
                return invalid_request_response(status);
            }
        };

        if let Some(response) = self.acme_challenge_response(&parts, &request, connection) {
            return response;
        }

        let mut id = [0; 32];
        let id = request_id(&request, &table.defaults.headers, &mut id);
        let request = Request { id, ..request };

        let matched = table.find(&request);
        let route = matched.as_ref().ok().map(|matched| matched.route);
        let body_max = route
            .and_then(|route| route.settings.body_max)
            .unwrap_or(table.defaults.body_max);
        let upload = Upload::new(incoming, body_max, table.defaults.client_timeouts.body);
        let mut pending = PendingRequest {
            worker: self,
            log_options: &table.defaults.access_log,
            request: &request,
            version: parts.version,
            route,
            trace: Trace::new(started, connection.client),
            upload: Some(upload.progress().clone()),
        };

        let result = match &matched {
            Ok(matched) => {
                self.handle(&table, matched, &request, upload, http1, &mut pending.trace)
                    .await
            }
            Err(answer) => Err(answer.clone()),
        };

        let mut page = None;
        if let Ok(matched) = &matched {
            let status = result
                .as_ref()
                .map_or_else(|answer| answer.status, Response::status);
            if let Some(backend) = matched.error_backend(&table, status, result.is_err()) {
                // Boxed, because few requests need it: keeps the future small.
                page =
                    Box::pin(self.error_page(&table, matched, &request, connection.client, backend, status))
                        .await;
            }
        }

        let (mut response, reason) = match result {
            Ok(response) => (page.unwrap_or(response), None),
            Err(answer) => (
                page.unwrap_or_else(|| generated_response(&answer)),
                Some(answer.reason),
            ),
        };
        let status = response.status();
        if let Ok(matched) = &matched {
            headers::to_client(response.headers_mut(), matched, &request, &table, status);
        }

        if (status.as_u16() >= 300 || parts.method == Method::OPTIONS)
            && status != StatusCode::NOT_MODIFIED
            && let Some(route) = route
        {
            let exchange = Exchange {
                table: &table,
                route,
                request: &request,
                endpoint: pending.trace.endpoint,
                status,
                headers: response.headers(),
                reason: reason.as_ref(),
            };
            if let Some(symptom) = exchange.symptom() {
                self.incidents
                    .record(Subject::Route(route_id(route, None)), symptom);
            }
        }

        let record = pending.record(status, reason.as_ref());
        let closes_connection = table.defaults.client_timeouts.idle.is_zero();
        response.map(|body| body.with_record(record, closes_connection))
    }

    /// Pending ACME challenges precede all routes, redirects and access rules. Other tokens are routed as
    /// usual, to cert-manager's solver for example.
    fn acme_challenge_response(
        &self,
        parts: &http::request::Parts,
        request: &Request<'_>,
        connection: &Connection,
    ) -> Option<Response<Body>> {
        let token = parts
            .uri
            .path()
            .strip_prefix(svcnet_model::acme::CHALLENGE_PATH)?;
        let challenges = self.shared.challenges.load();
        let key_authorization = challenges
            .response(token, &request.host_name(), connection.entrance.as_deref())?
            .clone();

        let mut response = Response::new(Body::text(key_authorization));
        response
            .headers_mut()
            .insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));

        Some(response)
    }

    async fn handle<'t>(
        self: &Arc<Self>,
        table: &Table,
        matched: &RouteMatch<'t>,
        request: &Request<'_>,
        mut upload: Upload,
        Http1Details { upgrade, case }: Http1Details,
        trace: &mut Trace<'t>,
    ) -> Result<Response<Body>, Answer> {
        let settings = &matched.route.settings;
        let defaults = &table.defaults;
        let grant = self.admit(table, matched, request, &mut upload, trace).await?;
        if upload.is_too_large() {
            return Err(Answer::new(StatusCode::PAYLOAD_TOO_LARGE, Reason::BodyTooLarge));
        }

        let received = request;
        let input = headers::input(matched, received);
        let request = &Request {
            headers: &input,
            ..*received
        };

        let (selected, order) = select_backend(matched, request)?;
        trace.backend = Some(selected.backend);
        trace.is_canary = selected.canary.is_some();

        let mut headers = headers::to_backend_via(matched, received, trace.peer, defaults);
        if selected.stands_in {
            error_page::add_error_headers(&mut headers, matched, request, StatusCode::SERVICE_UNAVAILABLE);
        }
        let mut uri = matched.uri_for(&selected, request);
        if let Some(changes) = &grant.changes {
            changes.apply_to_request(&mut headers, &mut uri, matched, request);
        }
        add_request_headers(&mut headers, grant.headers, upgrade.as_ref());
        if let Some(changes) = selected.changes {
            headers::change(&mut headers, &changes.request, matched, request, StatusCode::OK);
        }

        let endpoints = selected.backend.endpoints.as_ref().map_err(|reason| {
            Answer::new(
                StatusCode::SERVICE_UNAVAILABLE,
                Reason::Unavailable(reason.clone()),
            )
        })?;
        let head = Head {
            method: request.method.clone(),
            uri,
            headers,
            case,
        };
        let upload = self.mirror(matched, selected.share, request, &head, upload);

        let route = Route {
            endpoints,
            order,
            settings: selected.share.map_or(settings, |share| &share.settings),
            defaults,
            scheme: request.scheme,
            backend_tls: selected
                .share
                .map_or(&matched.route.backend_tls, |share| &share.tls)
                .as_ref(),
        };
        let (mut response, upstream) = self.forward(route, &head, upload).await?;
        reuse::recycle(head.headers);
        let endpoint = upstream.endpoint;
        trace.endpoint = Some(endpoint);
        trace.connect_time = upstream.connect_time;

        strip_response_headers(&mut response, &defaults.headers);
        if let Some(changes) = &grant.changes {
            changes.apply_to_response(response.headers_mut());
        }
        filter_response(&mut response, selected.changes, matched, request);
        if let Some(upgrade) = &upgrade
            && matches!(response.body(), Source::Upgraded(_))
        {
            upgrade.add_headers(response.headers_mut());
        }

        if settings.affinity.enabled && order != Order::Pinned(endpoint) {
            set_affinity_cookie(&mut response, matched, request, endpoint);
        }
        if grant.always_set_cookie || headers::is_success(response.status()) {
            for cookie in grant.cookies {
                response.headers_mut().append(header::SET_COOKIE, cookie);
            }
        }

        let (mut parts, body) = response.into_parts();
        let body = match body {
            Source::Upgraded(backend) if upgrade.is_some() => Body::upgraded(UpgradedBackend {
                backend,
                endpoint,
                idle_timeout: settings.timeouts.read.unwrap_or(UPGRADE_IDLE_TIMEOUT),
            }),
            Source::Upgraded(_) => {
                let reason =
                    Reason::Backend("the backend switched protocols without an upgrade request".to_string());
                return Err(Answer::new(StatusCode::BAD_GATEWAY, reason));
            }
            body => relay_body(matched, request, defaults, &mut parts, body),
        };

        Ok(Response::from_parts(parts, body.with_header_case(upstream.case)))
    }

    /// Runs the checks that can reject a request after routing and before forwarding.
    async fn admit(
        &self,
        table: &Table,
        matched: &RouteMatch<'_>,
        request: &Request<'_>,
        upload: &mut Upload,
        trace: &mut Trace<'_>,
    ) -> Result<AuthGrant, Answer> {
        let route = matched.route;
        if let Some(authorizer) = &route.access.authorizer {
            // Boxed, because few requests need it: keeps the future small.
            let admitted = self.admit_by_filter(authorizer, table, matched, request, upload, trace.peer);
            return Box::pin(admitted).await;
        }

        if let Some(answer) = matched.answer(table, request) {
            return Err(answer);
        }

        let admitted = self.shared.limits.admit(
            &route.settings.limits,
            &route.ingress,
            request.client,
            trace.started,
        );
        trace.permit = admitted.map_err(|exceeded| {
            let status = match exceeded {
                LimitExceeded::Rate => table.defaults.limit_status,
                LimitExceeded::Connections => table.defaults.limit_connections_status,
            };
            Answer::new(status, Reason::Limit)
        })?;

        if route.is_open() {
            return Ok(AuthGrant::default());
        }

        Box::pin(self.authorize(table, matched, request, trace.peer)).await
    }
}

/// Rewrites the backend's own URLs in its response, and applies the per-backend filters.
fn filter_response(
    response: &mut Response<Source>,
    filters: Option<&HeaderChanges>,
    matched: &RouteMatch<'_>,
    request: &Request<'_>,
) {
    if let Some(urls) = &matched.route.settings.backend_urls {
        urls.rewrite(response.headers_mut(), |text| matched.render(text, request));
    }

    let Some(filters) = filters else { return };
    let status = response.status();
    headers::change(
        response.headers_mut(),
        &filters.response,
        matched,
        request,
        status,
    );
    if let Some(cors) = &filters.cors {
        cors.add(response.headers_mut(), request);
    }
}

/// Sets the session affinity cookie.
fn set_affinity_cookie(
    response: &mut Response<Source>,
    matched: &RouteMatch<'_>,
    request: &Request<'_>,
    endpoint: SocketAddr,
) {
    let route = matched.route;
    let affinity = &route.settings.affinity;
    if let Some(cookie) = affinity.set_cookie(endpoint, &route.path, request.scheme, Timestamp::now()) {
        response.headers_mut().append(header::SET_COOKIE, cookie);
    }
}

/// Wraps the backend's response body with the configured compression and rate limit.
fn relay_body(
    matched: &RouteMatch<'_>,
    request: &Request<'_>,
    defaults: &Defaults,
    parts: &mut Parts,
    body: Source,
) -> Body {
    let settings = &matched.route.settings;
    let read_timeout = settings.timeouts.read.unwrap_or(defaults.read_timeout);

    if matched.route.gateway.is_some() {
        return Body::relayed(body, read_timeout);
    }

    let body = if defaults.gzip.enabled || defaults.brotli.enabled {
        compression::compress(defaults, request, parts, body)
    } else {
        body
    };

    Body::relayed(body, read_timeout).with_rate_limit(settings.rate.unwrap_or(defaults.rate))
}

/// Removes the hop-by-hop headers of the backend's connection.
pub(super) fn strip_response_headers(response: &mut Response<Source>, options: &Headers) {
    // The backend may use an older HTTP version than the client.
    *response.version_mut() = Version::default();
    headers::strip_connection(response.headers_mut());

    // ingress-nginx also hides the `Server` header.
    if !options.keeps_server {
        response.headers_mut().remove(header::SERVER);
    }

    for name in &options.hidden {
        response.headers_mut().remove(name);
    }
}

/// Adds the headers from the authentication service and the upgrade headers.
fn add_request_headers(headers: &mut HeaderMap, auth_headers: AuthHeaders, upgrade: Option<&Upgrade>) {
    for (name, value) in auth_headers {
        if let Some(value) = value {
            headers.insert(name, value);
        } else {
            headers.remove(name);
        }
    }

    if let Some(upgrade) = upgrade {
        upgrade.add_headers(headers);
    }

    // The client gets `100 Continue` when the body is read.
    headers.remove(header::EXPECT);
}

/// Selects the backend and the order in which to try its endpoints. The `affinity` cookie also selects the
/// canary.
fn select_backend<'t>(
    matched: &RouteMatch<'t>,
    request: &Request<'_>,
) -> Result<(SelectedBackend<'t>, Order), Answer> {
    let route = matched.route;
    let settings = &route.settings;
    let affinity = &settings.affinity;
    let cookie = if affinity.enabled {
        request.cookie(affinity.cookie_name())
    } else {
        None
    };

    if !affinity.ignores_canary {
        let main = SelectedBackend::from(&route.backend);
        // ingress-nginx reads this annotation from the canary Ingress.
        let canaries = route
            .canaries
            .iter()
            .filter(|canary| !canary.settings.affinity.ignores_canary)
            .map(SelectedBackend::from);
        for selected in std::iter::once(main).chain(canaries) {
            if let Some(endpoint) = pinned_endpoint(&selected, cookie) {
                return Ok((selected, Order::Pinned(endpoint)));
            }
        }
    }

    let selected = matched.backend(request, rand::random())?;
    let order = match (pinned_endpoint(&selected, cookie), &settings.hash_by) {
        (Some(endpoint), _) => Order::Pinned(endpoint),
        (None, Some(text)) => Order::Hash(balance::hash(matched.render(text, request).as_bytes())),
        (None, None) => Order::RoundRobin(selected.backend.turn.fetch_add(1, Ordering::Relaxed)),
    };

    Ok((selected, order))
}

/// The endpoint of the backend that the session affinity cookie refers to.
fn pinned_endpoint(selected: &SelectedBackend<'_>, cookie: Option<&str>) -> Option<SocketAddr> {
    match &selected.backend.endpoints {
        Ok(Endpoints::Addresses(addresses)) => Affinity::endpoint(cookie?, addresses),
        Ok(Endpoints::Name { .. }) | Err(_) => None,
    }
}

/// Returns the client's `X-Request-ID`, or generates a random ID in `buffer`.
fn request_id<'a>(request: &Request<'a>, options: &Headers, buffer: &'a mut [u8; 32]) -> &'a str {
    let received = request.headers.get(&headers::REQUEST_ID);
    match received.and_then(|id| id.to_str().ok()) {
        Some(id) => id,
        None if options.generates_id => random_id(buffer),
        None => "",
    }
}

/// Generates 32 hexadecimal digits without `fmt`, which would be much slower.
fn random_id(buffer: &mut [u8; 32]) -> &str {
    rand::fill(buffer);
    for digit in buffer.iter_mut() {
        let value = *digit & 15;
        *digit = value + if value < 10 { b'0' } else { b'a' - 10 };
    }

    std::str::from_utf8(buffer).unwrap_or_default()
}

/// The response to an ambiguous request, which two servers could interpret differently. The connection is
/// then closed.
pub(super) fn invalid_request_response(status: StatusCode) -> Response<Body> {
    let mut response = generated_response(&Answer::new(status, Reason::UnknownHost));
    response
        .headers_mut()
        .insert(header::CONNECTION, HeaderValue::from_static("close"));
    response
}

fn generated_response(answer: &Answer) -> Response<Body> {
    let mut headers: HeaderMap = HeaderMap::new();
    for (name, value) in &answer.headers {
        headers.append(name, value.clone());
    }

    let text = match (&answer.text, &answer.reason) {
        (Some(text), _) => text.clone(),
        (None, Reason::Preflight) => String::new(),
        _ => format!("{}\n", answer.status),
    };
    if !text.is_empty() && !headers.contains_key(header::CONTENT_TYPE) {
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    }
    if let Some(location) = &answer.location
        && let Ok(location) = HeaderValue::from_bytes(location.as_bytes())
    {
        headers.append(header::LOCATION, location);
    }

    let mut response = Response::new(Body::text(text));
    *response.status_mut() = answer.status;
    *response.headers_mut() = headers;
    response
}
