//! Drains the connections to the virtual address (`--api-address`) before another server takes it over.
//!
//! Once the address has moved, no packet of these connections arrives, so they must be closed first. New
//! connections are delayed meanwhile: the listeners drop their SYN, and the retransmission reaches the next
//! holder. The kernel's socket table shows when a connection is closed, because it also covers handshakes and
//! data that the client has not acknowledged.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use http::header::CONNECTION;
use http::{HeaderValue, Response, StatusCode, Version};
use socket2::{SockRef, Socket};
use svcnet_netlink::listeners::clients_of;
use svcnet_sync::Mutex;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::syn_filter::syn_filter;

/// Timeout for draining in-flight requests at shutdown.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long new connections are delayed at a time while others drain. A SYN is retransmitted after a second.
const SYN_DROP_TIMEOUT: Duration = Duration::from_millis(700);
/// How long an idle HTTP/1 connection stays open. Its client may be sending a request, and HTTP/1 can
/// announce a close only in a response.
const IDLE_GRACE: Duration = Duration::from_millis(250);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The signals for a group of connections.
#[derive(Debug, Clone, Default)]
struct Generation {
    closing: CancellationToken,
    abort: CancellationToken,
}

/// The connections to the virtual address.
#[derive(Debug)]
pub(crate) struct VirtualConnections {
    address: IpAddr,
    /// The generation that new connections join.
    current: Mutex<Generation>,
}

/// The graceful close of one connection.
#[derive(Debug, Default)]
pub(crate) struct Closing {
    /// Cancelled when unbounded responses, such as watches, must be closed.
    pub(crate) started: CancellationToken,
    /// The HTTP version, which is known after the first request.
    version: watch::Sender<Option<Version>>,
}

/// A duplicated descriptor of a listener, to which the SYN filter is attached.
#[derive(Debug)]
pub(crate) struct ListenerHandle {
    socket: Socket,
    port: u16,
}

impl Closing {
    pub(super) fn record_request(&self, version: Version) {
        self.version.send_if_modified(|known| {
            let is_first = known.is_none();
            *known = Some(version);
            is_first
        });
    }

    /// Adds `Connection: close` for an HTTP/1 client while the connection drains, or if its certificate is
    /// about to expire. HTTP/2 uses GOAWAY instead.
    pub(super) fn add_connection_close<B>(
        &self,
        mut response: Response<B>,
        expires_soon: bool,
    ) -> Response<B> {
        let is_upgrade = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        if (self.started.is_cancelled() || expires_soon) && !self.is_http2() && !is_upgrade {
            let close = HeaderValue::from_static("close");
            response.headers_mut().insert(CONNECTION, close);
        }
        response
    }

    /// Returns when the connection should stop accepting requests.
    pub(super) async fn wait_for_shutdown(&self) {
        self.started.cancelled().await;

        // Clients do not retry the first request of a connection.
        _ = self.version.subscribe().wait_for(Option::is_some).await;
        if !self.is_http2() {
            sleep(IDLE_GRACE).await;
        }
    }

    fn is_http2(&self) -> bool {
        *self.version.borrow() == Some(Version::HTTP_2)
    }
}

impl ListenerHandle {
    pub(crate) fn new(listener: &TcpListener) -> io::Result<Self> {
        Ok(Self {
            socket: SockRef::from(listener).try_clone()?,
            port: listener.local_addr()?.port(),
        })
    }
}

impl VirtualConnections {
    pub(crate) fn new(address: IpAddr) -> Self {
        Self {
            address,
            current: Mutex::default(),
        }
    }

    /// Adds a connection, if its local address is the virtual one.
    pub(super) fn register(&self, local: IpAddr, closing: &mut Closing, abort: &mut CancellationToken) {
        if local.to_canonical() == self.address {
            let generation = self.current.lock();
            closing.started = generation.closing.child_token();
            *abort = generation.abort.child_token();
        }
    }

    /// Closes the open connections immediately.
    pub(crate) fn abort(&self) {
        self.next_generation().abort.cancel();
    }

    /// Closes the connections gracefully. Afterwards, the listeners drop the SYNs of new ones permanently.
    pub(crate) async fn drain(&self, handles: &[ListenerHandle]) {
        let started = Instant::now();
        self.drop_syns(handles);
        if !is_local(self.address) {
            // Connections from when this server held the address cannot finish.
            self.abort();
            return;
        }

        self.current.lock().closing.cancel();
        let is_drained = self
            .wait_until(handles, started + SYN_DROP_TIMEOUT, BTreeSet::is_empty)
            .await;
        if is_drained {
            return;
        }

        // A slow or dead client must not cause an outage, so new ones are served while it finishes.
        let slow = self.clients(handles).unwrap_or_default();
        let first = self.next_generation();
        for handle in handles {
            _ = handle.socket.detach_filter();
        }
        let has_first_ended = self
            .wait_until(handles, started + DRAIN_TIMEOUT, |open| open.is_disjoint(&slow))
            .await;

        // The kernel keeps the sockets of dead clients after they are closed.
        self.drop_syns(handles);
        first.abort.cancel();
        self.current.lock().closing.cancel();
        let deadline = Instant::now() + SYN_DROP_TIMEOUT;
        let has_second_ended = self
            .wait_until(handles, deadline, |open| open.is_subset(&slow))
            .await;

        if !has_first_ended || !has_second_ended {
            tracing::info!("closed connections to the API address with requests in flight");
            self.abort();
            // Their tasks must close the sockets while this host has the address.
            sleep(IDLE_GRACE).await;
        }
    }

    fn drop_syns(&self, handles: &[ListenerHandle]) {
        let filter = syn_filter(self.address);
        for handle in handles {
            if let Err(error) = handle.socket.attach_filter(&filter) {
                tracing::warn!(reason = %error, "cannot delay new connections to the API address");
            }
        }
    }

    /// Polls until the addresses of the connected clients meet the condition. Returns false at the deadline.
    async fn wait_until(
        &self,
        handles: &[ListenerHandle],
        deadline: Instant,
        condition: impl Fn(&BTreeSet<SocketAddr>) -> bool,
    ) -> bool {
        while Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            if self.clients(handles).is_some_and(|open| condition(&open)) {
                return true;
            }
        }
        false
    }

    /// The addresses of the connected clients, or `None` if the kernel cannot list sockets. The drain then
    /// runs until its timeout.
    fn clients(&self, handles: &[ListenerHandle]) -> Option<BTreeSet<SocketAddr>> {
        let mut clients = BTreeSet::new();
        for handle in handles {
            let local = SocketAddr::new(self.address, handle.port);
            let connected = clients_of(local).ok()?;
            clients.extend(connected);
        }
        Some(clients)
    }

    /// Starts a generation, and returns the previous one.
    fn next_generation(&self) -> Generation {
        std::mem::take(&mut *self.current.lock())
    }
}

/// Whether this host has the address. True if that is unknown, as with `ip_nonlocal_bind`.
fn is_local(address: IpAddr) -> bool {
    let bound = UdpSocket::bind((address, 0));
    !bound.is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
}
