//! SCTP without SCTP sockets: the first packet of an association is built by hand, and then looked for in the
//! pods, or its ICMP error at the sender.

use std::io::Read;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use svcnet_e2e::{until, wait_until};

use crate::vantage::probe::Destination;
use crate::vantage::stage::{Family, Fixture, Mode};
use crate::vantage::table::Expected;

const SERVICES: &str = "
apiVersion: v1
kind: Service
metadata: {name: sctp}
spec:
  type: NodePort
  ipFamilyPolicy: RequireDualStack
  selector: {app: web}
  ports: [{port: 3868, targetPort: 3869, protocol: SCTP}]
---
apiVersion: v1
kind: Service
metadata: {name: sctp-here}
spec:
  type: NodePort
  ipFamilyPolicy: RequireDualStack
  externalTrafficPolicy: Local
  internalTrafficPolicy: Local
  selector: {app: web}
  ports: [{port: 3868, targetPort: 3869, protocol: SCTP}]
---
apiVersion: v1
kind: Service
metadata: {name: sctp-nobody}
spec:
  type: NodePort
  ipFamilyPolicy: RequireDualStack
  selector: {app: nobody}
  ports: [{port: 3868, protocol: SCTP}]
";

const SCTP: i32 = 132;
const IPV6_HEADER_BYTES: usize = 40;
/// The port at which packets arrive in a pod.
const TARGET_PORT: u16 = 3869;
/// How long to wait before a packet counts as dropped.
const DROP_TIMEOUT: Duration = Duration::from_millis(1200);
/// Number of packets that must all be dropped.
const DROPS: usize = 3;

#[test]
fn slow_sctp_from_each_vantage() {
    let fixture = Fixture::up(&[]);
    fixture.lab.apply(SERVICES);

    let mut checker = Checker {
        fixture: &fixture,
        last_port: 40_000,
    };

    if fixture.mode == Mode::Userspace {
        // Userspace relays handle only TCP and UDP: the packet reaches the node itself, which does not speak
        // SCTP.
        checker.check(
            "sctp",
            "
            near far | vip | refused
            client   | n1  | refused
            ",
        );
        return;
    }

    checker.check(
        "sctp",
        "
        near far | vip | web2 kept, web3 kept
        n1       | vip | web2 by n1, web3 by n1
        client   | n1  | web2 by n1, web3 by n1
        n1       | lo  | web2 by n1, web3 by n1
        ",
    );
    checker.check(
        "sctp-here",
        "
        near     | vip | web2 kept
        far n1   | vip | dropped
        client   | n1  | dropped
        client   | n2  | web2 kept
        client   | n3  | web3 kept
        ",
    );
    checker.check(
        "sctp-nobody",
        "
        near far | vip    | refused
        client   | vip@n1 | refused
        client   | n2     | refused
        ",
    );
}

/// Checks tables as in `table.rs`, one packet at a time.
struct Checker<'a> {
    fixture: &'a Fixture,
    last_port: u16,
}

impl Checker<'_> {
    fn check(&mut self, service: &str, table: &str) {
        for line in table.lines().map(str::trim).filter(|line| !line.is_empty()) {
            self.check_row(service, line);
        }
    }

    fn check_row(&mut self, service: &str, line: &str) {
        let columns: Vec<&str> = line.split('|').map(str::trim).collect();
        let [vantages, target, outcome] = columns[..] else {
            panic!("not a row: {line:?}")
        };

        let service = self.fixture.service(service);
        for vantage in vantages.split_whitespace() {
            for family in Family::ALL {
                let to = self.fixture.target(&service, family, target);
                let sockets = ProbeSockets::open(self.fixture, vantage, to);
                let expected = self.fixture.expected(vantage, family, outcome);
                let what = format!(
                    "{vantage} | {target} | {outcome} ({family:?}, SCTP to {})",
                    to.address
                );
                self.await_outcome(&what, &sockets, expected);
            }
        }
    }

    fn await_outcome(&mut self, what: &str, sockets: &ProbeSockets, expected: Expected) {
        match expected {
            Expected::Refused => wait_until(what, || self.probe(sockets) == Outcome::Refused),
            Expected::Dropped => {
                wait_until(what, || self.probe(sockets) == Outcome::TimedOut);
                for _ in 0..DROPS {
                    assert_eq!(self.probe(sockets), Outcome::TimedOut, "{what}");
                }
            }
            Expected::Answers { sources_by_pod, .. } => {
                let mut missing: Vec<&String> = sources_by_pod.keys().collect();
                until(what, || {
                    let Outcome::Reached { pod, source } = self.probe(sockets) else {
                        return None;
                    };

                    let allowed = sources_by_pod
                        .get(pod)
                        .unwrap_or_else(|| panic!("{what}: {pod} got it"));
                    let is_allowed = source.is_none_or(|source| allowed.contains(&source));
                    assert!(is_allowed, "{what}: {pod} saw {source:?}, not one of {allowed:?}");

                    missing.retain(|name| *name != pod);
                    missing.is_empty().then_some(())
                });
            }
        }
    }

    /// A new source port makes a new association, for which an endpoint is chosen again.
    fn probe(&mut self, sockets: &ProbeSockets) -> Outcome {
        self.last_port += 1;
        sockets.probe(self.last_port)
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    /// Raw IPv6 sockets do not return the header, and so no source address.
    Reached {
        pod: &'static str,
        source: Option<IpAddr>,
    },
    Refused,
    TimedOut,
}

/// Where packets leave, where they may arrive, and where errors return to.
struct ProbeSockets {
    to: SocketAddr,
    from: Socket,
    errors: Socket,
    /// Type and code of the ICMP error for a refused packet.
    refusal: [u8; 2],
    pods: [(&'static str, Socket); 2],
}

impl ProbeSockets {
    fn open(fixture: &Fixture, vantage: &str, destination: Destination) -> Self {
        let to = destination.address;
        let domain = Domain::for_address(to);
        let sctp = Protocol::from(SCTP);
        let icmp = if to.is_ipv4() {
            Protocol::ICMPV4
        } else {
            Protocol::ICMPV6
        };

        let from = raw_socket(fixture, vantage, domain, sctp);
        if destination.mark != 0 {
            from.set_mark(destination.mark).unwrap();
        }

        Self {
            to,
            from,
            errors: raw_socket(fixture, vantage, domain, icmp),
            refusal: match (fixture.mode, to.is_ipv4()) {
                // Protocol unreachable; unrecognized next header.
                (Mode::Userspace, true) => [3, 2],
                (Mode::Userspace, false) => [4, 1],
                // Port unreachable.
                (_, true) => [3, 3],
                (_, false) => [1, 4],
            },
            pods: ["web2", "web3"].map(|pod| (pod, raw_socket(fixture, pod, domain, sctp))),
        }
    }

    fn probe(&self, source_port: u16) -> Outcome {
        let packet = init(source_port, self.to.port());
        let sent = self
            .from
            .send_to(&packet, &SockAddr::from(SocketAddr::new(self.to.ip(), 0)));
        if let Err(error) = sent {
            // The kernel rejected the packet on output. Only the ICMP error, if one follows, tells a refusal
            // from a drop.
            assert_eq!(error.kind(), std::io::ErrorKind::PermissionDenied);
        }

        let started = Instant::now();
        while started.elapsed() < DROP_TIMEOUT {
            for (pod, socket) in &self.pods {
                while let Some(packet) = try_receive(socket) {
                    let Received { source, payload } = self.parse(&packet);
                    // A node may have changed the source port; no other traffic uses this destination port.
                    if port(payload, 2) == Some(TARGET_PORT) {
                        return Outcome::Reached { pod, source };
                    }
                }
            }
            while let Some(packet) = try_receive(&self.errors) {
                if self.is_refusal(&packet, source_port) {
                    return Outcome::Refused;
                }
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        Outcome::TimedOut
    }

    /// Whether this is the ICMP error for that packet.
    fn is_refusal(&self, packet: &[u8], source_port: u16) -> bool {
        let icmp = self.parse(packet).payload;
        let Some(quoted) = icmp.strip_prefix(&self.refusal).and_then(|rest| rest.get(6..)) else {
            return false;
        };

        let sctp = if self.to.is_ipv4() {
            parse_ipv4(quoted).payload
        } else {
            quoted.get(IPV6_HEADER_BYTES..).unwrap_or_default()
        };
        port(sctp, 0) == Some(source_port)
    }

    /// Only raw sockets for IPv4 return the IP header.
    fn parse<'a>(&self, packet: &'a [u8]) -> Received<'a> {
        if self.to.is_ipv4() {
            parse_ipv4(packet)
        } else {
            Received {
                source: None,
                payload: packet,
            }
        }
    }
}

struct Received<'a> {
    source: Option<IpAddr>,
    payload: &'a [u8],
}

fn raw_socket(fixture: &Fixture, member: &str, domain: Domain, protocol: Protocol) -> Socket {
    let socket = fixture
        .netns(member)
        .run(|| Socket::new(domain, Type::RAW, Some(protocol)))
        .unwrap()
        .unwrap();
    socket.set_nonblocking(true).unwrap();
    socket
}

fn try_receive(socket: &Socket) -> Option<Vec<u8>> {
    let mut packet = [0; 512];
    let mut reader = socket;
    let length = reader.read(&mut packet).ok()?;
    Some(packet[..length].to_vec())
}

fn parse_ipv4(packet: &[u8]) -> Received<'_> {
    let header = usize::from(packet.first().copied().unwrap_or_default() & 0xf) * 4;
    let source = packet
        .get(12..16)
        .and_then(|bytes| <[u8; 4]>::try_from(bytes).ok());
    Received {
        source: source.map(IpAddr::from),
        payload: packet.get(header..).unwrap_or_default(),
    }
}

fn port(sctp: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_be_bytes(sctp.get(at..at + 2)?.try_into().ok()?))
}

/// An INIT chunk (RFC 9260, 3.3.2): conntrack validates it, checksum included.
fn init(source_port: u16, destination_port: u16) -> Vec<u8> {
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
    let mut crc = u32::MAX;
    for byte in bytes {
        crc ^= u32::from(*byte);
        for _ in 0..8 {
            crc = (crc >> 1) ^ (0x82f6_3b78 & (crc & 1).wrapping_neg());
        }
    }
    !crc
}
