//! Packets that imitate a cached flow gain nothing.

use std::net::{IpAddr, SocketAddr, UdpSocket};

use socket2::{Domain, Socket, Type};
use svcnet_e2e::{until, wait_until};
use svcnet_netlink::Rtnl;
use svcnet_netlink::link::mac_text;

use crate::fast_path::cluster::Cluster;
use crate::fast_path::traffic::Client;

const FORGED: &[u8] = b"fake";
/// Below the source ports of the VXLAN link.
const FORGER_PORT: u16 = 4000;

fn mac(cluster: &Cluster, member: &str, link: &str) -> [u8; 6] {
    let link = Rtnl::open_in(&cluster.netns(member)).unwrap().link(link);
    link.unwrap().unwrap().mac.unwrap()
}

/// RFC 1071.
fn checksum(bytes: &[u8]) -> [u8; 2] {
    let sum: u32 = bytes
        .chunks(2)
        .map(|pair| u32::from(pair[0]) << 8 | u32::from(pair[1]))
        .sum();
    let folded = (sum & 0xffff) + (sum >> 16);
    (!((folded + (folded >> 16)) as u16)).to_be_bytes()
}

fn octets(address: SocketAddr) -> [u8; 4] {
    match address.ip() {
        IpAddr::V4(ip) => ip.octets(),
        IpAddr::V6(ip) => panic!("{ip} is not IPv4"),
    }
}

/// An IPv4 datagram with [`FORGED`]. Its TTL is that of a real one after n1, or the cache would ignore it.
fn datagram(from: SocketAddr, to: SocketAddr) -> Vec<u8> {
    let addresses = [octets(from), octets(to)].concat();
    let mut ip = [&[0x45, 0, 0, 32, 0, 0, 0, 0, 63, 17, 0, 0], &addresses[..]].concat();
    let ip_checksum = checksum(&ip);
    ip[10..12].copy_from_slice(&ip_checksum);

    let ports = [from.port().to_be_bytes(), to.port().to_be_bytes()].concat();
    let udp_checksum = checksum(&[&addresses[..], &[0, 17, 0, 12], &ports, &[0, 12], FORGED].concat());
    [&ip[..], &ports, &[0, 12], &udp_checksum, FORGED].concat()
}

/// A [`datagram`] as n1 would encapsulate it for n2.
fn vxlan_datagram(cluster: &Cluster, from: SocketAddr, to: SocketAddr) -> Vec<u8> {
    let macs = ["n2", "n1"].map(|node| mac(cluster, node, "svcnet.1")).concat();
    [&[8, 0, 0, 0, 0, 0, 1, 0], &macs[..], &[8, 0], &datagram(from, to)].concat()
}

fn send_to_n2(cluster: &Cluster, member: &str, vxlan: &[u8]) {
    let socket = cluster
        .netns(member)
        .run(|| UdpSocket::bind(("0.0.0.0", FORGER_PORT)))
        .unwrap()
        .unwrap();
    socket.send_to(vxlan, "172.30.0.12:8472").unwrap();
}

#[test]
fn imitating_a_cached_flow_gains_nothing() {
    let cluster = Cluster::up(&[]);
    cluster.wait_for_self_test();
    let to = cluster.pod("far")[0];
    let victim = cluster.connect_cached(Type::DGRAM, to);
    let from = victim.local();

    // The server would echo a forged datagram to the victim, ahead of the next real one.
    let assert_ignored = || {
        for _ in 0..20 {
            victim.echo(b"real");
        }
        assert!(cluster.is_cached(&victim));
    };

    // The attacker's link has the cache's program too.
    let attacker = cluster.netns("near");
    let attacker_client = until("far responds", || Client::try_connect(&attacker, Type::DGRAM, to));
    cluster.wait_until_cached(&attacker_client);

    let victims_mac = mac_text(mac(&cluster, "visitor", "eth0"));
    let gateway = mac_text(mac(&cluster, "n1", "svcnet0"));
    let spoofed_mac = format!(
        "ip link set eth0 address {victims_mac}; \
         ip neigh replace $(ip route show default | cut -d ' ' -f 3) lladdr {gateway} dev eth0"
    );
    for spoof in [format!("ip address add {} dev eth0", from.ip()), spoofed_mac] {
        cluster.shell("near", &spoof);
        let socket = attacker
            .run(|| Socket::new(Domain::IPV4, Type::DGRAM, None))
            .unwrap()
            .unwrap();
        socket.bind(&from.into()).unwrap();

        let sent = cluster.packets("near", "eth0");
        for _ in 0..100 {
            _ = socket.send_to(FORGED, &to.into()).unwrap();
        }
        assert!(cluster.packets("near", "eth0") - sent >= 100);
        assert_ignored();
    }

    // The same VXLAN datagram is dropped from a host that is not a node, and delivered from the node.
    let vxlan = vxlan_datagram(&cluster, from, to);
    for _ in 0..20 {
        send_to_n2(&cluster, "client", &vxlan);
    }
    assert_ignored();

    send_to_n2(&cluster, "n1", &vxlan);
    victim.expect(FORGED);
}

#[test]
#[ignore = "needs a kernel with ESP: test/vm/run fast-path"]
fn cleartext_vxlan_is_dropped_where_ipsec_is_required() {
    let cluster = Cluster::up(&[]);
    cluster.wait_for_self_test();

    // UDP is given as a number, because the emulated machine has no /etc/protocols.
    let hosts = "src 172.30.0.11 dst 172.30.0.12";
    let key = format!("aead 'rfc4106(gcm(aes))' 0x{} 128", "42".repeat(20));
    for (node, direction) in [("n1", "out"), ("n2", "in")] {
        let policy = format!("proto 17 dport 8472 dir {direction} priority 2 tmpl proto esp");
        cluster.shell(
            node,
            &format!("ip xfrm state add {hosts} proto esp spi 256 {key}"),
        );
        cluster.shell(node, &format!("ip xfrm policy add {hosts} {policy}"));
    }
    let exemption = format!("proto 17 sport {FORGER_PORT} dir out priority 1");
    cluster.shell("n1", &format!("ip xfrm policy add {hosts} {exemption}"));

    let to = cluster.pod("far")[0];
    let victim = cluster.connect(Type::DGRAM, to);
    wait_until("n2 caches the inner packets", || {
        cluster.passes_per_trip(&victim)[1] == 0
    });

    let vxlan = vxlan_datagram(&cluster, victim.local(), to);
    for _ in 0..20 {
        send_to_n2(&cluster, "n1", &vxlan);
        victim.echo(b"real");
    }

    cluster.shell("n2", "ip xfrm policy flush");
    send_to_n2(&cluster, "n1", &vxlan);
    victim.expect(FORGED);
}
