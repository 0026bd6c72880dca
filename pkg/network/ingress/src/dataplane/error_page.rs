//! `custom-http-errors`: the default backend serves error pages. Request headers describe the error to it.

use std::net::IpAddr;
use std::sync::atomic::Ordering;

use http::{HeaderMap, HeaderValue, Response, StatusCode};

use super::Worker;
use super::balance::Order;
use super::body::{Body, Upload};
use super::exchange::strip_response_headers;
use super::forward::{Head, Route};
use crate::routing::RouteMatch;
use crate::routing::headers;
use crate::routing::request::Request;
use crate::routing::settings::Settings;
use crate::routing::table::{Backend, Table};

impl Worker {
    /// Fetches the error page from the default backend. Returns `None` if the backend does not respond.
    pub(super) async fn error_page(
        &self,
        table: &Table,
        matched: &RouteMatch<'_>,
        request: &Request<'_>,
        peer: IpAddr,
        backend: &Backend,
        status: StatusCode,
    ) -> Option<Response<Body>> {
        let mut headers = headers::to_backend_via(matched, request, peer, &table.defaults);
        headers::strip_body(&mut headers);
        add_error_headers(&mut headers, matched, request, status);

        let head = Head {
            method: request.method.clone(),
            uri: "/".to_string(),
            headers,
            case: Default::default(),
        };
        let endpoints = backend.endpoints.as_ref().ok()?;
        let route = Route {
            endpoints,
            order: Order::RoundRobin(backend.turn.fetch_add(1, Ordering::Relaxed)),
            settings: &Settings::default(),
            defaults: &table.defaults,
            scheme: request.scheme,
            backend_tls: None,
        };

        let (mut response, upstream) = self.forward(route, &head, Upload::none()).await.ok()?;
        strip_response_headers(&mut response, &table.defaults.headers);
        Some(
            response
                .map(|body| Body::relayed(body, table.defaults.read_timeout).with_header_case(upstream.case)),
        )
    }
}

/// Adds the headers that ingress-nginx error page backends expect.
pub(super) fn add_error_headers(
    headers: &mut HeaderMap,
    matched: &RouteMatch<'_>,
    request: &Request<'_>,
    status: StatusCode,
) {
    let route = matched.route;
    let port = route.backend.port.to_string();

    for (name, value) in [
        ("x-code", status.as_str()),
        ("x-format", request.header("accept").unwrap_or_default()),
        ("x-original-uri", request.uri),
        ("x-namespace", route.ingress.namespace.as_str()),
        ("x-ingress-name", route.ingress.name.as_str()),
        ("x-service-name", route.backend.service.name.as_str()),
        ("x-service-port", port.as_str()),
    ] {
        if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
            headers.insert(name, value);
        }
    }
}
