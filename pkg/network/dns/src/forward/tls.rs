//! DNS over TLS (RFC 7858).
//!
//! All queries to a resolver share one connection. They are sent without waiting for earlier responses, which
//! may arrive in any order (RFC 7766, section 6.2.1.1). A task owns the connection, and exits when it fails
//! or is idle. The next query starts another.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use svcnet_sync::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::upstream_metrics::UpstreamMetrics;
use crate::resolver::{Credentials, Resolver, Transport};
use crate::wire::u16_at;

/// Longer than the timeout of a query, so that later queries get a connection on a slow link.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection that is silent for this long after a query is replaced: a NAT device may have forgotten it.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of connections that a query tries. A resolver may close one at any time (RFC 7766, 6.2.3).
const CONNECTIONS_PER_QUERY_MAX: usize = 3;
const QUEUE_LENGTH: usize = 64;
/// The number of unanswered queries on a connection at which the abandoned ones are forgotten. The limit on
/// pending queries bounds the others.
const UNANSWERED_MAX: usize = 2048;
const READ_SIZE: usize = 4096;

#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum TlsError {
    #[error("cannot connect: {0}")]
    Connect(Arc<io::Error>),
    /// The handshake has failed, or the resolver has sent an alert.
    #[error("{0}")]
    Protocol(rustls::Error),
    #[error("the connection was closed before the response")]
    Closed,
}

type Reply = oneshot::Sender<Result<Vec<u8>, TlsError>>;

struct Request {
    message: Vec<u8>,
    reply: Reply,
}

#[derive(Debug, Clone)]
struct Endpoint {
    address: SocketAddr,
    name: ServerName<'static>,
    config: Arc<ClientConfig>,
}

/// The client of one resolver.
#[derive(Debug)]
pub(super) struct TlsClient {
    endpoint: Endpoint,
    /// The queue of the current connection.
    requests: Mutex<Option<mpsc::Sender<Request>>>,
}

/// The queries on a connection that have no response yet.
#[derive(Default)]
struct Unanswered {
    by_id: BTreeMap<u16, Reply>,
    last_id: u16,
}

impl TlsClient {
    /// Returns `None` for a resolver without TLS.
    pub(super) fn new(resolver: &Resolver) -> Option<Self> {
        let Transport::Tls { name, credentials } = &resolver.transport else {
            return None;
        };

        let endpoint = Endpoint {
            address: resolver.address,
            name: name.clone().unwrap_or_else(|| resolver.address.ip().into()),
            config: Credentials::client_config(credentials.as_ref()),
        };
        Some(Self {
            endpoint,
            requests: Mutex::default(),
        })
    }

    /// Returns the response, with the ID of `message`. The caller sets the timeout.
    pub(super) async fn query(&self, message: &[u8], metrics: &UpstreamMetrics) -> Result<Vec<u8>, TlsError> {
        for _ in 0..CONNECTIONS_PER_QUERY_MAX {
            let (reply, response) = oneshot::channel();
            let request = Request {
                message: message.to_vec(),
                reply,
            };
            if self.queue(metrics).send(request).await.is_err() {
                continue;
            }

            match response.await {
                Ok(Ok(mut response)) => {
                    response[..2].copy_from_slice(&message[..2]);
                    return Ok(response);
                }
                Ok(Err(TlsError::Closed)) | Err(_) => {}
                Ok(Err(error)) => return Err(error),
            }
        }

        Err(TlsError::Closed)
    }

    /// The queue of the open connection, or of a new one.
    fn queue(&self, metrics: &UpstreamMetrics) -> mpsc::Sender<Request> {
        let mut current = self.requests.lock();
        if let Some(sender) = &*current
            && !sender.is_closed()
        {
            return sender.clone();
        }

        metrics.record_tls_connection();
        let (sender, receiver) = mpsc::channel(QUEUE_LENGTH);
        svcnet_runtime::task::spawn(run(self.endpoint.clone(), receiver));
        *current = Some(sender.clone());
        sender
    }
}

/// Runs one connection, and then fails the queries that it has not answered.
async fn run(endpoint: Endpoint, mut requests: mpsc::Receiver<Request>) {
    let mut unanswered = Unanswered::default();
    let connected = timeout(CONNECT_TIMEOUT, connect(endpoint))
        .await
        .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));

    let error = match connected {
        Ok(mut stream) => {
            let result = serve(&mut stream, &mut requests, &mut unanswered).await;
            // Without close_notify, resolvers log an error.
            _ = futures::FutureExt::now_or_never(stream.shutdown());
            result
                .err()
                .and_then(|error| protocol_error(&error))
                .unwrap_or(TlsError::Closed)
        }
        Err(error) => protocol_error(&error).unwrap_or_else(|| TlsError::Connect(Arc::new(error))),
    };

    // The queue is closed first, so that a repeated query gets a new connection.
    requests.close();
    for reply in unanswered.by_id.into_values() {
        _ = reply.send(Err(error.clone()));
    }
    while let Ok(request) = requests.try_recv() {
        _ = request.reply.send(Err(error.clone()));
    }
}

fn protocol_error(error: &io::Error) -> Option<TlsError> {
    let cause = error.get_ref()?.downcast_ref::<rustls::Error>()?;
    Some(TlsError::Protocol(cause.clone()))
}

async fn connect(endpoint: Endpoint) -> io::Result<TlsStream<TcpStream>> {
    let stream = TcpStream::connect(endpoint.address).await?;
    stream.set_nodelay(true)?;
    TlsConnector::from(endpoint.config)
        .connect(endpoint.name, stream)
        .await
}

/// Returns when the connection is closed, idle or silent, or when the client is dropped.
async fn serve(
    stream: &mut TlsStream<TcpStream>,
    requests: &mut mpsc::Receiver<Request>,
    unanswered: &mut Unanswered,
) -> io::Result<()> {
    let mut received = Vec::new();
    let mut deadline = Instant::now() + IDLE_TIMEOUT;

    loop {
        received.reserve(READ_SIZE);
        tokio::select! {
            request = requests.recv() => {
                let Some(request) = request else {
                    return Ok(());
                };
                if request.reply.is_closed() {
                    continue;
                }

                deadline = deadline.min(Instant::now() + SILENCE_TIMEOUT);
                let frame = unanswered.insert(request);
                timeout(SILENCE_TIMEOUT, send(stream, &frame)).await??;
            }
            length = stream.read_buf(&mut received) => {
                if length? == 0 {
                    return Ok(());
                }
                if unanswered.complete(&mut received) {
                    deadline = Instant::now() + IDLE_TIMEOUT;
                }
            }
            () = sleep_until(deadline) => return Ok(()),
        }
    }
}

async fn send(stream: &mut TlsStream<TcpStream>, frame: &[u8]) -> io::Result<()> {
    stream.write_all(frame).await?;
    stream.flush().await
}

impl Unanswered {
    /// Gives the query an ID that is unique on the connection, and returns it with its length prefix.
    fn insert(&mut self, Request { message, reply }: Request) -> Vec<u8> {
        if self.by_id.len() >= UNANSWERED_MAX {
            self.by_id.retain(|_, reply| !reply.is_closed());
        }

        // An ID returns only after 65,536 queries. If it is still in use then, that query is repeated.
        self.last_id = self.last_id.wrapping_add(1);
        self.by_id.insert(self.last_id, reply);

        let length = message.len() as u16;
        [
            &length.to_be_bytes()[..],
            &self.last_id.to_be_bytes(),
            &message[2..],
        ]
        .concat()
    }

    /// Removes the complete messages from `received`. Returns whether any of them answers a query.
    fn complete(&mut self, received: &mut Vec<u8>) -> bool {
        let mut has_response = false;
        let mut offset = 0;

        while let Some(length) = u16_at(received, offset)
            && let Some(message) = received.get(offset + 2..offset + 2 + usize::from(length))
        {
            offset += 2 + message.len();
            if let Some(id) = u16_at(message, 0)
                && let Some(reply) = self.by_id.remove(&id)
            {
                _ = reply.send(Ok(message.to_vec()));
                has_response = true;
            }
        }

        received.drain(..offset);
        has_response
    }
}

#[cfg(test)]
mod tests;
