//! Packet sockets on a pair of links: which frames pass their filters.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use svcnet_netlink::Rtnl;
use svcnet_netlink::link::{Change, VethEnd};
use svcnet_netlink::netns::OwnedNetNs;
use svcnet_netlink::packet::arp::{Arp, Operation};
use svcnet_netlink::packet::ndp::Ndp;
use svcnet_netlink::packet::{LinkSocket, Mac, Protocol};

const NEAR: Mac = [2, 0, 0, 0, 0, 1];
const FAR: Mac = [2, 0, 0, 0, 0, 2];

fn veth_end(name: &str, mac: Mac) -> VethEnd<'_> {
    VethEnd {
        name,
        mac: Some(mac),
        master: None,
        netns: None,
    }
}

fn arp_frame(arp: Arp, destination: Mac) -> Vec<u8> {
    Arp { destination, ..arp }.encode().to_vec()
}

/// Both ends of a veth pair in one namespace, by index.
struct Pair {
    ns: OwnedNetNs,
    near: u32,
    far: u32,
}

fn pair() -> Pair {
    let ns = OwnedNetNs::unique("svcnet-pkt").unwrap();
    let mut rtnl = Rtnl::open_in(&ns).unwrap();

    rtnl.add_veth(veth_end("near", NEAR), veth_end("far", FAR), None)
        .unwrap();

    let near = rtnl.link("near").unwrap().unwrap().index;
    let far = rtnl.link("far").unwrap().unwrap().index;
    rtnl.change_link(far, &Change::up()).unwrap();
    Pair { ns, near, far }
}

/// What a socket on the near link receives of frames that are sent from the far one, until the last one
/// arrives.
fn receive(protocol: Protocol, frames: &[Vec<u8>], last: &[u8]) -> Vec<Vec<u8>> {
    let Pair { ns, near, far } = pair();
    ns.run(|| {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let receiver = LinkSocket::open(near, protocol).unwrap();
            let sender = LinkSocket::open(far, protocol).unwrap();

            for frame in frames {
                sender.send(frame).unwrap();
            }
            sender.send(last).unwrap();

            let mut received = Vec::new();
            let mut buffer = [0; 256];
            loop {
                let length = tokio::time::timeout(Duration::from_secs(30), receiver.receive(&mut buffer))
                    .await
                    .expect("the last frame")
                    .unwrap();
                if &buffer[..length] == last {
                    return received;
                }
                received.push(buffer[..length].to_vec());
            }
        })
    })
    .unwrap()
}

#[test]
fn only_arp_to_all_or_to_this_host_passes_the_filter() {
    let address = Ipv4Addr::new(10, 0, 0, 7);
    let probe = Arp::probe(address, FAR);

    let mut other_protocol = arp_frame(probe, NEAR);
    other_protocol[13] = 0x00;
    let mut not_ipv4 = arp_frame(probe, NEAR);
    not_ipv4[16] = 0x86;

    let frames = [
        arp_frame(probe, [0xff; 6]),
        arp_frame(probe, NEAR),
        arp_frame(probe, [2, 0, 0, 0, 0, 9]),
        arp_frame(probe, [1, 0, 0x5e, 0, 0, 1]),
        other_protocol,
        not_ipv4,
        Ndp::probe(Ipv6Addr::LOCALHOST, FAR).encode(),
    ];

    let last = Arp::gratuitous(Operation::Reply, address, FAR).encode();
    let received = receive(Protocol::Arp, &frames, &last);
    assert_eq!(received, frames[..2]);
    assert_eq!(Arp::parse(&received[0]), Some(probe));
}

#[test]
fn only_neighbour_discovery_passes_the_filter() {
    let address: Ipv6Addr = "2001:db8::7".parse().unwrap();
    let probe = Ndp::probe(address, FAR);

    let mut echo = probe.encode();
    echo[54] = 128;
    let mut udp = probe.encode();
    udp[20] = 17;
    let other_host = Ndp {
        destination_mac: [2, 0, 0, 0, 0, 9],
        ..probe
    };

    let frames = [
        probe.encode(),
        probe.answer(FAR).encode(),
        echo,
        udp,
        other_host.encode(),
    ];

    let last = Ndp::unsolicited(address, FAR).encode();
    // The reply to a probe equals the final advertisement, so only the probe can be sent before it.
    let received = receive(Protocol::Ndp, &frames[..1], &last);
    assert_eq!(received, frames[..1]);

    let last = Ndp::unsolicited(Ipv6Addr::LOCALHOST, FAR).encode();
    let received = receive(Protocol::Ndp, &frames, &last);
    let for_target: Vec<&Vec<u8>> = received
        .iter()
        .filter(|f| Ndp::parse(f).is_some_and(|n| n.target == address))
        .collect();
    assert_eq!(for_target, frames[..2].iter().collect::<Vec<_>>());
}

#[test]
fn a_socket_survives_its_link_going_down() {
    let Pair { ns, near, far } = pair();
    let arp = Arp::probe(Ipv4Addr::new(10, 0, 0, 7), FAR);
    ns.run(|| {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let receiver = LinkSocket::open(near, Protocol::Arp).unwrap();
            let sender = LinkSocket::open(far, Protocol::Arp).unwrap();

            let mut rtnl = Rtnl::open().unwrap();
            rtnl.change_link(near, &Change::down()).unwrap();
            rtnl.change_link(near, &Change::up()).unwrap();

            let mut buffer = [0; 256];
            // The other end sees the carrier a moment later, and loses frames until then.
            let mut attempts = 0;
            let length = loop {
                attempts += 1;
                assert!(attempts <= 3000, "no frame arrives");

                _ = sender.send(&arp.encode());
                let received = receiver.receive(&mut buffer);
                if let Ok(received) = tokio::time::timeout(Duration::from_millis(10), received).await {
                    break received.unwrap();
                }
            };

            assert_eq!(Arp::parse(&buffer[..length]), Some(arp));
        });
    })
    .unwrap();
}
