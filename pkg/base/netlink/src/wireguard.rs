//! The kernel's WireGuard devices, configured through generic netlink. Constants as in
//! `include/uapi/linux/wireguard.h`.
//!
//! The types also describe devices in user space, which take them as JSON from agents of any release.

use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::time::{Duration, SystemTime};

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP};
use netlink_packet_route::link::InfoKind;
use rtnetlink::{LinkMessageBuilder, LinkUnspec};
use serde::{Deserialize, Serialize};

use crate::attr::{Reader, Writer, bytes_at};
use crate::genl::{self, Socket};
use crate::rt::{self, Answer, Rtnl};

/// The name of the kind of link, and of the family of generic netlink.
pub const KIND: &str = "wireguard";

const VERSION: u8 = 1;
const GET_DEVICE: u8 = 0;
const SET_DEVICE: u8 = 1;
const DEVICE_NAME: u16 = 2;
const DEVICE_PRIVATE_KEY: u16 = 3;
const DEVICE_PUBLIC_KEY: u16 = 4;
const DEVICE_PORT: u16 = 6;
const DEVICE_PEERS: u16 = 8;
const PEER_KEY: u16 = 1;
const PEER_FLAGS: u16 = 3;
const PEER_ENDPOINT: u16 = 4;
const PEER_KEEPALIVE: u16 = 5;
const PEER_HANDSHAKE: u16 = 6;
const PEER_RECEIVED: u16 = 7;
const PEER_ALLOWED: u16 = 9;
const ALLOWED_FAMILY: u16 = 1;
const ALLOWED_ADDRESS: u16 = 2;
const ALLOWED_PREFIX: u16 = 3;
const FLAG_REMOVE: u32 = 1;
const AF_INET: u16 = libc::AF_INET as u16;
const AF_INET6: u16 = libc::AF_INET6 as u16;
/// Networks in one message: an attribute holds less than 64 KiB.
const ALLOWED_MAX: usize = 1000;

/// A public or private key.
pub type Key = [u8; 32];

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    pub public_key: Option<Key>,
    pub port: u16,
    pub peers: Vec<Peer>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    pub key: Key,
    /// The peer's endpoint: as configured, or the source of the last authenticated packet.
    pub endpoint: Option<SocketAddr>,
    /// The persistent keepalive interval. 0 disables it.
    pub keepalive_seconds: u16,
    /// The destinations of packets to the peer, and the only sources of packets from it.
    pub allowed: Vec<IpNet>,
    pub last_handshake: Option<SystemTime>,
    /// Authenticated bytes received, including handshakes.
    pub received_bytes: u64,
}

/// A change of a device. It has no `Debug`, because it may hold a private key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Invalidates all sessions for sending. Outgoing packets wait for the next handshake, and incoming
    /// packets of previous sessions are still accepted.
    PrivateKey(Key),
    Port(u16),
    /// Adds or changes a peer.
    Peer(PeerChange),
    RemovePeer(Key),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerChange {
    pub key: Key,
    /// `None` keeps the current endpoint.
    pub endpoint: Option<SocketAddr>,
    pub keepalive_seconds: u16,
    /// Allowed IPs to add. Each is moved atomically from the peer that had it.
    pub allowed: Vec<IpNet>,
}

impl<S: rt::Socket> Rtnl<S> {
    /// Adds a WireGuard link, initially down. The kernel loads the module; without it, the error satisfies
    /// [`is_unsupported`](rt::Error::is_unsupported).
    pub fn add_wireguard(&mut self, name: &str) -> Answer<'_, S, ()> {
        let link = LinkMessageBuilder::<LinkUnspec>::new_with_info_kind(InfoKind::Wireguard);
        self.add_link("add wireguard", name, link.name(name))
    }
}

/// A socket to the kernel's WireGuard.
pub struct Wireguard {
    socket: Socket,
    family: u16,
}

impl Wireguard {
    /// `None` if the kernel has no WireGuard.
    pub fn open() -> Result<Option<Self>, genl::Error> {
        let mut socket = Socket::open()?;
        Ok(socket.family(KIND)?.map(|family| Self { socket, family }))
    }

    pub fn device(&mut self, name: &str) -> Result<Device, genl::Error> {
        let request = genl::message(self.family, GET_DEVICE, VERSION, NLM_F_DUMP, |w| {
            w.text(DEVICE_NAME, name);
        });
        let what = format!("read WireGuard device {name}");
        let parts = self.socket.dump(request, &what, |body| Some(read_device(body)))?;
        Ok(join(parts))
    }

    pub fn change(&mut self, name: &str, changes: &[Change]) -> Result<(), genl::Error> {
        let what = format!("configure WireGuard device {name}");
        for change in changes.iter().flat_map(split) {
            let request = genl::message(self.family, SET_DEVICE, VERSION, NLM_F_ACK, |w| {
                write_change(w.text(DEVICE_NAME, name), &change);
            });
            self.socket.transact(request, &what, |_| Some(()))?;
        }

        Ok(())
    }
}

/// Splits a change into changes that each fit into one message.
fn split(change: &Change) -> Vec<Change> {
    match change {
        Change::Peer(peer) if peer.allowed.len() > ALLOWED_MAX => peer
            .allowed
            .chunks(ALLOWED_MAX)
            .map(|allowed| {
                Change::Peer(PeerChange {
                    allowed: allowed.to_vec(),
                    ..*peer
                })
            })
            .collect(),
        _ => vec![change.clone()],
    }
}

fn write_change(w: &mut Writer<'_>, change: &Change) {
    match change {
        Change::PrivateKey(key) => w.raw(DEVICE_PRIVATE_KEY, key),
        Change::Port(port) => w.raw(DEVICE_PORT, &port.to_ne_bytes()),
        Change::Peer(peer) => w.nest(DEVICE_PEERS, |w| {
            w.nest(0, |w| write_peer(w, peer));
        }),
        Change::RemovePeer(key) => w.nest(DEVICE_PEERS, |w| {
            w.nest(0, |w| {
                w.raw(PEER_KEY, key).raw(PEER_FLAGS, &FLAG_REMOVE.to_ne_bytes());
            });
        }),
    };
}

fn write_peer(w: &mut Writer<'_>, peer: &PeerChange) {
    w.raw(PEER_KEY, &peer.key);
    w.raw(PEER_KEEPALIVE, &peer.keepalive_seconds.to_ne_bytes());
    if let Some(endpoint) = peer.endpoint {
        w.raw(PEER_ENDPOINT, &sockaddr(endpoint));
    }

    w.nest(PEER_ALLOWED, |w| {
        for net in &peer.allowed {
            w.nest(0, |w| {
                let (family, address) = match net.network() {
                    IpAddr::V4(address) => (AF_INET, address.octets().to_vec()),
                    IpAddr::V6(address) => (AF_INET6, address.octets().to_vec()),
                };
                w.raw(ALLOWED_FAMILY, &family.to_ne_bytes())
                    .raw(ALLOWED_ADDRESS, &address)
                    .raw(ALLOWED_PREFIX, &[net.prefix_len()]);
            });
        }
    });
}

/// `struct sockaddr_in` or `struct sockaddr_in6`
fn sockaddr(endpoint: SocketAddr) -> Vec<u8> {
    let port = endpoint.port().to_be_bytes();
    match endpoint {
        SocketAddr::V4(v4) => [&AF_INET.to_ne_bytes()[..], &port, &v4.ip().octets(), &[0; 8]].concat(),
        SocketAddr::V6(v6) => {
            let address = v6.ip().octets();
            let scope = v6.scope_id().to_ne_bytes();
            [&AF_INET6.to_ne_bytes()[..], &port, &[0; 4], &address, &scope].concat()
        }
    }
}

fn field<const N: usize>(attributes: &Reader<'_>, kind: u16) -> Option<[u8; N]> {
    bytes_at(attributes.find(kind)?, 0)
}

fn read_endpoint(value: &[u8]) -> Option<SocketAddr> {
    let port = u16::from_be_bytes(bytes_at(value, 2)?);
    match u16::from_ne_bytes(bytes_at(value, 0)?) {
        AF_INET => Some((bytes_at::<4>(value, 4)?, port).into()),
        AF_INET6 => {
            let scope = u32::from_ne_bytes(bytes_at(value, 24)?);
            Some(SocketAddrV6::new(bytes_at::<16>(value, 8)?.into(), port, 0, scope).into())
        }
        _ => None,
    }
}

fn read_device(body: &[u8]) -> Device {
    let device = Reader::new(body);
    let peers = device.nested(DEVICE_PEERS).into_iter().flatten();

    Device {
        public_key: field(&device, DEVICE_PUBLIC_KEY),
        port: field(&device, DEVICE_PORT).map_or(0, u16::from_ne_bytes),
        peers: peers
            .filter_map(|(_, peer)| read_peer(&Reader::new(peer)))
            .collect(),
    }
}

fn read_peer(peer: &Reader<'_>) -> Option<Peer> {
    let allowed = peer
        .nested(PEER_ALLOWED)
        .into_iter()
        .flatten()
        .filter_map(|(_, net)| read_allowed(&Reader::new(net)))
        .collect();
    let last_handshake = match field(peer, PEER_HANDSHAKE).map(u64::from_ne_bytes) {
        None | Some(0) => None,
        Some(seconds) => SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds)),
    };

    Some(Peer {
        key: field(peer, PEER_KEY)?,
        endpoint: peer.find(PEER_ENDPOINT).and_then(read_endpoint),
        keepalive_seconds: field(peer, PEER_KEEPALIVE).map_or(0, u16::from_ne_bytes),
        allowed,
        last_handshake,
        received_bytes: field(peer, PEER_RECEIVED).map_or(0, u64::from_ne_bytes),
    })
}

fn read_allowed(net: &Reader<'_>) -> Option<IpNet> {
    let address: IpAddr = match u16::from_ne_bytes(field(net, ALLOWED_FAMILY)?) {
        AF_INET => field::<4>(net, ALLOWED_ADDRESS)?.into(),
        _ => field::<16>(net, ALLOWED_ADDRESS)?.into(),
    };
    let [prefix] = field(net, ALLOWED_PREFIX)?;
    IpNet::new(address, prefix).ok()
}

/// Joins the messages of a large device. Only the first has its settings, and a peer's networks may continue
/// in the next.
fn join(parts: Vec<Device>) -> Device {
    let mut parts = parts.into_iter();
    let mut device = parts.next().unwrap_or_default();
    for peer in parts.flat_map(|part| part.peers) {
        match device.peers.last_mut() {
            Some(last) if last.key == peer.key => last.allowed.extend(peer.allowed),
            _ => device.peers.push(peer),
        }
    }

    device
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_with_many_networks_is_split_and_joined() {
        for endpoint in ["192.0.2.1:51820", "[2001:db8::1]:7"] {
            let hosts = (0..2500u32).map(|n| IpNet::from(IpAddr::from((0x0a00_0000 + n).to_be_bytes())));
            let peer = PeerChange {
                key: [7; 32],
                endpoint: endpoint.parse().ok(),
                keepalive_seconds: 25,
                allowed: hosts.chain(["fd00::/64".parse().unwrap()]).collect(),
            };

            let parts = split(&Change::Peer(peer.clone()));
            assert_eq!(parts.len(), 3);

            let read = parts.iter().map(|part| {
                let mut body = Vec::new();
                write_change(&mut Writer::new(&mut body), part);
                read_device(&body)
            });

            let expected = Peer {
                key: peer.key,
                endpoint: peer.endpoint,
                keepalive_seconds: 25,
                allowed: peer.allowed,
                ..Peer::default()
            };
            assert_eq!(join(read.collect()).peers, [expected]);
        }
    }
}
