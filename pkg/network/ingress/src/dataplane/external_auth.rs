//! `auth-url`: another service authorizes requests.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::response::Parts;
use http::{Method, StatusCode};
use http_body_util::{BodyExt as _, Limited};

use super::Worker;
use super::auth_cache::Key;
use super::auth_filter::AuthChanges;
use super::balance::Order;
use super::body::{Source, Upload};
use super::forward::{Head, Route};
use super::target::Target;
use crate::routing::defaults::Defaults;
use crate::routing::headers::{change, describe_certificate, end_to_end, full_forwarded_for, strip_body};
use crate::routing::request::{Request, escape};
use crate::routing::settings::ExternalAuth;
use crate::routing::table::AuthService;
use crate::routing::template::Template;
use crate::routing::{Answer, Reason, RouteMatch};

/// Bodies up to this size are drained, so that the connection can be reused.
const BODY_MAX: usize = 64 << 10;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Headers for the backend. `None` removes the client's header with that name.
pub(super) type AuthHeaders = Vec<(HeaderName, Option<HeaderValue>)>;

/// The headers that the authentication service adds.
#[derive(Debug, Default)]
pub(super) struct AuthGrant {
    pub(super) headers: AuthHeaders,
    /// Cookies to return to the client.
    pub(super) cookies: Vec<HeaderValue>,
    /// Whether to set the cookies even if the backend returns an error.
    pub(super) always_set_cookie: bool,
    /// The changes that the service of an ExternalAuth filter requests.
    pub(super) changes: Option<Box<AuthChanges>>,
}

impl Worker {
    pub(super) async fn check_external_auth(
        &self,
        service: &Arc<AuthService>,
        matched: &RouteMatch<'_>,
        request: &Request<'_>,
        peer: IpAddr,
        defaults: &Defaults,
    ) -> Result<AuthGrant, Answer> {
        let auth = &service.settings;
        let url = matched.render(&service.url, request);
        let Some(target) = Target::of(&url) else {
            return Err(invalid_url(&url));
        };
        let head = auth_request_head(&target, auth, matched, request, peer, defaults)
            .ok_or_else(|| invalid_url(&url))?;

        let key = Key::of(auth, matched, request);
        let cache = &self.shared.auth_cache;
        let ingress = &matched.route.ingress;
        let hit = key
            .as_ref()
            .and_then(|key| cache.get(ingress, key, service, &head.headers));
        if let Some(cached) = hit {
            return interpret_response(&cached, auth, matched, request);
        }

        let response = self.send_auth_request(service, &target, &head, defaults).await?;
        let outcome = interpret_response(&response, auth, matched, request);
        if let Some(key) = key {
            cache.put(ingress, key, service, &head.headers, response);
        }

        outcome
    }

    async fn send_auth_request(
        &self,
        service: &AuthService,
        target: &Target,
        head: &Head,
        defaults: &Defaults,
    ) -> Result<Parts, Answer> {
        let (endpoints, start) = match &service.backend {
            Some(backend) => {
                let endpoints = backend
                    .endpoints
                    .as_ref()
                    .map_err(|reason| auth_error(reason.to_string()))?;
                (endpoints, backend.turn.fetch_add(1, Ordering::Relaxed))
            }
            None => (&target.endpoints, 0),
        };
        let route = Route {
            endpoints,
            order: Order::RoundRobin(start),
            settings: &target.settings,
            defaults,
            scheme: target.scheme,
            backend_tls: None,
        };

        let result = self.forward(route, head, Upload::none()).await;
        let (response, _) = result.map_err(|answer| auth_error(answer.reason.to_string()))?;
        let (parts, body) = response.into_parts();
        drain(body).await;
        Ok(parts)
    }
}

/// Interprets the response of the authentication service.
fn interpret_response(
    response: &Parts,
    auth: &ExternalAuth,
    matched: &RouteMatch<'_>,
    request: &Request<'_>,
) -> Result<AuthGrant, Answer> {
    let status = response.status;
    let headers = &response.headers;
    let cookies: Vec<HeaderValue> = headers.get_all(header::SET_COOKIE).iter().cloned().collect();

    if status.is_success() {
        let listed = auth
            .response_headers
            .iter()
            .map(|name| (name.clone(), headers.get(name).cloned()));
        let copied = matched
            .route
            .settings
            .external_auth
            .copied_headers
            .iter()
            .map(|(name, source)| (name.clone(), headers.get(source).cloned()));
        return Ok(AuthGrant {
            headers: listed.chain(copied).collect(),
            cookies,
            always_set_cookie: auth.always_set_cookie,
            changes: None,
        });
    }

    let reason = Reason::ExternalAuth(format!("the authentication service returned {}", status.as_u16()));
    let mut answer = match (status, &auth.signin) {
        (StatusCode::UNAUTHORIZED, Some(signin)) => Answer::redirect(
            StatusCode::FOUND,
            signin_url(signin, auth, matched, request),
            reason,
        ),
        (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _) => Answer::new(status, reason),
        _ => Answer::new(StatusCode::INTERNAL_SERVER_ERROR, reason),
    };

    if let Some(challenge) = headers.get(header::WWW_AUTHENTICATE) {
        answer.headers.push((header::WWW_AUTHENTICATE, challenge.clone()));
    }
    if answer.location.is_some() || auth.always_set_cookie {
        answer
            .headers
            .extend(cookies.into_iter().map(|cookie| (header::SET_COOKIE, cookie)));
    }

    Err(answer)
}

pub(super) fn auth_error(reason: String) -> Answer {
    Answer::new(StatusCode::INTERNAL_SERVER_ERROR, Reason::ExternalAuth(reason))
}

fn invalid_url(url: &str) -> Answer {
    auth_error(format!("{url} is not a URL"))
}

/// Reads the body of the service's response. Returns `None` if it is too long or too slow, which prevents
/// reuse of the connection.
pub(super) async fn drain(body: Source) -> Option<Bytes> {
    let collected = tokio::time::timeout(DRAIN_TIMEOUT, Limited::new(body, BODY_MAX).collect()).await;
    Some(collected.ok()?.ok()?.to_bytes())
}

/// Builds the URL of the login page. Appends the return URL unless the annotation already contains one.
fn signin_url(
    signin: &Template,
    auth: &ExternalAuth,
    matched: &RouteMatch<'_>,
    request: &Request<'_>,
) -> String {
    let parameter = auth.signin_redirect_param.as_deref().unwrap_or("rd");
    let url = matched.render(signin, request);
    if signin.contains(&format!("{parameter}=")) {
        return url;
    }

    let separator = if signin.contains("?") { '&' } else { '?' };
    let scheme = request.scheme;
    let host = request.public_host();
    format!(
        "{url}{separator}{parameter}={scheme}://{host}{}",
        escape(request.uri)
    )
}

/// Builds the request to the authentication service. Returns `None` if a header value is invalid.
fn auth_request_head(
    target: &Target,
    auth: &ExternalAuth,
    matched: &RouteMatch<'_>,
    request: &Request<'_>,
    peer: IpAddr,
    defaults: &Defaults,
) -> Option<Head> {
    let mut headers = end_to_end(request.headers, defaults);
    strip_body(&mut headers);

    let client = request.client.to_string();
    let redirect = match &auth.request_redirect {
        Some(redirect) => matched.render(redirect, request),
        None => request.uri.to_string(),
    };

    insert_header(&mut headers, "host", target.authority.as_str())?;
    insert_header(
        &mut headers,
        "x-original-url",
        &format!("{}://{}{}", request.scheme, request.public_host(), request.uri),
    )?;
    insert_header(&mut headers, "x-original-method", request.method.as_str())?;
    insert_header(&mut headers, "x-sent-from", "nginx-ingress-controller")?;
    insert_header(&mut headers, "x-real-ip", &client)?;

    let forwarded_for = full_forwarded_for(request, peer, defaults);
    insert_header(
        &mut headers,
        "x-forwarded-for",
        forwarded_for.as_ref().unwrap_or(&client),
    )?;
    insert_header(&mut headers, "x-auth-request-redirect", &redirect)?;
    insert_header(&mut headers, "x-request-id", request.id)?;

    // The service may trust these headers, because ingress-nginx does not take them from the client.
    if !request.trusted {
        headers.remove("x-forwarded-proto");
    }
    if auth.method.is_some() {
        insert_header(&mut headers, "x-original-uri", request.uri)?;
        insert_header(&mut headers, "x-scheme", &request.scheme.to_string())?;
    }
    describe_certificate(&mut headers, matched.route, request);

    change(
        &mut headers,
        &auth.request_headers,
        matched,
        request,
        StatusCode::OK,
    );

    Some(Head {
        method: auth.method.clone().unwrap_or(Method::GET),
        uri: target.uri.clone(),
        headers,
        case: Default::default(),
    })
}

fn insert_header(headers: &mut HeaderMap, name: &'static str, value: &str) -> Option<()> {
    headers.insert(name, value.as_bytes().try_into().ok()?);
    Some(())
}
