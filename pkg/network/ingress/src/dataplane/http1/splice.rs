//! Moves large bodies between two plain connections through a pipe, without copying them (splice(2)).

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::task::{Context, Poll, ready};

use nix::fcntl::{FcntlArg, OFlag, SpliceFFlags, fcntl, splice};
use nix::unistd::pipe2;
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Smaller bodies are copied, which is cheaper than opening a pipe.
pub(super) const SPLICED_MIN: u64 = 128 << 10;
/// The nominal size of a pipe, which gets one slot for each page of it.
const PIPE_CAPACITY: usize = 256 << 10;
/// The most bytes in a pipe. A slot takes a whole fragment of a packet, which often has several pages.
const FILL_MAX: u64 = 1 << 20;
/// The limit on open pipes bounds their file descriptors and their memory. Further bodies are copied.
static PIPES: Semaphore = Semaphore::const_new(64);

/// A body that may bypass user space.
pub(in crate::dataplane) trait Splice {
    /// Whether the next bytes of the body come unchanged from a plain socket.
    fn can_splice(&self) -> bool;

    /// Moves at least one byte of the body into an empty pipe. Requires [`Self::can_splice`].
    fn poll_splice(&mut self, context: &mut Context<'_>, pipe: &mut Pipe) -> Poll<io::Result<u64>>;
}

/// The pipe of one message. It is never reused, so an aborted message cannot leak into another.
pub(in crate::dataplane) struct Pipe {
    reader: OwnedFd,
    writer: OwnedFd,
    /// The number of bytes in the pipe.
    length: usize,
    _permit: SemaphorePermit<'static>,
}

impl Pipe {
    /// Returns `None` at the limit of pipes or of file descriptors.
    pub(super) fn open() -> Option<Self> {
        let permit = PIPES.try_acquire().ok()?;
        let (reader, writer) = pipe2(OFlag::O_CLOEXEC | OFlag::O_NONBLOCK).ok()?;
        // A smaller pipe only takes more system calls.
        _ = fcntl(&writer, FcntlArg::F_SETPIPE_SZ(PIPE_CAPACITY as i32));

        Some(Self {
            reader,
            writer,
            length: 0,
            _permit: permit,
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Reads between one and `bytes_max` bytes. The pipe must be empty, so that only the socket can block.
    pub(super) fn poll_fill(
        &mut self,
        context: &mut Context<'_>,
        socket: &TcpStream,
        bytes_max: u64,
    ) -> Poll<io::Result<u64>> {
        let length = bytes_max.min(FILL_MAX) as usize;
        loop {
            ready!(socket.poll_read_ready(context))?;
            match socket.try_io(Interest::READABLE, || transfer(socket, &self.writer, length)) {
                Ok(0) => return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
                Ok(read) => {
                    self.length += read;
                    return Poll::Ready(Ok(read as u64));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
    }

    /// Writes at least one byte. The pipe must not be empty.
    pub(super) fn poll_drain(
        &mut self,
        context: &mut Context<'_>,
        socket: &TcpStream,
    ) -> Poll<io::Result<u64>> {
        loop {
            ready!(socket.poll_write_ready(context))?;
            match socket.try_io(Interest::WRITABLE, || transfer(&self.reader, socket, self.length)) {
                Ok(0) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Ok(written) => {
                    self.length -= written;
                    return Poll::Ready(Ok(written as u64));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
    }
}

fn transfer(from: impl AsFd, to: impl AsFd, length: usize) -> io::Result<usize> {
    Ok(splice(
        from,
        None,
        to,
        None,
        length,
        SpliceFFlags::SPLICE_F_NONBLOCK,
    )?)
}

/// The result of splicing a body or a connection that does not support it.
pub(in crate::dataplane) fn cannot_splice() -> Poll<io::Result<u64>> {
    Poll::Ready(Err(io::ErrorKind::Unsupported.into()))
}
