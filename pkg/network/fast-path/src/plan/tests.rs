use std::net::Ipv4Addr;

use proptest::prelude::*;
use svcnet_netlink::ip_protocol::TCP;
use svcnet_netlink::link::Vxlan;

use super::*;
use crate::abi::Frame;

const BRIDGE: Interface = interface(2);
const VXLAN: Interface = interface(3);
const UNDERLAY: Interface = interface(4);
const NODE: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 11);
const PEER: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 12);

const fn interface(index: u8) -> Interface {
    Interface {
        index: index as u32,
        mac: [index; 6],
    }
}

fn neighbour(id: u8) -> Neighbour {
    Neighbour {
        address: [10, 0, 0, id].into(),
        mac: [id; 6],
    }
}

fn links() -> Links {
    let settings = Vxlan {
        vni: 1,
        port: 8472,
        local: Some(NODE.into()),
        device: Some(UNDERLAY.index),
        learning: false,
    };
    Links {
        bridge: Some(BRIDGE),
        vxlan: Some(VxlanLink {
            interface: VXLAN,
            settings,
        }),
        underlay: Some(UNDERLAY),
        ..Links::default()
    }
}

fn pod() -> Location {
    Location::Pod {
        link: 20,
        neighbour: neighbour(20),
    }
}

fn remote() -> Location {
    Location::Tunnel {
        neighbour: neighbour(30),
        peer: PEER.into(),
        next_hop: Some(neighbour(40)),
    }
}

fn tuple(source: &str, destination: &str) -> Tuple {
    Tuple {
        source: source.parse().unwrap(),
        destination: destination.parse().unwrap(),
        protocol: TCP,
    }
}

/// From a local pod through a ClusterIP to a remote one.
fn connection() -> Connection {
    Connection {
        original: tuple("10.244.1.2:4000", "10.96.0.7:80"),
        reply: tuple("10.244.2.2:8080", "10.244.1.2:4000"),
        is_cacheable: true,
    }
}

fn macs(from: Interface, to: u8) -> Macs {
    Macs {
        destination: [to; 6],
        source: from.mac,
    }
}

fn request() -> Observation {
    let tunnel = Tunnel {
        source: NODE,
        destination: PEER,
    };
    Observation {
        tuple: connection().reply.inverse(),
        link: UNDERLAY.index,
        is_encapsulated: true,
        header: Frame::encapsulated(macs(UNDERLAY, 40), tunnel, macs(VXLAN, 30)),
    }
}

fn reply() -> Observation {
    Observation {
        tuple: connection().original.inverse(),
        link: BRIDGE.index,
        is_encapsulated: false,
        header: Frame::plain(macs(BRIDGE, 20)),
    }
}

fn plan(observed: &Observation, from: Location, to: Location, by: Encapsulation) -> Option<Flow> {
    flow(observed, &connection(), &Locations { from, to }, &links(), by)
}

/// The exit of a packet from the local pod to the remote one.
fn outbound_exit(observed: &Observation, by: Encapsulation) -> Option<Exit> {
    plan(observed, pod(), remote(), by).map(|flow| flow.exit)
}

fn usage(packets: u64, is_closing: bool) -> Usage {
    Usage {
        packets,
        bytes: 0,
        is_closing,
    }
}

#[test]
fn both_directions_of_a_service_connection_are_translated() {
    let request = plan(&request(), pod(), remote(), Encapsulation::ByCache).unwrap();
    assert_eq!(request.tuple, connection().original);
    assert_eq!(request.ingress.link, 20);
    assert_eq!(request.ingress.macs.source, [20; 6]);
    assert_eq!(request.exit, Exit::Encapsulated);

    let reply = plan(&reply(), remote(), pod(), Encapsulation::ByCache).unwrap();
    assert_eq!(reply.tuple, connection().reply);
    assert_eq!(reply.ingress.link, VXLAN.index);
    assert_eq!(
        reply.ingress.tunnel,
        Some(Tunnel {
            source: PEER,
            destination: NODE
        })
    );
    assert_eq!(reply.exit, Exit::Pod(20));
}

#[test]
fn only_one_of_the_two_observations_of_a_tunnelled_packet_counts() {
    let inner = Observation {
        link: VXLAN.index,
        is_encapsulated: false,
        header: Frame::plain(macs(VXLAN, 30)),
        ..request()
    };

    assert_eq!(
        outbound_exit(&request(), Encapsulation::ByCache),
        Some(Exit::Encapsulated)
    );
    assert_eq!(outbound_exit(&inner, Encapsulation::ByCache), None);

    assert_eq!(outbound_exit(&request(), Encapsulation::ByLink), None);
    assert_eq!(outbound_exit(&inner, Encapsulation::ByLink), Some(Exit::Link));
}

#[test]
fn filters_on_the_underlay_still_see_arriving_packets() {
    let links = Links {
        is_underlay_filtered: true,
        ..links()
    };
    let direct = Location::Direct {
        neighbour: neighbour(40),
    };

    assert_eq!(ingress(remote(), &links).unwrap().tunnel, None);
    assert_eq!(ingress(direct, &links), None);
}

#[test]
fn traffic_between_two_tunnels_is_not_cached() {
    assert_eq!(plan(&request(), remote(), remote(), Encapsulation::ByCache), None);
}

#[test]
fn the_entry_node_caches_a_connection_from_the_lan_to_a_remote_pod() {
    let masqueraded = Connection {
        original: tuple("172.30.0.100:4000", "172.30.0.240:80"),
        reply: tuple("10.244.2.2:8080", "10.244.1.0:5000"),
        is_cacheable: true,
    };
    let observed = Observation {
        tuple: masqueraded.reply.inverse(),
        ..request()
    };
    let locations = Locations {
        from: Location::Direct {
            neighbour: neighbour(50),
        },
        to: remote(),
    };

    let flow = flow(
        &observed,
        &masqueraded,
        &locations,
        &links(),
        Encapsulation::ByCache,
    )
    .unwrap();
    assert_eq!(flow.tuple, masqueraded.original);
    assert_eq!(flow.ingress.link, UNDERLAY.index);
    assert_eq!(flow.ingress.macs.source, [50; 6]);
    assert_eq!(flow.exit, Exit::Encapsulated);
}

#[test]
fn only_connections_of_pods_are_cached() {
    let pods = ["10.244.0.0/16".parse().unwrap()];
    for (client, server, has_pod) in [
        ("172.30.0.100:4000", "10.244.2.2:80", true),
        ("10.244.1.2:4000", "172.30.0.100:80", true),
        ("172.30.0.100:4000", "172.30.0.101:80", false),
    ] {
        let connection = Connection {
            original: tuple(client, "172.30.0.240:80"),
            reply: tuple(server, "172.30.0.11:5000"),
            is_cacheable: true,
        };
        assert_eq!(connection.has_pod(&pods), has_pod, "{connection:?}");
    }
}

#[test]
fn flows_through_a_shaped_link_are_not_cached() {
    let locations = Locations {
        from: pod(),
        to: remote(),
    };
    let shaped_bridge = Links {
        is_bridge_shaped: true,
        ..links()
    };
    let shaped_vxlan = Links {
        is_vxlan_shaped: true,
        ..links()
    };

    for links in [shaped_bridge, shaped_vxlan] {
        assert_eq!(
            flow(
                &request(),
                &connection(),
                &locations,
                &links,
                Encapsulation::ByCache
            ),
            None
        );
    }
}

/// Renews the flow of [`request`], which had one packet at the last renewal.
fn renew(connection: Option<&Connection>, now: Usage, idle: Duration) -> Renewal {
    let flow = plan(&request(), pod(), remote(), Encapsulation::ByCache).unwrap();
    renewal(&flow, connection, usage(1, false), now, idle)
}

#[test]
fn a_flow_lasts_as_long_as_its_connection_is_open_unchanged_and_in_use() {
    let same = connection();
    let second = Duration::from_secs(1);

    assert_eq!(
        renew(Some(&same), usage(2, false), IDLE_TIMEOUT),
        Renewal::Refresh
    );
    assert_eq!(renew(Some(&same), usage(1, false), second), Renewal::Keep);
    assert_eq!(renew(Some(&same), usage(1, false), IDLE_TIMEOUT), Renewal::Remove);
    assert_eq!(renew(Some(&same), usage(2, true), second), Renewal::Remove);

    let mut closed = same;
    closed.is_cacheable = false;
    let mut other_endpoint = same;
    other_endpoint.reply.source.set_port(8081);
    let mut direct = same;
    direct.original = same.reply.inverse();

    for connection in [None, Some(&closed), Some(&other_endpoint), Some(&direct)] {
        assert_eq!(renew(connection, usage(2, false), second), Renewal::Remove);
    }
}

proptest! {
    /// The bytes are the Ethernet addresses, and the destination of the outer header.
    #[test]
    fn a_packet_that_left_another_way_is_not_cached(
        byte in prop_oneof![2..14_usize, 32..36_usize, 52..64_usize], change in 1..=255_u8,
    ) {
        let mut observed = request();
        observed.header.0[byte] ^= change;
        prop_assert_eq!(plan(&observed, pod(), remote(), Encapsulation::ByCache), None);
    }
}
