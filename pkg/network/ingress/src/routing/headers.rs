//! Headers that svcnet sets and removes in requests and responses.

use std::borrow::Cow;
use std::net::IpAddr;

use http::header::Entry;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};

use crate::routing::defaults::Defaults;
use crate::routing::request::{Request, Scheme, append_forwarded_for, forwarded_chain};
use crate::routing::settings::{Cors, HeaderAction, HeaderChange};
use crate::routing::table::{Route, Table};
use crate::routing::{RouteMatch, reuse};

/// The hop-by-hop headers, in addition to those that `Connection` lists.
static HOP_BY_HOP: [HeaderName; 6] = [
    header::CONNECTION,
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
    HeaderName::from_static("keep-alive"),
];
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const FORWARDED_SCHEME: HeaderName = HeaderName::from_static("x-forwarded-scheme");
const ORIGINAL_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-original-forwarded-for");
const ORIGINAL_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-original-forwarded-host");
const ORIGINAL_URI: HeaderName = HeaderName::from_static("x-original-uri");
const PROXY: HeaderName = HeaderName::from_static("proxy");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
pub(crate) const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
const SCHEME: HeaderName = HeaderName::from_static("x-scheme");
/// The number of headers that svcnet adds to a request.
const ADDED_HEADERS: usize = 10;

/// Whether svcnet replaces the client's value of a header in every request to a backend.
pub(crate) fn is_generated(name: &HeaderName) -> bool {
    [
        header::HOST,
        REAL_IP,
        FORWARDED_FOR,
        FORWARDED_HOST,
        FORWARDED_PORT,
        FORWARDED_PROTO,
        FORWARDED_SCHEME,
        SCHEME,
    ]
    .contains(name)
}

/// The client's headers after `more_set_input_headers` and `more_clear_input_headers`.
pub(crate) fn input<'r>(matched: &RouteMatch<'_>, request: &Request<'r>) -> Cow<'r, HeaderMap> {
    let mut headers = Cow::Borrowed(request.headers);
    let Some(guards) = &matched.route.guards else {
        return headers;
    };

    for changes in guards.input_changes() {
        let headers = headers.to_mut();
        // A client must not remove the new headers by listing them in `Connection`.
        for name in listed_by_connection(headers) {
            if !HOP_BY_HOP.contains(&name) {
                headers.remove(name);
            }
        }
        headers.remove(header::CONNECTION);

        change(headers, changes, matched, request, StatusCode::OK);
    }
    headers
}

/// The headers of a request to forward, with capacity for those that svcnet adds.
pub fn end_to_end(received: &HeaderMap, defaults: &Defaults) -> HeaderMap {
    let mut headers = reuse::header_map(received.len() + ADDED_HEADERS);

    for (name, value) in received {
        let is_forwarded = !HOP_BY_HOP.contains(name)
            // CGI programs and some libraries would use it as the proxy for their own requests ("httpoxy").
            && *name != PROXY
            // `trailers` is the only value of `TE` that may be forwarded.
            && (*name != header::TE || value == "trailers")
            // Backends may treat `Remote_User` as `Remote-User`.
            && (defaults.underscores || !name.as_str().contains('_'));
        if is_forwarded {
            headers.append(name, value.clone());
        }
    }
    for name in listed_by_connection(received) {
        headers.remove(name);
    }

    headers
}

/// Removes hop-by-hop headers. Must run before svcnet adds its own headers, which `Connection` could list.
pub fn strip_connection(headers: &mut HeaderMap) {
    for name in listed_by_connection(headers) {
        headers.remove(name);
    }
    // Comparing the few names is faster than a lookup for each.
    while let Some(name) = headers.keys().find(|name| HOP_BY_HOP.contains(name)).cloned() {
        headers.remove(name);
    }
}

/// The headers that `Connection` lists, except the common `Keep-Alive`, which is always hop-by-hop.
fn listed_by_connection(headers: &HeaderMap) -> Vec<HeaderName> {
    headers
        .get_all(header::CONNECTION)
        .iter()
        .filter(|value| *value != "keep-alive")
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(str::trim)
        .filter(|name| !name.eq_ignore_ascii_case("keep-alive"))
        .filter_map(|name| name.parse().ok())
        .collect()
}

/// Removes the body's headers from a request that is forwarded without its body.
pub fn strip_body(headers: &mut HeaderMap) {
    for name in [header::CONTENT_LENGTH, header::EXPECT, header::TE] {
        headers.remove(name);
    }
}

/// Renames the forwarding headers that the client sent.
fn rename_forwarding_headers(headers: &mut HeaderMap) {
    // Most requests have none, which saves four lookups.
    if !headers.keys().any(|name| name.as_str().starts_with("x-")) {
        return;
    }

    // Always replaced, so that clients cannot forge them.
    headers.remove(&ORIGINAL_FORWARDED_FOR);
    headers.remove(&ORIGINAL_FORWARDED_HOST);
    if let Some(original) = headers.remove(&FORWARDED_HOST) {
        headers.insert(ORIGINAL_FORWARDED_HOST, original);
    }

    let original = HeaderValue::try_from(forwarded_chain(headers).into_bytes()).ok();
    insert(headers, ORIGINAL_FORWARDED_FOR, original);
}

/// The `X-Forwarded-For` value for `compute-full-forwarded-for`, which in ingress-nginx requires
/// `use-forwarded-headers`. `peer` is the remote end of the connection, or the client that the PROXY protocol
/// reports.
pub(crate) fn full_forwarded_for(request: &Request<'_>, peer: IpAddr, defaults: &Defaults) -> Option<String> {
    if defaults.headers.appends_forwarded_for && defaults.use_forwarded_headers {
        Some(append_forwarded_for(request.headers, peer))
    } else {
        None
    }
}

/// The headers for the backend, for a request that its client sent directly.
pub fn to_backend(matched: &RouteMatch<'_>, request: &Request<'_>, defaults: &Defaults) -> HeaderMap {
    to_backend_via(matched, request, request.client, defaults)
}

/// The headers for the backend, for a request that arrived from `peer`.
pub(crate) fn to_backend_via(
    matched: &RouteMatch<'_>,
    request: &Request<'_>,
    peer: IpAddr,
    defaults: &Defaults,
) -> HeaderMap {
    let input = input(matched, request);
    let request = &Request {
        headers: &input,
        ..*request
    };

    let mut headers = end_to_end(request.headers, defaults);
    remove_identity(&mut headers, matched.route);
    rename_forwarding_headers(&mut headers);
    let forwarded_for =
        full_forwarded_for(request, peer, defaults).and_then(|chain| chain.into_bytes().try_into().ok());

    // Most values are constant or already in the request. Sharing them is faster than allocating strings.
    let scheme = HeaderValue::from_static(match request.scheme {
        Scheme::Http => "http",
        Scheme::Https => "https",
    });
    let public_host = host_value(request, request.public_host());
    let host = match &matched.route.settings.host_header {
        Some(host) => host_value(request, &matched.render(host, request)),
        None => public_host.clone(),
    };

    let address = reuse::address_value(request.client);
    for (name, value) in [
        (header::HOST, host),
        (REAL_IP, address.clone()),
        (FORWARDED_FOR, forwarded_for.or(address)),
        (FORWARDED_HOST, public_host),
        (FORWARDED_PORT, Some(forwarded_port(matched, request))),
        (FORWARDED_PROTO, Some(scheme.clone())),
        (FORWARDED_SCHEME, Some(scheme.clone())),
        (SCHEME, Some(scheme)),
    ] {
        insert(&mut headers, name, value);
    }

    describe_certificate(&mut headers, matched.route, request);
    if !request.id.is_empty()
        && let Entry::Vacant(entry) = headers.entry(REQUEST_ID)
        && let Ok(id) = HeaderValue::from_bytes(request.id.as_bytes())
    {
        entry.insert(id);
    }
    if matched.route.users.is_some() {
        headers.remove(header::AUTHORIZATION);
    }

    if matched.route.gateway.is_none() {
        if defaults.headers.original_uri {
            set(&mut headers, ORIGINAL_URI, request.uri);
        }
        let common = &defaults.headers.request;
        change(&mut headers, common, matched, request, StatusCode::OK);
    }
    change(
        &mut headers,
        &matched.route.settings.request_headers,
        matched,
        request,
        StatusCode::OK,
    );

    headers
}

/// Removes the headers that the authentication service supplies. It is not always queried, as with
/// `satisfy: any`.
fn remove_identity(headers: &mut HeaderMap, route: &Route) {
    if let Some(service) = &route.auth_service
        && !route.needs_no_auth
    {
        for name in &service.settings.response_headers {
            headers.remove(name);
        }
    }
    for (name, _) in &route.settings.external_auth.copied_headers {
        headers.remove(name);
    }
}

/// Sets the `ssl-client-*` headers, if the route accepts client certificates.
pub(crate) fn describe_certificate(headers: &mut HeaderMap, route: &Route, request: &Request<'_>) {
    if let Some(auth) = &route.client_auth {
        for (name, value) in auth.headers(request) {
            set(headers, HeaderName::from_static(name), &value);
        }
    }
}

/// Converts a host to a header value. Reuses the request's `Host` value if it is equal, to save an
/// allocation.
fn host_value(request: &Request<'_>, host: &str) -> Option<HeaderValue> {
    match request.headers.get(header::HOST) {
        Some(received) if received.as_bytes() == host.as_bytes() => Some(received.clone()),
        _ => HeaderValue::from_bytes(host.as_bytes()).ok(),
    }
}

fn forwarded_port(matched: &RouteMatch<'_>, request: &Request<'_>) -> HeaderValue {
    if request.trusted
        && let Some(port) = request.headers.get(&FORWARDED_PORT)
    {
        return port.clone();
    }
    if let Some(entry) = &matched.route.gateway
        && ![80, 443].contains(&entry.port)
    {
        return HeaderValue::from(entry.port);
    }

    HeaderValue::from_static(match request.scheme {
        Scheme::Http => "80",
        Scheme::Https => "443",
    })
}

/// Adds the configured headers to a response, including responses that svcnet generates.
pub fn to_client(
    headers: &mut HeaderMap,
    matched: &RouteMatch<'_>,
    request: &Request<'_>,
    table: &Table,
    status: StatusCode,
) {
    let settings = &matched.route.settings;
    if let Some(origin) = settings.cors.allowed_origin(request) {
        settings.cors.add(headers, origin);
    }

    let entry = matched.route.gateway.as_ref();
    if let Some(cors) = entry.and_then(|entry| entry.cors.as_ref()) {
        cors.add(headers, request);
    }

    let tls = request.scheme == Scheme::Https && matched.has_tls(table, request);
    if tls && let Some(hsts) = table.defaults.hsts.header() {
        headers.insert(header::STRICT_TRANSPORT_SECURITY, hsts);
    }

    if entry.is_none() {
        change(
            headers,
            &table.defaults.headers.response,
            matched,
            request,
            status,
        );
    }
    change(headers, &settings.response_headers, matched, request, status);
}

/// Applies changes, whose values may refer to the request.
pub fn change(
    headers: &mut HeaderMap,
    changes: &[HeaderChange],
    matched: &RouteMatch<'_>,
    request: &Request<'_>,
    status: StatusCode,
) {
    for HeaderChange { name, action } in changes {
        match action {
            HeaderAction::Set(value) => set(headers, name.clone(), &matched.render(value, request)),
            HeaderAction::AddOnSuccess(_) if !is_success(status) => {}
            HeaderAction::Add(value) | HeaderAction::AddOnSuccess(value) => {
                if let Ok(value) = HeaderValue::try_from(matched.render(value, request).into_bytes()) {
                    headers.append(name.clone(), value);
                }
            }
            HeaderAction::Remove => match name.as_str().strip_suffix('*') {
                // Only snippets have wildcards.
                Some(prefix) if matched.route.gateway.is_none() => remove_with_prefix(headers, prefix),
                _ => {
                    headers.remove(name);
                }
            },
        }
    }
}

fn remove_with_prefix(headers: &mut HeaderMap, prefix: &str) {
    let names: Vec<HeaderName> = headers
        .keys()
        .filter(|name| name.as_str().starts_with(prefix))
        .cloned()
        .collect();
    for name in names {
        headers.remove(name);
    }
}

/// The statuses for which nginx adds headers without `always`.
pub(crate) fn is_success(status: StatusCode) -> bool {
    matches!(
        status.as_u16(),
        200 | 201 | 204 | 206 | 301 | 302 | 303 | 304 | 307 | 308
    )
}

/// Sets a header. An invalid value, such as one with a line break, removes the header, so that the client's
/// value cannot take its place.
fn set(headers: &mut HeaderMap, name: HeaderName, value: &str) {
    insert(headers, name, HeaderValue::from_bytes(value.as_bytes()).ok());
}

fn insert(headers: &mut HeaderMap, name: HeaderName, value: Option<HeaderValue>) {
    match value {
        Some(value) if !value.is_empty() => {
            headers.insert(name, value);
        }
        _ => {
            headers.remove(name);
        }
    }
}

/// Whether an origin matches an allowed one, in which a wildcard matches one label.
fn origin_matches(allowed: &str, origin: &str) -> bool {
    let Some((scheme, parent)) = allowed.split_once("://*.") else {
        return allowed == origin;
    };

    origin
        .strip_prefix(scheme)
        .and_then(|rest| rest.strip_prefix("://"))
        .and_then(|host| host.strip_suffix(parent)?.strip_suffix('.'))
        .is_some_and(|label| !label.is_empty() && !label.contains(['.', '/']))
}

impl Cors {
    /// The value of `Access-Control-Allow-Origin`, if the origin may read responses.
    pub fn allowed_origin(&self, request: &Request<'_>) -> Option<HeaderValue> {
        if !self.enabled {
            return None;
        }
        let Some(origins) = &self.origins else {
            return Some(HeaderValue::from_static("*"));
        };

        let received = request.headers.get(header::ORIGIN)?;
        let origin = received.to_str().ok()?.to_ascii_lowercase();
        if origins.iter().any(|allowed| origin_matches(allowed, &origin)) {
            Some(received.clone())
        } else {
            None
        }
    }

    fn add(&self, headers: &mut HeaderMap, origin: HeaderValue) {
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        if self.credentials {
            headers.insert(
                header::ACCESS_CONTROL_ALLOW_CREDENTIALS,
                HeaderValue::from_static("true"),
            );
        }

        headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, self.methods.clone());
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, self.headers.clone());
        if let Some(exposed) = &self.exposed {
            headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, exposed.clone());
        }
        headers.insert(header::ACCESS_CONTROL_MAX_AGE, self.max_age.into());
    }
}
