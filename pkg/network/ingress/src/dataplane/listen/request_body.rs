//! Drains the unread rest of an HTTP/2 request body.
//!
//! Otherwise h2 resets the stream directly after an early response, such as 413. RFC 9113, section 8.1 allows
//! that, but curl 7.88 then reports a stream error instead of the response.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::runtime::Handle;

use crate::dataplane::body::Source;

/// The time for the client to read the response, and to stop sending.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

struct DrainOnDrop(Source);

pub(super) fn source(body: Incoming) -> Source {
    let source = Source::Http2(body);
    if source.is_end_stream() {
        return source;
    }
    Source::Other(DrainOnDrop(source).boxed_unsync())
}

impl Body for DrainOnDrop {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        Pin::new(&mut self.get_mut().0).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}

impl Drop for DrainOnDrop {
    fn drop(&mut self) {
        if !self.0.is_end_stream()
            && let Ok(runtime) = Handle::try_current()
        {
            // The task ends with its stream, so the connection's limit on streams also bounds these tasks.
            runtime.spawn(drain(std::mem::take(&mut self.0)));
        }
    }
}

async fn drain(mut body: Source) {
    let reading = async { while let Some(Ok(_)) = body.frame().await {} };
    _ = tokio::time::timeout(DRAIN_TIMEOUT, reading).await;
}

#[cfg(test)]
mod tests {
    use futures::SinkExt as _;
    use http_body_util::StreamBody;

    use super::*;

    #[tokio::test]
    async fn a_body_that_never_ends_is_read_and_then_dropped() {
        let (mut client, frames) = futures::channel::mpsc::channel::<io::Result<Frame<Bytes>>>(0);
        drop(DrainOnDrop(Source::Other(StreamBody::new(frames).boxed_unsync())));

        let mut sent = 0;
        let sending = async {
            while client
                .send(Ok(Frame::data(Bytes::from_static(b"x"))))
                .await
                .is_ok()
            {
                sent += 1;
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(30 * DRAIN_TIMEOUT, sending).await.unwrap();
        assert!(sent > 0);
    }
}
