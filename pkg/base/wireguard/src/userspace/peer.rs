//! One peer of a device: its sessions, and the packets that wait for one.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::{Duration, Instant, SystemTime};

use boringtun::noise::{Tunn, TunnResult};
use svcnet_netlink::wireguard::Key;

use super::socket::{Endpoint, Socket};

/// Bytes that encryption adds to a packet.
const OVERHEAD: usize = 32;
/// The size of a handshake initiation, the largest message of the protocol itself.
const INITIATION: usize = 148;
const TYPE_INITIATION: u8 = 1;
const TYPE_RESPONSE: u8 = 2;
const TYPE_COOKIE: u8 = 3;
const TYPE_DATA: u8 = 4;
/// Limits of the packets that wait for a handshake. They cover the replacement of a key at the full rate of a
/// TCP connection.
const QUEUED_BYTES_MAX: usize = 4 << 20;
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// boringtun's state for one pair of keys.
pub(super) struct Tunnel {
    /// The upper 24 bits of its session indices.
    pub(super) index: u32,
    pub(super) protocol: Tunn,
}

pub(super) struct Peer {
    pub(super) key: Key,
    /// `None` while the device has no key.
    pub(super) tunnel: Option<Tunnel>,
    /// The tunnel of the device's previous key. The peer uses it until it learns the new key.
    pub(super) previous_tunnel: Option<Tunnel>,
    pub(super) endpoint: Option<Endpoint>,
    pub(super) keepalive_seconds: u16,
    pub(super) received_bytes: u64,
    pub(super) last_handshake: Option<SystemTime>,
    /// The session index in the last response or packet.
    last_session: Option<[u8; 4]>,
    last_sent: Instant,
    queued: VecDeque<(Instant, Vec<u8>)>,
    queued_bytes: usize,
}

/// Encrypted packets, back to back.
#[derive(Default)]
pub(super) struct EncryptedBatch {
    buffer: Vec<u8>,
    length: usize,
    /// The size of the first packet.
    size: usize,
}

impl EncryptedBatch {
    pub(super) fn send(&mut self, socket: &Socket, to: Option<Endpoint>) {
        if let Some(to) = to
            && self.length > 0
        {
            socket.send_batch(&self.buffer[..self.length], self.size, to);
        }
        self.length = 0;
    }
}

impl Peer {
    pub(super) fn new(key: Key) -> Self {
        Self {
            key,
            tunnel: None,
            previous_tunnel: None,
            endpoint: None,
            keepalive_seconds: 0,
            received_bytes: 0,
            last_handshake: None,
            last_session: None,
            last_sent: Instant::now(),
            queued: VecDeque::new(),
            queued_bytes: 0,
        }
    }

    fn session(&mut self) -> Option<&mut Tunn> {
        let protocol = &mut self.tunnel.as_mut()?.protocol;
        protocol.time_since_last_handshake()?;
        Some(protocol)
    }

    /// Encrypts packets, of which only the last may be shorter than the first. Without a session, they wait
    /// for one.
    pub(super) fn encrypt(&mut self, packet: &[u8], encrypted: &mut EncryptedBatch, socket: &Socket) {
        let Some(session) = self.session() else {
            if self.queued_bytes + packet.len() <= QUEUED_BYTES_MAX {
                self.queued_bytes += packet.len();
                self.queued.push_back((Instant::now(), packet.to_vec()));
            }
            return self.initiate_handshake(socket);
        };

        let end = encrypted.length + packet.len() + OVERHEAD;
        if encrypted.buffer.len() < end {
            encrypted.buffer.resize(end, 0);
        }

        if let TunnResult::WriteToNetwork(datagram) =
            session.encapsulate(packet, &mut encrypted.buffer[encrypted.length..])
        {
            if encrypted.length == 0 {
                encrypted.size = datagram.len();
            }
            encrypted.length = end;
        }
    }

    /// Starts a handshake, unless one is under way.
    fn initiate_handshake(&mut self, socket: &Socket) {
        let Some(tunnel) = &mut self.tunnel else {
            return;
        };
        let Some(endpoint) = self.endpoint else {
            return;
        };

        let mut buffer = [0; INITIATION];
        if let TunnResult::WriteToNetwork(message) =
            tunnel.protocol.format_handshake_initiation(&mut buffer, false)
        {
            socket.send(message, endpoint);
        }
    }

    /// Sends an empty packet, or starts a handshake.
    pub(super) fn keep_alive(&mut self, socket: &Socket) {
        self.last_sent = Instant::now();
        if self.session().is_none() {
            return self.initiate_handshake(socket);
        }

        let mut encrypted = EncryptedBatch::default();
        self.encrypt(&[], &mut encrypted, socket);
        encrypted.send(socket, self.endpoint);
    }

    /// Handles a datagram for the tunnel of that index, or a handshake initiation. Returns the packet in it,
    /// and its source.
    pub(super) fn decrypt<'a>(
        &mut self,
        index: Option<u32>,
        datagram: &[u8],
        from: Endpoint,
        buffer: &'a mut [u8],
        socket: &Socket,
    ) -> Option<(&'a [u8], IpAddr)> {
        let kind = *datagram.first()?;
        let tunnel = match &mut self.previous_tunnel {
            Some(previous_tunnel) if Some(previous_tunnel.index) == index && kind == TYPE_DATA => {
                previous_tunnel
            }
            _ => self.tunnel.as_mut()?,
        };

        let packet: Option<(&[u8], IpAddr)> =
            match tunnel
                .protocol
                .decapsulate(Some(from.remote.ip()), datagram, buffer)
            {
                TunnResult::Err(_) => return None,
                // Anyone who knows a public key can cause or forge a cookie, so it must not move the
                // endpoint.
                TunnResult::Done if kind == TYPE_COOKIE => return None,
                TunnResult::Done => None,
                TunnResult::WriteToNetwork(reply) => {
                    socket.send(reply, from);
                    if reply.first() == Some(&TYPE_COOKIE) {
                        return None;
                    }
                    None
                }
                TunnResult::WriteToTunnelV4(packet, source) => Some((packet, source.into())),
                TunnResult::WriteToTunnelV6(packet, source) => Some((packet, source.into())),
            };

        // As in the kernel, a handshake counts once the peer has proved that it has the session.
        let session_at = if kind == TYPE_RESPONSE { 8 } else { 4 };
        let session = datagram
            .get(session_at..)
            .and_then(|rest| rest.first_chunk().copied());
        if kind != TYPE_INITIATION && self.last_session != session {
            self.last_session = session;
            self.last_handshake = Some(SystemTime::now());
        }

        self.endpoint = Some(from);
        self.received_bytes += datagram.len() as u64;
        if !self.queued.is_empty() && self.session().is_some() {
            self.flush_queue(socket);
        }

        packet
    }

    fn flush_queue(&mut self, socket: &Socket) {
        let mut encrypted = EncryptedBatch::default();
        self.queued_bytes = 0;
        for (_, packet) in std::mem::take(&mut self.queued) {
            self.encrypt(&packet, &mut encrypted, socket);
            encrypted.send(socket, self.endpoint);
        }
    }

    /// Runs the protocol's timers. Returns the index of a tunnel that has expired.
    pub(super) fn tick(&mut self, socket: &Socket) -> Option<u32> {
        let mut buffer = [0; INITIATION];
        if let Some(tunnel) = &mut self.tunnel
            && let TunnResult::WriteToNetwork(message) = tunnel.protocol.update_timers(&mut buffer)
            && let Some(endpoint) = self.endpoint
        {
            socket.send(message, endpoint);
        }

        // boringtun's own keepalive interval cannot be changed without dropping the sessions.
        if self.keepalive_seconds > 0 && self.last_sent.elapsed().as_secs() >= self.keepalive_seconds.into() {
            self.keep_alive(socket);
        }

        while let Some((since, packet)) = self.queued.front()
            && since.elapsed() > QUEUE_TIMEOUT
        {
            self.queued_bytes -= packet.len();
            self.queued.pop_front();
        }

        let expired = self.previous_tunnel.take_if(|previous_tunnel| {
            // Only expire its sessions: nothing is sent with the previous key.
            previous_tunnel.protocol.update_timers(&mut buffer);
            previous_tunnel.protocol.time_since_last_handshake().is_none()
        });
        expired.map(|tunnel| tunnel.index)
    }
}
