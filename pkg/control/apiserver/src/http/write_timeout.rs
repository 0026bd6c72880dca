//! Disconnects clients that do not read.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

/// A stream whose writes fail once the client has read nothing for too long. Without this, a client that
/// stops reading could hold its connection forever, because its kernel still sends ACKs.
#[derive(Debug)]
pub(crate) struct WriteTimeout<S> {
    stream: S,
    unread_max: Duration,
    /// Set once the connection is an interactive session, whose user may leave output unread.
    is_tunnel: Arc<AtomicBool>,
    /// Runs while a write is pending.
    timer: Option<Pin<Box<Sleep>>>,
}

impl<S> WriteTimeout<S> {
    pub(crate) fn new(stream: S, unread_max: Duration, is_tunnel: Arc<AtomicBool>) -> Self {
        Self {
            stream,
            unread_max,
            is_tunnel,
            timer: None,
        }
    }

    fn check<T>(&mut self, context: &mut Context<'_>, result: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if result.is_ready() || self.is_tunnel.load(Ordering::Relaxed) {
            self.timer = None;
            return result;
        }

        let unread_max = self.unread_max;
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(unread_max)));
        timer.as_mut().poll(context).map(|()| {
            metrics::counter!("svcnet_apiserver_slow_readers_total").increment(1);
            Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "the client is not reading the response",
            ))
        })
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WriteTimeout<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WriteTimeout<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.check(context, result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.check(context, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_flush(context);
        self.check(context, result)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_shutdown(context);
        self.check(context, result)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn a_client_that_stops_reading_is_disconnected_and_a_slow_one_is_not() {
        let (server, client) = tokio::io::duplex(16);
        let mut stream = WriteTimeout::new(server, Duration::from_millis(100), Arc::default());
        let error = stream.write_all(&[0; 64]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        drop(client);

        let (server, mut client) = tokio::io::duplex(16);
        let mut stream = WriteTimeout::new(server, Duration::from_secs(60), Arc::default());
        let reader = tokio::spawn(async move {
            let mut all = Vec::new();
            client.read_to_end(&mut all).await.unwrap();
            all.len()
        });

        stream.write_all(&[0; 64]).await.unwrap();
        drop(stream);
        assert_eq!(reader.await.unwrap(), 64);
    }
}
