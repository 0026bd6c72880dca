//! One HTTP request over a connection to an agent.

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HOST};
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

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
    stream: impl AsyncRead + AsyncWrite + Unpin,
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
        .body(Full::new(question.body.clone().unwrap_or_default()))?;

    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;

    let answer = async {
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
        Ok(Answer {
            status: head.status,
            body: body.map_err(anyhow::Error::from_boxed)?.to_bytes(),
        })
    };

    // The request reports the errors of the connection.
    let drive = async {
        _ = connection.await;
        std::future::pending().await
    };
    tokio::select! {
        answer = answer => answer,
        never = drive => never,
    }
}
