//! One HTTP request over a connection to an agent.

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HOST};
use http::{Method, Request, StatusCode};
use svcnet_http_client::{Body, Stream, http1};

/// The maximum size of a response. It fits the ruleset of 100,000 Services.
const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// A GET, or a POST if it has a body.
#[derive(Debug, Clone)]
pub(crate) struct Question<'a> {
    pub(crate) path: &'a str,
    pub(crate) body: Option<Bytes>,
}

#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) status: StatusCode,
    pub(crate) body: Bytes,
}

/// Closes the connection when it returns.
pub(crate) async fn exchange(
    stream: impl Stream + 'static,
    question: &Question<'_>,
) -> anyhow::Result<Answer> {
    let method = match question.body {
        Some(_) => Method::POST,
        None => Method::GET,
    };
    let request = Request::builder()
        .method(method)
        .uri(question.path)
        .header(HOST, "localhost")
        .header(CONTENT_TYPE, "application/json")
        .body(Body::from(question.body.clone().unwrap_or_default()))?;

    let response = http1::fetch(Box::new(stream), request, RESPONSE_BYTES_MAX).await?;
    Ok(Answer {
        status: response.status(),
        body: response.into_body(),
    })
}
