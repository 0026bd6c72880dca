//! Pipes and terminals of containers as asynchronous streams.

use std::io;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::task::{Context, Poll};

use nix::errno::Errno;
use svcnet_netlink::process::resize_terminal;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::unix::pipe;
use tokio::sync::mpsc;

use super::output::set_nonblocking;
use crate::container::{Input, Output, TerminalSize};

/// Wraps a program's stdin. Like the other functions here, it must be called within the tokio runtime.
pub(super) fn input(to: OwnedFd) -> io::Result<Input> {
    set_nonblocking(&to)?;
    // A terminal takes the same calls as a pipe.
    Ok(Box::pin(Writer(Some(pipe::Sender::from_owned_fd_unchecked(to)?))))
}

pub(super) fn output(from: OwnedFd) -> io::Result<Output> {
    set_nonblocking(&from)?;
    Ok(Box::pin(Reader(pipe::Receiver::from_owned_fd_unchecked(from)?)))
}

/// Resizes a terminal until the sender is dropped.
pub(super) fn resizes(terminal: OwnedFd) -> mpsc::Sender<TerminalSize> {
    let (sender, mut sizes) = mpsc::channel::<TerminalSize>(1);
    svcnet_runtime::task::spawn(async move {
        while let Some(size) = sizes.recv().await {
            if let Err(error) = resize_terminal(&terminal, size.width, size.height) {
                tracing::debug!(%error, "cannot resize a terminal");
            }
        }
    });
    sender
}

/// Closes the pipe at shutdown, so that the program reads EOF.
struct Writer(Option<pipe::Sender>);

impl AsyncWrite for Writer {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match &mut self.0 {
            Some(to) => Pin::new(to).poll_write(context, bytes),
            None => Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0 = None;
        Poll::Ready(Ok(()))
    }
}

struct Reader(pipe::Receiver);

impl AsyncRead for Reader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.0).poll_read(context, buffer) {
            // This is how a terminal reports that no program has it open.
            Poll::Ready(Err(error)) if error.raw_os_error() == Some(Errno::EIO as i32) => Poll::Ready(Ok(())),
            other => other,
        }
    }
}
