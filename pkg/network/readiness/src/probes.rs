//! The probes: an echo request, a TCP connection, a DNS query.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use std::{fmt, io};

use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, RecordType};
use svcnet_netlink::packet::echo::{self, EchoSocket};
use svcnet_netlink::probe_source::ProbeSource;
use tokio::net::{TcpSocket, UdpSocket};
use tokio::runtime::Handle;
use tokio::time::timeout;

use crate::target::Peers;

/// The probe timeout. A ping between nodes takes about a millisecond, and a TCP connection whose first packet
/// is lost takes one second.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(1);
/// The size of an echo request, as `ping` sends it.
const ECHO_LENGTH: usize = 64;
pub(crate) const DNS_PORT: u16 = 53;

/// Why a probe failed.
#[derive(Debug)]
pub(crate) enum ProbeError {
    Timeout,
    Refused,
    Io(io::Error),
}

impl fmt::Display for ProbeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Timeout => f.write_str("no answer"),
            Self::Refused => f.write_str("connection refused"),
            Self::Io(error) => error.fmt(f),
        }
    }
}

struct PingTarget<'a> {
    /// The node's position among the peers, which the reply echoes.
    number: u64,
    node: &'a String,
    address: IpAddr,
}

/// Pings nodes at all their addresses. Returns the names of the nodes that replied at any address.
pub(crate) async fn ping(probe_source: &ProbeSource, peers: &Peers) -> BTreeSet<String> {
    let mut replied = BTreeSet::new();
    for is_ipv6 in [false, true] {
        let mut targets = Vec::new();
        for (number, peer) in peers.iter().enumerate() {
            for to in peer
                .addresses
                .iter()
                .filter(|address| address.is_ipv6() == is_ipv6)
            {
                targets.push(PingTarget {
                    number: number as u64,
                    node: &peer.node,
                    address: *to,
                });
            }
        }
        if targets.is_empty() {
            continue;
        }

        let id = rand::random();
        let socket = match open(probe_source, || EchoSocket::open(is_ipv6, id)) {
            Ok(socket) => socket,
            Err(error) => {
                tracing::debug!(%error, "cannot ping other nodes");
                continue;
            }
        };

        let own = probe_source
            .addresses()
            .iter()
            .find(|address| address.is_ipv6() == is_ipv6);
        for target in &targets {
            let addresses = (own.copied().unwrap_or(target.address), target.address);
            let request = echo::request(id, target.number.to_be_bytes(), ECHO_LENGTH, addresses);
            // Sending fails without a route, which counts as no reply.
            _ = socket.send(&request, target.address);
        }

        let mut waiting: BTreeSet<&String> = targets.iter().map(|target| target.node).collect();
        let replies = async {
            while !waiting.is_empty() {
                let Ok(token) = socket.receive().await else { return };
                let number = usize::try_from(u64::from_be_bytes(token)).unwrap_or(usize::MAX);
                if let Some(peer) = peers.get(number) {
                    waiting.remove(&peer.node);
                    replied.insert(peer.node.clone());
                }
            }
        };
        _ = timeout(TIMEOUT, replies).await;
    }

    replied
}

/// Opens a TCP connection and closes it.
pub(crate) async fn connect(
    probe_source: &ProbeSource,
    to: SocketAddr,
    timeout: Duration,
) -> Result<(), ProbeError> {
    let connect = async {
        let socket = open(probe_source, || match to {
            SocketAddr::V4(_) => TcpSocket::new_v4(),
            SocketAddr::V6(_) => TcpSocket::new_v6(),
        })?;
        socket.connect(to).await.map(drop)
    };
    with_timeout(connect, timeout).await
}

/// Queries a DNS server for the SOA record of its own zone, which needs no upstream server. Any response
/// shows that packets get through.
pub(crate) async fn resolve(
    probe_source: &ProbeSource,
    server: IpAddr,
    zone: &str,
    timeout: Duration,
) -> Result<(), ProbeError> {
    let query = async {
        let any: IpAddr = if server.is_ipv4() {
            [0; 4].into()
        } else {
            [0; 16].into()
        };
        let socket = open(probe_source, || {
            let socket = std::net::UdpSocket::bind(SocketAddr::new(any, 0))?;
            socket.set_nonblocking(true)?;
            UdpSocket::from_std(socket)
        })?;
        socket.connect(SocketAddr::new(server, DNS_PORT)).await?;

        let id: u16 = rand::random();
        let mut message = Message::new(id, MessageType::Query, OpCode::Query);
        let zone = Name::from_ascii(zone).map_err(io::Error::other)?;
        message.add_query(Query::query(zone, RecordType::SOA));
        socket.send(&message.to_vec().map_err(io::Error::other)?).await?;

        let mut response_id = [0; 2];
        while response_id != id.to_be_bytes() {
            socket.recv(&mut response_id).await?;
        }
        Ok(())
    };
    with_timeout(query, timeout).await
}

/// Opens a socket in the probe network namespace, for the current runtime.
fn open<T: Send>(probe_source: &ProbeSource, socket: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let runtime = Handle::current();
    let opened = probe_source.run(|| {
        let _entered = runtime.enter();
        socket()
    });
    opened.map_err(io::Error::other)?
}

async fn with_timeout(
    probe: impl Future<Output = io::Result<()>>,
    limit: Duration,
) -> Result<(), ProbeError> {
    match timeout(limit, probe).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => Err(ProbeError::Refused),
        Ok(Err(error)) => Err(ProbeError::Io(error)),
        Err(_elapsed) => Err(ProbeError::Timeout),
    }
}
