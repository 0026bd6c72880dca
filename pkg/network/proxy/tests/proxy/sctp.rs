//! SCTP, packet by packet over raw sockets: not every kernel has SCTP sockets, and the tables do not need
//! them.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Instant;

use serde_json::json;
use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use svcnet_netlink::netns::OwnedNetNs;

use crate::world::{A, B, C, CLIENT, NODE, TIMEOUT, World, service, slice};

const SCTP: i32 = 132;
/// `SOCK_RAW`
const RAW: i32 = 3;
const INIT: u8 = 1;
const INIT_ACK: u8 = 2;

fn raw_socket(ns: &OwnedNetNs) -> Socket {
    let socket = ns
        .run(|| Socket::new(Domain::IPV4, Type::from(RAW), Some(Protocol::from(SCTP))).unwrap())
        .unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

/// The checksum of RFC 9260, appendix A.
fn crc32c(bytes: &[u8]) -> u32 {
    let mut crc = u32::MAX;
    for byte in bytes {
        crc ^= u32::from(*byte);
        for _ in 0..8 {
            crc = if crc & 1 == 1 {
                (crc >> 1) ^ 0x82f6_3b78
            } else {
                crc >> 1
            };
        }
    }
    !crc
}

/// A packet with one chunk of the handshake.
fn packet(kind: u8, from: u16, to: u16, tag: u32) -> Vec<u8> {
    // The common header has the ports, the verification tag and the checksum.
    let mut bytes = [from.to_be_bytes(), to.to_be_bytes()].concat();
    bytes.extend(tag.to_be_bytes());
    bytes.extend([0; 4]);

    // The chunk has its type, flags and length, and then the fixed fields of INIT and INIT ACK.
    bytes.extend([kind, 0, 0, 20]);
    bytes.extend([0, 0, 0, 7, 0, 1, 0, 0, 0, 1, 0, 1, 0, 0, 0, 1]);

    let sum = crc32c(&bytes);
    bytes[8..12].copy_from_slice(&sum.to_le_bytes());
    bytes
}

fn send(socket: &Socket, to: Ipv4Addr, bytes: &[u8]) {
    let to = SockAddr::from(SocketAddr::V4(SocketAddrV4::new(to, 0)));
    socket.send_to(bytes, &to).unwrap();
}

/// Receives the next packet of that kind and port, verifies its checksum, and returns its source.
fn receive(socket: &Socket, kind: u8, to_port: u16) -> SocketAddrV4 {
    let start = Instant::now();
    loop {
        assert!(
            start.elapsed() < TIMEOUT,
            "no packet of kind {kind} for port {to_port}"
        );

        let mut bytes = [0u8; 256];
        let length = std::io::Read::read(&mut &*socket, &mut bytes).unwrap();
        let header = usize::from(bytes[0] & 0xf) * 4;
        let mut sctp = bytes[header..length].to_vec();

        let from = u16::from_be_bytes([sctp[0], sctp[1]]);
        let to = u16::from_be_bytes([sctp[2], sctp[3]]);
        if sctp[12] != kind || to != to_port {
            continue;
        }

        let sum = u32::from_le_bytes(sctp[8..12].try_into().unwrap());
        sctp[8..12].fill(0);
        assert_eq!(sum, crc32c(&sctp), "the checksum follows the ports");

        let source = Ipv4Addr::new(bytes[12], bytes[13], bytes[14], bytes[15]);
        return SocketAddrV4::new(source, from);
    }
}

fn sctp_service(mut spec: serde_json::Value) -> serde_json::Value {
    spec["ports"] = json!([{ "name": "s", "port": 80, "protocol": "SCTP", "nodePort": 30080 }]);
    service("web", "10.96.1.1", spec)
}

fn endpoints(addresses: &[&str]) -> serde_json::Value {
    let mut slice = slice("web", addresses);
    slice["ports"] = json!([{ "name": "s", "port": 8080, "protocol": "SCTP" }]);
    slice
}

#[test]
fn sctp_is_translated_there_and_back_and_follows_its_endpoints() {
    let mut world = World::new();
    world.apply_service(sctp_service(json!({ "type": "NodePort" })));
    world.apply_slice(endpoints(&[A]));

    let a = raw_socket(&world.a);
    let b = raw_socket(&world.b);
    let c = raw_socket(&world.c);
    let client = raw_socket(&world.client);
    let node = NODE.parse().unwrap();
    let pod = B.parse::<Ipv4Addr>().unwrap();

    // From a pod to the ClusterIP: its source address is kept.
    send(&b, "10.96.1.1".parse().unwrap(), &packet(INIT, 5000, 80, 0));
    assert_eq!(receive(&a, INIT, 8080), SocketAddrV4::new(pod, 5000));
    send(&a, pod, &packet(INIT_ACK, 8080, 5000, 7));
    assert_eq!(
        receive(&b, INIT_ACK, 5000),
        SocketAddrV4::new(Ipv4Addr::new(10, 96, 1, 1), 80)
    );

    // From outside to the node port: masqueraded.
    send(&client, node, &packet(INIT, 5001, 30080, 0));
    let source = receive(&a, INIT, 8080);
    assert_eq!(*source.ip(), Ipv4Addr::new(10, 244, 1, 1));
    send(&a, *source.ip(), &packet(INIT_ACK, 8080, source.port(), 7));
    assert_eq!(receive(&client, INIT_ACK, 5001), SocketAddrV4::new(node, 30080));

    // A client that starts over from the same port gets the new endpoint.
    let report = world.apply_slice(endpoints(&[C]));
    assert_eq!(report.cleared, 2);
    send(&client, node, &packet(INIT, 5001, 30080, 0));
    assert_eq!(*receive(&c, INIT, 8080).ip(), Ipv4Addr::new(172, 31, 0, 1));

    // Policy Local keeps the source.
    world.apply_slice(endpoints(&[A, C]));
    world.apply_service(sctp_service(
        json!({ "type": "NodePort", "externalTrafficPolicy": "Local" }),
    ));
    send(&client, node, &packet(INIT, 5002, 30080, 0));
    assert_eq!(
        receive(&a, INIT, 8080),
        SocketAddrV4::new(CLIENT.parse().unwrap(), 5002)
    );
}
