//! Relays UDP: each client gets a socket to its endpoint while it sends datagrams.

use std::collections::HashMap;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, SocketAddr, SocketAddrV4, SocketAddrV6};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nix::libc;
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg};
use socket2::{Domain, SockRef, Socket, Type};
use svcnet_runtime::ops::shrink::Shrink as _;
use svcnet_sync::Mutex;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::task::AbortHandle;

use super::addresses::AddressGuard;
use super::desired::Rules;
use super::endpoint_choice::{EndpointChoice, SelectedEndpoint};
use super::restart::UDP_DRAIN;
use super::tcp::bind_source;

/// Idle timeouts as in conntrack: after a single request, replied or not, and for a stream.
const IDLE: Duration = Duration::from_secs(30);
const IDLE_STREAM: Duration = Duration::from_secs(120);
/// A client that is still active after this time counts as a stream (`nf_conntrack_udp_packet`).
const STREAM_AFTER: Duration = Duration::from_secs(2);
/// During a socket shortage, clients that have received a response are evicted after this idle time.
const IDLE_BEFORE_EVICTION: Duration = Duration::from_secs(1);
/// Minimum interval between eviction scans.
const EVICT_INTERVAL: Duration = Duration::from_millis(100);
const DATAGRAM_MAX: usize = 65_536;

/// A client, and the address that it sends to.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Peer {
    client: SocketAddr,
    local: IpAddr,
}

/// The socket of a frontend, with its clients.
pub(crate) struct UdpRelay {
    socket: UdpSocket,
    choice: Arc<EndpointChoice>,
    port: u16,
    clients: Mutex<HashMap<Peer, Client>>,
    shortage: Mutex<SocketShortage>,
    drains_on_close: AtomicBool,
}

/// The state during a socket shortage.
#[derive(Debug, Default)]
struct SocketShortage {
    evicted: Option<Instant>,
    /// Whether the dropping of datagrams has been logged.
    reported: bool,
}

struct Client {
    session: Arc<Session>,
    task: AbortHandle,
    _permit: OwnedSemaphorePermit,
}

/// A client's socket to its endpoint.
struct Session {
    endpoint: SelectedEndpoint,
    socket: UdpSocket,
    started_at: Instant,
    last_used: Mutex<Instant>,
    has_reply: AtomicBool,
}

impl UdpRelay {
    pub(crate) fn new(socket: UdpSocket, choice: Arc<EndpointChoice>, port: u16) -> Self {
        Self {
            socket,
            choice,
            port,
            clients: Mutex::default(),
            shortage: Mutex::default(),
            drains_on_close: AtomicBool::new(false),
        }
    }

    /// Pending responses are still relayed for a while after the frontend is closed.
    pub(crate) fn drain_on_close(&self) {
        self.drains_on_close.store(true, Ordering::Relaxed);
    }

    pub(crate) fn socket(&self) -> &UdpSocket {
        &self.socket
    }

    /// Evicts the clients that may no longer use their endpoint under these rules.
    pub(crate) fn set_rules(&self, rules: &Rules) {
        self.retain_clients(|peer, session| self.may_keep(rules, peer, session));
    }

    fn may_keep(&self, rules: &Rules, peer: Peer, session: &Session) -> bool {
        self.choice
            .may_keep(rules, peer.client.ip(), peer.local, session.endpoint.at)
    }

    /// Acquires a permit for a new client, if necessary by evicting one that has received its response.
    fn permit(&self) -> Option<OwnedSemaphorePermit> {
        let sessions = &self.choice.shared.sessions;
        let permit = sessions.clone().try_acquire_owned().ok();
        let mut shortage = self.shortage.lock();
        if permit.is_some() {
            shortage.reported &= sessions.available_permits() == 0;
            return permit;
        }

        let now = Instant::now();
        if shortage
            .evicted
            .is_none_or(|last| now.duration_since(last) >= EVICT_INTERVAL)
        {
            shortage.evicted = Some(now);
            self.retain_clients(|_, session| !session.is_evictable(now));
        }

        let permit = sessions.clone().try_acquire_owned().ok();
        if permit.is_none() {
            metrics::counter!("svcnet_proxy_udp_clients_refused_total").increment(1);
            if !shortage.reported {
                shortage.reported = true;
                tracing::warn!(
                    port = self.port,
                    "too many UDP clients for the open file limit: dropping datagrams from new clients; \
                     raise the limit (LimitNOFILE), or use another proxy mode"
                );
            }
        }
        permit
    }

    /// Evicts clients for which `predicate` returns false. Their next datagram starts a new session.
    fn retain_clients(&self, predicate: impl Fn(Peer, &Session) -> bool) {
        // Drop them after releasing the lock, since dropping takes other locks.
        let evicted: Vec<(Peer, Client)> = {
            let mut clients = self.clients.lock();
            clients
                .extract_if(|peer, client| !predicate(*peer, &client.session))
                .collect()
        };
        for (_, client) in &evicted {
            client.task.abort();
        }
    }

    /// Evicts clients when policies deny access to their endpoint.
    async fn enforce_policies(&self) {
        let Some(mut changes) = self.choice.shared.changes() else {
            return std::future::pending().await;
        };
        while changes.changed().await.is_ok() {
            self.retain_clients(|_, session| session.endpoint.is_allowed());
        }
        std::future::pending().await
    }

    /// Relays until stopped. Another mode or process may then serve the clients.
    pub(crate) async fn serve(
        self: Arc<Self>,
        mut closing: watch::Receiver<Option<Duration>>,
        _address: Option<AddressGuard>,
    ) {
        tokio::select! {
            biased;
            _ = closing.wait_for(Option::is_some) => {}
            () = self.enforce_policies() => {}
            () = self.receive() => {}
        }

        if self.drains_on_close.load(Ordering::Relaxed) {
            tokio::time::sleep(UDP_DRAIN).await;
        }
        for (_, client) in self.clients.lock().drain() {
            client.task.abort();
        }
    }

    async fn receive(self: &Arc<Self>) {
        while self.socket.readable().await.is_ok() {
            // Allocate the buffer only while datagrams arrive: most sockets are idle.
            let mut buffer = vec![0; DATAGRAM_MAX];
            loop {
                match self
                    .socket
                    .try_io(Interest::READABLE, || receive(&self.socket, &mut buffer))
                {
                    Ok((length, peer)) => self.forward(peer, &buffer[..length]),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    // An ICMP error for an earlier reply.
                    Err(error) => tracing::trace!(%error, "receive"),
                }
            }
        }
    }

    /// Forwards a client's datagram. On failure the datagram is dropped, as UDP allows.
    fn forward(self: &Arc<Self>, peer: Peer, datagram: &[u8]) {
        let known = self
            .clients
            .lock()
            .get(&peer)
            .map(|client| client.session.clone());
        let Some(session) = known.or_else(|| self.admit(peer)) else {
            return;
        };

        session.touch();
        // Bypass the runtime, which does not know yet that a new socket is writable.
        if let Err(error) = SockRef::from(&session.socket).send(datagram) {
            tracing::trace!(%error, src.addr = %peer.client, "send to an endpoint");
        }
    }

    /// Chooses an endpoint for a new client.
    fn admit(self: &Arc<Self>, peer: Peer) -> Option<Arc<Session>> {
        let permit = self.permit()?;
        let Peer { client, local } = peer;
        // Denied datagrams are dropped, as in the kernel.
        let endpoint = self
            .choice
            .choose(client.ip(), SocketAddr::new(local, self.port), &[])
            .ok()?;

        let session = match socket_to(&endpoint) {
            Ok(socket) => Arc::new(Session {
                endpoint,
                socket,
                started_at: Instant::now(),
                last_used: Mutex::new(Instant::now()),
                has_reply: AtomicBool::new(false),
            }),
            Err(error) => {
                tracing::debug!(%error, dst.addr = %endpoint.at, "cannot open a socket to an endpoint");
                return None;
            }
        };

        // Hold the lock while spawning the task, so that it finds its entry when it exits.
        let mut clients = self.clients.lock();
        let task =
            svcnet_runtime::task::spawn(self.clone().run_session(peer, session.clone())).abort_handle();
        clients.insert(
            peer,
            Client {
                session: session.clone(),
                task,
                _permit: permit,
            },
        );
        drop(clients);

        // A concurrent change of policies or rules did not see this client.
        let rules = self.choice.rules();
        if session.endpoint.is_allowed() && self.may_keep(&rules, peer, &session) {
            return Some(session);
        }
        self.retain_clients(|_, kept| !std::ptr::eq(kept, &*session));
        None
    }

    /// Forwards replies until the timeout.
    async fn run_session(self: Arc<Self>, peer: Peer, session: Arc<Session>) {
        loop {
            tokio::select! {
                ready = session.socket.readable() => {
                    if ready.is_err() || self.relay_replies(peer, &session).is_err() {
                        break;
                    }
                }
                () = tokio::time::sleep_until(session.deadline().into()) => {
                    if session.deadline() <= Instant::now() {
                        break;
                    }
                }
            }
        }

        let mut clients = self.clients.lock();
        clients.remove(&peer);
        clients.shrink_if_sparse();
    }

    /// Relays pending replies to the client. Fails if the endpoint is gone.
    fn relay_replies(&self, peer: Peer, session: &Session) -> io::Result<()> {
        let mut buffer = vec![0; DATAGRAM_MAX];
        loop {
            match session.socket.try_recv(&mut buffer) {
                Ok(length) => {
                    session.has_reply.store(true, Ordering::Relaxed);
                    session.touch();
                    if let Err(error) = send(&self.socket, peer, &buffer[..length]) {
                        tracing::trace!(%error, dst.addr = %peer.client, "send to a client");
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }
}

impl Session {
    fn touch(&self) {
        *self.last_used.lock() = Instant::now();
    }

    fn last_used(&self) -> Instant {
        *self.last_used.lock()
    }

    fn deadline(&self) -> Instant {
        let last_used = self.last_used();
        let has_reply = self.has_reply.load(Ordering::Relaxed);
        last_used + idle_timeout(has_reply, last_used.duration_since(self.started_at))
    }

    /// Whether the client has received its response, and is unlikely to send more.
    fn is_evictable(&self, now: Instant) -> bool {
        let last_used = self.last_used();
        let has_reply = self.has_reply.load(Ordering::Relaxed);
        has_reply
            && last_used.duration_since(self.started_at) < STREAM_AFTER
            && now.duration_since(last_used) >= IDLE_BEFORE_EVICTION
    }
}

/// The idle timeout of a client, depending on how long it was active.
fn idle_timeout(has_reply: bool, active: Duration) -> Duration {
    if has_reply && active > STREAM_AFTER {
        IDLE_STREAM
    } else {
        IDLE
    }
}

fn socket_to(endpoint: &SelectedEndpoint) -> io::Result<UdpSocket> {
    let at = endpoint.at;
    let socket = Socket::new(Domain::for_address(at), Type::DGRAM.nonblocking(), None)?;
    if let Some(source) = &endpoint.from {
        bind_source(&socket, source.ip)?;
        socket.bind(&SocketAddr::new(source.ip, 0).into())?;
    }

    socket.connect(&at.into())?;
    UdpSocket::from_std(socket.into())
}

/// Receives a datagram, with its sender and destination.
fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<(usize, Peer)> {
    let mut space = nix::cmsg_space!(libc::in6_pktinfo);
    let mut vectors = [IoSliceMut::new(buffer)];
    let message = recvmsg::<SockaddrStorage>(
        socket.as_raw_fd(),
        &mut vectors,
        Some(&mut space),
        MsgFlags::MSG_DONTWAIT,
    )?;

    let client = message.address.as_ref().and_then(address_of);
    let local = message.cmsgs()?.find_map(|control| match control {
        ControlMessageOwned::Ipv4PacketInfo(info) => Some(IpAddr::from(info.ipi_addr.s_addr.to_ne_bytes())),
        ControlMessageOwned::Ipv6PacketInfo(info) => Some(IpAddr::from(info.ipi6_addr.s6_addr)),
        _ => None,
    });

    match (client, local) {
        (Some(client), Some(local)) => Ok((message.bytes, Peer { client, local })),
        _ => Err(io::Error::other("a datagram without addresses")),
    }
}

fn address_of(storage: &SockaddrStorage) -> Option<SocketAddr> {
    if let Some(at) = storage.as_sockaddr_in() {
        return Some(SocketAddrV4::from(*at).into());
    }
    storage.as_sockaddr_in6().map(|at| SocketAddrV6::from(*at).into())
}

/// Sends to a client, from the address that the client used.
fn send(socket: &UdpSocket, Peer { client, local }: Peer, datagram: &[u8]) -> io::Result<()> {
    let to = SockaddrStorage::from(client);
    let vectors = [IoSlice::new(datagram)];

    let v4;
    let v6;
    let control = match local {
        IpAddr::V4(ip) => {
            v4 = libc::in_pktinfo {
                ipi_ifindex: 0,
                ipi_spec_dst: libc::in_addr {
                    s_addr: u32::from_ne_bytes(ip.octets()),
                },
                ipi_addr: libc::in_addr { s_addr: 0 },
            };
            ControlMessage::Ipv4PacketInfo(&v4)
        }
        IpAddr::V6(ip) => {
            v6 = libc::in6_pktinfo {
                ipi6_addr: libc::in6_addr { s6_addr: ip.octets() },
                ipi6_ifindex: 0,
            };
            ControlMessage::Ipv6PacketInfo(&v6)
        }
    };

    sendmsg(
        socket.as_raw_fd(),
        &vectors,
        &[control],
        MsgFlags::MSG_DONTWAIT,
        Some(&to),
    )?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_streams_are_kept_for_long() {
        let short = Duration::from_secs(30);
        let long = Duration::from_secs(120);

        assert_eq!(idle_timeout(false, Duration::ZERO), short, "no reply");
        assert_eq!(
            idle_timeout(true, Duration::from_secs(1)),
            short,
            "a request and its reply"
        );
        assert_eq!(idle_timeout(true, Duration::from_secs(3)), long, "a stream");
        assert_eq!(
            idle_timeout(false, Duration::from_secs(3)),
            short,
            "a stream without replies"
        );
    }
}
