//! Node ports on 127.0.0.1 and `::1`, which IPVS alone does not serve.

use std::io::ErrorKind;

use serde_json::json;
use svcnet_netlink::netns::OwnedNetNs;
use svcnet_proxy::ipvs;

use crate::reached_endpoints;
use crate::world::{
    self, A, B, C, NODE, Response, Server, TIMEOUT, World, connect, connect_udp, request, request_on,
    request_udp, run, service, slice, with_node_ports,
};

const LOOPBACKS: [(&str, &str); 2] = [
    ("127.0.0.1:30080", "10.244.1.1"),
    ("[::1]:30080", "fd00:244:1::1"),
];

fn apply_dual_stack_service(world: &mut World, spec: serde_json::Value) {
    let mut dual_stack = service("web", "10.96.1.1", with_node_ports(spec));
    dual_stack["spec"]["clusterIPs"] = json!(["10.96.1.1", "fd00:96::1"]);
    world.apply_service(dual_stack);
}

fn local_routes(world: &World) -> String {
    ["-4", "-6"]
        .map(|family| run(&world.node, "ip", &[family, "route", "show", "table", "local"]))
        .concat()
}

#[test]
#[ignore = "needs IPVS: test/vm/run ipvs-kernel"]
fn node_ports_answer_on_both_loopbacks() {
    let mut world = crate::world();
    world::serve(&world.a, Server::A, "fd00:244:1::5");
    world::serve(&world.b, Server::B, "fd00:244:1::6");

    for policy in ["Cluster", "Local"] {
        apply_dual_stack_service(
            &mut world,
            json!({ "type": "NodePort", "externalTrafficPolicy": policy }),
        );
        world.apply_slice(slice("web", &[A, B]));
        world.apply_slice(slice("web", &["fd00:244:1::5", "fd00:244:1::6"]));

        for (to, peer) in LOOPBACKS {
            assert_eq!(
                reached_endpoints(&world.node, to),
                [Server::A, Server::B],
                "{to} {policy}"
            );
            assert_eq!(request(&world.node, to).unwrap().peer, peer, "{to} {policy}");
            let socket = connect_udp(&world.node, to);
            for _ in 0..3 {
                let response = request_udp(&socket, TIMEOUT).unwrap();
                assert_eq!(response.peer, peer, "{to} {policy} over UDP");
            }
        }
    }

    // Other ports there belong to the host.
    world::serve(&world.node, Server::Node, "127.0.0.1");
    assert_eq!(
        request(&world.node, "127.0.0.1:8080").unwrap(),
        Response::new(Server::Node, "127.0.0.1")
    );

    // One port with an endpoint in this node's own network, one with an endpoint on another node.
    world.apply_slice(slice("web", &[C]));
    assert_eq!(
        request(&world.node, "127.0.0.1:30080").unwrap(),
        Response::new(Server::C, "172.31.0.1"),
        "elsewhere"
    );

    world::serve(&world.node, Server::Node, NODE);
    world.apply_slice(slice("web", &[NODE]));
    assert_eq!(
        reached_endpoints(&world.node, "127.0.0.1:30080"),
        [Server::Node],
        "the node itself"
    );
}

#[test]
#[ignore = "needs IPVS: test/vm/run ipvs-kernel"]
fn node_ports_without_endpoints_refuse_until_cleanup() {
    let mut world = crate::world();
    apply_dual_stack_service(&mut world, json!({ "type": "NodePort" }));
    world.apply_slice(slice("web", &[A]));
    let mut open = connect(&world.node, "127.0.0.1:30080", TIMEOUT).unwrap();
    request_on(&mut open).unwrap();

    let mut empty = slice("web", &[A]);
    empty["endpoints"] = json!([]);
    world.apply_slice(empty);
    request_on(&mut open).unwrap_or_else(|error| panic!("an open connection drains: {error}"));

    for (to, _) in LOOPBACKS {
        let error = connect(&world.node, to, TIMEOUT).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "{to}");
        // The host's own packets are rejected on output.
        let refused = [ErrorKind::PermissionDenied, ErrorKind::ConnectionRefused];
        let error = request_udp(&connect_udp(&world.node, to), TIMEOUT).unwrap_err();
        assert!(refused.contains(&error.kind()), "{to} over UDP: {error}");
    }

    let routes = local_routes(&world);
    for substitute in ["192.0.0.8", "fd73:7663:6e65::3"] {
        assert!(routes.contains(substitute), "{substitute}: {routes}");
    }

    world.node.run(|| ipvs::cleanup().unwrap()).unwrap();
    let routes = local_routes(&world);
    for substitute in ["192.0.0.8", "fd73:7663"] {
        assert!(!routes.contains(substitute), "{substitute} stays: {routes}");
    }
}

fn is_served(from: &OwnedNetNs, to: &str) -> bool {
    match request(from, to) {
        Ok(_) => true,
        Err(error) => {
            assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "{to}");
            false
        }
    }
}

#[test]
#[ignore = "needs IPVS: test/vm/run ipvs-kernel"]
fn node_ports_answer_only_on_selected_addresses() {
    let mut world = crate::world();
    for (addresses, on_loopback, from_outside) in [("localhost", true, false), ("172.30.0.0/16", false, true)]
    {
        world.restart_with_node_ports_on(addresses);
        let spec = with_node_ports(json!({ "type": "NodePort" }));
        world.apply_all(vec![service("web", "10.96.1.1", spec)], vec![slice("web", &[A])]);

        assert_eq!(
            is_served(&world.node, "127.0.0.1:30080"),
            on_loopback,
            "{addresses}"
        );
        assert_eq!(
            is_served(&world.client, "172.30.0.11:30080"),
            from_outside,
            "{addresses}"
        );
    }
}
