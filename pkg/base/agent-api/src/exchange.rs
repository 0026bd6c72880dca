//! One HTTP request over a connection to an agent.

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HOST};
use http::{Method, Request, StatusCode};
use svcnet_http_client::{Body, Stream, http1};

/// The maximum size of a response. It fits the ruleset of 100,000 Services.
const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// A GET, or a POST if it has a body.
#[derive(Debug, Clone)]
pub(crate) struct AgentRequest<'a> {
    pub(crate) path: &'a str,
    pub(crate) body: Option<Bytes>,
}

#[derive(Debug)]
pub(crate) struct AgentResponse {
    pub(crate) status: StatusCode,
    pub(crate) body: Bytes,
}

/// Closes the connection when it returns.
pub(crate) async fn exchange(
    stream: impl Stream + 'static,
    request: &AgentRequest<'_>,
) -> anyhow::Result<AgentResponse> {
    let method = match request.body {
        Some(_) => Method::POST,
        None => Method::GET,
    };
    let http_request = Request::builder()
        .method(method)
        .uri(request.path)
        .header(HOST, "localhost")
        .header(CONTENT_TYPE, "application/json")
        .body(Body::from(request.body.clone().unwrap_or_default()))?;

    let response = http1::fetch(Box::new(stream), http_request, RESPONSE_BYTES_MAX).await?;
    Ok(AgentResponse {
        status: response.status(),
        body: response.into_body(),
    })
}
