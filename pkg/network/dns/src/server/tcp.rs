//! TCP (RFC 7766): a connection carries many queries, and each is answered as soon as possible, in any order.
//!
//! hickory-server reads and writes the connections. Its own loop would accept them without a per-client
//! limit, spin when the process runs out of file descriptors, answer queries sequentially, and drop waiting
//! clients at shutdown.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use hickory_server::net::runtime::iocompat::AsyncIoTokioAsStd;
use hickory_server::net::tcp::TcpStream as DnsStream;
use hickory_server::net::xfer::{DnsStreamHandle, Protocol};
use hickory_server::proto::op::SerialMessage;
use hickory_server::server::TimeoutStream;
use tokio::io::BufReader;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::respond::{Client, Handler, Outcome};
use crate::client_quota::ClientQuota;
use crate::stats::Counters;

/// The idle timeout. A connection without a query for this long is closed, even if the client does not read
/// its responses.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The idle timeout during shutdown, which still lets a client that has just connected send its query.
const SHUTDOWN_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of connections per address.
const CONNECTIONS_MAX: usize = 1000;
/// Maximum number of connections per address from hosts outside the cluster, which only receive REFUSED.
const REFUSED_CONNECTIONS_MAX: usize = 16;

/// The connections of an address.
pub(super) struct Connections(ClientQuota);

impl Connections {
    /// Waits until the clients have their answers and all connections are closed.
    pub(super) async fn closed(&self) {
        self.0.all_free().await;
    }
}

/// Accepts connections until shutdown. Returns the listener, whose backlog may hold further clients, and the
/// open connections.
pub(super) async fn serve(
    handler: Arc<Handler>,
    listener: std::net::TcpListener,
    address: SocketAddr,
    shutdown: &CancellationToken,
) -> io::Result<(std::net::TcpListener, Connections)> {
    listener.set_nonblocking(true)?;
    let listener = TcpListener::from_std(listener)?;
    let connections = ClientQuota::new(CONNECTIONS_MAX);
    let refused_quota = ClientQuota::new(REFUSED_CONNECTIONS_MAX);

    loop {
        let accepted = tokio::select! {
            () = shutdown.cancelled() => return Ok((listener.into_std()?, Connections(connections))),
            accepted = listener.accept() => accepted,
        };
        let Ok((stream, peer)) = accepted else {
            // Most likely out of file descriptors.
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };

        let quota = if handler.clients.allows(peer.ip()) {
            &connections
        } else {
            &refused_quota
        };

        // At the limit, disconnect new clients. Idle connections are closed within seconds.
        let Some(permit) = quota.take(peer.ip()) else {
            continue;
        };

        let handler = handler.clone();
        let shutdown = shutdown.clone();
        tokio::spawn(async move {
            serve_connection(handler, stream, peer, address, &shutdown).await;
            drop(permit);
        });
    }
}

/// Serves a connection. Returns once the client has all its responses and has closed, timed out, or sent
/// something other than a query.
async fn serve_connection(
    handler: Arc<Handler>,
    stream: TcpStream,
    client: SocketAddr,
    address: SocketAddr,
    shutdown: &CancellationToken,
) {
    _ = stream.set_nodelay(true);
    // Buffer the stream, because hickory reads the length of a message separately.
    let stream = AsyncIoTokioAsStd(BufReader::new(stream));
    let (stream, answers) = DnsStream::from_stream(stream, client);
    let mut messages = TimeoutStream::new(stream, IDLE_TIMEOUT);

    // Use a separate handle for each response: the queue has room for one message per handle.
    let send = move |answer| _ = answers.clone().send(SerialMessage::new(answer, client));
    let mut counters = Counters::new(address, handler.zone_name(), Protocol::Tcp);
    let mut pending = JoinSet::new();

    loop {
        let stopping = async {
            shutdown.cancelled().await;
            tokio::time::sleep(SHUTDOWN_IDLE_TIMEOUT).await;
        };
        let received = tokio::select! {
            biased;
            received = messages.next() => received,
            Some(_) = pending.join_next() => continue,
            () = stopping, if pending.is_empty() => return,
        };

        let Some(Ok(message)) = received else { break };
        let (message, _) = message.into_parts();

        let started = Instant::now();
        let mut answer = Vec::new();
        let zone = handler.zone.load_full();
        let from = Client {
            address: client,
            protocol: Protocol::Tcp,
        };
        let outcome = handler.respond(&zone, &message, from, &mut counters, &mut answer);

        if let Outcome::Reply = outcome {
            counters.sizes(message.len(), answer.len());
        }
        counters.record_duration(started.elapsed());
        counters.flush();

        match outcome {
            Outcome::Silence => break,
            Outcome::Reply => send(answer),
            Outcome::Pending(question) => {
                _ = pending.spawn(question.finish(handler.clone(), address, send.clone()));
            }
        }
    }

    // The stream sends only while it is read.
    while pending.join_next().await.is_some() {
        messages.next().await;
    }
}
