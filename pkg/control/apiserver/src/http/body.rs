//! Bodies of long responses, which are assembled and compressed while they are sent.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io::Write as _;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use hyper::body::{Body as HttpBody, Frame, SizeHint};

/// Size of the chunks of a long body.
const CHUNK: usize = 64 << 10;

/// A body in many pieces, such as the stored objects of a list.
#[derive(Debug)]
pub(crate) struct ChunkedBody {
    pieces: VecDeque<Bytes>,
    /// Bytes that are not sent yet.
    left: u64,
}

impl ChunkedBody {
    pub(crate) fn body(pieces: impl Into<VecDeque<Bytes>>) -> Body {
        let pieces = pieces.into();
        let left = pieces.iter().map(|p| p.len() as u64).sum();
        Body::new(Self { pieces, left })
    }

    fn chunk(&mut self) -> Option<Bytes> {
        let first = self.pieces.pop_front()?;
        if first.len() >= CHUNK || self.pieces.is_empty() {
            return Some(first);
        }
        let mut chunk = Vec::with_capacity(CHUNK + first.len());
        chunk.extend_from_slice(&first);
        while chunk.len() < CHUNK
            && let Some(piece) = self.pieces.pop_front()
        {
            chunk.extend_from_slice(&piece);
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
        self.left -= chunk.as_ref().map_or(0, |chunk| chunk.len() as u64);
        Poll::Ready(chunk.map(|chunk| Ok(Frame::data(chunk))))
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left)
    }

    fn is_end_stream(&self) -> bool {
        self.left == 0
    }
}

/// Compresses another body.
#[derive(Debug)]
pub(super) struct Gzip {
    body: Body,
    /// `None` at the end.
    encoder: Option<GzEncoder<Vec<u8>>>,
}

impl Gzip {
    pub(super) fn new(body: Body) -> Self {
        // kube-apiserver's level: lists are long and repetitive.
        let encoder = Some(GzEncoder::new(Vec::new(), Compression::fast()));
        Self { body, encoder }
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
        while let Some(encoder) = &mut this.encoder {
            let chunk = match ready!(Pin::new(&mut this.body).poll_frame(context)) {
                Some(Ok(frame)) => {
                    // Writing to memory does not fail.
                    _ = encoder.write_all(&frame.into_data().unwrap_or_default());
                    std::mem::take(encoder.get_mut())
                }
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => this
                    .encoder
                    .take()
                    .and_then(|e| e.finish().ok())
                    .unwrap_or_default(),
            };
            if !chunk.is_empty() {
                return Poll::Ready(Some(Ok(Frame::data(chunk.into()))));
            }
        }
        Poll::Ready(None)
    }
}
