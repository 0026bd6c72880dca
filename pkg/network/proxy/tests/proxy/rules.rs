//! Less common Service rules, with real packets.

use std::io::ErrorKind;
use std::net::UdpSocket;
use std::time::Duration;

use serde_json::{Value, json};

use crate::world::{
    self, A, B, C, CLIENT, NODE, Response, Server, TIMEOUT, World, connect, connect_udp, reached_endpoints,
    request, request_udp, run, service, slice, with_node_ports,
};

const VIP: &str = "10.96.1.1:80";
/// How long to wait before a packet counts as dropped.
const DROP_TIMEOUT: Duration = Duration::from_millis(500);

/// A slice with conditions, zones or hints for some endpoints.
fn slice_with(service: &str, endpoints: &[(&str, Value)]) -> Value {
    let addresses: Vec<&str> = endpoints.iter().map(|(ip, _)| *ip).collect();
    let mut slice = slice(service, &addresses);
    for (index, (_, fields)) in endpoints.iter().enumerate() {
        for (key, value) in fields.as_object().unwrap() {
            slice["endpoints"][index][key] = value.clone();
        }
    }
    slice
}

fn terminating() -> Value {
    json!({ "conditions": { "ready": false, "serving": true, "terminating": true } })
}

fn assert_dropped(ns: &svcnet_netlink::netns::OwnedNetNs, to: &str) {
    let error = connect(ns, to, DROP_TIMEOUT).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut, "{to}");
}

#[test]
fn node_ports_answer_on_both_loopbacks() {
    let mut world = World::new();
    world::serve(&world.a, Server::A, "fd00:244:1::5");
    world::serve(&world.b, Server::B, "fd00:244:1::6");

    for policy in ["Cluster", "Local"] {
        let mut dual_stack = service(
            "web",
            "10.96.1.1",
            with_node_ports(json!({ "type": "NodePort", "externalTrafficPolicy": policy })),
        );
        dual_stack["spec"]["clusterIPs"] = json!(["10.96.1.1", "fd00:96::1"]);
        world.apply_service(dual_stack);
        world.apply_slice(slice("web", &[A, B]));
        world.apply_slice(slice("web", &["fd00:244:1::5", "fd00:244:1::6"]));

        for (to, peer) in [
            ("127.0.0.1:30080", "10.244.1.1"),
            ("[::1]:30080", "fd00:244:1::1"),
        ] {
            assert_eq!(
                reached_endpoints(&world.node, to),
                [Server::A, Server::B],
                "{to} {policy}"
            );
            assert_eq!(request(&world.node, to).unwrap().peer, peer, "{to} {policy}");

            let socket = connect_udp(&world.node, to);
            for _ in 0..3 {
                assert_eq!(
                    request_udp(&socket, TIMEOUT).unwrap().peer,
                    peer,
                    "{to} {policy} over UDP"
                );
            }
        }
    }

    // A port without a Service is the host's own.
    let error = request(&world.node, "[::1]:30081").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);

    world::serve(&world.node, Server::Node, "::1");
    assert_eq!(
        request(&world.node, "[::1]:8080").unwrap(),
        Response::new(Server::Node, "::1")
    );

    let mut empty = slice("web", &["fd00:244:1::5"]);
    empty["endpoints"] = json!([]);
    world.apply_slice(empty);
    let error = request(&world.node, "[::1]:30080").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "no endpoints");

    assert!(
        world
            .node
            .run(|| svcnet_proxy::nftables::cleanup().unwrap())
            .unwrap()
    );
    let routes = run(&world.node, "ip", &["-6", "route", "show", "table", "local"]);
    assert!(!routes.contains("fd73:7663"), "{routes}");
}

fn is_served(world: &World, to: &str) -> bool {
    match request(&world.node, to) {
        Ok(_) => true,
        Err(error) => {
            assert_eq!(
                error.kind(),
                ErrorKind::ConnectionRefused,
                "{to}: the host's own answer"
            );
            false
        }
    }
}

fn served<'a>(world: &World, addresses: &[&'a str]) -> Vec<&'a str> {
    addresses
        .iter()
        .copied()
        .filter(|to| is_served(world, to))
        .collect()
}

#[test]
fn node_ports_answer_only_on_the_configured_addresses() {
    let mut world = World::new();
    let services = vec![service(
        "web",
        "10.96.1.1",
        with_node_ports(json!({ "type": "NodePort" })),
    )];
    let slices = vec![slice("web", &[A, C])];

    let node = format!("{NODE}:30080");
    let loopback = "127.0.0.1:30080";
    let bridge = "10.244.1.1:30080";
    let all = [node.as_str(), loopback, bridge];

    for (addresses, expected) in [
        ("172.30.0.0/24", vec![node.as_str()]),
        ("localhost", vec![loopback]),
        ("10.0.0.0/8,127.0.0.1/32", vec![loopback, bridge]),
        ("all", all.to_vec()),
    ] {
        world.restart_with_node_ports_on(addresses);
        world.apply_all(services.clone(), slices.clone());
        assert_eq!(served(&world, &all), expected, "{addresses}");
    }

    world.restart_with_node_ports_on("primary");
    world.apply_all(services, slices);
    assert!(!is_served(&world, &node), "the node's address is not known yet");

    world.apply_node("zone-a", NODE);
    assert_eq!(served(&world, &all), [node.as_str()]);

    // The node gets another address at run time.
    world::ip(&world.node, "addr add 172.30.0.12/24 dev lan");
    world.apply_node("zone-a", "172.30.0.12");
    assert!(is_served(&world, "172.30.0.12:30080"));
    assert!(!is_served(&world, &node));
    assert_eq!(
        reached_endpoints(&world.client, "172.30.0.12:30080"),
        [Server::A, Server::C]
    );
    world.listing();
}

#[test]
fn addresses_of_no_service_are_dropped_and_those_of_the_node_are_left_alone() {
    let mut world = World::new();
    world.apply_service(service("web", "10.96.1.1", json!({})));
    world.apply_slice(slice("web", &[A]));

    assert_dropped(&world.b, "10.96.7.7:80");
    assert_dropped(&world.node, "10.96.7.7:80");

    // Assign the address as the DNS role does.
    world::ip(&world.node, "addr add 10.96.0.10/32 dev lo");
    world::serve(&world.node, Server::Node, "10.96.0.10");
    assert_eq!(
        request(&world.b, "10.96.0.10:8080").unwrap(),
        Response::new(Server::Node, B)
    );
    assert_eq!(request(&world.b, VIP).unwrap().server, Server::A);
}

fn load_balancer(ranges: Value) -> Value {
    let spec = json!({ "type": "LoadBalancer", "loadBalancerSourceRanges": ranges });
    service("web", "10.96.1.1", spec)
}

#[test]
fn source_ranges_bind_the_node_too() {
    let mut world = World::new();
    world.apply_node("zone-a", NODE);
    world.apply_slice(slice("web", &[A, C]));
    let balancer = "203.0.113.7:80";

    world.apply_service(load_balancer(json!(["172.30.0.100/32"])));
    assert_eq!(reached_endpoints(&world.client, balancer), [Server::A, Server::C]);
    assert_dropped(&world.node, balancer);

    world.apply_service(load_balancer(json!([format!("{NODE}/32")])));
    assert_eq!(reached_endpoints(&world.node, balancer), [Server::A, Server::C]);
    assert_dropped(&world.client, balancer);

    // When the address is assigned to a link of the node, the node uses it as source.
    world::ip(&world.node, "addr add 203.0.113.7/32 dev lo");
    assert_eq!(reached_endpoints(&world.node, balancer), [Server::A, Server::C]);
}

fn zone_hint(zone: &str) -> Value {
    json!({ "hints": { "forZones": [{ "name": zone }] } })
}

fn node_hint(node: &str) -> Value {
    json!({ "hints": { "forNodes": [{ "name": node }] } })
}

#[test]
fn hints_keep_clients_near_and_follow_the_zone_of_the_node() {
    let mut world = World::new();
    world.apply_node("zone-a", NODE);
    world.apply_service(service("web", "10.96.1.1", json!({})));

    world.apply_slice(slice_with(
        "web",
        &[
            (A, zone_hint("zone-a")),
            (B, zone_hint("zone-b")),
            (C, zone_hint("zone-b")),
        ],
    ));
    assert_eq!(reached_endpoints(&world.b, VIP), [Server::A]);

    world.apply_node("zone-b", NODE);
    assert_eq!(reached_endpoints(&world.b, VIP), [Server::B, Server::C]);

    world.apply_node("zone-c", NODE);
    assert_eq!(
        reached_endpoints(&world.b, VIP),
        [Server::A, Server::B, Server::C],
        "no hint for this zone"
    );

    world.apply_slice(slice_with(
        "web",
        &[(A, node_hint("n1")), (B, node_hint("n1")), (C, node_hint("n2"))],
    ));
    assert_eq!(reached_endpoints(&world.node, VIP), [Server::A, Server::B]);
}

#[test]
fn internal_policy_local_falls_back_to_terminating_endpoints() {
    let mut world = World::new();
    let spec = json!({ "type": "LoadBalancer", "internalTrafficPolicy": "Local" });
    world.apply_service(service("web", "10.96.1.1", with_node_ports(spec)));
    world.apply_slice(slice("web", &[A, C]));

    for ns in [&world.a, &world.b, &world.node] {
        assert_eq!(reached_endpoints(ns, VIP), [Server::A]);
        assert_eq!(
            reached_endpoints(ns, "203.0.113.7:80"),
            [Server::A, Server::C],
            "only the ClusterIP is for internal traffic"
        );
        assert_eq!(
            reached_endpoints(ns, &format!("{NODE}:30080")),
            [Server::A, Server::C]
        );
    }

    world.apply_slice(slice_with("web", &[(A, terminating()), (C, json!({}))]));
    assert_eq!(
        reached_endpoints(&world.b, VIP),
        [Server::A],
        "the last local endpoint serves until it is removed"
    );
    assert_eq!(reached_endpoints(&world.b, "203.0.113.7:80"), [Server::C]);

    world.apply_slice(slice("web", &[C]));
    assert_dropped(&world.b, VIP);
    assert_dropped(&world.node, VIP);
}

#[test]
fn external_policy_local_falls_back_to_terminating_endpoints() {
    let mut world = World::new();
    let spec = json!({ "type": "LoadBalancer", "externalTrafficPolicy": "Local" });
    world.apply_service(service("web", "10.96.1.1", with_node_ports(spec)));
    world.apply_slice(slice_with("web", &[(A, terminating()), (C, json!({}))]));

    let node_port = format!("{NODE}:30080");
    for _ in 0..5 {
        let response = request(&world.client, &node_port).unwrap();
        assert_eq!(response, Response::new(Server::A, CLIENT), "a node port");
    }

    for to in ["203.0.113.7:80", &node_port] {
        assert_eq!(
            reached_endpoints(&world.b, to),
            [Server::C],
            "pods use the ready endpoint"
        );
    }

    // The address is about to move to the other node, and the terminating endpoint may refuse connections.
    assert_eq!(
        reached_endpoints(&world.client, "203.0.113.7:80"),
        [Server::C],
        "an announced address"
    );

    // No endpoint is ready anywhere.
    world.apply_slice(slice_with("web", &[(A, terminating()), (C, terminating())]));
    assert_eq!(reached_endpoints(&world.b, VIP), [Server::A, Server::C]);
    assert_eq!(reached_endpoints(&world.client, "203.0.113.7:80"), [Server::A]);

    world.apply_slice(slice("web", &[C]));
    assert_eq!(
        reached_endpoints(&world.client, "203.0.113.7:80"),
        [Server::C],
        "the last one here is gone"
    );
}

fn assert_reach(clients: &[&UdpSocket], server: Server, case: &str) {
    for client in clients {
        assert_eq!(request_udp(client, TIMEOUT).unwrap().server, server, "{case}");
    }
}

#[test]
fn draining_endpoints_keep_their_udp_clients() {
    let mut world = World::new();
    world.apply_service(service(
        "web",
        "10.96.1.1",
        with_node_ports(json!({ "type": "NodePort" })),
    ));
    world.apply_slice(slice("web", &[A]));

    let inside = connect_udp(&world.b, VIP);
    let outside = connect_udp(&world.client, &format!("{NODE}:30080"));
    let clients = [&inside, &outside];
    assert_reach(&clients, Server::A, "the only one");

    let report = world.apply_slice(slice_with("web", &[(A, terminating()), (C, json!({}))]));
    assert_eq!(report.cleared, 0);
    assert_reach(&clients, Server::A, "a terminating endpoint keeps its clients");
    assert_eq!(
        request_udp(&connect_udp(&world.b, VIP), TIMEOUT).unwrap().server,
        Server::C,
        "a new client"
    );

    // The endpoint is removed while the agent is down: nothing in the kernel's tables shows it.
    world.restart();
    let web = service("web", "10.96.1.1", with_node_ports(json!({ "type": "NodePort" })));
    let report = world.apply_all(vec![web], vec![slice("web", &[C])]);
    assert_eq!(report.operations, 0);
    assert_eq!(report.cleared, 2);
    assert_reach(&clients, Server::C, "the endpoint was removed");

    // Policy Local forbids remote endpoints to outside clients, not to pods: only the former's entry is
    // cleared.
    let local = json!({ "type": "NodePort", "externalTrafficPolicy": "Local" });
    world.apply_slice(slice("web", &[B, C]));
    assert_reach(&clients, Server::C, "both are right");

    let report = world.apply_service(service("web", "10.96.1.1", with_node_ports(local)));
    assert_eq!(report.cleared, 1);
    assert_eq!(
        request_udp(&outside, TIMEOUT).unwrap(),
        Response::new(Server::B, CLIENT)
    );
    assert_eq!(request_udp(&inside, TIMEOUT).unwrap().server, Server::C);
}

#[test]
fn draining_endpoints_keep_their_udp_clients_in_userspace() {
    let mut world = World::userspace();
    world.apply_service(service("web", "10.96.1.1", json!({})));
    world.apply_slice(slice("web", &[A]));

    let client = connect_udp(&world.b, VIP);
    assert_eq!(request_udp(&client, TIMEOUT).unwrap().server, Server::A);

    world.apply_slice(slice_with("web", &[(A, terminating()), (C, json!({}))]));
    let new_client = connect_udp(&world.b, VIP);
    assert_eq!(request_udp(&new_client, TIMEOUT).unwrap().server, Server::C);
    assert_eq!(request_udp(&client, TIMEOUT).unwrap().server, Server::A);

    world.apply_slice(slice("web", &[C]));
    assert_eq!(request_udp(&client, TIMEOUT).unwrap().server, Server::C);
}

fn named_slice(service: &str, name: &str, ips: &[String]) -> Value {
    let mut slice = slice(service, &ips.iter().map(String::as_str).collect::<Vec<_>>());
    slice["metadata"]["name"] = json!(format!("{service}-{name}"));
    for port in slice["ports"].as_array_mut().unwrap() {
        port["port"] = json!(8080);
    }
    slice
}

#[test]
fn hundreds_of_endpoints_in_several_slices_and_several_services_on_one_endpoint() {
    let mut world = World::new();
    // All endpoints answer, because one pod holds most of the addresses.
    let addresses: Vec<String> = (0..250)
        .map(|n| format!("10.244.1.{n}"))
        .filter(|ip| ip != "10.244.1.1")
        .collect();
    let (first, second) = addresses.split_at(100);

    let pod = svcnet_netlink::netns::OwnedNetNs::unique("svcnet-px").unwrap();
    world::ip(&pod, "link set lo up");
    let pod_ip = Server::Extra.address();
    world::attach_pod(&world.node, &pod, pod_ip);
    for ip in addresses
        .iter()
        .filter(|ip| ![A, B, pod_ip].contains(&ip.as_str()))
    {
        world::ip(&pod, &format!("addr add {ip}/32 dev lo"));
        world::ip(&world.node, &format!("route add {ip}/32 via {pod_ip}"));
    }
    world::serve(&pod, Server::Extra, "0.0.0.0");

    world.apply_service(service("web", "10.96.1.1", json!({})));
    world.apply_service(service("same", "10.96.1.2", json!({})));
    for service in ["web", "same"] {
        world.apply_slice(named_slice(service, "x", first));
        world.apply_slice(named_slice(service, "y", second));
    }

    for vip in [VIP, "10.96.1.2:80"] {
        for _ in 0..60 {
            let Response { server, peer } = request(&world.b, vip).unwrap();
            let expected = if server == Server::B { "10.244.1.1" } else { B };
            assert_eq!(peer, expected, "{server:?}");
        }
    }

    let listing = world.listing();
    assert!(listing.contains("numgen random mod 249 offset"), "all of them");

    let report = world.apply_slice(named_slice("web", "y", &second[1..]));
    assert!(report.operations <= 12, "{report:?}");
}

#[test]
fn load_balancers_work_without_node_ports() {
    let mut world = World::new();
    let spec = json!({ "type": "LoadBalancer", "allocateLoadBalancerNodePorts": false });
    world.apply_service(service("web", "10.96.1.1", spec));
    world.apply_slice(slice("web", &[A, C]));

    assert_eq!(
        reached_endpoints(&world.client, "203.0.113.7:80"),
        [Server::A, Server::C]
    );
    assert_eq!(reached_endpoints(&world.b, VIP), [Server::A, Server::C]);
}
