//! Request bodies.

use std::ops::Deref;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::HeaderMap;
use http::header::CONTENT_TYPE;
use http_body_util::BodyExt as _;
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use svcnet_api::{ApiError, Reason};

use crate::budget::{Allowance, Share};

/// kube-apiserver's limit for JSON, in bytes.
const BODY_MAX: usize = 3 << 20;
/// The first reservation for a body of unknown length. The second is for the maximum: bodies that grew in
/// steps could use up their client's share, and then wait for each other.
const UNDECLARED_BYTES: usize = 16 << 10;
/// Timeout for receiving a body.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// How much of an unread body is drained before the client is disconnected.
const DRAIN_BYTES_MAX: usize = 8 << 20;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// A body in memory, which counts against its client's allowance until it is dropped.
#[derive(Debug)]
pub(crate) struct Upload {
    bytes: Vec<u8>,
    share: Option<Share>,
}

/// Reads a whole body, up to the limits.
pub(crate) async fn read(body: Body, allowance: &Allowance) -> Result<Upload, ApiError> {
    tokio::time::timeout(BODY_TIMEOUT, Upload::read(body, allowance))
        .await
        .map_err(|_| ApiError::new(Reason::Timeout, "timed out reading the request body"))?
}

impl Upload {
    async fn read(mut body: Body, allowance: &Allowance) -> Result<Self, ApiError> {
        let mut upload = Self {
            bytes: Vec::new(),
            share: None,
        };
        // Reserve for the `Content-Length` first, so that an oversized body is rejected without being read.
        let declared = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
        upload.reserve(declared, declared, allowance).await?;

        while let Some(frame) = body.frame().await {
            let frame = frame
                .map_err(|error| ApiError::bad_request(format!("cannot read the request body: {error}")))?;
            let data = frame.into_data().unwrap_or_default();
            let length = upload.bytes.len() + data.len();
            let capacity = if length <= UNDECLARED_BYTES {
                UNDECLARED_BYTES
            } else {
                BODY_MAX
            };
            upload.reserve(length, capacity, allowance).await?;
            upload.bytes.extend_from_slice(&data);
        }

        upload.bytes.shrink_to_fit();
        if let Some(share) = &mut upload.share {
            share.truncate(upload.bytes.len());
        }
        Ok(upload)
    }

    /// Waits for `capacity` bytes, unless `length` fits already.
    async fn reserve(
        &mut self,
        length: usize,
        capacity: usize,
        allowance: &Allowance,
    ) -> Result<(), ApiError> {
        if length > BODY_MAX {
            return Err(ApiError::new(
                Reason::RequestEntityTooLarge,
                format!("Request entity too large: limit is {BODY_MAX}"),
            ));
        }
        if length <= self.share.as_ref().map_or(0, Share::amount) {
            return Ok(());
        }

        self.share = Some(allowance.reserve_upload(capacity).await?);
        self.bytes.reserve_exact(capacity - self.bytes.len());
        Ok(())
    }
}

impl Deref for Upload {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

/// The media type of a body without its parameters. JSON is the default.
pub(crate) fn media_type(headers: &HeaderMap) -> &str {
    let given = headers.get(CONTENT_TYPE).and_then(|c| c.to_str().ok());
    let media = given.unwrap_or_default().split(';').next().unwrap_or_default();
    match media.trim() {
        "" => "application/json",
        media => media,
    }
}

/// The body of a request. If the response is sent before the body was read, the rest is read and dropped.
/// Otherwise the stream would be reset right after the response (RFC 9113, section 8.1), or the connection
/// closed while the client still sends (RFC 9112, section 9.6), and some clients, such as curl, would lose
/// the response.
#[derive(Debug)]
pub(super) struct RequestBody {
    /// `None` after the end or an error.
    unread: Option<Incoming>,
}

impl RequestBody {
    pub(super) fn new(body: Incoming) -> Self {
        Self { unread: Some(body) }
    }
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let Some(body) = &mut self.unread else {
            return Poll::Ready(None);
        };

        let frame = std::task::ready!(Pin::new(body).poll_frame(context));
        if !matches!(frame, Some(Ok(_))) {
            self.unread = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.unread.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        match &self.unread {
            Some(body) => body.size_hint(),
            None => SizeHint::with_exact(0),
        }
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        if let Some(rest) = self.unread.take()
            && !rest.is_end_stream()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(tokio::time::timeout(DRAIN_TIMEOUT, discard(rest)));
        }
    }
}

async fn discard(mut body: Incoming) {
    let mut remaining = DRAIN_BYTES_MAX;
    while let Some(Ok(frame)) = body.frame().await {
        let length = frame.data_ref().map_or(0, Bytes::len);
        if length > remaining {
            return;
        }
        remaining -= length;
    }
}
