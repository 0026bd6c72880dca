//! Packets of three protocols between pods, all in parallel: each pod's sockets are created in its namespace
//! and polled from here.

use std::collections::HashSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicU16, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use svcnet_netlink::netns::NetNs;
use svcnet_policy::model;

/// Time limit for replies in the first rounds. Late replies are requested again, with a longer limit.
const INITIAL_TIMEOUT: Duration = Duration::from_millis(350);
/// The limit doubles after this many rounds.
const ROUNDS_PER_DOUBLING: u32 = 3;
/// The limit doubles at most this many times.
const DOUBLINGS_MAX: u32 = 4;
const SCTP: i32 = 132;

/// A connectivity check from one pod to one address and port of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Probe {
    /// Index of the sending pod.
    pub(crate) from: usize,
    /// Index of the receiving pod.
    pub(crate) to: usize,
    pub(crate) destination: SocketAddr,
    pub(crate) protocol: model::Protocol,
}

pub(crate) struct Prober {
    ns: NetNs,
    /// Where SCTP packets arrive, for IPv4 and IPv6. Raw sockets: the kernel may lack SCTP, so packets are
    /// built by hand.
    sctp: [UdpSocket; 2],
}

/// An SCTP packet that a pod has received.
#[derive(PartialEq, Eq, Hash)]
struct SctpPacket {
    source: IpAddr,
    destination_port: u16,
}

enum PendingProbe {
    /// A connection attempt.
    Tcp { socket: Socket, request_sent: bool },
    /// A datagram was sent; waiting for the reply.
    Udp(Socket),
    /// A packet was sent; waiting for it at the receiver.
    Sctp,
    /// The packet could not be sent.
    SendFailed,
}

impl Prober {
    /// Opens its sockets in the network namespace of that name.
    pub(crate) fn new(namespace: &str) -> Self {
        let ns = NetNs::open(namespace).unwrap();
        let sctp = ns
            .run(|| {
                [Domain::IPV4, Domain::IPV6].map(|domain| {
                    let socket = Socket::new(domain, Type::RAW, Some(Protocol::from(SCTP))).unwrap();
                    socket.set_nonblocking(true).unwrap();
                    UdpSocket::from(socket)
                })
            })
            .unwrap();
        Self { ns, sctp }
    }

    fn send_all(&self, probes: &[Probe]) -> Vec<PendingProbe> {
        let pending = self.ns.run(|| {
            probes
                .iter()
                .map(|probe| send_probe(probe).unwrap_or(PendingProbe::SendFailed))
                .collect()
        });
        pending.unwrap()
    }

    /// The SCTP packets received so far.
    fn received_sctp(&self) -> HashSet<SctpPacket> {
        let mut found = HashSet::new();
        // Raw sockets deliver the IPv4 header of 20 bytes, but not the IPv6 header.
        for (socket, header) in self.sctp.iter().zip([20, 0]) {
            let mut buffer = [0; 256];
            // The raw socket is wrapped in a UDP socket for its safe `recv_from`. The system call is the
            // same.
            while let Ok((length, from)) = socket.recv_from(&mut buffer) {
                if let Some(port) = buffer[..length].get(header + 2..header + 4) {
                    found.insert(SctpPacket {
                        source: from.ip(),
                        destination_port: u16::from_be_bytes([port[0], port[1]]),
                    });
                }
            }
        }
        found
    }
}

fn send_probe(probe: &Probe) -> std::io::Result<PendingProbe> {
    let domain = Domain::for_address(probe.destination);
    let address = SockAddr::from(probe.destination);

    match probe.protocol {
        model::Protocol::Tcp => {
            let socket = Socket::new(domain, Type::STREAM, Some(Protocol::TCP))?;
            socket.set_nonblocking(true)?;
            match socket.connect(&address) {
                Err(error) if error.raw_os_error() != Some(nix::libc::EINPROGRESS) => Err(error),
                _ => Ok(PendingProbe::Tcp {
                    socket,
                    request_sent: false,
                }),
            }
        }

        model::Protocol::Udp => {
            let socket = Socket::new(domain, Type::DGRAM, Some(Protocol::UDP))?;
            socket.set_nonblocking(true)?;
            socket.connect(&address)?;
            socket.send(b"hostname")?;
            Ok(PendingProbe::Udp(socket))
        }

        model::Protocol::Sctp => {
            let socket = Socket::new(domain, Type::RAW, Some(Protocol::from(SCTP)))?;
            let mut to = probe.destination;
            to.set_port(0);
            socket.send_to(&sctp_init(probe.destination.port()), &SockAddr::from(to))?;
            Ok(PendingProbe::Sctp)
        }
    }
}

/// Sends all probes in parallel, for the `number`th time; returns the results in the same order.
pub(crate) fn run_probes(probers: &[Prober], probes: &[Probe], number: u32) -> Vec<bool> {
    let timeout = INITIAL_TIMEOUT * (1 << (number / ROUNDS_PER_DOUBLING).min(DOUBLINGS_MAX));
    for prober in probers {
        // Discard the packets of earlier rounds.
        prober.received_sctp();
    }

    let mut pending: Vec<(Probe, PendingProbe)> = thread::scope(|scope| {
        let threads: Vec<_> = (0..probers.len())
            .map(|number| {
                let own: Vec<Probe> = probes
                    .iter()
                    .filter(|probe| probe.from == number)
                    .copied()
                    .collect();
                scope.spawn(move || {
                    let pending = probers[number].send_all(&own);
                    own.into_iter().zip(pending).collect::<Vec<_>>()
                })
            })
            .collect();
        threads
            .into_iter()
            .flat_map(|thread| thread.join().unwrap())
            .collect()
    });

    let mut reachable: HashSet<Probe> = HashSet::new();
    let started = Instant::now();

    // Receivers see the senders' own addresses: no policy test involves translation.
    let sources: Vec<HashSet<IpAddr>> = (0..probers.len())
        .map(|number| {
            probes
                .iter()
                .filter(|probe| probe.to == number)
                .map(|probe| probe.destination.ip())
                .collect()
        })
        .collect();

    while started.elapsed() < timeout && !pending.is_empty() {
        let received_sctp: Vec<HashSet<SctpPacket>> = probers.iter().map(Prober::received_sctp).collect();
        for (probe, pending) in &mut pending {
            let is_reachable = match pending {
                PendingProbe::Tcp { socket, request_sent } => has_response(socket, request_sent),
                PendingProbe::Udp(socket) => {
                    matches!((&*socket).read(&mut [0; 64]), Ok(1..))
                }
                PendingProbe::SendFailed => false,
                PendingProbe::Sctp => received_sctp[probe.to].iter().any(|packet| {
                    packet.destination_port == probe.destination.port()
                        && sources[probe.from].contains(&packet.source)
                        && packet.source.is_ipv6() == probe.destination.is_ipv6()
                }),
            };
            if is_reachable {
                reachable.insert(*probe);
            }
        }

        pending.retain(|(probe, _)| !reachable.contains(probe));
        thread::sleep(Duration::from_millis(5));
    }

    probes.iter().map(|probe| reachable.contains(probe)).collect()
}

/// Whether a reply arrived; sends the request once connected. (A connection that only the relay accepted does
/// not count.)
fn has_response(socket: &Socket, sent: &mut bool) -> bool {
    if !*sent && socket.peer_addr().is_ok() {
        *sent = socket.send(b"hostname\n").is_ok();
    }
    *sent && matches!((&*socket).read(&mut [0; 64]), Ok(1..))
}

/// An SCTP packet with an INIT chunk (RFC 9260, 3.3.2), as a client's first packet; conntrack requires a
/// valid checksum.
fn sctp_init(port: u16) -> Vec<u8> {
    static SOURCES: AtomicU16 = AtomicU16::new(0);
    let source = 40_000 + SOURCES.fetch_add(1, Ordering::Relaxed) % 20_000;

    let mut packet = Vec::new();
    packet.extend(source.to_be_bytes());
    packet.extend(port.to_be_bytes());
    packet.extend([0; 8]); // Verification tag and checksum

    packet.extend([1, 0, 0, 20]); // Chunk type, flags and length
    packet.extend(7u32.to_be_bytes()); // Initiate tag
    packet.extend(65_536u32.to_be_bytes()); // Receiver window
    packet.extend([0, 1, 0, 1]); // Outbound and inbound streams
    packet.extend(1u32.to_be_bytes()); // Initial TSN

    let sum = crc32c(&packet);
    packet[8..12].copy_from_slice(&sum.to_le_bytes());
    packet
}

/// Computes the checksum of RFC 9260, appendix A.
fn crc32c(bytes: &[u8]) -> u32 {
    let mut sum = u32::MAX;
    for byte in bytes {
        sum ^= u32::from(*byte);
        for _ in 0..8 {
            sum = (sum >> 1) ^ (0x82f6_3b78 & (sum & 1).wrapping_neg());
        }
    }
    !sum
}

/// An echo server in a namespace.
pub(crate) fn start_echo_server(namespace: &str, port: u16) {
    let ns = NetNs::open(namespace).unwrap();
    let listener = ns
        .run(|| std::net::TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).unwrap())
        .unwrap();
    thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            thread::spawn(move || {
                let mut buffer = [0; 64];
                while let Ok(length @ 1..) = stream.read(&mut buffer) {
                    if stream.write_all(&buffer[..length]).is_err() {
                        return;
                    }
                }
            });
        }
    });
}

/// A connection from a namespace.
pub(crate) fn connect(namespace: &str, to: (IpAddr, u16)) -> std::io::Result<std::net::TcpStream> {
    let ns = NetNs::open(namespace).unwrap();
    let timeout = Duration::from_secs(30);
    let stream = ns
        .run(|| std::net::TcpStream::connect_timeout(&to.into(), timeout))
        .unwrap()?;
    stream.set_read_timeout(Some(Duration::from_millis(300)))?;
    Ok(stream)
}

/// Whether the connection echoes within the time limit.
pub(crate) fn echoes(stream: &mut std::net::TcpStream) -> bool {
    if stream.write_all(b"x").is_err() {
        return false;
    }
    let mut buffer = [0; 64];
    match stream.read(&mut buffer) {
        Ok(length) => length > 0,
        Err(error) => {
            assert!(
                matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut),
                "{error}"
            );
            false
        }
    }
}
