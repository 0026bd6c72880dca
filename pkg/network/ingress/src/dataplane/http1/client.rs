//! The HTTP/1 client, which sends requests to backends.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, Method, Response, StatusCode, header};
use hyper::body::{Body as HttpBody, Frame, SizeHint};

use super::batching::yield_before_write;
use super::deadline::Deadline;
use super::decoder::Decoder;
use super::head::{self, ResponseHead};
use super::outgoing::{BlockedOn, Outgoing, SendFailure, write_field, write_fields};
use super::{Connection, Framing, HEAD_CAPACITY, HeaderCase, Pipe, Splice, cannot_splice};
use crate::dataplane::body::{Source, Upload};
use crate::dataplane::forward::{Head, SendError, Timeouts};
use crate::dataplane::pool::{LivenessCheck, PoolReturn};

/// A connection to a backend. It is always boxed, because each request moves it several times.
pub(in crate::dataplane) struct Backend {
    connection: Connection,
    deadline: Deadline,
}

/// A response body. The connection returns to its pool once the body is complete.
pub(in crate::dataplane) struct Download {
    backend: Option<Box<Backend>>,
    /// The rest of the request, if the backend responded before reading all of it.
    request: Option<Outgoing<Upload>>,
    persistent: bool,
    pool_return: PoolReturn,
}

impl Backend {
    pub(in crate::dataplane) fn new(connection: Connection, timeouts: &Timeouts) -> Box<Self> {
        Box::new(Self {
            connection,
            deadline: Deadline::after(timeouts.send),
        })
    }

    /// Whether the connection can accept a request.
    pub(in crate::dataplane) fn is_open(&mut self, check: LivenessCheck) -> bool {
        self.connection.is_idle(check)
    }

    /// Sends a request and reads the head of the response.
    pub(in crate::dataplane) async fn send(
        mut self: Box<Self>,
        head: &Head,
        upload: Upload,
        timeouts: &Timeouts,
        pool_return: PoolReturn,
    ) -> Result<(Response<Source>, HeaderCase), SendError> {
        let can_resend = head.method.is_safe() && upload.is_end_stream();
        let mut request = {
            let mut request = outgoing(head, upload)?;
            request.enable_splicing(&self.connection);
            Some(request)
        };

        // Any other request must follow the check of its pooled connection at once.
        if can_resend {
            yield_before_write().await;
        }

        let mut write_error = None;
        self.deadline.set(timeouts.send);

        let received = poll_fn(|context| {
            self.poll_response(context, &head.method, &mut request, &mut write_error, timeouts)
        });
        let ResponseHead {
            response,
            case,
            framing,
            persistent,
        } = received.await?;

        let (parts, ()) = response.into_parts();
        let body = self.body(
            &parts.status,
            framing,
            request,
            persistent && write_error.is_none(),
            pool_return,
        );
        Ok((Response::from_parts(parts, body), case))
    }

    fn poll_response(
        &mut self,
        context: &mut Context<'_>,
        method: &Method,
        request: &mut Option<Outgoing<Upload>>,
        write_error: &mut Option<io::Error>,
        timeouts: &Timeouts,
    ) -> Poll<Result<ResponseHead, SendError>> {
        let Self { connection, deadline } = self;
        let mut waits_for_client = false;
        if let Some(outgoing) = request {
            let written = outgoing.written();
            match outgoing.poll(context, |context, output| output.poll_write(context, connection)) {
                Ok(None) => {
                    *request = None;
                    deadline.set(timeouts.read);
                }
                Ok(Some(blocked_on)) => {
                    waits_for_client = blocked_on == BlockedOn::Body;
                    if outgoing.written() > written || waits_for_client {
                        deadline.set(timeouts.send);
                    }
                }
                Err(SendFailure::Body(error)) => return Poll::Ready(Err(SendError::Body(error))),
                // The backend may have responded before it closed the connection.
                Err(SendFailure::Connection(error)) => {
                    *request = None;
                    *write_error = Some(error);
                }
            }
        }

        loop {
            let parsed = if connection.received.len() > connection.searched {
                head::response(&mut connection.received, &mut connection.searched, method)
            } else {
                Ok(None)
            };
            match parsed {
                Ok(Some(head)) if is_interim(head.response.status()) => {}
                Ok(Some(head)) => return Poll::Ready(Ok(head)),
                Ok(None) => match connection.poll_receive(context) {
                    Poll::Ready(Ok(1..)) => {}
                    Poll::Ready(closed) => {
                        let error = closed
                            .err()
                            .or(write_error.take())
                            .unwrap_or_else(|| io::ErrorKind::UnexpectedEof.into());
                        return Poll::Ready(Err(SendError::Connection(error)));
                    }
                    Poll::Pending => break,
                },
                Err(invalid) => return Poll::Ready(Err(SendError::Response(io::Error::other(invalid)))),
            }
        }

        if !waits_for_client && deadline.poll(context).is_ready() {
            return Poll::Ready(Err(SendError::TimedOut));
        }

        Poll::Pending
    }

    fn body(
        mut self: Box<Self>,
        status: &StatusCode,
        framing: Framing,
        request: Option<Outgoing<Upload>>,
        persistent: bool,
        pool_return: PoolReturn,
    ) -> Source {
        if *status == StatusCode::SWITCHING_PROTOCOLS {
            return Source::Upgraded(Box::new(self.connection));
        }

        let persistent = persistent && framing != Framing::UntilClose;
        // Most responses have already arrived completely.
        if request.is_none() && framing == Framing::Length(self.connection.received.len() as u64) {
            let body = self.connection.received.split().freeze();
            if persistent {
                pool_return.put(self);
            }
            return Source::Full(body);
        }

        self.connection.decoder = Decoder::new(framing);
        Source::Backend(Box::new(Download {
            backend: Some(self),
            request,
            persistent,
            pool_return,
        }))
    }

    /// Frees the buffers of a connection that has been idle for a while.
    pub(in crate::dataplane) fn release_buffers(&mut self) {
        self.connection.release_buffer();
    }
}

/// Whether a final response follows this one, as after 100 and 103.
fn is_interim(status: StatusCode) -> bool {
    status.is_informational() && status != StatusCode::SWITCHING_PROTOCOLS
}

/// Serializes the request head and selects the framing of the body.
pub(super) fn outgoing(head: &Head, upload: Upload) -> Result<Outgoing<Upload>, SendError> {
    let Head {
        method,
        uri,
        headers,
        case,
    } = head;
    if uri.bytes().any(|byte| byte <= b' ' || byte == 0x7f) {
        let invalid = io::Error::new(io::ErrorKind::InvalidInput, format!("{uri:?} is not a URI"));
        return Err(SendError::Request(invalid));
    }

    let mut buffer = BytesMut::with_capacity(HEAD_CAPACITY);
    for part in [method.as_str(), " ", uri, " HTTP/1.1\r\n"] {
        buffer.extend_from_slice(part.as_bytes());
    }
    if headers.get_all(header::COOKIE).iter().nth(1).is_some() {
        write_joining_cookies(&mut buffer, headers, case);
    } else {
        write_fields(&mut buffer, headers, case);
    }

    let framing = upload
        .size_hint()
        .exact()
        .map_or(Framing::Chunked, Framing::Length);
    let needs_length = headers.contains_key(header::CONTENT_LENGTH)
        || [Method::POST, Method::PUT, Method::PATCH].contains(method);
    if framing == Framing::Length(0) && !needs_length {
        buffer.extend_from_slice(b"\r\n");
        return Ok(Outgoing::complete(buffer, framing, upload));
    }

    Ok(Outgoing::new(buffer, framing, upload))
}

/// HTTP/2 may split cookies over several fields, HTTP/1 may not (RFC 9113, section 8.2.3).
fn write_joining_cookies(buffer: &mut BytesMut, headers: &HeaderMap, case: &HeaderCase) {
    let mut others = headers.clone();
    others.remove(header::COOKIE);
    write_fields(buffer, &others, case);

    let cookies: Vec<&[u8]> = headers
        .get_all(header::COOKIE)
        .iter()
        .map(|cookie| cookie.as_bytes())
        .collect();
    write_field(buffer, b"Cookie", &cookies.join(&b"; "[..]));
}

impl Download {
    /// Continues sending the request. A failure does not affect the response, but the connection cannot be
    /// reused.
    fn send(&mut self, context: &mut Context<'_>) {
        let Some(request) = &mut self.request else {
            return;
        };
        let Some(backend) = &mut self.backend else {
            return;
        };

        let connection = &mut backend.connection;
        match request.poll(context, |context, output| output.poll_write(context, connection)) {
            Ok(Some(_)) => {}
            Ok(None) => self.request = None,
            Err(_) => {
                self.request = None;
                self.persistent = false;
            }
        }
    }
}

impl Splice for Download {
    fn can_splice(&self) -> bool {
        self.request.is_none()
            && self
                .backend
                .as_ref()
                .is_some_and(|backend| backend.connection.can_splice())
    }

    fn poll_splice(&mut self, context: &mut Context<'_>, pipe: &mut Pipe) -> Poll<io::Result<u64>> {
        match &mut self.backend {
            Some(backend) => backend.connection.poll_splice(context, pipe),
            None => cannot_splice(),
        }
    }
}

impl HttpBody for Download {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        self.send(context);
        let Some(backend) = &mut self.backend else {
            return Poll::Ready(None);
        };

        let chunk = ready!(backend.connection.poll_body(context));
        let is_done = backend.connection.decoder.is_done();
        if is_done || !matches!(chunk, Some(Ok(_))) {
            let backend = self.backend.take();
            let is_reusable = is_done && self.persistent && self.request.is_none();
            if is_reusable && let Some(backend) = backend {
                self.pool_return.put(backend);
            }
        }

        Poll::Ready(chunk.map(|chunk| chunk.map(Frame::data)))
    }

    fn is_end_stream(&self) -> bool {
        self.backend.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        let decoder = self.backend.as_ref().map(|backend| backend.connection.decoder);
        match decoder.unwrap_or(Decoder::Done).known_length() {
            Some(length) => SizeHint::with_exact(length),
            None => SizeHint::default(),
        }
    }
}
