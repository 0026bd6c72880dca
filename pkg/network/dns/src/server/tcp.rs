//! TCP (RFC 7766): a connection takes many questions and answers each as soon as it can, in any order.
//!
//! hickory-server reads and writes the connections. Its own loop would accept them without a limit for a client, spin when the
//! process has no descriptors left, answer one question after the other, and drop clients that wait for an answer when it stops.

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

/// A connection without a question for this long is closed, also if the client does not read its answers.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// The same during shutdown: a client that has just connected can still send its question.
const STOPPING_IDLE_MAX: Duration = Duration::from_secs(1);
/// Connections per address.
const CONNECTIONS_MAX: usize = 1000;
/// Connections per address from hosts outside the cluster, which only learn that they are refused.
const STRANGERS_MAX: usize = 16;

/// The connections of an address.
pub(super) struct Connections(ClientQuota);

impl Connections {
    /// Waits until the clients have their answers and all connections are closed.
    pub(super) async fn closed(&self) {
        self.0.all_free().await;
    }
}

/// Accepts connections until shutdown. Returns the listener, whose backlog may hold further clients, and the open connections.
pub(super) async fn serve(
    handler: Arc<Handler>,
    listener: std::net::TcpListener,
    address: SocketAddr,
    shutdown: &CancellationToken,
) -> io::Result<(std::net::TcpListener, Connections)> {
    listener.set_nonblocking(true)?;
    let listener = TcpListener::from_std(listener)?;
    let connections = ClientQuota::new(CONNECTIONS_MAX);
    let strangers = ClientQuota::new(STRANGERS_MAX);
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
            &strangers
        };
        // At the limit, a new client is disconnected. Idle connections end within seconds.
        let Some(permit) = quota.take(peer.ip()) else {
            continue;
        };
        let (handler, shutdown) = (handler.clone(), shutdown.clone());
        tokio::spawn(async move {
            serve_connection(handler, stream, peer, address, &shutdown).await;
            drop(permit);
        });
    }
}

/// Returns once the client is done, idle for too long, or sends something other than a question, and has all its answers.
async fn serve_connection(
    handler: Arc<Handler>,
    stream: TcpStream,
    client: SocketAddr,
    address: SocketAddr,
    shutdown: &CancellationToken,
) {
    _ = stream.set_nodelay(true);
    // Buffered, because hickory reads the length of a message by itself.
    let stream = AsyncIoTokioAsStd(BufReader::new(stream));
    let (stream, answers) = DnsStream::from_stream(stream, client);
    let mut messages = TimeoutStream::new(stream, IDLE_MAX);
    // A handle of its own for each answer: the queue has room for one from each.
    let send = move |answer| _ = answers.clone().send(SerialMessage::new(answer, client));
    let mut counters = Counters::new(address, handler.zone_name(), Protocol::Tcp);
    let mut pending = JoinSet::new();
    loop {
        let stopping = async {
            shutdown.cancelled().await;
            tokio::time::sleep(STOPPING_IDLE_MAX).await;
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
        counters.took(started.elapsed());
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
