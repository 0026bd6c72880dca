//! Another program flushes the ruleset, and the proxy restores its table. These tests record what the kernel
//! does to connections in the meantime.
//!
//! - Translation is decided by a connection's first packet and then kept. Established connections resume when
//!   the table is back.
//! - While no table has a NAT or conntrack rule (an empty chain does not count), the kernel does not track
//!   connections and translates nothing, established ones included: their packets are lost and retransmitted.
//!   (A packet that an endpoint sends in this time reaches the client from an unknown address, and the client
//!   answers with a reset: that connection is lost, and nothing can prevent it.)
//! - While another table has such rules, a new connection is recorded as untranslated, and so are its
//!   retransmissions. The proxy deletes that conntrack entry.

use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use serde_json::json;
use svcnet_netlink::conntrack;
use svcnet_netlink::nft::{Family, Socket};

use crate::world::{A, Server, TIMEOUT, World, connect, ip, request_on, run, service, slice};

const VIP: &str = "10.96.1.1:80";

/// A world in which untranslated packets are lost silently.
fn world() -> World {
    let mut world = World::new();
    world.apply_all(
        vec![service("web", "10.96.1.1", json!({}))],
        vec![slice("web", &[A])],
    );
    ip(
        &world.node,
        "neigh add 10.96.1.1 lladdr 02:00:00:00:00:01 dev svcnet0 nud permanent",
    );
    world
}

fn delete_table(world: &World) {
    run(&world.node, "nft", &["delete", "table", "ip", "svcnet"]);
}

fn repair_table(world: &mut World) {
    assert!(world.engine().check().unwrap(), "the foreign change is noticed");
    world.sync();
}

/// Conntrack entries from the node to the address that have seen no reply.
fn count_unreplied(world: &World) -> usize {
    let to: SocketAddr = VIP.parse().unwrap();
    let entries = world.node.run(|| {
        let mut socket = Socket::open().unwrap();
        conntrack::list(&mut socket, Family::Ip, 6, |entry| {
            entry.is_unanswered() && entry.original.destination == to
        })
        .unwrap()
    });
    entries.unwrap().len()
}

fn add_foreign_nat_table(world: &World) {
    run(&world.node, "nft", &["add", "table", "ip", "other"]);
    for (hook, priority) in [("output", "-100"), ("postrouting", "100")] {
        let chain = format!("{{ type nat hook {hook} priority {priority} ; }}");
        run(&world.node, "nft", &["add", "chain", "ip", "other", hook, &chain]);
    }

    // Like the overlay's rule: it makes the kernel track connections.
    let rule = "add rule ip other postrouting ip daddr 198.51.100.1 masquerade";
    run(&world.node, "nft", &rule.split(' ').collect::<Vec<_>>());
}

#[test]
fn open_connections_survive_the_loss_of_the_table() {
    for has_foreign_nat in [false, true] {
        let mut world = world();
        if has_foreign_nat {
            add_foreign_nat_table(&world);
        }
        let mut stream = connect(&world.node, VIP, TIMEOUT).unwrap();
        request_on(&mut stream).unwrap();

        delete_table(&world);
        if has_foreign_nat {
            request_on(&mut stream)
                .unwrap_or_else(|error| panic!("the earlier translation still applies: {error}"));
        } else {
            // The request is lost, and retransmitted when the table is back.
            std::io::Write::write_all(&mut stream, b"?").unwrap();
        }

        repair_table(&mut world);
        let response = request_on(&mut stream).unwrap();
        assert_eq!(
            response.server,
            Server::A,
            "with a foreign NAT table: {has_foreign_nat}"
        );
    }
}

#[test]
fn connections_opened_without_the_table_are_served_once_it_is_back() {
    let mut world = world();
    add_foreign_nat_table(&world);
    delete_table(&world);

    let connecting = world
        .node
        .run(|| std::thread::spawn(|| TcpStream::connect_timeout(&VIP.parse().unwrap(), TIMEOUT)))
        .unwrap();
    let started = Instant::now();
    while count_unreplied(&world) == 0 {
        assert!(started.elapsed() < TIMEOUT, "the connection is tracked");
        std::thread::sleep(std::time::Duration::from_millis(10));
    }

    repair_table(&mut world);
    let mut stream = connecting.join().unwrap().unwrap();
    assert_eq!(request_on(&mut stream).unwrap().server, Server::A);
}

/// Connects from the node to the address, from the given source port.
fn connect_from(world: &World, port: u16, timeout: Duration) -> std::io::Result<TcpStream> {
    world
        .node
        .run(|| {
            let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None)?;
            socket.set_reuse_address(true)?;
            socket.bind(&SocketAddr::from(([0, 0, 0, 0], port)).into())?;
            socket.connect_timeout(&VIP.parse::<SocketAddr>().unwrap().into(), timeout)?;
            Ok(socket.into())
        })
        .unwrap()
}

#[test]
fn a_source_port_used_for_a_dead_endpoint_reaches_a_live_one() {
    let mut world = world();
    let dead = "10.244.1.99";
    ip(
        &world.node,
        "neigh add 10.244.1.99 lladdr 02:00:00:00:00:01 dev svcnet0 nud permanent",
    );
    world.apply_slice(slice("web", &[dead]));

    let port = 40_000;
    assert!(connect_from(&world, port, Duration::from_millis(100)).is_err());
    assert_eq!(count_unreplied(&world), 1);

    world.apply_slice(slice("web", &[A]));
    world.collect_garbage();
    assert_eq!(count_unreplied(&world), 0);

    let mut stream = connect_from(&world, port, TIMEOUT).unwrap();
    assert_eq!(request_on(&mut stream).unwrap().server, Server::A);
}
