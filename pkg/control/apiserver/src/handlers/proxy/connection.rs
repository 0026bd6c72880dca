//! An HTTP/1 connection that carries one request, and joins the small chunks of its response.
//!
//! A kubelet sends each line of a log as a chunk, and hyper passes one chunk at a time from a connection to
//! its body. If those are separate tasks, each line waits to be scheduled on a busy server. The body
//! therefore drives the connection itself, and returns all chunks that have arrived as one frame.

use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use futures::FutureExt;
use http::{Request, Response};
use hyper::body::{Body as _, Frame, Incoming};
use svcnet_http_client::Stream;
use svcnet_http_client::http1::{self, Driver};

/// No further chunk is added to a frame of this many bytes. It is the default frame size of HTTP/2.
const BATCH_SIZE: usize = 16 * 1024;

/// A connection whose response has begun. It makes progress only through one of its methods.
pub(super) struct Connection {
    /// `None` if the connection has ended.
    driver: Option<Driver>,
}

/// Sends a request, and returns when the head of its response has arrived.
pub(super) async fn send(
    stream: Box<dyn Stream>,
    request: Request<Body>,
) -> hyper::Result<(Response<Incoming>, Connection)> {
    let (response, driver) = http1::start(stream, request).await?;
    Ok((response, Connection { driver }))
}

impl Connection {
    /// Continues in a task, which exits when the response body is complete or dropped.
    pub(super) fn detach(&mut self) {
        if let Some(driver) = self.driver.take() {
            svcnet_runtime::task::spawn(driver);
        }
    }

    /// Returns the body to forward to the client.
    pub(super) fn forward(mut self, body: Incoming) -> Body {
        // A body of known length has no chunks, and an empty one is never polled.
        if body.size_hint().exact().is_some() {
            self.detach();
            return Body::new(body);
        }

        Body::new(Batched {
            connection: self,
            body,
            after_batch: None,
            must_flush: false,
        })
    }

    fn drive(&mut self, context: &mut Context<'_>) {
        if let Some(driver) = &mut self.driver
            && driver.poll_unpin(context).is_ready()
        {
            self.driver = None;
        }
    }
}

/// A frame, an error, or the end of the body.
type Next = Option<hyper::Result<Frame<Bytes>>>;

struct Batched {
    connection: Connection,
    body: Incoming,
    /// The item that terminated the last batch, to be returned next.
    after_batch: Option<Next>,
    /// Whether an error follows the last batch. On an error, hyper discards the data that it has not sent
    /// yet.
    must_flush: bool,
}

impl Batched {
    fn poll_chunk(&mut self, context: &mut Context<'_>) -> Poll<Next> {
        let mut next = Pin::new(&mut self.body).poll_frame(context);
        if next.is_pending() {
            self.connection.drive(context);
            next = Pin::new(&mut self.body).poll_frame(context);
        }

        // The request's body may still be in transit.
        if matches!(next, Poll::Ready(None)) {
            self.connection.detach();
        }
        next
    }
}

impl hyper::body::Body for Batched {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Next> {
        if self.must_flush {
            self.must_flush = false;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        if let Some(next) = self.after_batch.take() {
            return Poll::Ready(next);
        }

        let mut batch = BytesMut::new();
        while batch.len() < BATCH_SIZE {
            let Poll::Ready(next) = self.poll_chunk(context) else {
                break;
            };
            if let Some(Ok(frame)) = &next
                && let Some(data) = frame.data_ref()
            {
                batch.extend_from_slice(data);
                continue;
            }

            if batch.is_empty() {
                return Poll::Ready(next);
            }
            self.must_flush = matches!(next, Some(Err(_)));
            self.after_batch = Some(next);
            break;
        }

        if batch.is_empty() {
            return Poll::Pending;
        }
        Poll::Ready(Some(Ok(Frame::data(batch.freeze()))))
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

    use super::*;

    const LINE: &str = "5\r\nline\n\r\n";
    const END: &str = "0\r\n\r\n";

    /// Returns the body of a chunked response that begins with `chunks`, and the upstream's side.
    async fn response(chunks: String) -> (Body, DuplexStream) {
        let (client, mut server) = tokio::io::duplex(1 << 20);
        let upstream = tokio::spawn(async move {
            assert!(server.read(&mut [0; 1024]).await.unwrap() > 0);
            let text = format!("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n{chunks}");
            server.write_all(text.as_bytes()).await.unwrap();
            server
        });

        let (response, connection) = send(Box::new(client), Request::new(Body::empty())).await.unwrap();
        (connection.forward(response.into_body()), upstream.await.unwrap())
    }

    async fn data(body: &mut Body) -> Bytes {
        body.frame().await.unwrap().unwrap().into_data().unwrap()
    }

    #[tokio::test]
    async fn joins_the_lines_of_a_log_into_bounded_frames() {
        let (mut body, _upstream) = response(LINE.repeat(10_000) + END).await;

        let mut frames = Vec::new();
        while let Some(frame) = body.frame().await {
            frames.push(frame.unwrap().into_data().unwrap());
        }

        assert_eq!(frames.concat(), "line\n".repeat(10_000).as_bytes());
        assert!(frames.len() <= 10, "{} frames", frames.len());
        assert!(frames.iter().all(|frame| frame.len() < BATCH_SIZE + 5));
    }

    #[tokio::test]
    async fn does_not_wait_for_further_lines() {
        let (mut body, mut upstream) = response(LINE.to_string()).await;
        assert_eq!(data(&mut body).await, "line\n");

        upstream.write_all(LINE.as_bytes()).await.unwrap();
        assert_eq!(data(&mut body).await, "line\n");

        drop(body);
        assert_eq!(upstream.read(&mut [0; 1]).await.unwrap(), 0);
    }

    #[tokio::test]
    async fn a_truncated_response_fails_after_its_data() {
        let (mut body, upstream) = response(LINE.repeat(2)).await;
        drop(upstream);

        assert_eq!(data(&mut body).await, "line\nline\n");
        assert!(body.frame().now_or_never().is_none(), "no time to send the data");
        assert!(body.frame().await.unwrap().is_err());
    }
}
