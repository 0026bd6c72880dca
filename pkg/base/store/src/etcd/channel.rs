//! gRPC calls to one of several etcd endpoints, over one HTTP/2 connection. When the connection fails, the
//! next endpoint is used.

use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame};
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use prost::Message;
use rustls_pki_types::ServerName;
use svcnet_grpc::{self as grpc, code};
use tokio::net::TcpStream;
use tokio::sync::{Mutex, mpsc};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_rustls::TlsConnector;

use super::config::{Endpoint, EtcdConfig, Resolve};
use super::managed::Members;
use super::refusal::Refusal;
use crate::error::EtcdTlsError;

pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout of a call. etcd itself times out a proposal after seven seconds by default.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);
/// The delay before retrying with another member while there is no leader.
const ELECTION_RETRY_DELAY: Duration = Duration::from_millis(50);
/// etcd closes connections with more than one ping in five seconds (`--grpc-keepalive-min-time`).
const PING_INTERVAL: Duration = Duration::from_secs(6);
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// The flow-control window. It is large, because lists are large and are read as they arrive.
const WINDOW: u32 = 4 << 20;
/// The limit of etcd's own client. A list response can contain a whole collection.
const RESPONSE_BYTES_MAX: usize = i32::MAX as usize;

/// Why a call has failed.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum CallError {
    #[error("no etcd endpoint is reachable ({0})")]
    Unreachable(String),
    /// The call was sent but got no response, so its outcome is unknown.
    #[error("etcd did not respond ({0})")]
    Broken(String),
    /// The member is disconnected from its cluster, and has done nothing.
    #[error("etcd has no leader ({0})")]
    Leaderless(String),
    /// The member refused the call: gRPC's code and message.
    #[error("{message}")]
    Refused {
        code: u32,
        message: String,
        refusal: Refusal,
    },
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Leader {
    /// A disconnected member refuses the call and closes its stream, instead of hanging.
    Required,
    Optional,
}

#[derive(Clone)]
struct Connection {
    sender: SendRequest<MessageBody>,
    endpoint: usize,
    connection_id: usize,
}

/// An etcd client.
pub(crate) struct Channel {
    endpoints: Vec<Endpoint>,
    tls: Option<TlsConnector>,
    resolve: Option<Resolve>,
    /// The members that the only endpoint stands for, if svcnet manages the etcd.
    members: Option<Members>,
    connection: Mutex<Option<Connection>>,
    /// The endpoint or managed member to try first.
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
pub(crate) struct MessageBody(mpsc::Receiver<Bytes>);

impl Body for MessageBody {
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
    reader: grpc::Reader,
    method: &'static str,
    connection_id: usize,
}

impl Channel {
    pub(crate) fn new(config: &EtcdConfig) -> Result<Self, EtcdTlsError> {
        let tls = config.tls()?.map(|tls| TlsConnector::from(Arc::new(tls)));
        let members = if config.is_managed() {
            Some(Members::new(config))
        } else {
            None
        };

        Ok(Self {
            endpoints: config.endpoints.clone(),
            tls,
            resolve: config.resolve.clone(),
            members,
            connection: Mutex::new(None),
            next: AtomicUsize::new(0),
            connections: AtomicUsize::new(0),
        })
    }

    /// Whether there is another endpoint.
    pub(crate) fn has_other_endpoints(&self) -> bool {
        self.endpoints.len() > 1 || self.is_managed()
    }

    pub(crate) fn is_managed(&self) -> bool {
        self.members.is_some()
    }

    /// Makes a unary call, such as `/etcdserverpb.KV/Range`.
    pub(crate) async fn call<A: Message + Default>(
        &self,
        method: &'static str,
        request: &impl Message,
    ) -> Result<A, CallError> {
        let started_at = Instant::now();
        loop {
            let connection = self.connection().await?;
            let connection_id = connection.connection_id;
            let exchange = async {
                let (requests, mut responses) =
                    self.open(connection, method, request, Leader::Required).await?;
                drop(requests);
                responses.next().await
            };

            let error = match timeout(CALL_TIMEOUT, exchange).await {
                Ok(Ok(Some(response))) => return Ok(response),
                Ok(Ok(None)) => CallError::Broken(format!("{method}: empty response")),
                Ok(Err(error)) => error,
                Err(_) => CallError::Broken(format!("{method}: no response within {CALL_TIMEOUT:?}")),
            };

            if !self.fail_over(&error, connection_id, started_at).await {
                return Err(error);
            }
        }
    }

    /// Makes a unary call without retries, even if the member has no leader. `limit` includes connecting.
    pub(crate) async fn call_once<A: Message + Default>(
        &self,
        method: &'static str,
        request: &impl Message,
        limit: Duration,
    ) -> Result<A, CallError> {
        let deadline = Instant::now() + limit;
        let connection = timeout_at(deadline, self.get_or_connect())
            .await
            .map_err(|_| CallError::Unreachable(format!("no connection within {limit:?}")))??;
        let connection_id = connection.connection_id;

        let exchange = async {
            let (requests, mut responses) = self.open(connection, method, request, Leader::Optional).await?;
            drop(requests);
            responses.next().await
        };

        let error = match timeout_at(deadline, exchange).await {
            Ok(Ok(Some(response))) => return Ok(response),
            Ok(Ok(None)) => CallError::Broken(format!("{method}: empty response")),
            Ok(Err(error)) => error,
            Err(_) => CallError::Broken(format!("{method}: no response within {limit:?}")),
        };

        if matches!(error, CallError::Broken(_)) {
            self.disconnect(connection_id).await;
        }
        Err(error)
    }

    /// Gives up the current connection, for another channel to use.
    pub(super) fn into_sender(self) -> Option<SendRequest<MessageBody>> {
        self.connection.into_inner().map(|connection| connection.sender)
    }

    /// Starts a streaming call. Further requests are made with [`grpc::frame`].
    pub(crate) async fn stream(
        &self,
        method: &'static str,
        first: &impl Message,
    ) -> Result<(mpsc::Sender<Bytes>, Stream), CallError> {
        let started_at = Instant::now();
        loop {
            let connection = self.connection().await?;
            let connection_id = connection.connection_id;
            let opened = timeout(
                CALL_TIMEOUT,
                self.open(connection, method, first, Leader::Required),
            )
            .await;

            let error = match opened {
                Ok(Ok(opened)) => return Ok(opened),
                Ok(Err(error)) => error,
                Err(_) => CallError::Broken(format!("{method}: no response within {CALL_TIMEOUT:?}")),
            };

            if !self.fail_over(&error, connection_id, started_at).await {
                return Err(error);
            }
        }
    }

    /// Switches to the next member if this one has failed, and returns whether to retry. A retry is safe only
    /// if the member has no leader, because it then did nothing. During an election no member has one.
    async fn fail_over(&self, error: &CallError, connection_id: usize, started_at: Instant) -> bool {
        match error {
            CallError::Leaderless(_) => {
                self.disconnect(connection_id).await;
                sleep(ELECTION_RETRY_DELAY).await;
                started_at.elapsed() < CALL_TIMEOUT
            }
            CallError::Broken(_) => {
                self.disconnect(connection_id).await;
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
        leader: Leader,
    ) -> Result<(mpsc::Sender<Bytes>, Stream), CallError> {
        let (requests, body) = mpsc::channel(4);
        // Queue the request before awaiting the response, because etcd sends its headers with the first
        // message.
        _ = requests.try_send(grpc::frame(first));

        let authority = &self.endpoints[connection.endpoint];
        let mut request = grpc::request(format!("{authority}{method}"));
        if leader == Leader::Required {
            request = request.header("hasleader", "true");
        }

        let request = request
            .body(MessageBody(body))
            .map_err(|e| CallError::Unreachable(e.to_string()))?;
        let response = connection
            .sender
            .send_request(request)
            .await
            .map_err(|e| CallError::Broken(format!("{method}: {}", error_chain(&e))))?;

        let stream = Stream {
            reader: grpc::Reader::new(response, RESPONSE_BYTES_MAX)
                .map_err(|error| call_error(method, error))?,
            method,
            connection_id: connection.connection_id,
        };
        Ok((requests, stream))
    }

    /// Returns the current connection, or a new one to the next reachable endpoint.
    async fn connection(&self) -> Result<Connection, CallError> {
        timeout(CALL_TIMEOUT, self.get_or_connect())
            .await
            .map_err(|_| CallError::Unreachable(format!("no connection within {CALL_TIMEOUT:?}")))?
    }

    async fn get_or_connect(&self) -> Result<Connection, CallError> {
        let mut current = self.connection.lock().await;
        if let Some(sender) = self.members.as_ref().and_then(Members::return_to_preferred) {
            self.next.store(0, Ordering::Relaxed);
            *current = Some(self.register(sender, 0));
        }

        if let Some(connection) = &*current
            && !connection.sender.is_closed()
        {
            return Ok(connection.clone());
        }

        *current = None;
        if let Some(members) = &self.members {
            let (index, sender) = members.connect(self.next.load(Ordering::Relaxed)).await?;
            self.next.store(index, Ordering::Relaxed);
            return Ok(current.insert(self.register(sender, 0)).clone());
        }

        let mut errors = Vec::new();
        for _ in 0..self.endpoints.len() {
            let index = self.next.load(Ordering::Relaxed) % self.endpoints.len();
            match timeout(CONNECT_TIMEOUT, self.connect(index)).await {
                Ok(Ok(sender)) => return Ok(current.insert(self.register(sender, index)).clone()),
                Ok(Err(error)) => errors.push(format!("{}: {}", self.endpoints[index], error_chain(&error))),
                Err(_) => errors.push(format!(
                    "{}: no response within {CONNECT_TIMEOUT:?}",
                    self.endpoints[index]
                )),
            }
            self.next.fetch_add(1, Ordering::Relaxed);
        }

        Err(CallError::Unreachable(errors.join("; ")))
    }

    fn register(&self, sender: SendRequest<MessageBody>, endpoint: usize) -> Connection {
        Connection {
            sender,
            endpoint,
            connection_id: self.connections.fetch_add(1, Ordering::Relaxed),
        }
    }

    /// Drops a connection and switches to the next endpoint, unless another call has already done so.
    pub(crate) async fn disconnect(&self, connection_id: usize) {
        let mut current = self.connection.lock().await;
        if current
            .as_ref()
            .is_some_and(|connection| connection.connection_id == connection_id)
        {
            *current = None;
            self.next.fetch_add(1, Ordering::Relaxed);
        }
    }

    async fn connect(&self, index: usize) -> io::Result<SendRequest<MessageBody>> {
        let Endpoint { host, port, tls, .. } = &self.endpoints[index];
        let stream = match (host.parse::<std::net::IpAddr>(), &self.resolve) {
            (Ok(ip), _) => TcpStream::connect((ip, *port)).await?,
            (Err(_), Some(resolve)) => {
                let mut addresses = resolve(host.clone()).await?;
                for address in &mut addresses {
                    address.set_port(*port);
                }
                TcpStream::connect(&*addresses).await?
            }
            (Err(_), None) => {
                return Err(io::Error::other(
                    "host names are not resolved here: use an IP address",
                ));
            }
        };
        stream.set_nodelay(true)?;

        match &self.tls {
            Some(connector) if *tls => {
                let name = ServerName::try_from(host.clone()).map_err(io::Error::other)?;
                let stream = connector.connect(name, stream).await?;
                handshake(TokioIo::new(stream)).await
            }
            _ => handshake(TokioIo::new(stream)).await,
        }
    }
}

pub(super) async fn handshake<I>(io: I) -> io::Result<SendRequest<MessageBody>>
where
    I: hyper::rt::Read + hyper::rt::Write + Unpin + Send + 'static,
{
    let (sender, connection) = http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .initial_stream_window_size(WINDOW)
        .initial_connection_window_size(WINDOW)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .handshake(io)
        .await
        .map_err(io::Error::other)?;

    tokio::spawn(async move {
        if let Err(error) = connection.await {
            tracing::debug!(reason = %error_chain(&error), "a connection to etcd was closed");
        }
    });
    Ok(sender)
}

impl Stream {
    /// The ID of the connection, for [`Channel::disconnect`].
    pub(crate) fn connection(&self) -> usize {
        self.connection_id
    }

    /// Returns the next message; `None` if the server has completed the call without an error.
    pub(crate) async fn next<A: Message + Default>(&mut self) -> Result<Option<A>, CallError> {
        self.reader
            .message()
            .await
            .map_err(|error| call_error(self.method, error))
    }
}

fn call_error(method: &str, error: grpc::Error) -> CallError {
    let grpc::Error::Status { code, message } = error else {
        return CallError::Broken(format!("{method}: {}", error_chain(&error)));
    };

    let refusal = Refusal::parse(&message);
    match code {
        code::UNAVAILABLE if refusal == Refusal::NoLeader => CallError::Leaderless(message),
        // The outcome of the call is unknown.
        code::UNAVAILABLE | code::DEADLINE_EXCEEDED => CallError::Broken(message),
        _ => CallError::Refused {
            code,
            message,
            refusal,
        },
    }
}

pub(super) fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text = format!("{text}: {error}");
        cause = error.source();
    }
    text
}
