//! Which UDP clients keep their endpoint in userspace mode when a Service or its endpoints change.

use std::io::ErrorKind;
use std::net::UdpSocket;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::world::{
    A, B, C, Server, TIMEOUT, World, connect_udp, request_udp, service, slice, with_node_ports,
};

const NODE_PORT: &str = "172.30.0.11:30080";

fn node_port_service(external_policy: &str) -> Value {
    let spec = json!({"type": "NodePort", "externalTrafficPolicy": external_policy});
    service("web", "10.96.1.1", with_node_ports(spec))
}

/// A slice with one endpoint that is terminating but still serves, and one that is ready.
fn draining_slice(terminating: &str, ready: &str) -> Value {
    let mut slice = slice("web", &[terminating, ready]);
    slice["endpoints"][0]["conditions"] = json!({"ready": false, "serving": true, "terminating": true});
    slice
}

fn responder(client: &UdpSocket) -> Server {
    request_udp(client, TIMEOUT).unwrap().server
}

#[test]
fn policy_local_moves_only_external_clients_off_other_nodes() {
    for (endpoints, case) in [
        (slice("web", &[C, A]), "a ready endpoint"),
        (draining_slice(C, A), "a draining endpoint"),
    ] {
        let mut world = World::userspace();
        world.apply_service(node_port_service("Cluster"));
        world.apply_slice(slice("web", &[C]));

        let external = connect_udp(&world.client, NODE_PORT);
        let pod = connect_udp(&world.b, "10.244.1.1:30080");
        let node = connect_udp(&world.node, NODE_PORT);
        for client in [&external, &pod, &node] {
            assert_eq!(responder(client), Server::C, "{case}");
        }

        world.apply_slice(endpoints);
        assert_eq!(responder(&external), Server::C, "{case} with policy Cluster");

        world.apply_service(node_port_service("Local"));
        assert_eq!(responder(&external), Server::A, "{case}");
        assert_eq!(responder(&pod), Server::C, "{case}");
        assert_eq!(responder(&node), Server::C, "{case}");
    }
}

/// Hosts with keepalived set this parameter.
#[test]
fn external_clients_stay_external_with_nonlocal_bind() {
    let mut world = World::userspace();
    world
        .node
        .run(|| std::fs::write("/proc/sys/net/ipv4/ip_nonlocal_bind", "1").unwrap())
        .unwrap();
    world.apply_service(node_port_service("Local"));
    world.apply_slice(slice("web", &[A, C]));

    for _ in 0..8 {
        let external = connect_udp(&world.client, NODE_PORT);
        assert_eq!(responder(&external), Server::A);
    }
}

#[test]
fn a_load_balancer_moves_external_clients_to_its_first_local_endpoint() {
    let mut world = World::userspace();
    let spec = json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local"});
    world.apply_service(service("web", "10.96.1.1", spec));
    world.apply_slice(slice("web", &[C]));

    let external = connect_udp(&world.client, "203.0.113.7:80");
    assert_eq!(responder(&external), Server::C);

    world.apply_slice(slice("web", &[A, C]));
    assert_eq!(responder(&external), Server::A);
}

/// The socket filter drops only the client's datagrams. Those of the endpoint would keep the session open.
#[test]
fn policy_local_closes_external_sessions_without_local_endpoints() {
    let mut world = World::userspace();
    let server = world.c.run(|| UdpSocket::bind((C, 9000)).unwrap()).unwrap();
    server.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut endpoints = slice("web", &[C]);
    endpoints["ports"] = json!([{"name": "udp", "port": 9000, "protocol": "UDP"}]);
    world.apply_service(node_port_service("Cluster"));
    world.apply_slice(endpoints);

    let external = connect_udp(&world.client, NODE_PORT);
    external.send(b"?").unwrap();
    let (_, relay) = server.recv_from(&mut [0]).unwrap();
    server.connect(relay).unwrap();

    world.apply_service(node_port_service("Local"));

    let deadline = Instant::now() + TIMEOUT;
    let error = loop {
        if let Err(error) = server.send(b"!") {
            break error;
        }
        assert!(Instant::now() < deadline, "the session is still open");
        std::thread::sleep(Duration::from_millis(10));
    };
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
}

#[test]
fn a_draining_local_endpoint_keeps_its_clients_with_policy_local() {
    let mut world = World::userspace();
    world.apply_service(node_port_service("Local"));
    world.apply_slice(slice("web", &[A]));

    let external = connect_udp(&world.client, NODE_PORT);
    let pod = connect_udp(&world.b, "10.244.1.1:30080");
    assert_eq!(responder(&external), Server::A);
    assert_eq!(responder(&pod), Server::A);

    // While the ready endpoint is on another node, the draining one still gets new external clients.
    for ready in [B, C] {
        world.apply_slice(draining_slice(A, ready));
        assert_eq!(responder(&external), Server::A, "{ready} is ready");
        assert_eq!(responder(&pod), Server::A, "{ready} is ready");
    }

    world.apply_slice(slice("web", &[B]));
    assert_eq!(responder(&external), Server::B);
    assert_eq!(responder(&pod), Server::B);
}
