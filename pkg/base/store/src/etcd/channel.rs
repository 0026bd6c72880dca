//! gRPC to one of several endpoints, over one HTTP/2 connection. When it breaks, the next endpoint is used. A message is
//! five bytes (a compression flag and the length) and protocol buffers. Trailers have the status.

use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use http::{HeaderMap, Request};
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame, Incoming};
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use prost::Message;
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::sync::{Mutex, mpsc};
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsConnector;

use super::config::{Endpoint, EtcdConfig, Resolve};
use crate::error::EtcdTlsError;

const CONNECT_MAX: Duration = Duration::from_secs(3);
/// Timeout of a call. etcd itself gives up on a proposal after seven seconds by default.
const CALL_MAX: Duration = Duration::from_secs(8);
/// Pause before asking another member for a leader.
const ELECTION_PAUSE: Duration = Duration::from_millis(50);
/// etcd closes connections with more than one ping in five seconds (`--grpc-keepalive-min-time`).
const PING_EVERY: Duration = Duration::from_secs(6);
const PING_WAIT_MAX: Duration = Duration::from_secs(5);
/// Large, as lists are large and read as they arrive.
const WINDOW: u32 = 4 << 20;

/// Why a call has failed.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum CallError {
    #[error("no etcd endpoint is reachable ({0})")]
    Unreachable(String),
    /// The call was sent but not answered, so its result is unknown.
    #[error("etcd did not respond ({0})")]
    Broken(String),
    /// The member is disconnected from its cluster, and has done nothing.
    #[error("etcd has no leader ({0})")]
    Leaderless(String),
    /// The member refused the call: gRPC's code and message.
    #[error("{message}")]
    Refused { code: u32, message: String },
}

/// etcd's message if a request needs a leader and there is none (`rpctypes.ErrGRPCNoLeader`).
const NO_LEADER: &str = "etcdserver: no leader";

#[derive(Clone)]
struct Connection {
    sender: SendRequest<Messages>,
    endpoint: usize,
    number: usize,
}

/// A client of an etcd.
pub(crate) struct Channel {
    endpoints: Vec<Endpoint>,
    tls: Option<TlsConnector>,
    resolve: Option<Resolve>,
    connection: Mutex<Option<Connection>>,
    /// The endpoint to try first.
    next: AtomicUsize,
    connections: AtomicUsize,
}

impl fmt::Debug for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Channel")
            .field("endpoints", &self.endpoints)
            .finish_non_exhaustive()
    }
}

/// A body of consecutive messages. Ends when its sender is dropped.
pub(crate) struct Messages(mpsc::Receiver<Bytes>);

impl Body for Messages {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        self.0
            .poll_recv(context)
            .map(|bytes| bytes.map(|bytes| Ok(Frame::data(bytes))))
    }
}

pub(crate) struct Stream {
    body: Incoming,
    buffer: BytesMut,
    method: &'static str,
    number: usize,
}

impl Channel {
    pub(crate) fn new(config: &EtcdConfig) -> Result<Self, EtcdTlsError> {
        let tls = config.tls()?.map(|tls| TlsConnector::from(Arc::new(tls)));
        Ok(Self {
            endpoints: config.endpoints.clone(),
            tls,
            resolve: config.resolve.clone(),
            connection: Mutex::new(None),
            next: AtomicUsize::new(0),
            connections: AtomicUsize::new(0),
        })
    }

    /// Whether there is another endpoint.
    pub(crate) fn has_others(&self) -> bool {
        self.endpoints.len() > 1
    }

    /// Makes a unary call, such as `/etcdserverpb.KV/Range`.
    pub(crate) async fn call<A: Message + Default>(
        &self,
        method: &'static str,
        question: &impl Message,
    ) -> Result<A, CallError> {
        let begun = Instant::now();
        loop {
            let connection = self.connection().await?;
            let number = connection.number;
            let exchange = async {
                let (questions, mut answers) = self.open(connection, method, question).await?;
                drop(questions);
                answers.next().await
            };
            let answered = match timeout(CALL_MAX, exchange).await {
                Ok(Ok(Some(answer))) => return Ok(answer),
                Ok(Ok(None)) => CallError::Broken(format!("{method}: empty response")),
                Ok(Err(error)) => error,
                Err(_) => CallError::Broken(format!("{method}: no response within {CALL_MAX:?}")),
            };
            if !self.moves_on(&answered, number, begun).await {
                return Err(answered);
            }
        }
    }

    /// Starts a streaming call. Further requests are made with [`framed`].
    pub(crate) async fn stream(
        &self,
        method: &'static str,
        first: &impl Message,
    ) -> Result<(mpsc::Sender<Bytes>, Stream), CallError> {
        let begun = Instant::now();
        loop {
            let connection = self.connection().await?;
            let number = connection.number;
            let opened = timeout(CALL_MAX, self.open(connection, method, first)).await;
            let failed = match opened {
                Ok(Ok(opened)) => return Ok(opened),
                Ok(Err(error)) => error,
                Err(_) => CallError::Broken(format!("{method}: no response within {CALL_MAX:?}")),
            };
            if !self.moves_on(&failed, number, begun).await {
                return Err(failed);
            }
        }
    }

    /// Whether to repeat a failed call with the next member: if this one has done nothing because it has no leader. During
    /// an election no member has one.
    async fn moves_on(&self, failed: &CallError, number: usize, begun: Instant) -> bool {
        match failed {
            CallError::Leaderless(_) => {
                self.leave(number).await;
                sleep(ELECTION_PAUSE).await;
                begun.elapsed() < CALL_MAX
            }
            CallError::Broken(_) => {
                self.leave(number).await;
                false
            }
            CallError::Unreachable(_) | CallError::Refused { .. } => false,
        }
    }

    async fn open(
        &self,
        mut connection: Connection,
        method: &'static str,
        first: &impl Message,
    ) -> Result<(mpsc::Sender<Bytes>, Stream), CallError> {
        let (questions, body) = mpsc::channel(4);
        // Before any answer, as etcd sends its headers with the first message.
        _ = questions.try_send(framed(first));
        let authority = &self.endpoints[connection.endpoint];
        let request = Request::post(format!("{authority}{method}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            // Makes a disconnected member refuse calls and end watches, instead of staying silent.
            .header("hasleader", "true")
            .body(Messages(body))
            .map_err(|e| CallError::Unreachable(e.to_string()))?;
        let (head, body) = connection
            .sender
            .send_request(request)
            .await
            .map_err(|e| CallError::Broken(format!("{method}: {}", chain(&e))))?
            .into_parts();
        if let Some(refused) = refused(&head.headers) {
            return Err(refused);
        }
        let stream = Stream {
            body,
            buffer: BytesMut::new(),
            method,
            number: connection.number,
        };
        Ok((questions, stream))
    }

    /// The current connection, or a new one to the next endpoint that answers.
    async fn connection(&self) -> Result<Connection, CallError> {
        let late = || CallError::Unreachable(format!("no connection within {CALL_MAX:?}"));
        timeout(CALL_MAX, self.connected()).await.map_err(|_| late())?
    }

    async fn connected(&self) -> Result<Connection, CallError> {
        let mut kept = self.connection.lock().await;
        if let Some(connection) = kept.as_ref().filter(|c| !c.sender.is_closed()) {
            return Ok(connection.clone());
        }
        *kept = None;
        let mut why = Vec::new();
        for _ in 0..self.endpoints.len() {
            let index = self.next.load(Ordering::Relaxed) % self.endpoints.len();
            match timeout(CONNECT_MAX, self.connect(index)).await {
                Ok(Ok(sender)) => {
                    let connection = Connection {
                        sender,
                        endpoint: index,
                        number: self.connections.fetch_add(1, Ordering::Relaxed),
                    };
                    *kept = Some(connection.clone());
                    return Ok(connection);
                }
                Ok(Err(error)) => why.push(format!("{}: {}", self.endpoints[index], chain(&error))),
                Err(_) => why.push(format!(
                    "{}: no response within {CONNECT_MAX:?}",
                    self.endpoints[index]
                )),
            }
            self.next.fetch_add(1, Ordering::Relaxed);
        }
        Err(CallError::Unreachable(why.join("; ")))
    }

    /// Makes further calls use the next endpoint, unless they already do.
    pub(crate) async fn leave(&self, number: usize) {
        let mut kept = self.connection.lock().await;
        if kept.take_if(|connection| connection.number == number).is_some() {
            self.next.fetch_add(1, Ordering::Relaxed);
        }
    }

    async fn connect(&self, index: usize) -> io::Result<SendRequest<Messages>> {
        let Endpoint { host, port, tls } = &self.endpoints[index];
        let stream = match (host.parse::<std::net::IpAddr>(), &self.resolve) {
            (Ok(ip), _) => TcpStream::connect((ip, *port)).await?,
            (Err(_), Some(resolve)) => {
                let mut addresses = resolve(host.clone()).await?;
                addresses.iter_mut().for_each(|a| a.set_port(*port));
                TcpStream::connect(&*addresses).await?
            }
            (Err(_), None) => {
                return Err(io::Error::other(
                    "host names are not resolved here: use an IP address",
                ));
            }
        };
        stream.set_nodelay(true)?;
        match self.tls.as_ref().filter(|_| *tls) {
            None => handshake(TokioIo::new(stream)).await,
            Some(tls) => {
                let name = ServerName::try_from(host.clone()).map_err(io::Error::other)?;
                handshake(TokioIo::new(tls.connect(name, stream).await?)).await
            }
        }
    }
}

async fn handshake<I>(io: I) -> io::Result<SendRequest<Messages>>
where
    I: hyper::rt::Read + hyper::rt::Write + Unpin + Send + 'static,
{
    let (sender, connection) = http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .initial_stream_window_size(WINDOW)
        .initial_connection_window_size(WINDOW)
        .keep_alive_interval(PING_EVERY)
        .keep_alive_timeout(PING_WAIT_MAX)
        .handshake(io)
        .await
        .map_err(io::Error::other)?;
    tokio::spawn(async move {
        if let Err(error) = connection.await {
            tracing::debug!(reason = %chain(&error), "a connection to etcd was closed");
        }
    });
    Ok(sender)
}

impl Stream {
    /// The connection, for [`Channel::leave`].
    pub(crate) fn connection(&self) -> usize {
        self.number
    }

    /// The next message; `None` if the server has ended the call without an error.
    pub(crate) async fn next<A: Message + Default>(&mut self) -> Result<Option<A>, CallError> {
        let broken = |why: String| CallError::Broken(format!("{}: {why}", self.method));
        loop {
            if let Some((head, rest)) = self.buffer.split_at_checked(5) {
                let len = u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
                if head[0] != 0 {
                    return Err(broken("unsupported compression in the response".to_string()));
                }
                if rest.len() >= len {
                    self.buffer.advance(5);
                    let message = self.buffer.split_to(len).freeze();
                    return A::decode(message).map(Some).map_err(|e| broken(e.to_string()));
                }
            }
            match self.body.frame().await {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.buffer.extend_from_slice(&data),
                    Err(frame) => {
                        let trailers = frame.into_trailers().unwrap_or_default();
                        return refused(&trailers).map_or(Ok(None), Err);
                    }
                },
                Some(Err(error)) => return Err(broken(chain(&error))),
                None => return Err(broken("the response was truncated".to_string())),
            }
        }
    }
}

/// Adds the five bytes before a message.
pub(crate) fn framed(message: &impl Message) -> Bytes {
    let len = message.encoded_len();
    let mut frame = Vec::with_capacity(5 + len);
    frame.push(0);
    frame.extend_from_slice(&u32::try_from(len).unwrap_or(u32::MAX).to_be_bytes());
    // Encoding into a Vec cannot fail.
    _ = message.encode(&mut frame);
    frame.into()
}

/// The error in the headers or trailers of a refused call.
fn refused(headers: &HeaderMap) -> Option<CallError> {
    let text = |name| headers.get(name).and_then(|v| v.to_str().ok());
    let code: u32 = text("grpc-status")?.parse().ok()?;
    let message = text("grpc-message").unwrap_or_default().to_string();
    // UNAVAILABLE and DEADLINE_EXCEEDED: the result of the call is unknown.
    match code {
        0 => None,
        14 if message == NO_LEADER => Some(CallError::Leaderless(message)),
        4 | 14 => Some(CallError::Broken(message)),
        _ => Some(CallError::Refused { code, message }),
    }
}

fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text = format!("{text}: {error}");
        cause = error.source();
    }
    text
}
