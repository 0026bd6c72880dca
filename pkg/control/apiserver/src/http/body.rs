//! Bodies of long responses, which are assembled and compressed while they are sent.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io::Write as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use hyper::body::{Body as HttpBody, Frame, SizeHint};

use crate::budget::Download;

/// Size of the chunks of a long body.
pub(super) const CHUNK: usize = 64 << 10;

/// A body in many pieces, such as the stored objects of a list.
#[derive(Debug)]
pub(crate) struct ChunkedBody {
    parts: VecDeque<Bytes>,
    /// Bytes that are not sent yet.
    remaining: u64,
}

impl ChunkedBody {
    pub(crate) fn body(parts: impl Into<VecDeque<Bytes>>) -> Body {
        let parts = parts.into();
        let remaining = parts.iter().map(|p| p.len() as u64).sum();
        Body::new(Self { parts, remaining })
    }

    fn chunk(&mut self) -> Option<Bytes> {
        let first = self.parts.pop_front()?;
        if first.len() >= CHUNK || self.parts.is_empty() {
            return Some(first);
        }

        let mut chunk = Vec::with_capacity(CHUNK + first.len());
        chunk.extend_from_slice(&first);
        // A long piece is not copied.
        while chunk.len() < CHUNK
            && let Some(part) = self.parts.pop_front_if(|part| part.len() < CHUNK)
        {
            chunk.extend_from_slice(&part);
        }

        Some(chunk.into())
    }
}

impl HttpBody for ChunkedBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let chunk = self.chunk();
        self.remaining -= chunk.as_ref().map_or(0, |chunk| chunk.len() as u64);
        Poll::Ready(chunk.map(|chunk| Ok(Frame::data(chunk))))
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining)
    }

    fn is_end_stream(&self) -> bool {
        self.remaining == 0
    }
}

/// Compresses another body.
#[derive(Debug)]
pub(super) struct Gzip {
    body: Body,
    /// The part of the last frame that is not compressed yet.
    input: Bytes,
    must_yield: bool,
    /// `None` at the end.
    encoder: Option<GzEncoder<Vec<u8>>>,
}

impl Gzip {
    pub(super) fn new(body: Body) -> Self {
        // kube-apiserver's level: lists are long and repetitive.
        let encoder = Some(GzEncoder::new(Vec::new(), Compression::fast()));
        Self {
            body,
            input: Bytes::new(),
            must_yield: false,
            encoder,
        }
    }
}

impl HttpBody for Gzip {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = &mut *self;
        let Some(encoder) = &mut this.encoder else {
            return Poll::Ready(None);
        };
        // Compression is slow, so other tasks run after each chunk.
        if this.must_yield {
            this.must_yield = false;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }

        if this.input.is_empty() {
            let Some(frame) = ready!(Pin::new(&mut this.body).poll_frame(context)) else {
                let rest = this.encoder.take().and_then(|encoder| encoder.finish().ok());
                return Poll::Ready(Some(Ok(Frame::data(rest.unwrap_or_default().into()))));
            };
            this.input = frame?.into_data().unwrap_or_default();
        }

        // Writing to memory does not fail.
        _ = encoder.write_all(&this.input.split_to(this.input.len().min(CHUNK)));
        let chunk = std::mem::take(encoder.get_mut());
        if chunk.is_empty() {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        this.must_yield = true;
        Poll::Ready(Some(Ok(Frame::data(chunk.into()))))
    }
}

/// Wraps a body, and keeps its memory reserved until the connection has written all of it.
#[derive(Debug)]
pub(super) struct ChargedBody {
    pub(super) body: Body,
    pub(super) download: Arc<Download>,
}

impl HttpBody for ChargedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body)
            .poll_frame(context)
            .map_ok(|frame| frame.map_data(|data| self.download.attach(data)))
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}
