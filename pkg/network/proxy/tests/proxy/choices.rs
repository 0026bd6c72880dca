//! How endpoints are chosen, by real connections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, TcpStream};

use serde_json::json;
use socket2::{Domain, Socket, Type};
use svcnet_netlink::netns::OwnedNetNs;

use crate::world::{
    self, A, B, C, Server, World, reached_endpoints, request, run, service, slice, with_annotations,
};

const VIP: &str = "10.96.1.1:80";

fn service_with_scheduler(scheduler: &str, weights: &str) -> serde_json::Value {
    let annotations = json!({ "svcnet.io/scheduler": scheduler, "svcnet.io/weights": weights });
    with_annotations(service("web", "10.96.1.1", json!({})), annotations)
}

fn request_many(ns: &OwnedNetNs, count: usize) -> Vec<Server> {
    (0..count).map(|_| request(ns, VIP).unwrap().server).collect()
}

fn count(responders: &[Server], server: Server) -> usize {
    responders
        .iter()
        .filter(|responder| **responder == server)
        .count()
}

#[test]
fn round_robin_is_independent_of_other_services() {
    let mut world = World::new();
    world.apply_slice(slice("web", &[A, B, C]));
    world.apply_service(service_with_scheduler("rr", "10.244.1.5=7"));
    let other = with_annotations(
        service("other", "10.96.1.2", json!({})),
        json!({ "svcnet.io/scheduler": "rr" }),
    );
    world.apply_service(other);
    world.apply_slice(slice("other", &[A, B, C]));

    let mut order = Vec::new();
    for _ in 0..9 {
        order.push(request(&world.b, VIP).unwrap().server);
        request(&world.b, "10.96.1.2:80").unwrap();
    }

    let first: BTreeSet<&Server> = order[..3].iter().collect();
    assert_eq!(first.len(), 3, "{order:?}");
    assert!((3..9).all(|n| order[n] == order[n - 3]), "{order:?}");
}

#[test]
fn weighted_round_robin_is_exact_and_weight_zero_gets_no_connections() {
    let mut world = World::new();
    world.apply_slice(slice("web", &[A, B, C]));
    world.apply_service(service_with_scheduler("wrr", "node/n1=3, 10.244.1.6=0"));

    let responders = request_many(&world.b, 40);
    assert_eq!(count(&responders, Server::A), 30);
    assert_eq!(count(&responders, Server::B), 0);
    assert_eq!(count(&responders, Server::C), 10);

    // An established connection keeps its endpoint when weights change.
    world.apply_service(service_with_scheduler("wrr", ""));
    let mut stream = world::connect(&world.a, VIP, world::TIMEOUT).unwrap();
    let server = world::request_on(&mut stream).unwrap().server;
    let address = server.address();

    world.apply_service(service_with_scheduler("wrr", &format!("{address}=0")));
    assert_eq!(world::request_on(&mut stream).unwrap().server, server);
    assert!(!reached_endpoints(&world.a, VIP).contains(&server));
}

#[test]
fn source_hashing_keeps_clients_at_their_endpoint() {
    let mut world = World::new();
    world::ip(
        &world.client,
        &format!("route add 10.96.0.0/12 via {}", world::NODE),
    );
    world.apply_slice(slice("web", &[A, B, C]));

    for scheduler in ["sh", "mh"] {
        world.apply_service(service_with_scheduler(scheduler, ""));
        for ns in [&world.a, &world.b, &world.client] {
            let responders: BTreeSet<Server> = request_many(ns, 12).into_iter().collect();
            assert_eq!(responders.len(), 1, "{scheduler}: {responders:?}");
        }

        // Other clients get other endpoints: many sources reach them all.
        let mut reached = BTreeSet::new();
        for last in 20..60 {
            let source = format!("172.30.0.{last}");
            world::ip(&world.client, &format!("addr add {source}/32 dev eth0"));
            reached.insert(request_from(&world.client, &source));
            world::ip(&world.client, &format!("addr del {source}/32 dev eth0"));
        }
        assert_eq!(reached.len(), 3, "{scheduler}: {reached:?}");
    }
}

/// The endpoint that answers a connection from `source`.
fn request_from(ns: &OwnedNetNs, source: &str) -> Server {
    let from: SocketAddr = format!("{source}:0").parse().unwrap();
    let to: SocketAddr = VIP.parse().unwrap();

    let mut stream = ns
        .run(|| {
            let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
            socket.bind(&from.into()).unwrap();
            socket.connect_timeout(&to.into(), world::TIMEOUT).unwrap();
            TcpStream::from(socket)
        })
        .unwrap();
    world::request_on(&mut stream).unwrap().server
}

/// The endpoint at each position of the table.
fn maglev_table(world: &World) -> Vec<SocketAddr> {
    let listing = run(&world.node, "nft", &["list", "map", "ip", "svcnet", "endpoints"]);
    let slots: BTreeMap<usize, SocketAddr> = listing
        .split(['{', ','])
        .filter(|element| element.contains("10.96.1.1 . tcp"))
        .map(parse_element)
        .collect();
    slots.into_values().collect()
}

/// Parses index and endpoint from `10.96.1.1 . tcp . 80 . 5000:3f comment "…" : 10.244.1.5 . 8080`.
fn parse_element(element: &str) -> (usize, SocketAddr) {
    let (key, endpoint) = element.rsplit_once(": ").unwrap();
    let priority = first_word(key.split(" . ").nth(3).unwrap());
    let index = priority.rsplit(':').next().unwrap();
    let index = usize::from_str_radix(index, 16).unwrap();

    let (ip, port) = endpoint.split_once(" . ").unwrap();
    let at = SocketAddr::new(ip.parse().unwrap(), first_word(port).parse().unwrap());
    (index, at)
}

fn first_word(text: &str) -> &str {
    text.split_whitespace().next().unwrap()
}

#[test]
fn the_maglev_table_does_not_depend_on_history() {
    let mut world = World::new();
    world.apply_service(service_with_scheduler("mh", ""));
    world.apply_slice(slice("web", &[C, B, A]));
    let three = maglev_table(&world);
    assert_eq!(three.len(), 1021);

    world.apply_slice(slice("web", &[A, C]));
    let two = maglev_table(&world);
    let removed: IpAddr = B.parse().unwrap();
    let moved = three
        .iter()
        .zip(&two)
        .filter(|(old, new)| old != new && old.ip() != removed)
        .count();
    assert!(moved < 1021 / 8, "{moved} of 1021 entries moved needlessly");

    world.apply_slice(slice("web", &[B, A, C]));
    assert_eq!(maglev_table(&world), three);

    // Another node computes the same table on its own.
    let mut other = World::new();
    other.apply_slice(slice("web", &[A, B, C]));
    other.apply_service(service_with_scheduler("mh", ""));
    assert_eq!(maglev_table(&other), three);
}
