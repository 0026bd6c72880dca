//! Combines the writes that a future makes in one poll.
//!
//! h2 writes and flushes after every DATA frame of 256 bytes or more. Each frame would cost a system call, a
//! TLS record and a TCP segment, even if the frames of other streams are ready.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use svcnet_sync::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The limit on unsent bytes, beyond which writes block. rustls accepts as much at once.
const UNSENT_MAX: usize = 64 << 10;

/// Sends what was written to its [`BatchedStream`].
pub(super) struct WriteBatch<S>(Arc<Mutex<Buffered<S>>>);

/// A stream that leaves flushing to [`WriteBatch::drive`].
pub(super) struct BatchedStream<S>(Arc<Mutex<Buffered<S>>>);

struct Buffered<S> {
    stream: S,
    unsent: BytesMut,
}

impl<S: AsyncWrite + Unpin> WriteBatch<S> {
    pub(super) fn new(stream: S) -> (Self, BatchedStream<S>) {
        let unsent = BytesMut::new();
        let shared = Arc::new(Mutex::new(Buffered { stream, unsent }));
        (Self(shared.clone()), BatchedStream(shared))
    }

    /// Runs the future that uses the stream, and flushes after each poll. To be sure that its last bytes are
    /// sent, the future must shut the stream down, as h2 does.
    pub(super) async fn drive<F: Future>(&self, mut future: Pin<&mut F>) -> io::Result<F::Output> {
        poll_fn(|context| {
            let polled = future.as_mut().poll(context);
            match self.0.lock().poll_flush(context) {
                Poll::Ready(Err(error)) if polled.is_pending() => Poll::Ready(Err(error)),
                _ => polled.map(Ok),
            }
        })
        .await
    }
}

impl<S: AsyncWrite + Unpin> Buffered<S> {
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, &self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.unsent.advance(written),
            }
        }
        Poll::Ready(Ok(()))
    }

    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(context))?;
        // An idle connection holds no buffer.
        self.unsent = BytesMut::new();
        Pin::new(&mut self.stream).poll_flush(context)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for BatchedStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for BatchedStream<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut buffered = self.0.lock();
        if buffered.unsent.len() == UNSENT_MAX {
            ready!(buffered.poll_send(context))?;
        }

        let unsent = &mut buffered.unsent;
        let before = unsent.len();
        for slice in slices {
            unsent.extend_from_slice(&slice[..slice.len().min(UNSENT_MAX - unsent.len())]);
        }
        Poll::Ready(Ok(unsent.len() - before))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut buffered = self.0.lock();
        ready!(buffered.poll_flush(context))?;
        Pin::new(&mut buffered.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::pin::pin;

    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn writes_are_sent_together_when_the_future_waits() {
        let (batch, mut stream) = WriteBatch::new(Vec::new());
        let writing = pin!(async {
            for part in [b"a", b"b"] {
                stream.write_all(part).await.unwrap();
                stream.flush().await.unwrap();
            }
            assert_eq!(batch.0.lock().stream, b"");
            pending::<()>().await;
        });

        assert!(batch.drive(writing).now_or_never().is_none());
        assert_eq!(batch.0.lock().stream, b"ab");
    }

    #[tokio::test]
    async fn a_slow_reader_blocks_the_writer_and_receives_everything() {
        let sent: Vec<u8> = (0..=250).cycle().take(3 * UNSENT_MAX + 1).collect();
        let (near, mut far) = duplex(1000);
        let (batch, mut stream) = WriteBatch::new(near);
        let mut writing = pin!(async {
            stream.write_all(&sent).await.unwrap();
            stream.shutdown().await.unwrap();
        });

        assert!(batch.drive(writing.as_mut()).now_or_never().is_none());
        assert!(batch.0.lock().unsent.len() <= UNSENT_MAX);

        let mut received = Vec::new();
        tokio::try_join!(batch.drive(writing), far.read_to_end(&mut received)).unwrap();
        assert!(received == sent);
    }

    #[tokio::test]
    async fn a_failed_write_stops_the_future() {
        let (near, _) = duplex(1000);
        let (batch, mut stream) = WriteBatch::new(near);
        stream.write_all(b"a").await.unwrap();

        let error = batch.drive(pin!(pending::<()>())).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);
    }
}
