//! The HTTP/1 server, which handles client connections.

use std::cell::RefCell;
use std::fmt::Write as _;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::{Bytes, BytesMut};
use http::{Extensions, HeaderMap, Method, Request, Response, StatusCode, Version, header};
use hyper::body::Body as _;
use hyper::ext::ReasonPhrase;
use jiff::Timestamp;
use svcnet_sync::Mutex;
use tokio::io::AsyncWrite as _;
use tokio::time::timeout;
use tokio_util::sync::WaitForCancellationFuture;

use super::batching::yield_before_write;
use super::deadline::Deadline;
use super::decoder::{BodyFrame, Decoder};
use super::head::{self, RequestHead, has_option};
use super::outgoing::{BlockedOn, Outgoing, SendFailure, write_field, write_fields};
use super::{Connection, Framing, HEAD_CAPACITY, HEAD_MAX, HeaderCase, Pipe, Splice};
use crate::dataplane::body::{Body, Source};
use crate::dataplane::exchange::{Http1Details, invalid_request_response};
use crate::dataplane::head::Connection as Origin;
use crate::dataplane::incidents::{Subject, Symptom};
use crate::dataplane::upgrade::{RelayEnd, Upgrade, UpgradedBackend, relay};
use crate::dataplane::{HEAD_TIMEOUT, Worker};

/// The timeout between two writes, like nginx's `send_timeout`.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time and size limits for draining the rest of a request body after the response.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
const DRAIN_BYTES_MAX: usize = 256 << 10;
/// After an idle period of this length, a connection frees its buffers.
const BUFFER_RELEASE_DELAY: Duration = Duration::from_secs(1);

/// A client's connection. The body of a request reads from it while the response is written to it.
#[derive(Clone)]
struct Client {
    connection: Arc<Mutex<Connection>>,
}

/// The body of a request.
pub(in crate::dataplane) struct Incoming {
    client: Client,
}

/// Properties of the request that determine the form of the response.
struct ResponseContext {
    is_head: bool,
    version: Version,
    persistent: bool,
}

/// How a connection continues after a response.
enum AfterResponse {
    KeepAlive,
    Close,
    /// The connection was upgraded.
    Relay(UpgradedBackend),
}

/// What a connection does with its buffers while it waits for a request.
#[derive(Clone, Copy)]
enum IdleBuffers {
    Keep,
    Release,
}

/// The input from a client.
enum ClientInput {
    Request(Box<RequestHead>),
    Invalid(StatusCode),
    /// The client has disconnected, or the server is shutting down.
    Closed,
    /// The client sent nothing within the timeout.
    TimedOut,
}

impl Worker {
    pub(in crate::dataplane) async fn http1(
        self: &Arc<Self>,
        connection: Connection,
        origin: Origin,
    ) -> io::Result<()> {
        let mut deadline = Deadline::after(connection.head_timeout);
        let client = Client {
            connection: Arc::new(Mutex::new(connection)),
        };
        // Changed options apply only to new connections.
        let idle_timeout = self.shared.table.load().defaults.client_timeouts.idle;
        let mut shutdown = pin!(self.shared.close_idle.cancelled());
        let mut is_first = true;

        loop {
            let received = poll_fn(|context| {
                client.poll_head(context, &mut deadline, shutdown.as_mut(), IdleBuffers::Release)
            })
            .await?;
            // The futures are boxed, so that an idle connection does not hold their memory. Most clients
            // pause after the first request.
            let next = if is_first {
                is_first = false;
                Box::pin(self.serve_one(&client, &mut deadline, received, &origin)).await?
            } else {
                let shutdown = shutdown.as_mut();
                Box::pin(self.serve_until_idle(&client, &mut deadline, shutdown, received, &origin)).await?
            };

            match next {
                AfterResponse::KeepAlive => deadline.set(idle_timeout),
                AfterResponse::Close => return Ok(()),
                AfterResponse::Relay(upgraded) => {
                    // This is the only reference, because an upgrade request has no body.
                    let connection = Arc::into_inner(client.connection).map(Mutex::into_inner);
                    let Some(connection) = connection else {
                        return Ok(());
                    };

                    let UpgradedBackend {
                        backend,
                        endpoint,
                        idle_timeout,
                    } = upgraded;
                    let denied = self.shared.denied(endpoint);
                    if Box::pin(relay(connection, *backend, idle_timeout, denied)).await? == RelayEnd::Idle {
                        self.incidents
                            .record(Subject::Endpoint(endpoint), Symptom::idle_upgrade(idle_timeout));
                    }
                    return Ok(());
                }
            }
        }
    }

    /// Serves requests until the client becomes idle, reusing the same memory.
    async fn serve_until_idle(
        self: &Arc<Self>,
        client: &Client,
        deadline: &mut Deadline,
        mut shutdown: Pin<&mut WaitForCancellationFuture<'_>>,
        mut received: ClientInput,
        origin: &Origin,
    ) -> io::Result<AfterResponse> {
        loop {
            match self.serve_one(client, deadline, received, origin).await? {
                AfterResponse::KeepAlive if client.connection.lock().received.is_empty() => {
                    deadline.set(BUFFER_RELEASE_DELAY)
                }
                // Part of the next head has already arrived.
                AfterResponse::KeepAlive => deadline.set(HEAD_TIMEOUT),
                next => return Ok(next),
            }

            received =
                poll_fn(|context| client.poll_head(context, deadline, shutdown.as_mut(), IdleBuffers::Keep))
                    .await?;
            if matches!(received, ClientInput::TimedOut) && client.connection.lock().received.is_empty() {
                return Ok(AfterResponse::KeepAlive);
            }
        }
    }

    async fn serve_one(
        self: &Arc<Self>,
        client: &Client,
        deadline: &mut Deadline,
        received: ClientInput,
        origin: &Origin,
    ) -> io::Result<AfterResponse> {
        match received {
            ClientInput::Request(head) => {
                return self.exchange(client, deadline, head, origin).await;
            }

            ClientInput::Invalid(status) => {
                let symptom =
                    Symptom::of_invalid_head(origin.client, status, &client.connection.lock().received);
                if let Some(symptom) = symptom {
                    self.incidents.record(Subject::Client(origin.client), symptom);
                }

                let response_context = ResponseContext {
                    is_head: false,
                    version: Version::HTTP_11,
                    persistent: false,
                };
                client
                    .respond(invalid_request_response(status), &response_context, deadline)
                    .await?;
            }
            ClientInput::Closed | ClientInput::TimedOut => {}
        }

        client.close().await;
        Ok(AfterResponse::Close)
    }

    async fn exchange(
        self: &Arc<Self>,
        client: &Client,
        deadline: &mut Deadline,
        head: Box<RequestHead>,
        origin: &Origin,
    ) -> io::Result<AfterResponse> {
        let RequestHead {
            parts, framing, case, ..
        } = *head;
        let upgrade = Upgrade::requested(&parts, framing != Framing::Length(0));
        let mut response_context = ResponseContext {
            is_head: parts.method == Method::HEAD,
            version: parts.version,
            persistent: head.persistent,
        };

        let body = client.body(framing, head.expects_continue);
        let request = Request::from_parts(parts, body);
        let mut response = {
            let responding = pin!(self.respond(origin, request, Http1Details { upgrade, case }));
            client.run_until_closed(responding).await?
        };
        response_context.persistent &=
            !self.shared.shutdown.is_cancelled() && !response.body().closes_connection;

        if let Some(upgraded) = response.body_mut().take_upgraded() {
            client.respond(response, &response_context, deadline).await?;
            return Ok(AfterResponse::Relay(upgraded));
        }

        let keep_alive = client.respond(response, &response_context, deadline).await?;
        if keep_alive && client.drain_body().await {
            return Ok(AfterResponse::KeepAlive);
        }

        client.close().await;
        Ok(AfterResponse::Close)
    }
}

impl Client {
    /// Polls for the next request head.
    fn poll_head(
        &self,
        context: &mut Context<'_>,
        deadline: &mut Deadline,
        shutdown: Pin<&mut WaitForCancellationFuture<'_>>,
        buffers: IdleBuffers,
    ) -> Poll<io::Result<ClientInput>> {
        let mut connection = self.connection.lock();
        let mut awaits_first_byte = connection.received.is_empty();

        loop {
            let Connection {
                received, searched, ..
            } = &mut *connection;
            if received.len() > *searched {
                match head::request(received, searched) {
                    Ok(Some(head)) => return Poll::Ready(Ok(ClientInput::Request(Box::new(head)))),
                    Ok(None) => {}
                    Err(status) => return Poll::Ready(Ok(ClientInput::Invalid(status))),
                }
            }

            match connection.poll_receive(context)? {
                Poll::Ready(0) => return Poll::Ready(Ok(ClientInput::Closed)),
                Poll::Ready(_) if awaits_first_byte => {
                    awaits_first_byte = false;
                    deadline.set(connection.head_timeout);
                }
                Poll::Ready(_) => {}
                Poll::Pending => break,
            }
        }

        if connection.received.is_empty() {
            if matches!(buffers, IdleBuffers::Release) {
                connection.release_buffer();
            }
            if shutdown.poll(context).is_ready() {
                return Poll::Ready(Ok(ClientInput::Closed));
            }
        }

        deadline.poll(context).map(|()| Ok(ClientInput::TimedOut))
    }

    fn body(&self, framing: Framing, expects_continue: bool) -> Source {
        let decoder = Decoder::new(framing);
        let mut connection = self.connection.lock();
        connection.decoder = decoder;
        if decoder.is_done() {
            return Source::default();
        }

        if expects_continue && connection.received.is_empty() {
            connection.interim = b"HTTP/1.1 100 Continue\r\n\r\n";
        }
        Source::Client(Incoming { client: self.clone() })
    }

    /// Runs `work` until it completes or the client closes the connection.
    async fn run_until_closed<F: Future>(&self, mut work: Pin<&mut F>) -> io::Result<F::Output> {
        poll_fn(|context| match work.as_mut().poll(context) {
            Poll::Ready(done) => Poll::Ready(Ok(done)),
            Poll::Pending => self.poll_closed(context).map(Err),
        })
        .await
    }

    /// Reads what the client sends after its request, to detect a closed connection.
    fn poll_closed(&self, context: &mut Context<'_>) -> Poll<io::Error> {
        let mut connection = self.connection.lock();
        while connection.decoder.is_done() && connection.received.len() < HEAD_MAX {
            match ready!(connection.poll_receive(context)) {
                Ok(1..) => {}
                Ok(0) => return Poll::Ready(io::ErrorKind::ConnectionAborted.into()),
                Err(error) => return Poll::Ready(error),
            }
        }
        Poll::Pending
    }

    /// Writes a response. Returns whether the connection is kept alive.
    async fn respond(
        &self,
        response: Response<Body>,
        request: &ResponseContext,
        deadline: &mut Deadline,
    ) -> io::Result<bool> {
        let (mut parts, mut body) = response.into_parts();
        let status = parts.status;
        let is_bodiless = request.is_head
            || status.is_informational()
            || [StatusCode::NO_CONTENT, StatusCode::NOT_MODIFIED].contains(&status);

        let framing = match body.size_hint().exact() {
            _ if is_bodiless => Framing::Length(0),
            Some(length) => Framing::Length(length),
            None if request.version == Version::HTTP_11 => Framing::Chunked,
            None => Framing::UntilClose,
        };

        let persistent = request.persistent
            && framing != Framing::UntilClose
            && !has_option(&parts.headers, "close")
            && (!body.is_generated() || self.has_read_body());

        if status != StatusCode::SWITCHING_PROTOCOLS {
            parts.headers.remove(header::CONNECTION);
        }

        let mut head = write_head(status, &parts.extensions, &parts.headers, &body.header_case);
        match (persistent, request.version) {
            _ if status == StatusCode::SWITCHING_PROTOCOLS => {}
            (false, _) => write_field(&mut head, b"Connection", b"close"),
            (true, Version::HTTP_10) => write_field(&mut head, b"Connection", b"keep-alive"),
            (true, _) => {}
        }

        let mut outgoing = if is_bodiless {
            write_length(&mut head, status, &parts.headers, &body);
            head.extend_from_slice(b"\r\n");
            body.discard_content();
            Outgoing::complete(head, framing, body)
        } else {
            Outgoing::new(head, framing, body)
        };
        outgoing.enable_splicing(&self.connection.lock());
        yield_before_write().await;

        // The number of bytes written when the connection last blocked. Progress resets the timeout.
        let mut blocked_at = None;
        poll_fn(|context| {
            let polled = outgoing.poll(context, |context, output| {
                output.poll_write(context, &mut self.connection.lock())
            });

            match polled {
                Ok(None) => return Poll::Ready(Ok(())),
                Ok(Some(BlockedOn::Body)) => blocked_at = None,
                Ok(Some(BlockedOn::Connection)) => {
                    let written = outgoing.written();
                    if blocked_at != Some(written) {
                        blocked_at = Some(written);
                        deadline.set(WRITE_TIMEOUT);
                    }
                    if deadline.poll(context).is_ready() {
                        return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
                    }
                }
                Err(SendFailure::Body(error) | SendFailure::Connection(error)) => {
                    return Poll::Ready(Err(error));
                }
            }

            self.poll_closed(context).map(Err)
        })
        .await?;

        Ok(persistent)
    }

    /// Discards the buffered part of the request body, and returns whether the body is complete.
    fn has_read_body(&self) -> bool {
        let mut connection = self.connection.lock();
        let Connection {
            received, decoder, ..
        } = &mut *connection;
        while let Ok(BodyFrame::Data(_)) = decoder.decode(received) {}
        decoder.is_done()
    }

    /// Drains the rest of the request body, if it is short.
    async fn drain_body(&self) -> bool {
        if self.has_read_body() {
            return true;
        }
        if !self.connection.lock().interim.is_empty() {
            return false;
        }

        let mut remaining = DRAIN_BYTES_MAX;
        let draining = poll_fn(|context| {
            let mut connection = self.connection.lock();
            loop {
                match ready!(connection.poll_body(context)) {
                    None => return Poll::Ready(true),
                    Some(Ok(data)) if data.len() <= remaining => remaining -= data.len(),
                    Some(_) => return Poll::Ready(false),
                }
            }
        });

        timeout(DRAIN_TIMEOUT, draining).await.unwrap_or(false)
    }

    /// Closes the connection gracefully: reads until the client has closed it too, because the kernel resets
    /// connections with unread data, and the client could then lose the response.
    async fn close(&self) {
        let is_read = self.has_read_body() && self.connection.lock().received.is_empty();
        let closed = async {
            let shutdown_write =
                poll_fn(|context| Pin::new(&mut *self.connection.lock()).poll_shutdown(context));
            if shutdown_write.await.is_err() || is_read {
                return;
            }

            poll_fn(|context| {
                let mut connection = self.connection.lock();
                connection.decoder = Decoder::UntilClose;
                connection.interim = b"";
                while let Some(Ok(_)) = ready!(connection.poll_body(context)) {}
                Poll::Ready(())
            })
            .await;
        };

        // The client could keep sending indefinitely.
        _ = timeout(DRAIN_TIMEOUT, closed).await;
    }
}

/// Writes the status line and the header fields, except the connection and framing fields.
fn write_head(
    status: StatusCode,
    extensions: &Extensions,
    headers: &HeaderMap,
    case: &HeaderCase,
) -> BytesMut {
    let mut head = BytesMut::with_capacity(HEAD_CAPACITY);
    let canonical = status.canonical_reason().unwrap_or_default().as_bytes();
    let reason = extensions.get().map_or(canonical, ReasonPhrase::as_bytes);
    for part in [b"HTTP/1.1 ", status.as_str().as_bytes(), b" ", reason, b"\r\n"] {
        head.extend_from_slice(part);
    }

    write_fields(&mut head, headers, case);
    if !headers.contains_key(header::DATE) {
        write_date(&mut head);
    }

    head
}

/// Writes the length of the body. The field is optional in responses without a body.
fn write_length(head: &mut BytesMut, status: StatusCode, headers: &HeaderMap, body: &Body) {
    let may_have_length = status != StatusCode::NO_CONTENT && !status.is_informational();
    if may_have_length && let Some(length) = headers.get(header::CONTENT_LENGTH) {
        write_field(head, b"Content-Length", length.as_bytes());
    } else if let Some(length @ 1..) = body.size_hint().exact() {
        // Writing to memory cannot fail.
        _ = write!(head, "Content-Length: {length}\r\n");
    }
}

/// Writes the `Date` field. The formatted date is cached for one second.
fn write_date(head: &mut BytesMut) {
    thread_local! {
        static DATE: RefCell<(u64, String)> = const { RefCell::new((0, String::new())) };
    }

    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs();

    DATE.with_borrow_mut(|(second, date)| {
        if *second != now {
            *date = Timestamp::now().strftime("%a, %d %b %Y %H:%M:%S GMT").to_string();
            *second = now;
        }
        write_field(head, b"Date", date.as_bytes());
    });
}

impl Incoming {
    pub(in crate::dataplane) fn poll_data(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Bytes>>> {
        self.client.connection.lock().poll_body(context)
    }

    pub(in crate::dataplane) fn is_done(&self) -> bool {
        self.client.connection.lock().decoder.is_done()
    }

    /// The content length, unless the body is chunked.
    pub(in crate::dataplane) fn length(&self) -> Option<u64> {
        self.client.connection.lock().decoder.known_length()
    }
}

impl Splice for Incoming {
    fn can_splice(&self) -> bool {
        self.client.connection.lock().can_splice()
    }

    fn poll_splice(&mut self, context: &mut Context<'_>, pipe: &mut Pipe) -> Poll<io::Result<u64>> {
        self.client.connection.lock().poll_splice(context, pipe)
    }
}
