//! Links, addresses, routes, neighbours and notifications, against the kernel in namespaces of their own,
//! read back with `ip -j`.

use std::net::IpAddr;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use svcnet_netlink::Rtnl;
use svcnet_netlink::addr::Address;
use svcnet_netlink::link::{Change, Kind, Port, VethEnd, Vxlan};
use svcnet_netlink::local::LocalFor;
use svcnet_netlink::monitor::{ChangeKind, Event, Group, Listener, Monitor};
use svcnet_netlink::neigh::{FdbEntry, Neighbour, Resolution};
use svcnet_netlink::netns::OwnedNetNs;
use svcnet_netlink::qdisc::TokenBucket;
use svcnet_netlink::route::{PROTOCOL_SVCNET, Packet, Route, RouteFilter, RouteLookup};

/// Runs a program in the namespace, and returns its standard output.
fn run(ns: &OwnedNetNs, program: &str, arguments: &str) -> String {
    let output = ns
        .run(|| Command::new(program).args(arguments.split(' ')).output().unwrap())
        .unwrap();
    assert!(
        output.status.success(),
        "{program} {arguments}: {}",
        String::from_utf8_lossy(&output.stderr)
    );

    String::from_utf8(output.stdout).unwrap()
}

fn json(ns: &OwnedNetNs, program: &str, arguments: &str) -> Value {
    serde_json::from_str(&run(ns, program, arguments)).unwrap()
}

/// Runs a future on a new runtime in the namespace.
fn block_on<T: Send>(ns: &OwnedNetNs, future: impl Future<Output = T> + Send) -> T {
    ns.run(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(future)
    })
    .unwrap()
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn is_link_deleted(event: &Event, name: &str) -> bool {
    matches!(event, Event::Link(ChangeKind::Deleted, link) if link.name == name)
}

fn end(name: &str) -> VethEnd<'_> {
    VethEnd {
        name,
        mac: None,
        master: None,
        netns: None,
    }
}

/// A namespace with a bridge `br` that holds 10.244.1.1/24.
fn with_bridge() -> (OwnedNetNs, Rtnl, u32) {
    let ns = OwnedNetNs::unique("svcnet-rt").unwrap();
    let mut rt = Rtnl::open_in(&ns).unwrap();
    rt.add_bridge("br", Some([2, 0, 0, 0, 0, 1]), Some(1450)).unwrap();
    let bridge = rt.link("br").unwrap().unwrap();

    rt.replace_address(Address {
        link: bridge.index,
        net: "10.244.1.1/24".parse().unwrap(),
    })
    .unwrap();
    (ns, rt, bridge.index)
}

#[test]
fn a_veth_pair_is_plugged_in_with_its_peer_in_another_namespace() {
    let (node, mut rt, bridge) = with_bridge();
    let pod = OwnedNetNs::unique("svcnet-rt").unwrap();
    let near = VethEnd {
        master: Some(bridge),
        ..end("veth0")
    };
    let far = VethEnd {
        mac: Some([0x0a, 0x58, 10, 244, 1, 2]),
        netns: Some(&pod),
        ..end("eth0")
    };

    rt.add_veth(near, far, Some(1450)).unwrap();
    let veth = rt.link("veth0").unwrap().unwrap();
    assert_eq!(veth.kind, Kind::Veth);
    assert_eq!(veth.master, Some(bridge));
    assert_eq!(veth.mtu, 1450);
    assert!(veth.up);

    let isolated = Port {
        isolated: true,
        hairpin: false,
    };
    rt.set_port(veth.index, isolated).unwrap();
    assert_eq!(rt.link_at(veth.index).unwrap().unwrap().port, Some(isolated));

    let output = json(&node, "ip", "-j -d link show dev veth0");
    assert_eq!(output[0]["linkinfo"]["info_slave_data"]["isolated"], true);

    let output = json(&pod, "ip", "-j link show dev eth0");
    assert_eq!(output[0]["address"].as_str(), Some("0a:58:0a:f4:01:02"));
    assert_eq!(output[0]["mtu"].as_u64(), Some(1450));

    let error = rt.add_veth(end("veth0"), end("x"), None).unwrap_err();
    assert!(error.is_exists(), "{error}");

    rt.delete_link(veth.index).unwrap();
    rt.delete_link(veth.index).unwrap();
    rt.delete_link_named("veth0").unwrap();

    let remaining: Vec<String> = Rtnl::open_in(&pod)
        .unwrap()
        .links()
        .unwrap()
        .into_iter()
        .map(|l| l.name)
        .collect();
    assert_eq!(remaining, ["lo"]);
}

struct VxlanNode {
    ns: OwnedNetNs,
    rt: Rtnl,
    bridge: u32,
    /// The index of the VXLAN link.
    link: u32,
}

/// Like [`with_bridge`], with a VXLAN link `svcnet.1` on a veth.
fn with_vxlan() -> VxlanNode {
    let (ns, mut rt, bridge) = with_bridge();
    rt.add_veth(end("under"), end("other"), None).unwrap();
    let under = rt.link("under").unwrap().unwrap().index;

    let local = "172.30.0.11".parse().unwrap();
    rt.replace_address(Address {
        link: under,
        net: "172.30.0.11/24".parse().unwrap(),
    })
    .unwrap();

    let vxlan = Vxlan {
        vni: 1,
        port: 8472,
        local: Some(local),
        device: Some(under),
        learning: false,
    };
    rt.add_vxlan("svcnet.1", &vxlan, Some([2, 1, 1, 1, 1, 1]), 1450)
        .unwrap();
    let link = rt.link("svcnet.1").unwrap().unwrap();
    assert_eq!(link.kind, Kind::Vxlan(vxlan));
    assert_eq!(link.mtu, 1450);

    VxlanNode {
        ns,
        rt,
        bridge,
        link: link.index,
    }
}

#[test]
fn routes_read_back_as_set() {
    let VxlanNode {
        ns: node,
        mut rt,
        bridge,
        link,
    } = with_vxlan();

    let route = Route::via(
        "10.244.2.0/24".parse().unwrap(),
        "10.244.2.0".parse().unwrap(),
        link,
    );
    let service = Route {
        source: Some("10.244.1.1".parse().unwrap()),
        ..Route::on_link("10.96.0.0/12".parse().unwrap(), bridge)
    };

    for route in [route, service, route] {
        rt.replace_route(route).unwrap();
    }

    let by_protocol = RouteFilter {
        protocol: Some(PROTOCOL_SVCNET),
        link: None,
    };
    let mut routes = rt.routes(by_protocol).unwrap();
    routes.sort();
    assert_eq!(routes, [service, route]);

    let by_link = RouteFilter {
        link: Some(link),
        protocol: None,
    };
    assert!(rt.routes(by_link).unwrap().contains(&route));

    let output = json(&node, "ip", "-j route show 10.244.2.0/24");
    assert_eq!(output[0]["flags"], serde_json::json!(["onlink"]));

    let to = rt.route_to("10.244.2.9".parse().unwrap()).unwrap().unwrap();
    assert_eq!(to.link, link);
    assert_eq!(to.gateway, Some("10.244.2.0".parse().unwrap()));
    assert_eq!(rt.route_to("8.8.8.8".parse().unwrap()).unwrap(), None);

    rt.delete_route(route).unwrap();
    rt.delete_route(route).unwrap();
    assert_eq!(rt.routes(by_protocol).unwrap(), [service]);
}

#[test]
fn neighbours_and_forwarding_entries_read_back_as_set() {
    let VxlanNode {
        ns: _node,
        mut rt,
        link,
        ..
    } = with_vxlan();

    let mac = [2, 2, 2, 2, 2, 2];
    let neighbour = Neighbour {
        link,
        address: "10.244.2.0".parse().unwrap(),
        mac,
    };
    let mut entry = FdbEntry {
        link,
        mac,
        destination: "172.30.0.12".parse().unwrap(),
    };

    rt.replace_neighbour(neighbour).unwrap();
    rt.replace_fdb(entry).unwrap();
    entry.destination = "172.30.0.13".parse().unwrap();
    rt.replace_fdb(entry).unwrap();
    assert_eq!(rt.neighbours(link).unwrap(), [neighbour]);
    assert_eq!(rt.fdb(link).unwrap(), [entry]);

    rt.delete_fdb(entry).unwrap();
    rt.delete_fdb(entry).unwrap();
    rt.delete_neighbour(neighbour).unwrap();
    rt.delete_neighbour(neighbour).unwrap();
    assert!(rt.fdb(link).unwrap().is_empty());
    assert!(rt.neighbours(link).unwrap().is_empty());
}

#[test]
fn a_refusal_names_operation_object_and_reason() {
    let (_node, mut rt, bridge) = with_bridge();
    let invalid = Route {
        onlink: false,
        ..Route::via(
            "10.9.0.0/16".parse().unwrap(),
            "10.8.0.1".parse().unwrap(),
            bridge,
        )
    };

    let error = rt.replace_route(invalid).unwrap_err().to_string();
    let expected = format!("set route 10.9.0.0/16 via 10.8.0.1 dev #{bridge}: ");
    assert!(error.starts_with(&expected), "{error}");
    assert!(error.contains("Nexthop has invalid gateway"), "{error}");

    assert_eq!(rt.link("nosuch").unwrap(), None);
    let gone = rt.change_link(4711, &Change::up()).unwrap_err();
    assert!(gone.is_gone(), "{gone}");
}

#[test]
fn tasks_share_a_connection_and_get_the_same_answers() {
    let (node, mut rt, bridge) = with_bridge();
    let links = rt.links().unwrap();
    let invalid = Address {
        link: 99,
        net: "10.9.0.1/32".parse().unwrap(),
    };
    let blocking_error = rt.replace_address(invalid).unwrap_err();

    block_on(&node, async {
        let mut other = Rtnl::shared().unwrap();
        let mut one = other.clone();

        let (listed, found) = tokio::join!(one.links(), other.link("br"));
        assert_eq!(listed.unwrap(), links);
        assert_eq!(found.unwrap().unwrap().index, bridge);

        assert_eq!(other.link("gone").await.unwrap(), None);
        assert_eq!(other.route_to([192, 0, 2, 1].into()).await.unwrap(), None);
        let error = other.replace_address(invalid).await.unwrap_err();
        assert_eq!(error.to_string(), blocking_error.to_string());
    });
}

#[test]
fn addresses_come_and_go_in_both_families() {
    let (_node, mut rt, bridge) = with_bridge();
    let v6 = Address {
        link: bridge,
        net: "fd00:10:244:1::1/64".parse().unwrap(),
    };
    rt.replace_address(v6).unwrap();
    rt.replace_address(v6).unwrap();
    assert!(rt.addresses(Some(bridge)).unwrap().contains(&v6));

    let v6_route = Route::via(
        "fd00:10:244:2::/64".parse().unwrap(),
        "fd00:10:244:2::".parse().unwrap(),
        bridge,
    );
    rt.replace_route(v6_route).unwrap();
    assert!(
        rt.routes(RouteFilter {
            protocol: Some(PROTOCOL_SVCNET),
            link: None
        })
        .unwrap()
        .contains(&v6_route)
    );

    rt.delete_address(v6).unwrap();
    rt.delete_address(v6).unwrap();
    assert!(!rt.addresses(None).unwrap().contains(&v6));
}

#[test]
fn changes_by_other_programs_are_reported() {
    let (node, _rt, bridge) = with_bridge();

    let events = block_on(&node, async {
        let mut monitor =
            Monitor::open(&[Group::Link, Group::Address, Group::Route, Group::Neighbour]).unwrap();
        for arguments in [
            "addr del 10.244.1.1/24 dev br",
            "link add v1 type veth peer name v2",
            "link set v1 master br up",
            "neigh add 10.244.1.9 lladdr 02:00:00:00:00:09 dev br nud permanent",
            "neigh del 10.244.1.9 dev br",
            "link del v1",
        ] {
            run(&node, "ip", arguments);
        }

        let mut events = Vec::new();
        while !events.iter().any(|event| is_link_deleted(event, "v1")) {
            let batch = tokio::time::timeout(Duration::from_secs(30), monitor.next()).await;
            events.extend(batch.expect("notifications").unwrap());
        }
        events
    });

    let address = Address {
        link: bridge,
        net: "10.244.1.1/24".parse().unwrap(),
    };
    assert!(
        events.contains(&Event::Address(ChangeKind::Deleted, address)),
        "{events:?}"
    );

    let neighbour: IpAddr = "10.244.1.9".parse().unwrap();
    let added = Event::Neighbour(ChangeKind::Set, bridge, neighbour, Some([2, 0, 0, 0, 0, 9]));
    assert!(events.contains(&added), "{events:?}");
    assert!(
        events.contains(&Event::Neighbour(ChangeKind::Deleted, bridge, neighbour, None)),
        "{events:?}"
    );
    assert!(
        events
            .iter()
            .any(|e| matches!(e, Event::Link(ChangeKind::Set, l) if l.master == Some(bridge)))
    );
}

#[test]
fn sysctls_are_those_of_the_thread() {
    let ns = OwnedNetNs::unique("svcnet-rt").unwrap();
    let forward = "net/ipv4/ip_forward";
    let outside = svcnet_netlink::sysctl::read(forward).unwrap();
    ns.run(|| {
        let flipped = if svcnet_netlink::sysctl::read(forward).unwrap() == "1" {
            "0"
        } else {
            "1"
        };
        assert!(svcnet_netlink::sysctl::set(forward, flipped).unwrap().is_some());
        assert!(svcnet_netlink::sysctl::set(forward, flipped).unwrap().is_none());
    })
    .unwrap();

    assert_eq!(svcnet_netlink::sysctl::read(forward).unwrap(), outside);
    assert!(
        svcnet_netlink::sysctl::read("net/ipv4/nosuch")
            .unwrap_err()
            .is_gone()
    );
}

/// Sockets bind to addresses without a link, and receive their packets. The addresses of other programs are
/// kept.
#[test]
fn addresses_are_made_local_and_removed_again() {
    use std::net::{SocketAddr, TcpListener, TcpStream};
    let ns = OwnedNetNs::unique("svcnet-rt").unwrap();
    ns.run(|| {
        let mut rt = Rtnl::open().unwrap();
        rt.set_loopback_up().unwrap();

        let v4 = ip("10.96.0.9");
        let v6 = ip("fd00:96::9");
        let source: IpAddr = "127.0.0.7".parse().unwrap();
        for (address, source) in [(v4, Some(source)), (v6, None), (v4, None)] {
            rt.add_local_address(LocalFor::Relays, address, source).unwrap();
        }

        let mut local_addresses = rt.local_addresses(LocalFor::Relays).unwrap();
        local_addresses.sort();
        assert_eq!(local_addresses, [v4, v6]);

        for address in [v4, v6] {
            let domain = socket2::Domain::for_address(SocketAddr::new(address, 0));
            let socket = socket2::Socket::new(domain, socket2::Type::STREAM, None).unwrap();
            if address.is_ipv6() {
                socket.set_freebind_v6(true).unwrap();
            }
            socket.bind(&SocketAddr::new(address, 80).into()).unwrap();
            socket.listen(1).unwrap();
            let listener = TcpListener::from(socket);

            let stream = TcpStream::connect(SocketAddr::new(address, 80)).unwrap();
            if address.is_ipv4() {
                assert_eq!(stream.local_addr().unwrap().ip(), source);
            }
            let (accepted, _) = listener.accept().unwrap();
            assert_eq!(accepted.local_addr().unwrap().ip(), address);
        }

        let own: IpAddr = "10.96.0.7".parse().unwrap();
        run(&ns, "ip", "address add 10.96.0.7/32 dev lo");
        rt.add_local_address(LocalFor::Relays, own, None).unwrap();
        rt.delete_local_address(LocalFor::Relays, own).unwrap();
        assert!(
            TcpListener::bind(SocketAddr::new(own, 80)).is_ok(),
            "the host's own stays"
        );

        for address in [v4, v6, v4] {
            rt.delete_local_address(LocalFor::Relays, address).unwrap();
        }
        assert!(rt.local_addresses(LocalFor::Relays).unwrap().is_empty());
        assert!(TcpListener::bind(SocketAddr::new(v4, 80)).is_err());
    })
    .unwrap();
}

/// The last address of a link's network is a broadcast address, until it is claimed.
#[test]
fn the_last_address_of_a_network_is_claimed_for_each_purpose() {
    use std::net::{SocketAddr, TcpListener, TcpStream};
    let ns = OwnedNetNs::unique("svcnet-rt").unwrap();
    ns.run(|| {
        let mut rt = Rtnl::open().unwrap();
        rt.set_loopback_up().unwrap();
        let link =
            "ip link add b0 type bridge && ip address add 10.244.1.1/24 brd + dev b0 && ip link set b0 up";
        assert!(Command::new("sh").args(["-ec", link]).status().unwrap().success());

        let last: IpAddr = "10.244.1.255".parse().unwrap();
        for _ in 0..2 {
            rt.claim_local_address(LocalFor::RelaySource, last).unwrap();
        }
        let listener = TcpListener::bind(SocketAddr::new(last, 80)).unwrap();
        let stream = TcpStream::connect(SocketAddr::new(last, 80)).unwrap();
        assert_eq!(stream.peer_addr().unwrap(), listener.local_addr().unwrap());
        assert_eq!(rt.local_addresses(LocalFor::RelaySource).unwrap(), [last]);

        // An address that is claimed for two purposes stays as long as one of them needs it.
        let last6: IpAddr = "fd00:10:244:1:ffff:ffff:ffff:ffff".parse().unwrap();
        let relay = LocalFor::RelaySource;
        let ingress = LocalFor::IngressSource;
        rt.claim_local_address(relay, last6).unwrap();

        for (first, second) in [(relay, ingress), (ingress, relay)] {
            for address in [last, last6] {
                rt.claim_local_address(second, address).unwrap();
                assert!(rt.local_addresses(second).unwrap().contains(&address));
                rt.delete_local_address(first, address).unwrap();
                assert!(!rt.local_addresses(first).unwrap().contains(&address));
                // For IPv6, sockets need an option to bind to it.
                assert!(address.is_ipv6() || TcpListener::bind(SocketAddr::new(address, 81)).is_ok());
            }
        }

        rt.delete_local_address(relay, last6).unwrap();
        rt.delete_local_address(LocalFor::RelaySource, last).unwrap();
        assert!(
            TcpStream::connect(SocketAddr::new(last, 80)).is_err(),
            "as before"
        );
    })
    .unwrap();
}

#[test]
fn a_thread_receives_changes_without_an_async_runtime() {
    let (node, _rt, bridge) = with_bridge();
    let mut listener = node
        .run(|| Listener::open(&[Group::Link, Group::Address]))
        .unwrap()
        .unwrap();

    let mut events = Vec::new();
    listener.drain(|event| events.push(event)).unwrap();
    assert_eq!(events, [], "nothing has happened");

    let address = Address {
        link: bridge,
        net: "10.9.0.1/32".parse().unwrap(),
    };
    let mut rt = Rtnl::open_in(&node).unwrap();
    rt.replace_address(address).unwrap();
    rt.delete_address(address).unwrap();
    // The kernel sends notifications before it responds to the request.
    listener.drain(|event| events.push(event)).unwrap();
    let expected = [ChangeKind::Set, ChangeKind::Deleted].map(|change| Event::Address(change, address));
    assert_eq!(events, expected);
}

#[test]
fn dummy_links_are_created_or_reported_as_unsupported() {
    let node = OwnedNetNs::unique("svcnet-dummy").unwrap();
    let mut rt = Rtnl::open_in(&node).unwrap();
    match rt.add_dummy("vip0") {
        Ok(()) => {
            let link = rt.link("vip0").unwrap().expect("the link");
            assert_eq!(link.kind, Kind::Other("dummy".into()));
            assert!(link.no_arp, "{link:?}");
            assert!(!link.up, "{link:?}");
            assert!(rt.add_dummy("vip0").unwrap_err().is_exists());
        }
        // Not every kernel supports dummy links.
        Err(error) => assert!(error.is_unsupported(), "{error}"),
    }
}

#[test]
fn the_kernel_reports_the_route_of_a_packet() {
    let (ns, mut rt, bridge) = with_bridge();
    rt.change_link(bridge, &Change::up()).unwrap();
    rt.set_loopback_up().unwrap();
    ns.run(|| svcnet_netlink::sysctl::set("net/ipv4/ip_forward", "1").unwrap())
        .unwrap();

    let pod = ip("10.244.1.5");
    let far = ip("10.244.2.5");
    let far_net = "10.244.2.0/24".parse().unwrap();
    assert_eq!(rt.lookup_route(Packet::to(far)).unwrap(), RouteLookup::NoRoute);
    assert_eq!(
        rt.lookup_route(Packet::to(ip("10.244.1.1"))).unwrap(),
        RouteLookup::Here
    );

    rt.replace_route(Route::via(far_net, ip("10.244.1.9"), bridge))
        .unwrap();
    for packet in [Packet::to(far), Packet::through(pod, bridge, far)] {
        let RouteLookup::Along(route) = rt.lookup_route(packet).unwrap() else {
            panic!("{packet}");
        };
        assert_eq!(route.gateway, Some(ip("10.244.1.9")));
        assert_eq!(route.link, bridge);
    }

    run(&ns, "ip", "route add blackhole 10.244.3.0/24");
    assert_eq!(
        rt.lookup_route(Packet::to(ip("10.244.3.1"))).unwrap(),
        RouteLookup::Refused
    );

    // A mark selects another table.
    run(&ns, "ip", "rule add fwmark 7 table 100");
    run(
        &ns,
        "ip",
        "route add 10.244.2.0/24 via 10.244.1.8 dev br table 100",
    );

    let marked = Packet {
        mark: 7,
        ..Packet::to(far)
    };
    let RouteLookup::Along(route) = rt.lookup_route(marked).unwrap() else {
        panic!("{marked}");
    };
    assert_eq!(route.gateway, Some(ip("10.244.1.8")));
}

#[test]
fn the_state_of_a_neighbour_is_reported() {
    let (_ns, mut rt, bridge) = with_bridge();
    rt.change_link(bridge, &Change::up()).unwrap();
    let address: IpAddr = "10.244.1.7".parse().unwrap();
    assert_eq!(rt.resolution(bridge, address).unwrap(), None);

    let mac = [2, 0, 0, 0, 0, 7];
    rt.replace_neighbour(Neighbour {
        link: bridge,
        address,
        mac,
    })
    .unwrap();
    assert_eq!(
        rt.resolution(bridge, address).unwrap(),
        Some(Resolution::Permanent(mac))
    );

    let other: IpAddr = "10.244.1.8".parse().unwrap();
    assert_eq!(rt.resolution(bridge, other).unwrap(), None);
}

#[test]
fn links_are_slowed_down_both_ways() {
    let ns = OwnedNetNs::unique("svcnet-qdisc").unwrap();
    let mut rt = Rtnl::open_in(&ns).unwrap();

    rt.add_veth(end("near"), end("far"), None).unwrap();
    rt.add_ifb("ifb-near", 1450).unwrap();
    assert!(rt.add_ifb("ifb-near", 1450).unwrap_err().is_exists());

    let near = rt.link("near").unwrap().unwrap().index;
    let ifb = rt.link("ifb-near").unwrap().unwrap().index;
    for rate_bytes in [1_250_000, 6_000_000_000] {
        let bucket = TokenBucket {
            rate_bytes,
            burst_bytes: 65_536,
        };
        rt.limit_link(near, bucket).unwrap();
        let qdiscs = rt.qdiscs(near).unwrap();
        let root: Vec<_> = qdiscs.iter().filter(|q| q.root).collect();
        assert_eq!(root[0].kind.as_str(), "tbf");
        assert_eq!(root[0].rate_bytes, Some(rate_bytes));
    }

    rt.redirect_ingress(near, ifb).unwrap();
    assert!(rt.qdiscs(near).unwrap().iter().any(|q| q.kind == "ingress"));
    let output = run(&ns, "tc", "filter show dev near ingress");
    assert!(output.contains("Redirect to device ifb-near"), "{output}");
}
