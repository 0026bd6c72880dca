//! The outermost layer around every endpoint.

use std::sync::Arc;
use std::time::Instant;

use axum::Extension;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use http::header::{CACHE_CONTROL, DATE, VARY};
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimePrinter;

use super::audit::{self, AUDIT_ID};
use super::encoding::Encoding;
use super::response::{self, ResponseInfo};
use super::websocket::{self, Framing};
use super::{Audit, AuditTrail, Connection, ErrorResponse};

/// Audits and measures a request, and encodes the response as the client requests.
pub(crate) async fn pipeline(
    State(audit): State<Option<Audit>>,
    Extension(connection): Extension<Arc<Connection>>,
    mut request: Request,
    next: Next,
) -> Response {
    let started = Instant::now();
    let encoding = Encoding::of(request.headers());
    let method = request.method().clone();
    let path = request.uri().path().to_string();
    let id = audit::request_id(request.headers());
    let trail = AuditTrail::begin(audit, &id, connection.from, &request);
    request.extensions_mut().insert(trail.clone());

    let (handshake, mut response) = match websocket::handshake(&mut request) {
        Ok(handshake) => (handshake, next.run(request).await),
        Err(error) => (None, ErrorResponse(error).into_response()),
    };

    let info: ResponseInfo = response.extensions_mut().remove().unwrap_or_default();
    if let Some(error) = &info.error {
        tracing::debug!(%method, path, reason = %error, "refused");
    }
    let code = response.status().as_u16();
    trail.end(code, info.error.as_ref()).await;

    let verb = metric_label(&method);
    metrics::counter!("svcnet_apiserver_requests_total", "code" => code.to_string(), "verb" => verb)
        .increment(1);
    metrics::histogram!("svcnet_apiserver_request_duration_seconds", "verb" => verb)
        .record(started.elapsed().as_secs_f64());

    response = match handshake {
        Some(handshake) if info.is_output => {
            let framing = handshake.output();
            handshake.accept(framing, response.into_body(), &connection)
        }
        Some(handshake) if info.events => {
            handshake.accept(Framing::Events, response.into_body(), &connection)
        }
        _ if info.is_forwarded || info.is_output => response,

        _ => {
            response::add_warnings(&mut response, &info.warnings);
            let headers = response.headers_mut();
            headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
            headers.insert(VARY, HeaderValue::from_static("Accept-Encoding, Accept"));
            encoding.apply(response, info).await
        }
    };

    let headers = response.headers_mut();
    insert_unindexed(headers, AUDIT_ID, &id);
    if !headers.contains_key(DATE)
        && let Ok(now) = DateTimePrinter::new().timestamp_to_rfc9110_string(&Timestamp::now())
    {
        insert_unindexed(headers, DATE, &now);
    }
    response
}

/// Sets a header that differs in each response. HTTP/2 would keep the last values in the compression table of
/// each connection, which takes 17 kB.
fn insert_unindexed(headers: &mut HeaderMap, name: HeaderName, value: &str) {
    if let Ok(mut value) = HeaderValue::from_bytes(value.as_bytes()) {
        value.set_sensitive(true);
        headers.insert(name, value);
    }
}

/// The method as a metric label. Unknown methods share one value, which bounds cardinality.
fn metric_label(method: &Method) -> &'static str {
    match *method {
        Method::GET => "GET",
        Method::HEAD => "HEAD",
        Method::POST => "POST",
        Method::PUT => "PUT",
        Method::PATCH => "PATCH",
        Method::DELETE => "DELETE",
        _ => "other",
    }
}
