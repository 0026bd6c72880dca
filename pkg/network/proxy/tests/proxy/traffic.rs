//! Real connections through real tables, from all kinds of clients.

use std::io::ErrorKind;
use std::net::{TcpListener, UdpSocket};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use svcnet_netlink::netns::OwnedNetNs;
use svcnet_proxy::uplinks;

use crate::world::{
    self, A, B, C, CLIENT, NODE, Response, Server, TIMEOUT, World, connect, connect_udp, reached_endpoints,
    request, request_on, request_udp, service, slice, with_node_ports,
};

pub(crate) const VIP: &str = "10.96.1.1:80";
/// The IPv6 addresses of the first two pods.
pub(crate) const A6: &str = "fd00:244:1::5";
pub(crate) const B6: &str = "fd00:244:1::6";

/// Over TCP and over UDP.
fn assert_refused(ns: &OwnedNetNs, to: &str) {
    let error = connect(ns, to, TIMEOUT).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "{to}");
    // The kernel rejects the datagram before it leaves the socket.
    let error = request_udp(&connect_udp(ns, to), TIMEOUT).unwrap_err().kind();
    assert!(
        matches!(error, ErrorKind::ConnectionRefused | ErrorKind::PermissionDenied),
        "{to} over UDP: {error}"
    );
}

#[test]
fn a_cluster_address_reaches_every_endpoint_from_everywhere() {
    let mut world = World::new();
    world.apply_service(service("web", "10.96.1.1", json!({})));
    world.apply_slice(slice("web", &[A, B, C]));

    assert_eq!(
        reached_endpoints(&world.a, VIP),
        [Server::A, Server::B, Server::C],
        "from a pod"
    );
    assert_eq!(
        reached_endpoints(&world.node, VIP),
        [Server::A, Server::B, Server::C],
        "from the node"
    );

    // Pods keep their source address, wherever the endpoint is.
    for _ in 0..20 {
        let Response { server, peer } = request(&world.a, VIP).unwrap();
        let expected = if server == Server::A { "10.244.1.1" } else { A };
        assert_eq!(
            peer, expected,
            "{server:?} (a pod that reaches itself is masqueraded, others are not)"
        );

        let Response { server, peer } = request_udp(&connect_udp(&world.a, VIP), TIMEOUT).unwrap();
        assert_eq!(
            peer,
            if server == Server::A { "10.244.1.1" } else { A },
            "{server:?} over UDP"
        );
    }

    // From outside, if ClusterIPs are routed here: replies must take the same path back.
    world::ip(&world.client, &format!("route add 10.96.0.0/12 via {NODE}"));
    assert_eq!(
        reached_endpoints(&world.client, VIP),
        [Server::A, Server::B, Server::C],
        "from outside"
    );
}

#[test]
fn a_pod_reaches_itself() {
    let mut world = World::new();
    world.apply_service(service("web", "10.96.1.1", json!({})));
    world.apply_slice(slice("web", &[A]));

    assert_eq!(
        request(&world.a, VIP).unwrap(),
        Response::new(Server::A, "10.244.1.1")
    );
    assert_eq!(
        request_udp(&connect_udp(&world.a, VIP), TIMEOUT).unwrap(),
        Response::new(Server::A, "10.244.1.1")
    );
    assert_eq!(request(&world.b, VIP).unwrap(), Response::new(Server::A, B));
}

#[test]
fn node_ports_answer_on_every_address_of_the_node() {
    let mut world = World::new();
    world.apply_service(service(
        "web",
        "10.96.1.1",
        with_node_ports(json!({ "type": "NodePort" })),
    ));
    world.apply_slice(slice("web", &[A, C]));

    let port = format!("{NODE}:30080");
    assert_eq!(
        reached_endpoints(&world.client, &port),
        [Server::A, Server::C],
        "from outside"
    );
    assert_eq!(
        reached_endpoints(&world.node, &port),
        [Server::A, Server::C],
        "from the node"
    );
    assert_eq!(
        reached_endpoints(&world.node, "127.0.0.1:30080"),
        [Server::A, Server::C],
        "from the node through loopback"
    );
    assert_eq!(
        reached_endpoints(&world.b, "10.244.1.1:30080"),
        [Server::A, Server::C],
        "from a pod"
    );

    for _ in 0..10 {
        let Response { server, peer } = request(&world.client, &port).unwrap();
        assert_eq!(
            peer,
            if server == Server::A {
                "10.244.1.1"
            } else {
                "172.31.0.1"
            },
            "policy Cluster masquerades"
        );
        request_udp(&connect_udp(&world.client, &port), TIMEOUT).unwrap();
    }

    // Neither ports nor addresses without a Service are affected.
    assert_eq!(
        request(&world.client, &format!("{NODE}:30081"))
            .unwrap_err()
            .kind(),
        ErrorKind::ConnectionRefused
    );
}

#[test]
fn policy_local_keeps_source_addresses_and_drops_without_local_endpoints() {
    let mut world = World::new();
    let spec =
        json!({ "type": "LoadBalancer", "externalTrafficPolicy": "Local", "externalIPs": ["203.0.113.9"] });
    world.apply_service(service("web", "10.96.1.1", with_node_ports(spec)));
    world.apply_slice(slice("web", &[A, C]));

    for to in ["203.0.113.7:80", "203.0.113.9:80", &format!("{NODE}:30080")] {
        for _ in 0..10 {
            assert_eq!(
                request(&world.client, to).unwrap(),
                Response::new(Server::A, CLIENT),
                "{to}"
            );
        }
        assert_eq!(
            reached_endpoints(&world.b, to),
            [Server::A, Server::C],
            "{to} from a pod"
        );
        assert_eq!(
            reached_endpoints(&world.node, to),
            [Server::A, Server::C],
            "{to} from the node"
        );
    }

    world.apply_slice(slice("web", &[C]));
    for to in ["203.0.113.9:80", &format!("{NODE}:30080")] {
        assert_dropped(&world.client, to);
        assert_eq!(request(&world.b, to).unwrap().server, Server::C);
    }

    // An announced address, which is about to move to the other node.
    assert_eq!(
        request(&world.client, "203.0.113.7:80").unwrap().server,
        Server::C
    );
}

#[test]
fn connections_without_endpoints_are_refused_at_once() {
    let mut world = World::new();
    world.apply_service(service(
        "web",
        "10.96.1.1",
        with_node_ports(json!({ "type": "LoadBalancer" })),
    ));

    let start = Instant::now();
    for (ns, to) in [
        (&world.a, VIP),
        (&world.node, VIP),
        (&world.a, "203.0.113.7:80"),
        (&world.client, "203.0.113.7:80"),
        (&world.client, &format!("{NODE}:30080")),
    ] {
        assert_refused(ns, to);
    }
    // Each connection ended with a reply, not a timeout.
    assert!(start.elapsed() < TIMEOUT);

    world.apply_slice(slice("web", &[A]));
    assert_eq!(request(&world.b, VIP).unwrap().server, Server::A);
}

/// The id of the conntrack entry for UDP to that address.
fn conntrack_id(world: &World, destination: &str) -> Option<String> {
    let listing = world::run(
        &world.node,
        "conntrack",
        &["-L", "-p", "udp", "-o", "id", "-d", destination],
    );
    listing.split("id=").nth(1).map(str::to_string)
}

#[test]
fn udp_flows_follow_endpoint_changes_and_other_flows_stay() {
    let mut world = World::new();
    world.apply_service(service(
        "web",
        "10.96.1.1",
        with_node_ports(json!({ "type": "NodePort" })),
    ));
    world.apply_service(service("other", "10.96.2.2", json!({})));
    world.apply_slice(slice("other", &[A]));

    // The first packets find no endpoint; the same socket reaches one as soon as it exists.
    let inside = connect_udp(&world.b, VIP);
    let outside = connect_udp(&world.client, &format!("{NODE}:30080"));
    let other_client = connect_udp(&world.b, "10.96.2.2:80");
    assert_eq!(request_udp(&other_client, TIMEOUT).unwrap().server, Server::A);
    let before = conntrack_id(&world, "10.96.2.2");

    for socket in [&inside, &outside] {
        assert!(request_udp(socket, TIMEOUT).is_err());
    }

    world.apply_slice(slice("web", &[A]));
    for socket in [&inside, &outside] {
        assert_eq!(request_udp(socket, TIMEOUT).unwrap().server, Server::A);
    }

    let report = world.apply_slice(slice("web", &[C]));
    assert_eq!(report.cleared, 2);
    for socket in [&inside, &outside] {
        assert_eq!(
            request_udp(socket, TIMEOUT).unwrap().server,
            Server::C,
            "the endpoint moved"
        );
    }

    world.apply_slice(slice("web", &[]));
    for socket in [&inside, &outside] {
        assert!(request_udp(socket, TIMEOUT).is_err(), "no endpoint is left");
    }

    assert_eq!(
        conntrack_id(&world, "10.96.2.2"),
        before,
        "the other service's connection is the same"
    );
}

#[test]
fn earlier_udp_flows_do_not_bypass_a_new_service() {
    let mut world = World::new();
    // Another host has the address, listens, and never answers.
    let vip = "203.0.113.7";
    let to = "203.0.113.7:80";
    world::ip(&world.client, &format!("addr add {vip}/32 dev lo"));
    let silent = world.client.run(|| UdpSocket::bind(to)).unwrap().unwrap();

    let socket = connect_udp(&world.a, to);
    socket.send(b"?").unwrap();
    let mut buffer = [0; 1];
    silent.set_read_timeout(Some(TIMEOUT)).unwrap();
    assert_eq!(silent.recv(&mut buffer).unwrap(), 1);

    let load_balancer = service(
        "web",
        "10.96.1.1",
        with_node_ports(json!({ "type": "LoadBalancer" })),
    );
    assert_eq!(world.apply_service(load_balancer).cleared, 1);
    let error = request_udp(&socket, TIMEOUT).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
}

#[test]
fn established_connections_outlive_changes_and_restarts() {
    let mut world = World::new();
    world.apply_service(service("web", "10.96.1.1", json!({})));
    world.apply_slice(slice("web", &[A]));
    let mut stream = connect(&world.b, VIP, TIMEOUT).unwrap();
    assert_eq!(request_on(&mut stream).unwrap().server, Server::A);

    world.apply_slice(slice("web", &[A, C]));
    assert_eq!(request_on(&mut stream).unwrap().server, Server::A);

    world.apply_slice(slice("web", &[C]));
    assert_eq!(
        request_on(&mut stream).unwrap().server,
        Server::A,
        "draining endpoints keep their connections"
    );

    world.restart();
    world.apply_all(
        vec![service("web", "10.96.1.1", json!({}))],
        vec![slice("web", &[C])],
    );
    assert_eq!(request_on(&mut stream).unwrap().server, Server::A);
    assert_eq!(reached_endpoints(&world.b, VIP), [Server::C]);
}

#[test]
fn ipv6_services_work() {
    let mut world = World::new();
    world::serve(&world.a, Server::A, "fd00:244:1::5");
    world::serve(&world.b, Server::B, "fd00:244:1::6");
    world.apply_service(service(
        "web",
        "fd00:96::1",
        with_node_ports(json!({ "type": "NodePort" })),
    ));
    world.apply_slice(slice("web", &["fd00:244:1::5", "fd00:244:1::6"]));

    let vip = "[fd00:96::1]:80";
    assert_eq!(reached_endpoints(&world.a, vip), [Server::A, Server::B]);
    assert_eq!(
        reached_endpoints(&world.node, "[fd00:244:1::1]:30080"),
        [Server::A, Server::B]
    );

    world.apply_slice(slice("web", &["fd00:244:1::5"]));
    assert_eq!(
        request(&world.a, vip).unwrap(),
        Response::new(Server::A, "fd00:244:1::1"),
        "hairpin"
    );
    assert_eq!(
        request(&world.b, vip).unwrap(),
        Response::new(Server::A, "fd00:244:1::6")
    );

    let mut empty = slice("web", &["fd00:244:1::5"]);
    empty["endpoints"] = json!([]);
    world.apply_slice(empty);
    assert_eq!(
        request(&world.b, vip).unwrap_err().kind(),
        ErrorKind::ConnectionRefused
    );
}

#[test]
fn other_ports_of_a_cluster_address_are_refused() {
    let mut world = World::new();
    world.apply_service(service("web", "10.96.1.1", json!({})));
    world.apply_slice(slice("web", &[A]));

    for ns in [&world.b, &world.node] {
        assert_refused(ns, "10.96.1.1:81");
    }
    assert_eq!(request(&world.b, VIP).unwrap().server, Server::A);
}

#[test]
fn unserved_ports_of_a_cluster_ip_on_the_node_are_refused() {
    let mut world = World::new();
    world.apply_service(service("web", "10.96.1.1", json!({})));

    // ipvs mode leaves the address on the node, because its open connections outlast the mode.
    world::ip(&world.node, "addr add 10.96.1.1/32 dev lo");
    let _listener = world
        .node
        .run(|| TcpListener::bind("0.0.0.0:2222").unwrap())
        .unwrap();

    for (ns, to) in [
        (&world.b, VIP),
        (&world.node, VIP),
        (&world.b, "10.96.1.1:2222"),
        (&world.node, "10.96.1.1:2222"),
    ] {
        assert_refused(ns, to);
    }
}

fn load_balancer(ranges: Value) -> Value {
    service(
        "web",
        "10.96.1.1",
        json!({ "type": "LoadBalancer", "loadBalancerSourceRanges": ranges }),
    )
}

fn assert_dropped(ns: &OwnedNetNs, to: &str) {
    let error = connect(ns, to, Duration::from_millis(500)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut, "{to}");
}

#[test]
fn source_ranges_admit_only_their_addresses() {
    let mut world = World::new();
    world.apply_slice(slice("web", &[A, C]));
    let lb = "203.0.113.7:80";

    world.apply_service(load_balancer(json!(["10.244.0.0/16"])));
    assert_dropped(&world.client, lb);
    assert_eq!(
        reached_endpoints(&world.b, lb),
        [Server::A, Server::C],
        "a pod is in the range"
    );

    // The second lies within the first, the third is a single address.
    world.apply_service(load_balancer(json!([
        "172.30.0.0/16",
        " 172.30.0.0/24 ",
        "198.51.100.1/32"
    ])));
    assert_eq!(reached_endpoints(&world.client, lb), [Server::A, Server::C]);
    assert!(
        world.listing().contains("203.0.113.7 . tcp . 80 . 172.30.0.0/16"),
        "{}",
        world.listing()
    );

    world.restart();
    let services = vec![load_balancer(json!(["172.30.0.0/16", "198.51.100.1/32"]))];
    let slices = vec![slice("web", &[A, C])];
    assert_eq!(world.apply_all(services, slices).operations, 0);

    world.apply_service(load_balancer(json!(["not a network"])));
    assert_dropped(&world.client, lb);
    request(&world.b, VIP).expect("the ClusterIP is not restricted");

    world.apply_service(load_balancer(json!([])));
    assert_eq!(reached_endpoints(&world.client, lb), [Server::A, Server::C]);
}

/// Returns the names of the uplinks.
fn program_uplinks(world: &World) -> String {
    world.node.run(|| uplinks::program().unwrap()).unwrap()
}

fn has_uplink_rules(world: &World) -> bool {
    world.node.run(|| uplinks::exists().unwrap()).unwrap()
}

/// A client behind the router of a second uplink gets its answers through that router, by the table of the
/// proxy alone.
#[test]
fn answers_leave_by_the_uplink_of_the_request() {
    let mut world = World::new();
    let spec = json!({ "type": "NodePort", "externalIPs": ["203.0.113.7"] });
    world.apply_service(service("web", "10.96.1.1", with_node_ports(spec)));
    world.apply_slice(slice("web", &[A, C]));

    world::ip(&world.node, "route add default via 172.31.0.2 dev far");
    assert_eq!(program_uplinks(&world), "", "one uplink");
    assert!(!has_uplink_rules(&world));

    // The client's own namespace is the router.
    for command in [
        "addr add 198.51.100.5/32 dev lo",
        "route add 172.30.0.11/32 dev eth0 src 198.51.100.5",
        "route replace 203.0.113.0/24 via 172.30.0.11 src 198.51.100.5",
    ] {
        world::ip(&world.client, command);
    }

    world::ip(
        &world.node,
        "route add default via 172.30.0.100 dev lan metric 200",
    );
    assert_eq!(program_uplinks(&world), "lan");
    assert!(has_uplink_rules(&world));
    for to in ["172.30.0.11:30080", "203.0.113.7:80"] {
        assert_eq!(
            reached_endpoints(&world.client, to),
            [Server::A, Server::C],
            "{to}"
        );
    }

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), format!("flush ruleset\n{}", world.listing())).unwrap();
    world::run(&world.node, "nft", &["-f", file.path().to_str().unwrap()]);
    assert_eq!(
        reached_endpoints(&world.client, "203.0.113.7:80"),
        [Server::A, Server::C],
        "after a reload"
    );

    assert!(world.node.run(|| uplinks::cleanup().unwrap()).unwrap());
    assert!(!has_uplink_rules(&world));
    assert!(!world::run(&world.node, "ip", &["rule"]).contains("240.115"));
}

/// As with Ethernet and Wi-Fi in one LAN.
#[test]
fn uplinks_may_share_an_ipv6_network() {
    let world = World::new();
    for command in [
        "addr add 2001:db8:7::11/64 dev far metric 100 nodad",
        "addr add 2001:db8:7::12/64 dev lan metric 600 nodad",
        "route add default via 2001:db8:7::1 dev far metric 100",
        "route add default via 2001:db8:7::1 dev lan metric 600",
    ] {
        world::ip(&world.node, command);
    }

    assert_eq!(program_uplinks(&world), "lan");
    let routes = world::run(&world.node, "ip", &["-6", "route", "show", "table", "all"]);
    assert!(
        routes.contains("default via 2001:db8:7::1 dev lan table "),
        "{routes}"
    );
}

#[test]
fn an_ipv6_gateway_may_be_inside_a_network_that_it_routes() {
    let world = World::new();
    for command in [
        "addr add 2001:db8:6::11/64 dev far nodad",
        "addr add 2001:db8:7::11/64 dev lan nodad",
        "route add default via 2001:db8:6::1 dev far metric 100",
        "route add default via 2001:db8:7::1 dev lan metric 600",
        "route add 2001:db8:8::/64 via 2001:db8:7::1 dev lan",
        "route add 2001:db8:7::/80 via 2001:db8:7::1 dev lan",
    ] {
        world::ip(&world.node, command);
    }

    assert_eq!(program_uplinks(&world), "lan");
}

#[test]
fn a_route_that_covers_its_ipv6_gateway_can_be_removed() {
    let world = World::new();
    for command in [
        "addr add 2001:db8:6::11/64 dev far nodad",
        "addr add 2001:db8:7::11/64 dev lan nodad noprefixroute",
        "route add default via 2001:db8:6::1 dev far",
        "route add 2001:db8:7::/64 dev lan table 100",
        "route add default via 2001:db8:7::1 dev lan table 100",
        "route add 2001:db8:7::/80 via 2001:db8:7::1 dev lan table 100",
        "-6 rule add from 2001:db8:7::11 table 100",
    ] {
        world::ip(&world.node, command);
    }
    assert_eq!(program_uplinks(&world), "far lan");

    world::ip(&world.node, "route del 2001:db8:7::/80 table 100");
    assert_eq!(program_uplinks(&world), "far lan");
    let routes = world::run(&world.node, "ip", &["-6", "route", "show", "table", "all"]);
    assert!(!routes.contains("/80"), "{routes}");
}
