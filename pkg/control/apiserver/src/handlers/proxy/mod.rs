//! Forwards requests to pods and kubelets: `services/NAME/proxy`, `pods/NAME/proxy`, `nodes/NAME/proxy`, the
//! pod subresources that kubelets serve ([`containers`]), and port forwarding to [`agents`].
//!
//! The server connects through its host's network like any other client. Bodies are streamed in both
//! directions, and upgraded connections are relayed unchanged, except for kubectl's WebSockets
//! ([`translation`]). Redirects and the links in HTML are rewritten ([`links`]).

mod agent_logs;
pub(super) mod agents;
pub(super) mod aggregated;
mod connection;
mod containers;
mod html;
mod ingress_pod;
mod kubelet;
mod links;
mod target;
mod translation;
mod tunnel;
mod upstream;
pub(super) mod usage;

use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use http::header::{self, HeaderName, HeaderValue};
use http::{HeaderMap, Method, Request, StatusCode, Uri};
use rustls::ClientConfig;
use serde_json::Value;
use svcnet_api::registry::by_resource;
use svcnet_api::{ApiError, Kind, Reason};

pub(super) use self::containers::serve as serve_containers;
use self::links::Links;
use self::target::Reference;
pub(super) use self::tunnel::Client;
use self::upstream::Upstream;
use crate::http::RequestInfo;
use crate::http::request_info::split_proxy_path;
use crate::http::response::response_info;
use crate::object;
use crate::outbound::endpoints;
use crate::registry::Registry;
use crate::server::Server;

/// Hop-by-hop headers (RFC 9110, section 7.6.1).
const HOP_BY_HOP: [HeaderName; 8] = [
    header::CONNECTION,
    HeaderName::from_static("keep-alive"),
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
];

/// Removed from responses, as in kube-apiserver: a backend must not grant other sites access to the API's
/// origin.
const CORS: [HeaderName; 4] = [
    header::ACCESS_CONTROL_ALLOW_CREDENTIALS,
    header::ACCESS_CONTROL_ALLOW_HEADERS,
    header::ACCESS_CONTROL_ALLOW_METHODS,
    header::ACCESS_CONTROL_ALLOW_ORIGIN,
];

/// Forwards an authorized request for the subresource `proxy`.
pub(super) async fn forward(
    server: &Arc<Server>,
    info: &RequestInfo,
    client: Client,
    request: Request<Body>,
) -> Result<Response, ApiError> {
    let uri = request.uri().clone();
    let Some((prefix, rest)) = split_proxy_path(uri.path()) else {
        return Err(ApiError::bad_request(
            "the path does not specify a pod or Service to proxy to",
        ));
    };
    let reference = Reference::parse(&info.name).ok_or_else(|| {
        ApiError::bad_request(format!("invalid {} request {:?}", info.kind.singular, info.name))
    })?;

    let upgrades = requests_upgrade(request.headers());
    if rest.is_none() && !upgrades && matches!(*request.method(), Method::GET | Method::HEAD) {
        return redirect(&format!("{prefix}/"), &uri);
    }

    let upstream = upstream(server, info, &reference)?;
    let path = format!("/{}{}", rest.unwrap_or_default(), query(&uri));
    let host = uri
        .authority()
        .map(ToString::to_string)
        .or_else(|| host(request.headers()))
        .unwrap_or_default();
    let (address, mut response) = upstream
        .send(server, client, |address| outgoing(request, address, &path, &uri))
        .await
        .map_err(|error| with_hint(server, error))?;

    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        remove_hop_by_hop(response.headers_mut());
        for name in CORS {
            response.headers_mut().remove(name);
        }
        let links = Links {
            prefix: prefix.to_string(),
            backend: address.to_string(),
            host,
        };
        response = links.apply(response);
    }

    response_info(&mut response).is_forwarded = true;
    Ok(response)
}

fn upstream(server: &Server, info: &RequestInfo, reference: &Reference<'_>) -> Result<Upstream, ApiError> {
    if !info.kind.namespaced {
        return kubelet::of_reference(server, info.kind, reference);
    }

    Ok(Upstream {
        description: "service".to_string(),
        addresses: targets(server, info, reference)?,
        tls: tls_for(reference),
    })
}

/// Accepts any server certificate, because pods bring their own.
fn tls_for(reference: &Reference<'_>) -> Option<Arc<ClientConfig>> {
    if !reference.is_https {
        return None;
    }

    Some(Arc::new(svcnet_tls::unverified_config()))
}

/// The addresses to try, in random order.
fn targets(
    server: &Server,
    info: &RequestInfo,
    reference: &Reference<'_>,
) -> Result<Vec<SocketAddr>, ApiError> {
    let registry = &server.registry;
    let namespace = info.namespace.as_str();
    let object = stored(registry, info.kind, namespace, reference.name)
        .ok_or_else(|| ApiError::not_found(info.kind, reference.name))?;
    if info.kind.is_pod() {
        return target::of_pod(reference, &object);
    }

    let slices = endpoints::slices(&registry.store, namespace, reference.name);
    let pods = by_resource("", "v1", "pods");
    target::of_service(reference, &object, slices, |name| {
        pods.and_then(|pods| stored(registry, pods, namespace, name))
    })
}

fn stored(registry: &Registry, kind: &Kind, namespace: &str, name: &str) -> Option<Value> {
    let entry = registry.get(kind, namespace, name)?;
    object::parse(&entry).ok()
}

/// Adds a hint on why this host may be unable to reach pods.
fn with_hint(server: &Server, mut error: ApiError) -> ApiError {
    if error.reason == Reason::ServiceUnavailable {
        error.message += endpoints::hint(&server.registry.store, &server.config.node_name);
    }
    error
}

/// The request to send to the pod, without the caller's credentials for this server.
fn outgoing(
    request: Request<Body>,
    address: SocketAddr,
    path: &str,
    uri: &Uri,
) -> Result<Request<Body>, ApiError> {
    let (mut head, body) = request.into_parts();
    head.uri = path
        .parse::<Uri>()
        .map_err(|error| ApiError::bad_request(error.to_string()))?;
    head.version = http::Version::HTTP_11;
    head.extensions.clear();

    let protocol = if requests_upgrade(&head.headers) {
        head.headers.get(header::UPGRADE).cloned()
    } else {
        None
    };
    remove_hop_by_hop(&mut head.headers);
    if let Some(protocol) = protocol {
        let upgrade = HeaderValue::from_static("Upgrade");
        head.headers.insert(header::CONNECTION, upgrade);
        head.headers.insert(header::UPGRADE, protocol);
    }

    let credentials: Vec<HeaderName> = head
        .headers
        .keys()
        .filter(|name| is_credential(name))
        .cloned()
        .collect();
    for name in credentials {
        head.headers.remove(name);
    }

    let forwarded = [
        ("x-forwarded-uri", uri.path().to_string()),
        (
            "x-forwarded-host",
            uri.host()
                .map(str::to_string)
                .or_else(|| host(&head.headers))
                .unwrap_or_default(),
        ),
        ("host", address.to_string()),
    ];
    for (name, value) in forwarded {
        if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
            head.headers.insert(HeaderName::from_static(name), value);
        }
    }

    Ok(Request::from_parts(head, body))
}

fn is_credential(name: &HeaderName) -> bool {
    let name = name.as_str();
    name == "authorization" || name.starts_with("impersonate-") || name.starts_with("x-remote-")
}

/// The elements of the header `Connection`.
fn connection_options(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    headers
        .get_all(header::CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(str::trim)
}

/// Whether the client requests a protocol upgrade.
fn requests_upgrade(headers: &HeaderMap) -> bool {
    headers.contains_key(header::UPGRADE)
        && connection_options(headers).any(|option| option.eq_ignore_ascii_case("upgrade"))
}

/// The request's query, formatted for appending to another URL.
fn query(uri: &Uri) -> String {
    uri.query().map_or(String::new(), |query| format!("?{query}"))
}

fn host(headers: &HeaderMap) -> Option<String> {
    Some(headers.get(header::HOST)?.to_str().ok()?.to_string())
}

fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let listed: Vec<HeaderName> = connection_options(headers)
        .filter_map(|name| name.parse().ok())
        .collect();
    for name in listed.iter().chain(&HOP_BY_HOP) {
        headers.remove(name);
    }
}

/// Redirects to the path with a slash after `proxy`, which relative links need.
fn redirect(path: &str, uri: &Uri) -> Result<Response, ApiError> {
    let location = HeaderValue::from_bytes(format!("{path}{}", query(uri)).as_bytes())
        .map_err(|error| ApiError::bad_request(error.to_string()))?;

    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
    response.headers_mut().insert(header::LOCATION, location);
    Ok(response)
}
