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

use serde_json::{Value, json};
use svcnet_netlink::conntrack;
use svcnet_netlink::nft::{Family, Socket};

use crate::world::{A, TIMEOUT, World, ask_on, connect, ip, run, service, slice};

const VIP: &str = "10.96.1.1:80";

fn web() -> (Vec<Value>, Vec<Value>) {
    (
        vec![service("web", "10.96.1.1", json!({}))],
        vec![slice("web", &[A])],
    )
}

/// A world in which untranslated packets are lost silently.
fn world() -> World {
    let mut world = World::new();
    let (services, slices) = web();
    world.apply_all(services, slices);
    ip(
        &world.node,
        "neigh add 10.96.1.1 lladdr 02:00:00:00:00:01 dev svcnet0 nud permanent",
    );
    world
}

fn lose_the_table(world: &World) {
    run(&world.node, "nft", &["delete", "table", "ip", "svcnet"]);
}

fn make_it_anew(world: &mut World) {
    assert!(world.engine().check().unwrap(), "the foreign change is noticed");
    world.sync();
}

/// Conntrack entries from the node to the address that have seen no reply.
fn unanswered(world: &World) -> usize {
    let list = || {
        let mut socket = Socket::open().unwrap();
        let to: std::net::SocketAddr = VIP.parse().unwrap();
        let ours = |entry: &conntrack::Entry| entry.is_unanswered() && entry.original.destination == to;
        conntrack::list(&mut socket, Family::Ip, 6, ours).unwrap().len()
    };
    world.node.run(list).unwrap()
}

fn nat_of_others(world: &World) {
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
    for others in [false, true] {
        let mut world = world();
        if others {
            nat_of_others(&world);
        }
        let mut stream = connect(&world.node, VIP, TIMEOUT).unwrap();
        ask_on(&mut stream).unwrap();
        lose_the_table(&world);
        if others {
            ask_on(&mut stream)
                .unwrap_or_else(|error| panic!("the earlier translation still applies: {error}"));
        } else {
            // The request is lost, and retransmitted when the table is back.
            std::io::Write::write_all(&mut stream, b"?").unwrap();
        }
        make_it_anew(&mut world);
        let answer = ask_on(&mut stream);
        assert_eq!(answer.unwrap().0, "a", "with others: {others}");
    }
}

#[test]
fn connections_opened_without_the_table_are_served_once_it_is_back() {
    let mut world = world();
    nat_of_others(&world);
    lose_the_table(&world);
    let connecting = {
        let start = || std::thread::spawn(|| TcpStream::connect_timeout(&VIP.parse().unwrap(), TIMEOUT));
        world.node.run(start).unwrap()
    };
    let begun = Instant::now();
    while unanswered(&world) == 0 {
        assert!(begun.elapsed() < TIMEOUT, "the connection is tracked");
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    make_it_anew(&mut world);
    let mut stream = connecting.join().unwrap().unwrap();
    assert_eq!(ask_on(&mut stream).unwrap().0, "a");
}

/// Connects from the node to the address, from the given source port.
fn connect_from(world: &World, port: u16, timeout: Duration) -> std::io::Result<TcpStream> {
    let begin = || {
        let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.bind(&SocketAddr::from(([0, 0, 0, 0], port)).into())?;
        socket.connect_timeout(&VIP.parse::<SocketAddr>().unwrap().into(), timeout)?;
        Ok(socket.into())
    };
    world.node.run(begin).unwrap()
}

#[test]
fn a_source_port_used_for_a_dead_endpoint_reaches_a_live_one() {
    let mut world = world();
    let dead = "10.244.1.99";
    ip(
        &world.node,
        "neigh add 10.244.1.99 lladdr 02:00:00:00:00:01 dev svcnet0 nud permanent",
    );
    world.slice(slice("web", &[dead]));
    let port = 40_000;
    assert!(connect_from(&world, port, Duration::from_millis(100)).is_err());
    assert_eq!(unanswered(&world), 1);
    world.slice(slice("web", &[A]));
    world.tidy();
    assert_eq!(unanswered(&world), 0);
    let mut stream = connect_from(&world, port, TIMEOUT).unwrap();
    assert_eq!(ask_on(&mut stream).unwrap().0, "a");
}
