//! Builds responses.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::StatusCode;
use http::header::{CONTENT_TYPE, HeaderValue, RETRY_AFTER, WARNING, WWW_AUTHENTICATE};
use serde_json::Value;
use svcnet_api::{ApiError, Reason};
use tokio::sync::mpsc;

use super::body::ChargedBody;
pub(crate) use super::body::ChunkedBody;
use crate::budget::{Allowance, Download};
use crate::object::warnings;

pub(crate) const JSON: &str = "application/json";

/// Response extension through which an endpoint passes information to the middleware.
#[derive(Debug, Clone, Default)]
pub(crate) struct ResponseInfo {
    /// For `Warning` headers.
    pub(crate) warnings: Vec<String>,
    /// Whether the body is that of a watch, which a WebSocket can transport.
    pub(super) events: bool,
    /// Whether the response comes from a pod or kubelet, and must not be modified.
    pub(crate) is_forwarded: bool,
    /// Whether the body is output of a container, which a WebSocket can transport.
    pub(crate) is_output: bool,
    /// Whether to indent the body, which is compact JSON.
    pub(crate) is_pretty: bool,
    /// The allowance that the body's memory is charged to. Health checks have none.
    pub(crate) allowance: Option<Allowance>,
    /// The memory of the body, if the endpoint has reserved it.
    pub(super) download: Option<Arc<Download>>,
    pub(crate) error: Option<ApiError>,
    /// How long the request has waited for admission webhooks.
    pub(crate) webhook_duration: Duration,
}

pub(crate) fn response_info(response: &mut Response) -> &mut ResponseInfo {
    response.extensions_mut().get_or_insert_default()
}

pub(crate) fn new(code: u16, content_type: &'static str, body: impl Into<Body>) -> Response {
    let mut response = Response::new(body.into());
    *response.status_mut() = StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let content_type = HeaderValue::from_static(content_type);
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

/// The length of the body, or 0 for a stream.
pub(crate) fn length(response: &Response) -> usize {
    let length = response.body().size_hint().exact().unwrap_or_default();
    usize::try_from(length).unwrap_or(usize::MAX)
}

/// Ties a reservation to a body that is already encoded. Other bodies use [`hold`].
pub(crate) fn charged(response: Response, download: Arc<Download>) -> Response {
    response.map(|body| Body::new(ChargedBody { body, download }))
}

/// Keeps memory reserved until the response is encoded and sent.
pub(crate) fn hold(mut response: Response, download: Download) -> Response {
    response_info(&mut response).download = Some(Arc::new(download));
    response
}

pub(crate) fn json(code: u16, value: &Value) -> Response {
    new(code, JSON, value.to_string())
}

/// The events of a watch.
pub(crate) fn events(body: Body) -> Response {
    let mut response = new(200, JSON, body);
    response_info(&mut response).events = true;
    response
}

/// A body of all chunks until the sender is dropped.
pub(crate) fn stream(mut chunks: mpsc::Receiver<Bytes>) -> Body {
    let next = futures::stream::poll_fn(move |context| chunks.poll_recv(context));
    Body::from_stream(futures::StreamExt::map(next, Ok::<_, Infallible>))
}

/// A request that is refused with a Status.
#[derive(Debug)]
pub(crate) struct ErrorResponse(pub(crate) ApiError);

impl From<ApiError> for ErrorResponse {
    fn from(error: ApiError) -> Self {
        Self(error)
    }
}

impl IntoResponse for ErrorResponse {
    fn into_response(self) -> Response {
        let Self(error) = self;
        let mut response = json(error.reason.code(), &error.to_status());

        let headers = response.headers_mut();
        match error.reason {
            Reason::Unauthorized => {
                headers.insert(
                    WWW_AUTHENTICATE,
                    HeaderValue::from_static("Bearer realm=\"svcnet\""),
                );
            }
            Reason::TooManyRequests | Reason::ServiceUnavailable | Reason::Timeout => {
                headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
            }
            _ => {}
        }

        response_info(&mut response).error = Some(error);
        response
    }
}

pub(super) fn add_warnings(response: &mut Response, texts: &[String]) {
    for warning in warnings::bounded(texts) {
        let escaped = warning.replace('\\', "\\\\").replace('"', "\\\"");
        // A header is a single line.
        let escaped = escaped.replace(char::is_control, " ");
        if let Ok(value) = HeaderValue::from_bytes(format!("299 - \"{escaped}\"").as_bytes()) {
            response.headers_mut().append(WARNING, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_may_contain_any_letters() {
        let mut response = Response::default();
        add_warnings(&mut response, &["unknown field \"größe\"".to_string()]);
        let expected = r#"299 - "unknown field \"größe\"""#;
        assert_eq!(response.headers()[WARNING].as_bytes(), expected.as_bytes());
    }
}
