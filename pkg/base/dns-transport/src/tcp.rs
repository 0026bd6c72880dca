//! TCP (RFC 7766): a connection carries many queries, and each is answered as soon as possible, in any order.
//!
//! hickory-server reads and writes the connections. Its own loop would accept them without a per-client
//! limit, spin when the process runs out of file descriptors, answer queries sequentially, and drop waiting
//! clients at shutdown.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use hickory_server::net::runtime::iocompat::AsyncIoTokioAsStd;
use hickory_server::net::tcp::TcpStream as DnsStream;
use hickory_server::net::xfer::{BufDnsStreamHandle, DnsStreamHandle as _};
use hickory_server::proto::op::SerialMessage;
use hickory_server::server::TimeoutStream;
use tokio::io::BufReader;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::ClientQuota;

/// The idle timeout. A connection without a query for this long is closed, even if the client does not read
/// its responses.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The idle timeout during shutdown, which still lets a client that has just connected send its query.
const SHUTDOWN_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// A client's connection. Replies are sent only during [`next_query`](Self::next_query) and
/// [`drain`](Self::drain).
pub struct Connection {
    client: SocketAddr,
    /// Boxed, so that hickory's stream is compiled once for all servers.
    messages: BoxStream<'static, io::Result<SerialMessage>>,
    replies: BufDnsStreamHandle,
    pending: JoinSet<()>,
    shutdown: CancellationToken,
}

/// Accepts connections until shutdown, and serves each in a task that holds a permit of its client's quota.
pub async fn serve<'a, F: Future<Output = ()> + Send>(
    listener: &TcpListener,
    shutdown: &CancellationToken,
    quota_of: impl Fn(IpAddr) -> &'a ClientQuota,
    serve_connection: impl FnOnce(Connection) -> F + Clone + Send + 'static,
) {
    loop {
        let accepted = tokio::select! {
            () = shutdown.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        let Ok((stream, client)) = accepted else {
            // Most likely out of file descriptors.
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };

        // At the limit, disconnect new clients. Idle connections are closed within seconds.
        let Some(permit) = quota_of(client.ip()).take(client.ip()) else {
            continue;
        };

        let serve_connection = serve_connection.clone();
        let shutdown = shutdown.clone();
        tokio::spawn(async move {
            serve_connection(Connection::new(stream, client, shutdown)).await;
            drop(permit);
        });
    }
}

impl Connection {
    /// Wraps an accepted stream. `shutdown` shortens the idle timeout.
    pub fn new(stream: TcpStream, client: SocketAddr, shutdown: CancellationToken) -> Self {
        _ = stream.set_nodelay(true);
        // Buffer the stream, because hickory reads the length of a message separately.
        let stream = AsyncIoTokioAsStd(BufReader::new(stream));
        let (stream, replies) = DnsStream::from_stream(stream, client);

        Self {
            client,
            messages: TimeoutStream::new(stream, IDLE_TIMEOUT).boxed(),
            replies,
            pending: JoinSet::new(),
            shutdown,
        }
    }

    pub fn client(&self) -> SocketAddr {
        self.client
    }

    /// Returns `None` once the client has closed the connection or timed out.
    pub async fn next_query(&mut self) -> Option<Vec<u8>> {
        loop {
            let stopping = async {
                self.shutdown.cancelled().await;
                tokio::time::sleep(SHUTDOWN_IDLE_TIMEOUT).await;
            };
            let received = tokio::select! {
                biased;
                received = self.messages.next() => received,
                Some(_) = self.pending.join_next() => continue,
                () = stopping, if self.pending.is_empty() => return None,
            };

            let (query, _) = received?.ok()?.into_parts();
            return Some(query);
        }
    }

    pub fn reply(&self, reply: Vec<u8>) {
        self.reply_sender()(reply);
    }

    /// Returns a function that queues one reply, for a task of [`spawn`](Self::spawn).
    pub fn reply_sender(&self) -> impl FnOnce(Vec<u8>) + Send + use<> {
        // Use a separate handle for each reply: the queue has room for one message per handle.
        let mut replies = self.replies.clone();
        let client = self.client;
        move |reply| _ = replies.send(SerialMessage::new(reply, client))
    }

    /// Runs a task that replies later, without delaying other queries.
    pub fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.pending.spawn(task);
    }

    /// Sends the replies of the remaining tasks. The connection is closed when it is dropped.
    pub async fn drain(&mut self) {
        // hickory's stream writes queued replies only while it is polled for reading.
        while self.pending.join_next().await.is_some() {
            self.messages.next().await;
        }
    }
}
