//! The multicast sockets of one link.
//!
//! They are bound to the group's address. So they share port 5353 with Avahi or systemd-resolved without
//! taking their unicast packets, and receive nothing from beyond the link.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::Message;
use socket2::{Domain, InterfaceIndexOrAddress, Socket, Type};
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::responder::PORT;
use super::wire;

const GROUP_V4: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 251);
const GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0xfb);
/// The IP TTL of all packets (RFC 6762, section 11).
const HOP_LIMIT: u32 = 255;
/// The maximum length of a message (RFC 6762, section 17).
const LENGTH_MAX: usize = 9000;

pub(super) struct ReceivedMessage {
    pub(super) message: Message,
    pub(super) link_index: u32,
    pub(super) from: SocketAddr,
}

pub(super) struct Sockets {
    /// Each socket with its group.
    sockets: Vec<(Arc<UdpSocket>, SocketAddr)>,
    /// Aborted on drop.
    _readers: JoinSet<()>,
}

impl Sockets {
    /// Joins the groups of both address families. One is enough, because the link may lack the other.
    pub(super) fn open(index: u32, name: &str, received: &mpsc::Sender<ReceivedMessage>) -> io::Result<Self> {
        let groups = [
            SocketAddr::from((GROUP_V4, PORT)),
            SocketAddrV6::new(GROUP_V6, PORT, 0, index).into(),
        ];
        let opened = groups.map(|group| join(group, index, name).map(|socket| (Arc::new(socket), group)));
        let sockets: Vec<_> = match opened {
            [Err(error), Err(_)] => return Err(error),
            [Err(error), _] if error.kind() == io::ErrorKind::AddrInUse => return Err(error),
            opened => opened.into_iter().flatten().collect(),
        };

        let mut readers = JoinSet::new();
        for (socket, _) in &sockets {
            readers.spawn(read(socket.clone(), index, received.clone()));
        }

        Ok(Self {
            sockets,
            _readers: readers,
        })
    }

    /// Sends to one host, or to all. A full buffer drops the message, and clients repeat their query.
    pub(super) fn send(&self, message: &Message, to: Option<SocketAddr>) {
        let Ok(bytes) = message.to_vec() else { return };
        for (socket, group) in &self.sockets {
            let to = to.unwrap_or(*group);
            if to.is_ipv4() == group.is_ipv4() {
                _ = socket2::SockRef::from(&**socket).send_to(&bytes, &to.into());
            }
        }
    }
}

fn join(group: SocketAddr, index: u32, name: &str) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(group), Type::DGRAM.nonblocking(), None)?;
    socket.set_reuse_address(true)?;
    socket.bind_device(Some(name.as_bytes()))?;
    socket.bind(&group.into())?;

    if group.is_ipv4() {
        socket.set_ttl_v4(HOP_LIMIT)?;
        socket.set_multicast_ttl_v4(HOP_LIMIT)?;
        socket.join_multicast_v4_n(&GROUP_V4, &InterfaceIndexOrAddress::Index(index))?;
    } else {
        socket.set_unicast_hops_v6(HOP_LIMIT)?;
        socket.set_multicast_hops_v6(HOP_LIMIT)?;
        socket.join_multicast_v6(&GROUP_V6, index)?;
    }
    UdpSocket::from_std(socket.into())
}

/// Forwards the messages of a socket to the queue. While the queue is full, the kernel drops packets.
async fn read(socket: Arc<UdpSocket>, link_index: u32, queue: mpsc::Sender<ReceivedMessage>) {
    let mut buffer = vec![0; LENGTH_MAX];
    loop {
        let Ok((length, from)) = socket.recv_from(&mut buffer).await else {
            tokio::time::sleep(Duration::from_secs(1)).await;
            continue;
        };
        let Some(message) = wire::parse(&buffer[..length]) else {
            continue;
        };

        let received = ReceivedMessage {
            message,
            link_index,
            from,
        };
        if queue.send(received).await.is_err() {
            return;
        }
    }
}
