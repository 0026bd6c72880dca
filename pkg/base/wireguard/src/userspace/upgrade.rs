//! Replaces the process of a device without losing a packet.
//!
//! The new process gets the tun device, the UDP socket and the configuration of the old one, so the link and
//! its routes stay. boringtun cannot export sessions, so the new process starts a handshake with each peer
//! and holds outgoing packets until that completes. Meanwhile peers still use the old sessions: it forwards
//! their datagrams to the old process, which decrypts them.
//!
//! Other releases speak this protocol too. Fields may only be added, with a default.

use std::fs::File;
use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use ipnet::IpNet;
use nix::sys::socket::{setsockopt, sockopt};
use serde::{Deserialize, Serialize};
use socket2::{Domain, Type};
use svcnet_netlink::descriptors;
use svcnet_netlink::wireguard::Key;

use super::control::{self, Request};
use super::socket::{BUFFER_BYTES, Socket};

/// How long the old process decrypts. A lost handshake initiation is repeated after 5 s.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

/// The configuration of a device, and the state of its peers.
#[derive(Serialize, Deserialize)]
pub(super) struct State {
    pub(super) private_key: Option<Key>,
    pub(super) peers: Vec<PeerState>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct PeerState {
    pub(super) key: Key,
    pub(super) remote: Option<SocketAddr>,
    pub(super) local: Option<Ipv6Addr>,
    pub(super) keepalive_seconds: u16,
    pub(super) allowed: Vec<IpNet>,
    pub(super) last_handshake: Option<SystemTime>,
    pub(super) received_bytes: u64,
}

/// The state and descriptors that the new process receives.
pub(super) struct Inherited {
    pub(super) tun: File,
    pub(super) socket: Socket,
    pub(super) state: State,
    pub(super) predecessor: Predecessor,
}

/// The new process's connection to the old one.
pub(super) struct Predecessor(socket2::Socket);

/// The old process's connection to the new one.
pub(super) struct Successor {
    socket: socket2::Socket,
    deadline: Instant,
}

/// Requests the device from the process that listens on `control`. Fails if its release cannot hand over.
pub(super) fn take_over(control: &Path) -> io::Result<Inherited> {
    let stream = UnixStream::connect(control)?;
    control::send(&stream, &Request::HandOver)?;
    stream.set_read_timeout(Some(control::TIMEOUT))?;

    let received = descriptors::receive(&stream)?;
    let Ok([tun, socket, predecessor]) = <[_; 3]>::try_from(received) else {
        return Err(io::Error::other(
            "the running process cannot hand over its device",
        ));
    };

    Ok(Inherited {
        tun: tun.into(),
        socket: Socket::inherit(socket)?,
        state: control::receive(&stream)?,
        predecessor: Predecessor(predecessor.into()),
    })
}

/// Responds to [`take_over`]. This process must have stopped reading from `tun` and `socket`.
pub(super) fn hand_over(
    stream: &UnixStream,
    [tun, socket]: [BorrowedFd<'_>; 2],
    state: &State,
) -> io::Result<Successor> {
    let (ours, theirs) = socket2::Socket::pair(Domain::UNIX, Type::SEQPACKET, None)?;
    // This fails in a user namespace, where the default buffer size remains.
    _ = setsockopt(&theirs, sockopt::SndBufForce, &BUFFER_BYTES);
    descriptors::send(stream, &[tun, socket, theirs.as_fd()])?;
    control::send(stream, state)?;

    Ok(Successor {
        socket: ours,
        deadline: Instant::now() + DRAIN_TIMEOUT,
    })
}

impl Predecessor {
    /// Forwards a datagram. It is dropped if the old process is slow or has exited.
    pub(super) fn forward(&self, datagram: &[u8]) {
        _ = self
            .0
            .send_with_flags(datagram, libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL);
    }
}

impl Successor {
    /// The next forwarded datagram. `None` after the drain, or when the new process has exited.
    pub(super) fn receive<'a>(&self, buffer: &'a mut [u8]) -> Option<&'a [u8]> {
        let remaining = self.deadline.checked_duration_since(Instant::now())?;
        self.socket
            .set_read_timeout(Some(remaining.max(Duration::from_millis(1))))
            .ok()?;

        let length = io::Read::read(&mut &self.socket, buffer).ok()?;
        if length == 0 {
            return None;
        }
        Some(&buffer[..length])
    }
}
