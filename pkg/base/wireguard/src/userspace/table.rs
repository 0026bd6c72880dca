//! The configuration of a device: its key, and its peers by key, by session and by address.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, MutexGuard};

use anyhow::bail;
use boringtun::noise::handshake::parse_handshake_anon;
use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::noise::{Packet, Tunn, TunnResult};
use boringtun::x25519::{PublicKey, StaticSecret};
use ipnet::IpNet;
use svcnet_netlink::wireguard::{self, Change, Device, Key, PeerChange};
use svcnet_sync::Mutex;

use super::peer::{Peer, Tunnel};
use super::socket::{Endpoint, Socket};
use super::upgrade::{PeerState, State};

/// The rate of handshake messages per second above which senders must prove their address with a cookie. An
/// initiation counts twice.
const HANDSHAKES_MAX: u64 = 1000;

struct Identity {
    secret: StaticSecret,
    public: PublicKey,
    limiter: Arc<RateLimiter>,
}

#[derive(Default)]
pub(super) struct Table {
    identity: Option<Identity>,
    peers: BTreeMap<Key, Mutex<Peer>>,
    tunnels: HashMap<u32, Key>,
    allowed: BTreeMap<IpNet, Key>,
    /// The prefix lengths that `allowed` has ever contained, for longest-prefix lookups. There are few.
    lengths: BTreeSet<u8>,
}

impl Table {
    /// Returns the peer with the longest prefix that contains an address.
    pub(super) fn route(&self, address: IpAddr) -> Option<&Key> {
        self.lengths
            .iter()
            .rev()
            .find_map(|length| self.allowed.get(&IpNet::new(address, *length).ok()?.trunc()))
    }

    pub(super) fn peer(&self, key: &Key) -> Option<MutexGuard<'_, Peer>> {
        self.peers.get(key).map(Mutex::lock)
    }

    /// Handles a datagram, and returns the packet in it. Senders that do not know the public key get no
    /// response.
    pub(super) fn decrypt<'a>(
        &self,
        datagram: &[u8],
        from: Endpoint,
        buffer: &'a mut [u8],
        socket: &Socket,
    ) -> Option<&'a [u8]> {
        let identity = self.identity.as_ref()?;
        let (key, index) = match Tunn::parse_incoming_packet(datagram).ok()? {
            Packet::HandshakeInit(initiation) => {
                // Verify the MAC and the rate limit before the expensive decryption.
                if let Err(rejection) =
                    identity
                        .limiter
                        .verify_packet(Some(from.remote.ip()), datagram, buffer)
                {
                    if let TunnResult::WriteToNetwork(cookie) = rejection {
                        socket.send(cookie, from);
                    }
                    return None;
                }
                let half_handshake = parse_handshake_anon(&identity.secret, &identity.public, &initiation);
                (half_handshake.ok()?.peer_static_public, None)
            }
            Packet::HandshakeResponse(message) => self.tunnel_of(message.receiver_idx)?,
            Packet::PacketCookieReply(message) => self.tunnel_of(message.receiver_idx)?,
            Packet::PacketData(message) => self.tunnel_of(message.receiver_idx)?,
        };

        let (packet, source) = self.peer(&key)?.decrypt(index, datagram, from, buffer, socket)?;
        if self.route(source) != Some(&key) {
            return None;
        }
        Some(packet)
    }

    /// Returns the peer's key and the tunnel's index for a session index.
    fn tunnel_of(&self, session: u32) -> Option<(Key, Option<u32>)> {
        let index = session >> 8;
        Some((*self.tunnels.get(&index)?, Some(index)))
    }

    /// Whether a datagram carries data for a session that this process does not have.
    pub(super) fn is_for_unknown_session(&self, datagram: &[u8]) -> bool {
        let Ok(Packet::PacketData(message)) = Tunn::parse_incoming_packet(datagram) else {
            return false;
        };
        !self.tunnels.contains_key(&(message.receiver_idx >> 8))
    }

    pub(super) fn export(&self) -> State {
        let peers = self.read(0).peers.into_iter().map(|peer| PeerState {
            key: peer.key,
            remote: peer.endpoint,
            local: self.peer(&peer.key).and_then(|peer| peer.endpoint?.local),
            keepalive_seconds: peer.keepalive_seconds,
            allowed: peer.allowed,
            last_handshake: peer.last_handshake,
            received_bytes: peer.received_bytes,
        });

        State {
            private_key: self.identity.as_ref().map(|identity| identity.secret.to_bytes()),
            peers: peers.collect(),
        }
    }

    /// Continues where another process has stopped, and starts a handshake with each peer.
    pub(super) fn import(state: State, socket: &Socket) -> Self {
        let mut table = Self::default();
        for state in state.peers {
            let change = PeerChange {
                key: state.key,
                endpoint: None,
                keepalive_seconds: state.keepalive_seconds,
                allowed: state.allowed,
            };
            table.set_peer(&change, socket);

            if let Some(mut peer) = table.peer(&state.key) {
                let local = state.local;
                peer.endpoint = state.remote.map(|remote| Endpoint { remote, local });
                peer.last_handshake = state.last_handshake;
                peer.received_bytes = state.received_bytes;
            }
        }

        if let Some(secret) = state.private_key {
            table.set_key(StaticSecret::from(secret), socket);
        }
        table
    }

    /// Runs the timers, and returns the tunnels to [remove](Self::remove_tunnels).
    pub(super) fn tick(&self, socket: &Socket) -> Vec<u32> {
        if let Some(identity) = &self.identity {
            identity.limiter.reset_count();
        }
        self.peers
            .values()
            .filter_map(|peer| peer.lock().tick(socket))
            .collect()
    }

    pub(super) fn remove_tunnels(&mut self, tunnels: &[u32]) {
        self.tunnels.retain(|index, _| !tunnels.contains(index));
    }

    pub(super) fn read(&self, port: u16) -> Device {
        let mut allowed: BTreeMap<&Key, Vec<IpNet>> = BTreeMap::new();
        for (net, key) in &self.allowed {
            allowed.entry(key).or_default().push(*net);
        }

        let peers = self.peers.values().map(Mutex::lock).map(|peer| wireguard::Peer {
            key: peer.key,
            endpoint: peer.endpoint.map(|endpoint| endpoint.remote),
            keepalive_seconds: peer.keepalive_seconds,
            allowed: allowed.get(&peer.key).cloned().unwrap_or_default(),
            last_handshake: peer.last_handshake,
            received_bytes: peer.received_bytes,
        });

        Device {
            public_key: self.identity.as_ref().map(|identity| identity.public.to_bytes()),
            port,
            peers: peers.collect(),
        }
    }

    pub(super) fn change(&mut self, change: &Change, socket: &Socket) -> anyhow::Result<()> {
        match change {
            Change::PrivateKey(secret) => self.set_key(StaticSecret::from(*secret), socket),
            Change::Port(_) => bail!("the port of a userspace device cannot be changed"),
            Change::Peer(change) => self.set_peer(change, socket),
            Change::RemovePeer(key) => {
                self.peers.remove(key);
                self.tunnels.retain(|_, owner| owner != key);
                self.allowed.retain(|_, owner| owner != key);
            }
        }
        Ok(())
    }

    fn set_key(&mut self, secret: StaticSecret, socket: &Socket) {
        let public = PublicKey::from(&secret);
        self.identity = Some(Identity {
            secret,
            public,
            limiter: Arc::new(RateLimiter::new(&public, HANDSHAKES_MAX)),
        });

        let keys: Vec<Key> = self.peers.keys().copied().collect();
        for key in keys {
            let tunnel = self.new_tunnel(key);
            let Some(mut peer) = self.peer(&key) else { continue };

            let previous = std::mem::replace(&mut peer.tunnel, tunnel);
            // The peer may still send through the sessions of the process that this one replaces.
            if previous.is_none() {
                peer.keep_alive(socket);
            }
            let dropped = std::mem::replace(&mut peer.previous_tunnel, previous);
            drop(peer);

            if let Some(dropped) = dropped {
                self.tunnels.remove(&dropped.index);
            }
        }
    }

    fn new_tunnel(&mut self, key: Key) -> Option<Tunnel> {
        let Identity { secret, limiter, .. } = self.identity.as_ref()?;
        // The index is random, so that session indices reveal nothing about other peers.
        let index = std::iter::repeat_with(|| rand::random::<u32>() >> 8)
            .find(|index| !self.tunnels.contains_key(index))?;
        self.tunnels.insert(index, key);

        let preshared_key = None;
        // `Peer::tick` sends the keepalives.
        let persistent_keepalive = None;
        let protocol = Tunn::new(
            secret.clone(),
            key.into(),
            preshared_key,
            persistent_keepalive,
            index,
            Some(limiter.clone()),
        );
        Some(Tunnel { index, protocol })
    }

    fn set_peer(&mut self, change: &PeerChange, socket: &Socket) {
        let key = change.key;
        if !self.peers.contains_key(&key) {
            let mut peer = Peer::new(key);
            peer.tunnel = self.new_tunnel(key);
            self.peers.insert(key, Mutex::new(peer));
        }

        self.allowed
            .extend(change.allowed.iter().map(|net| (net.trunc(), key)));
        self.lengths.extend(change.allowed.iter().map(IpNet::prefix_len));

        let Some(mut peer) = self.peer(&key) else { return };
        if let Some(remote) = change.endpoint {
            peer.endpoint = Some(Endpoint { remote, local: None });
        }

        // As in the kernel, the first keepalive is sent at once.
        let previous = std::mem::replace(&mut peer.keepalive_seconds, change.keepalive_seconds);
        if previous == 0 && change.keepalive_seconds > 0 {
            peer.keep_alive(socket);
        }
    }
}
