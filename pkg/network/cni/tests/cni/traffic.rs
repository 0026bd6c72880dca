//! Servers and clients over TCP and UDP, and the first packet of an SCTP association: not every kernel has
//! sockets for SCTP, and the tables need none.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use svcnet_netlink::netns::NetNs;

/// Long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(20);
/// A request without a reply for this long counts as dropped.
const DROP_TIMEOUT: Duration = Duration::from_millis(1500);
const SCTP: i32 = 132;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Tcp,
    Udp,
}

impl Transport {
    pub(crate) const ALL: [Self; 2] = [Self::Tcp, Self::Udp];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        }
    }

    fn socket(self, domain: Domain) -> Socket {
        let (kind, protocol) = match self {
            Self::Tcp => (Type::STREAM, Protocol::TCP),
            Self::Udp => (Type::DGRAM, Protocol::UDP),
        };
        Socket::new(domain, kind, Some(protocol)).unwrap()
    }
}

/// The reply of a [`Responder`].
#[derive(Debug)]
pub(crate) struct Reply {
    /// The responder's name.
    pub(crate) server: String,
    /// The client's address, as the responder sees it.
    pub(crate) client: IpAddr,
}

/// Replies with its name and the client's address until it is dropped.
pub(crate) struct Responder {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Responder {
    pub(crate) fn start(ns: &NetNs, transport: Transport, port: u16, name: &str) -> Self {
        Self::start_at(ns, transport, (Ipv6Addr::UNSPECIFIED, port).into(), name)
    }

    pub(crate) fn start_at(ns: &NetNs, transport: Transport, at: SocketAddr, name: &str) -> Self {
        let socket = ns.run(|| {
            let socket = transport.socket(Domain::for_address(at));
            if at.is_ipv6() {
                socket.set_only_v6(false).unwrap();
            }
            socket.bind(&at.into()).unwrap();
            if transport != Transport::Udp {
                socket.listen(16).unwrap();
            }
            socket
        });
        let socket = socket.unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(50))).unwrap();

        let stop = Arc::new(AtomicBool::new(false));
        let thread_stop = Arc::clone(&stop);
        let name = name.to_string();
        let thread = thread::spawn(move || {
            while !thread_stop.load(Ordering::SeqCst) {
                let _ = serve_one(&socket, transport, &name);
            }
        });

        Self {
            stop,
            thread: Some(thread),
        }
    }
}

fn reply_text(name: &str, client: &SockAddr) -> String {
    format!("{name} {}", client.as_socket().unwrap().ip().to_canonical())
}

fn serve_one(socket: &Socket, transport: Transport, name: &str) -> io::Result<()> {
    if transport == Transport::Udp {
        let mut bytes = [std::mem::MaybeUninit::uninit(); 64];
        let (_, from) = socket.recv_from(&mut bytes)?;
        return socket
            .send_to(reply_text(name, &from).as_bytes(), &from)
            .map(drop);
    }

    let (mut peer, from) = socket.accept()?;
    peer.write_all(reply_text(name, &from).as_bytes())
}

impl Drop for Responder {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Sends a request from a namespace to a [`Responder`].
pub(crate) fn request(ns: &NetNs, transport: Transport, to: &str) -> Result<Reply, io::ErrorKind> {
    request_with_timeout(ns, transport, to, TIMEOUT)
}

/// Whether a request times out. Panics if it gets a reply.
pub(crate) fn times_out(ns: &NetNs, transport: Transport, to: &str) -> bool {
    let kind = request_with_timeout(ns, transport, to, DROP_TIMEOUT).unwrap_err();
    matches!(kind, io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock)
}

fn request_with_timeout(
    ns: &NetNs,
    transport: Transport,
    to: &str,
    timeout: Duration,
) -> Result<Reply, io::ErrorKind> {
    let to: SocketAddr = to.parse().unwrap();
    let result = ns.run(|| {
        let socket = transport.socket(Domain::for_address(to));
        socket.set_read_timeout(Some(timeout))?;
        socket.connect_timeout(&to.into(), timeout)?;
        exchange(&socket)
    });
    result.unwrap().map_err(|error| error.kind())
}

/// Sends a request over a connected socket.
pub(crate) fn exchange(mut socket: &Socket) -> io::Result<Reply> {
    // TCP servers do not wait for it, and may have closed already.
    let _ = socket.send(b"who?");

    let mut bytes = [0; 128];
    let length = socket.read(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes[..length]).into_owned();
    let (server, client) = text
        .split_once(' ')
        .ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?;
    Ok(Reply {
        server: server.to_string(),
        client: client.parse().unwrap(),
    })
}

/// A connected UDP socket, whose datagrams all belong to one conntrack flow.
pub(crate) fn udp_flow(ns: &NetNs, to: &str) -> Socket {
    let to: SocketAddr = to.parse().unwrap();
    let socket = ns.run(|| {
        let socket = Transport::Udp.socket(Domain::for_address(to));
        socket.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
        socket.connect(&to.into()).unwrap();
        socket
    });
    socket.unwrap()
}

fn raw_sctp_socket(ns: &NetNs, domain: Domain) -> Socket {
    ns.run(|| Socket::new(domain, Type::RAW, Some(Protocol::from(SCTP))).unwrap())
        .unwrap()
}

/// Sends an SCTP INIT to an address, and returns its destination port as received in the namespace `at`.
pub(crate) fn sctp_received_port(from: &NetNs, to: &str, at: &NetNs) -> Option<u16> {
    let to: SocketAddr = to.parse().unwrap();
    let sender = raw_sctp_socket(from, Domain::for_address(to));
    let mut receiver = raw_sctp_socket(at, Domain::for_address(to));
    receiver
        .set_read_timeout(Some(Duration::from_millis(200)))
        .unwrap();

    let started = std::time::Instant::now();
    let mut source_port = 40_000;
    while started.elapsed() < TIMEOUT {
        // Another port is another association.
        source_port += 1;
        let packet = sctp_init(source_port, to.port());
        sender
            .send_to(&packet, &SocketAddr::new(to.ip(), 0).into())
            .unwrap();

        let mut bytes = [0; 256];
        let Ok(length) = receiver.read(&mut bytes) else {
            continue;
        };

        // A raw IPv6 socket gives no header.
        let header = if to.is_ipv4() {
            usize::from(bytes[0] & 0xf) * 4
        } else {
            0
        };
        let sctp = &bytes[header..length];
        return Some(u16::from_be_bytes([sctp[2], sctp[3]]));
    }
    None
}

/// An INIT chunk (RFC 9260, 3.3.2): connection tracking checks it, including the checksum.
fn sctp_init(source_port: u16, destination_port: u16) -> Vec<u8> {
    let mut packet = Vec::new();
    packet.extend(source_port.to_be_bytes());
    packet.extend(destination_port.to_be_bytes());
    packet.extend([0; 8]); // verification tag of an INIT, and the checksum for now
    packet.extend([1, 0, 0, 20]);
    packet.extend(0x0102_0304u32.to_be_bytes()); // initiate tag
    packet.extend(65_536u32.to_be_bytes()); // window
    packet.extend([0, 1, 0, 1]); // streams out and in
    packet.extend(1u32.to_be_bytes()); // initial TSN

    let checksum = crc32c(&packet).to_le_bytes();
    packet[8..12].copy_from_slice(&checksum);
    packet
}

fn crc32c(bytes: &[u8]) -> u32 {
    const POLYNOMIAL: u32 = 0x82f6_3b78;

    let mut crc = u32::MAX;
    for byte in bytes {
        crc ^= u32::from(*byte);
        for _ in 0..8 {
            crc = if crc & 1 == 1 {
                (crc >> 1) ^ POLYNOMIAL
            } else {
                crc >> 1
            };
        }
    }
    !crc
}
