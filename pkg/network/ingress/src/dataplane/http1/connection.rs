//! A connection, with its unprocessed input.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;

use super::decoder::{BodyFrame, Decoder};
use super::{Framing, Pipe, Splice, cannot_splice};
use crate::dataplane::HEAD_TIMEOUT;
use crate::dataplane::pool::LivenessCheck;

/// Initial read size, sufficient for most heads.
const HEAD_READ_SIZE: usize = 4 << 10;
const BODY_READ_SIZE: usize = 64 << 10;
/// The first bytes of HTTP/2 (RFC 9113, section 3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

pub(in crate::dataplane) enum Stream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

pub(in crate::dataplane) struct Connection {
    stream: Stream,
    pub(super) received: BytesMut,
    /// The number of bytes in `received` that were already searched for the end of a head.
    pub(super) searched: usize,
    /// The state of the body that is being read.
    pub(super) decoder: Decoder,
    /// An interim response (`100 Continue`) to send before the body is read.
    pub(super) interim: &'static [u8],
    /// The timeout for receiving the rest of a head after its first bytes.
    pub(in crate::dataplane) head_timeout: Duration,
}

impl Connection {
    pub(in crate::dataplane) fn new(stream: Stream) -> Self {
        Self {
            stream,
            received: BytesMut::new(),
            searched: 0,
            decoder: Decoder::Done,
            interim: b"",
            head_timeout: HEAD_TIMEOUT,
        }
    }

    /// Whether the client starts with HTTP/2. Reads only as many bytes as necessary.
    pub(in crate::dataplane) async fn is_http2(&mut self) -> io::Result<bool> {
        loop {
            let length = self.received.len().min(PREFACE.len());
            if self.received[..length] != PREFACE[..length] {
                return Ok(false);
            }
            if length == PREFACE.len() {
                return Ok(true);
            }
            if poll_fn(|context| self.poll_receive(context)).await? == 0 {
                return Ok(false);
            }
        }
    }

    /// Reads more input. Zero bytes mean that the peer has closed the connection.
    pub(super) fn poll_receive(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if let Stream::Plain(stream) = &self.stream {
            // Allocates no buffer while there is nothing to read.
            ready!(stream.poll_read_ready(context))?;
        }

        let read_size = if self.decoder.is_done() {
            HEAD_READ_SIZE
        } else {
            BODY_READ_SIZE
        };
        if self.received.capacity() - self.received.len() < read_size / 4 {
            self.received.reserve(read_size);
        }

        pin!(self.stream.read_buf(&mut self.received)).poll(context)
    }

    /// Polls for the next chunk of the body.
    pub(super) fn poll_body(&mut self, context: &mut Context<'_>) -> Poll<Option<io::Result<Bytes>>> {
        loop {
            match self.decoder.decode(&mut self.received) {
                Ok(BodyFrame::Data(data)) => return Poll::Ready(Some(Ok(data))),
                Ok(BodyFrame::End) => return Poll::Ready(None),
                Ok(BodyFrame::Incomplete) => {}
                Err(invalid) => {
                    return Poll::Ready(Some(Err(io::Error::new(io::ErrorKind::InvalidData, invalid))));
                }
            }

            while !self.interim.is_empty() {
                let slices = [IoSlice::new(self.interim)];
                let written = ready!(self.poll_write(context, &slices))?;
                self.interim = &self.interim[written..];
            }

            if ready!(self.poll_receive(context))? == 0 && !self.decoder.close() {
                return Poll::Ready(Some(Err(io::ErrorKind::UnexpectedEof.into())));
            }
        }
    }

    /// Writes at least one byte of the slices.
    pub(super) fn poll_write(
        &mut self,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let stream = Pin::new(&mut self.stream);
        let written = match slices {
            // A plain write is faster for one slice.
            [slice] => stream.poll_write(context, slice),
            _ => stream.poll_write_vectored(context, slices),
        };

        match ready!(written)? {
            0 => Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            written => Poll::Ready(Ok(written)),
        }
    }

    pub(super) fn is_plain(&self) -> bool {
        matches!(self.stream, Stream::Plain(_))
    }

    /// Writes at least one byte of a pipe to a plain connection.
    pub(super) fn poll_write_pipe(
        &mut self,
        context: &mut Context<'_>,
        pipe: &mut Pipe,
    ) -> Poll<io::Result<u64>> {
        match &self.stream {
            Stream::Plain(socket) => pipe.poll_drain(context, socket),
            Stream::Tls(_) => cannot_splice(),
        }
    }

    /// Flushes the data that TLS has buffered.
    pub(super) fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    /// Whether the peer has neither closed the connection nor sent anything.
    pub(super) fn is_idle(&mut self, check: LivenessCheck) -> bool {
        let mut context = Context::from_waker(Waker::noop());
        if !self.received.is_empty() || self.poll_receive(&mut context).is_ready() {
            return false;
        }

        let socket = match &self.stream {
            Stream::Plain(stream) => stream,
            Stream::Tls(stream) => stream.get_ref().0,
        };
        if check == LivenessCheck::Readiness {
            return true;
        }

        SockRef::from(socket)
            .peek(&mut [MaybeUninit::uninit()])
            .is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }

    /// Frees the buffer if it is empty.
    pub(super) fn release_buffer(&mut self) {
        if self.received.is_empty() {
            self.received = BytesMut::new();
        }
    }
}

impl Splice for Connection {
    fn can_splice(&self) -> bool {
        self.is_plain()
            && matches!(self.decoder, Decoder::Length(_))
            && self.received.is_empty()
            && self.interim.is_empty()
    }

    fn poll_splice(&mut self, context: &mut Context<'_>, pipe: &mut Pipe) -> Poll<io::Result<u64>> {
        let Stream::Plain(socket) = &self.stream else {
            return cannot_splice();
        };
        let Decoder::Length(remaining) = self.decoder else {
            return cannot_splice();
        };

        let read = ready!(pipe.poll_fill(context, socket, remaining))?;
        self.decoder = Decoder::new(Framing::Length(remaining - read));
        Poll::Ready(Ok(read))
    }
}

/// Raw access to the stream, for protocols other than HTTP/1.
impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.received.is_empty() {
            return Pin::new(&mut self.stream).poll_read(context, buffer);
        }

        let length = self.received.len().min(buffer.remaining());
        buffer.put_slice(&self.received[..length]);
        self.received.advance(length);
        self.release_buffer();
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_read(context, buffer),
            Self::Tls(stream) => Pin::new(stream).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write(context, bytes),
            Self::Tls(stream) => Pin::new(stream).poll_write(context, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write_vectored(context, slices),
            Self::Tls(stream) => Pin::new(stream).poll_write_vectored(context, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Plain(stream) => stream.is_write_vectored(),
            Self::Tls(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_flush(context),
            Self::Tls(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_shutdown(context),
            Self::Tls(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }
}
