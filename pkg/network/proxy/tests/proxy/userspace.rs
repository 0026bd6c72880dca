//! Real connections through userspace relays, from all kinds of clients.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::{Value, json};
use svcnet_model::connection_policy::{Client, ConnectionPolicy, PolicyDecision};
use svcnet_netlink::Rtnl;
use svcnet_netlink::local::LocalFor;
use svcnet_poll::wait_until;
use svcnet_proxy::Protocol;
use tokio::sync::watch;

use crate::world::{
    self, A, B, C, CLIENT, NODE, Response, Server, TIMEOUT, World, connect, connect_udp, reached_endpoints,
    request, request_on, request_udp, service, slice, with_node_ports,
};

const VIP: &str = "10.96.1.1:80";
/// This timeout is long enough for any reply to have arrived.
const DROP_TIMEOUT: Duration = Duration::from_millis(700);

fn local_addresses(world: &World) -> Vec<String> {
    let found = world
        .node
        .run(|| Rtnl::open().unwrap().local_addresses(LocalFor::Relays).unwrap())
        .unwrap();
    found.into_iter().map(|ip| ip.to_string()).collect()
}

/// Whether the error means a closed port.
fn is_connection_refused(error: &std::io::Error) -> bool {
    error.kind() == ErrorKind::ConnectionRefused
}

/// Whether pod b is refused. A closing socket may accept one more connection.
fn is_refused(world: &World) -> bool {
    connect(&world.b, VIP, TIMEOUT).is_err_and(|error| is_connection_refused(&error))
}

#[test]
fn a_cluster_address_reaches_every_endpoint_from_everywhere() {
    let mut world = World::userspace();
    world.apply_service(service("web", "10.96.1.1", json!({})));
    world.apply_slice(slice("web", &[A, B, C]));
    assert_eq!(local_addresses(&world), ["10.96.1.1"]);

    world::ip(&world.client, &format!("route add 10.96.0.0/12 via {NODE}"));
    for (from, origin) in [
        (&world.a, "a pod"),
        (&world.node, "the node"),
        (&world.client, "outside"),
    ] {
        assert_eq!(
            reached_endpoints(from, VIP),
            [Server::A, Server::B, Server::C],
            "from {origin}"
        );

        let mut responders: Vec<Server> = (0..40)
            .map(|_| request_udp(&connect_udp(from, VIP), TIMEOUT).unwrap().server)
            .collect();
        responders.sort();
        responders.dedup();
        assert_eq!(
            responders,
            [Server::A, Server::B, Server::C],
            "over UDP from {origin}"
        );
    }

    let peer = request(&world.a, VIP).unwrap().peer;
    assert!(peer.parse::<Ipv4Addr>().is_ok(), "{peer}");

    let other = connect(&world.a, "10.96.1.1:81", TIMEOUT).unwrap_err();
    assert!(is_connection_refused(&other), "a port without a Service: {other}");

    // Only the owner of the address answers ARP requests for it.
    let arp = world
        .node
        .run(|| svcnet_netlink::sysctl::read("net/ipv4/conf/all/arp_ignore").unwrap());
    assert_eq!(arp.unwrap(), "1");
}

#[test]
fn node_ports_answer_on_every_address_of_the_node() {
    let mut world = World::userspace();
    world.apply_service(service(
        "web",
        "10.96.1.1",
        with_node_ports(json!({ "type": "NodePort" })),
    ));
    world.apply_slice(slice("web", &[A]));

    for (from, to) in [
        (&world.client, format!("{NODE}:30080")),
        (&world.node, "127.0.0.1:30080".into()),
        (&world.node, format!("{NODE}:30080")),
        (&world.b, "10.244.1.1:30080".into()),
    ] {
        assert_eq!(request(from, &to).unwrap().server, Server::A, "{to}");
        // Connected sockets accept replies only from the address they sent to.
        assert_eq!(
            request_udp(&connect_udp(from, &to), TIMEOUT).unwrap().server,
            Server::A,
            "{to} over UDP"
        );
    }
}

/// Nothing listens on addresses outside the configured ones; matching addresses added later are served.
#[test]
fn node_ports_answer_only_on_configured_addresses() {
    let mut world = World::userspace();
    world.restart_with_node_ports_on("192.0.2.0/24,localhost");
    let web = service("web", "10.96.1.1", with_node_ports(json!({ "type": "NodePort" })));
    world.apply_all(vec![web], vec![slice("web", &[A])]);

    assert_eq!(request(&world.node, "127.0.0.1:30080").unwrap().server, Server::A);

    let port = format!("{NODE}:30080");
    for from in [&world.client, &world.node] {
        let error = connect(from, &port, TIMEOUT).unwrap_err();
        assert!(is_connection_refused(&error), "{error}");
        assert!(is_connection_refused(
            &request_udp(&connect_udp(from, &port), TIMEOUT).unwrap_err()
        ));
    }

    world::ip(&world.node, "addr add 192.0.2.7/32 dev lo");
    wait_until("the new address answers", || {
        connect(&world.b, "192.0.2.7:30080", TIMEOUT).is_ok_and(|mut stream| request_on(&mut stream).is_ok())
    });
    assert_eq!(
        request_udp(&connect_udp(&world.b, "192.0.2.7:30080"), TIMEOUT)
            .unwrap()
            .server,
        Server::A
    );
    assert_eq!(request(&world.node, "127.0.0.1:30080").unwrap().server, Server::A);
}

#[test]
fn ipv6_services_are_relayed() {
    let mut world = World::userspace();
    let pod = "fd00:244:1::5";
    let vip = "[fd00:96::1]:80";
    world::serve(&world.a, Server::A, pod);
    let spec = with_node_ports(json!({ "type": "NodePort", "clusterIPs": ["fd00:96::1"] }));
    world.apply_service(service("web", "fd00:96::1", spec));
    world.apply_slice(slice("web", &[pod]));

    assert_eq!(request(&world.b, vip).unwrap().server, Server::A);
    assert_eq!(
        request_udp(&connect_udp(&world.b, vip), TIMEOUT).unwrap().server,
        Server::A
    );
    assert_eq!(request(&world.node, "[::1]:30080").unwrap().server, Server::A);
    assert_eq!(
        request_udp(&connect_udp(&world.node, "[::1]:30080"), TIMEOUT)
            .unwrap()
            .server,
        Server::A
    );
}

#[test]
fn relays_refuse_without_endpoints_and_drop_without_local_ones() {
    let mut world = World::userspace();
    world.apply_service(service(
        "web",
        "10.96.1.1",
        json!({ "internalTrafficPolicy": "Local" }),
    ));

    let error = connect(&world.a, VIP, TIMEOUT).unwrap_err();
    assert!(is_connection_refused(&error), "{error}");
    assert!(is_connection_refused(
        &request_udp(&connect_udp(&world.a, VIP), TIMEOUT).unwrap_err()
    ));

    world.apply_slice(slice("web", &[C]));
    let error = connect(&world.a, VIP, DROP_TIMEOUT).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut, "{error}");
    let error = request_udp(&connect_udp(&world.a, VIP), DROP_TIMEOUT).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::WouldBlock, "{error}");

    world.apply_slice(slice("web", &[A, C]));
    assert_eq!(reached_endpoints(&world.b, VIP), [Server::A]);
    assert_eq!(
        request_udp(&connect_udp(&world.b, VIP), TIMEOUT).unwrap().server,
        Server::A
    );

    world.apply_slice(slice("web", &[]));
    wait_until("it is refused", || is_refused(&world));
}

/// Policy `Local`: pods and the node reach any endpoint, outside clients only local ones.
#[test]
fn external_clients_are_dropped_without_local_endpoints() {
    let mut world = World::userspace();
    let spec = json!({ "type": "NodePort", "externalTrafficPolicy": "Local" });
    world.apply_service(service("web", "10.96.1.1", with_node_ports(spec)));
    world.apply_slice(slice("web", &[C]));

    let port = format!("{NODE}:30080");
    assert_eq!(request(&world.node, &port).unwrap().server, Server::C);
    assert_eq!(request(&world.a, "10.244.1.1:30080").unwrap().server, Server::C);

    let error = connect(&world.client, &port, DROP_TIMEOUT).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut, "{error}");

    world.apply_slice(slice("web", &[B, C]));
    assert_eq!(reached_endpoints(&world.client, &port), [Server::B]);
    assert_eq!(
        reached_endpoints(&world.a, "10.244.1.1:30080"),
        [Server::B, Server::C]
    );
}

fn load_balancer(range: &str) -> Value {
    let spec = json!({ "type": "LoadBalancer", "loadBalancerSourceRanges": [range] });
    service("web", "10.96.1.1", spec)
}

#[test]
fn source_ranges_admit_only_their_addresses() {
    let mut world = World::userspace();
    world.apply_service(load_balancer("192.0.2.0/24"));
    world.apply_slice(slice("web", &[A]));

    let error = connect(&world.client, "203.0.113.7:80", DROP_TIMEOUT).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut, "{error}");
    assert!(request_udp(&connect_udp(&world.client, "203.0.113.7:80"), DROP_TIMEOUT).is_err());

    let error = connect(&world.node, "203.0.113.7:80", DROP_TIMEOUT).unwrap_err();
    assert_eq!(
        error.kind(),
        ErrorKind::TimedOut,
        "the policy applies to the node, too: {error}"
    );

    world.apply_service(load_balancer(&format!("{CLIENT}/32")));
    assert_eq!(
        request(&world.client, "203.0.113.7:80").unwrap().server,
        Server::A
    );
    assert_eq!(
        request_udp(&connect_udp(&world.client, "203.0.113.7:80"), TIMEOUT)
            .unwrap()
            .server,
        Server::A
    );
    assert_eq!(
        request(&world.b, VIP).unwrap().server,
        Server::A,
        "source ranges do not apply to the ClusterIP"
    );
}

#[test]
fn connections_outlive_their_endpoint_and_their_service() {
    let mut world = World::userspace();
    world.apply_service(service("web", "10.96.1.1", json!({})));
    world.apply_slice(slice("web", &[A]));

    let mut stream = connect(&world.b, VIP, TIMEOUT).unwrap();
    assert_eq!(request_on(&mut stream).unwrap().server, Server::A);
    let udp_client = connect_udp(&world.b, VIP);
    assert_eq!(request_udp(&udp_client, TIMEOUT).unwrap().server, Server::A);

    world.apply_slice(slice("web", &[C]));
    assert_eq!(
        request_on(&mut stream).unwrap().server,
        Server::A,
        "the connection drains"
    );
    assert_eq!(reached_endpoints(&world.b, VIP), [Server::C]);
    assert_eq!(
        request_udp(&udp_client, TIMEOUT).unwrap().server,
        Server::C,
        "datagrams reach the new endpoint"
    );

    world.apply_all(Vec::new(), Vec::new());
    assert_eq!(request_on(&mut stream).unwrap().server, Server::A);
    assert_eq!(local_addresses(&world), ["10.96.1.1"], "still needed");
    wait_until("it is refused", || is_refused(&world));

    drop(stream);
    wait_until("the address goes with its last connection", || {
        local_addresses(&world).is_empty()
    });
}

#[test]
fn each_direction_closes_separately_and_resets_are_forwarded() {
    let mut world = World::userspace();
    let server = world
        .a
        .run(|| std::net::TcpListener::bind((A, 8080)).err())
        .unwrap();
    assert!(server.is_some(), "the pod's usual server is running");

    let listener = world
        .b
        .run(|| std::net::TcpListener::bind((B, 9000)).unwrap())
        .unwrap();
    let mut custom_slice = slice("web", &[B]);
    custom_slice["ports"] = json!([{ "name": "http", "port": 9000, "protocol": "TCP" }]);
    world.apply_service(service("web", "10.96.1.1", json!({})));
    world.apply_slice(custom_slice);

    let mut client = connect(&world.a, VIP, TIMEOUT).unwrap();
    client.write_all(b"all").unwrap();
    client.shutdown(Shutdown::Write).unwrap();

    let (mut accepted, _) = listener.accept().unwrap();
    let mut text = String::new();
    accepted.read_to_string(&mut text).unwrap();
    assert_eq!(text, "all");

    accepted.write_all(b"and back").unwrap();
    drop(accepted);
    text.clear();
    client.read_to_string(&mut text).unwrap();
    assert_eq!(text, "and back");

    // Closing with unread data sends a reset.
    let mut client = connect(&world.a, VIP, TIMEOUT).unwrap();
    client.write_all(b"unread").unwrap();
    let (mut accepted, _) = listener.accept().unwrap();
    accepted.read_exact(&mut [0]).unwrap();
    drop(accepted);

    client.set_read_timeout(Some(TIMEOUT)).unwrap();
    let error = client.read(&mut [0]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{error}");

    // An unresponsive endpoint is skipped.
    drop(listener);
    let mut other = slice("web", &[B, A]);
    other["ports"] = json!([{ "name": "http", "port": 8080, "protocol": "TCP" }]);
    world.apply_slice(other);
    world::ip(&world.b, "addr del 10.244.1.6/32 dev eth0");

    for _ in 0..6 {
        assert_eq!(request(&world.node, VIP).unwrap().server, Server::A);
    }
}

#[test]
fn clients_keep_their_endpoint_until_it_is_removed() {
    let mut world = World::userspace();
    let spec = json!({ "sessionAffinity": "ClientIP" });
    world.apply_service(service("web", "10.96.1.1", spec));
    world.apply_slice(slice("web", &[A, C]));

    let first = reached_endpoints(&world.b, VIP);
    assert_eq!(first.len(), 1);

    let other = if first == [Server::A] {
        Server::C
    } else {
        Server::A
    };
    world.apply_slice(slice("web", &[other.address()]));
    assert_eq!(reached_endpoints(&world.b, VIP), [other]);

    world.apply_slice(slice("web", &[A, C]));
    assert_eq!(reached_endpoints(&world.b, VIP), [other]);
}

/// Another program removes the addresses; another process holds a port and later releases it.
#[test]
fn foreign_changes_are_repaired() {
    let mut world = World::userspace();
    let foreign_listener = world
        .node
        .run(|| std::net::TcpListener::bind("0.0.0.0:30080").unwrap())
        .unwrap();

    world.apply_service(service(
        "web",
        "10.96.1.1",
        with_node_ports(json!({ "type": "NodePort" })),
    ));
    world.apply_slice(slice("web", &[A]));

    assert_eq!(
        request_udp(&connect_udp(&world.client, &format!("{NODE}:30080")), TIMEOUT)
            .unwrap()
            .server,
        Server::A
    );

    drop(foreign_listener);
    wait_until("the port is served", || {
        connect(&world.client, &format!("{NODE}:30080"), TIMEOUT)
            .is_ok_and(|mut stream| request_on(&mut stream).is_ok())
    });

    world::ip(&world.node, "route del local 10.96.1.1 dev lo table local");
    wait_until("the address is back", || local_addresses(&world) == ["10.96.1.1"]);
    assert_eq!(request(&world.b, VIP).unwrap().server, Server::A);
}

/// A link loses the address, as when this mode takes over from ipvs.
#[test]
fn an_address_removed_from_a_link_becomes_local() {
    let mut world = World::userspace();
    world::ip(&world.node, "address add 10.96.1.1/32 dev lo");
    world.apply_service(service("web", "10.96.1.1", json!({})));
    world.apply_slice(slice("web", &[A]));
    assert_eq!(reached_endpoints(&world.b, VIP), [Server::A]);
    assert!(local_addresses(&world).is_empty(), "the link has it");

    world::ip(&world.node, "address delete 10.96.1.1/32 dev lo");
    wait_until("the address is local again", || {
        local_addresses(&world) == ["10.96.1.1"]
    });
    assert_eq!(reached_endpoints(&world.b, VIP), [Server::A]);
}

fn add_relay_address(world: &World, ip: &str) {
    let ip = ip.parse().unwrap();
    world
        .node
        .run(|| {
            Rtnl::open()
                .unwrap()
                .add_local_address(LocalFor::Relays, ip, None)
                .unwrap()
        })
        .unwrap();
}

/// A process that died leaves addresses behind; the next one adopts and removes them.
#[test]
fn state_of_an_earlier_process_is_taken_over() {
    let mut world = World::userspace();
    add_relay_address(&world, "10.96.1.1");
    add_relay_address(&world, "10.96.1.2");

    world.restart();
    let web = service("web", "10.96.1.1", json!({}));
    world.apply_all(vec![web.clone()], vec![slice("web", &[A])]);
    assert_eq!(local_addresses(&world), ["10.96.1.1"]);
    assert_eq!(request(&world.b, VIP).unwrap().server, Server::A);

    let again = world.apply_all(vec![web], vec![slice("web", &[A])]);
    assert_eq!(again.operations, 0);
}

/// The source address of relayed connections to remote pods: the broadcast address of the pod bridge.
const RELAY: &str = "10.244.1.255";

/// A policy that denies some pairs of client and endpoint.
#[derive(Debug, Default)]
struct Policy {
    denied: Mutex<Vec<(IpAddr, IpAddr)>>,
    changes: watch::Sender<u64>,
}

impl Policy {
    fn deny(&self, denied: &[(&str, &str)]) {
        let pairs = denied
            .iter()
            .map(|(from, to)| (from.parse().unwrap(), to.parse().unwrap()));
        *self.denied.lock().unwrap() = pairs.collect();
        self.changes.send_modify(|number| *number += 1);
    }
}

impl ConnectionPolicy for Policy {
    fn decide(&self, client: Client<'_>, endpoint: SocketAddr, _: Protocol) -> PolicyDecision {
        let Client::Address(client) = client else {
            panic!("relays know clients by address")
        };
        if self.denied.lock().unwrap().contains(&(client, endpoint.ip())) {
            return PolicyDecision::Denied;
        }

        let from = if endpoint.ip() == C.parse::<IpAddr>().unwrap() {
            Some(RELAY.parse().unwrap())
        } else {
            None
        };
        PolicyDecision::Allowed { from }
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }
}

fn sources(world: &World) -> Vec<IpAddr> {
    let found = world.node.run(|| {
        Rtnl::open()
            .unwrap()
            .local_addresses(LocalFor::RelaySource)
            .unwrap()
    });
    found.unwrap()
}

fn is_stalled(stream: &mut std::net::TcpStream) -> bool {
    stream.set_read_timeout(Some(DROP_TIMEOUT)).unwrap();
    stream
        .read(&mut [0])
        .is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
}

#[test]
fn relays_enforce_network_policies() {
    let policy = Arc::new(Policy::default());
    let mut world = World::userspace_with_policy(Some(policy.clone()));
    world.apply_service(service("web", "10.96.1.1", json!({})));
    world.apply_slice(slice("web", &[A, C]));

    for _ in 0..20 {
        let responses = [
            request(&world.b, VIP).unwrap(),
            request_udp(&connect_udp(&world.b, VIP), TIMEOUT).unwrap(),
        ];
        for Response { server, peer } in responses {
            assert_eq!(peer == RELAY, server == Server::C, "{server:?} saw {peer}");
        }
    }
    assert_eq!(sources(&world), [RELAY.parse::<IpAddr>().unwrap()]);

    // One of two endpoints is denied: the other one serves. The policy is not consulted for the node itself.
    policy.deny(&[(B, C)]);
    assert_eq!(reached_endpoints(&world.b, VIP), [Server::A]);
    assert_eq!(reached_endpoints(&world.node, VIP), [Server::A, Server::C]);

    // Both are denied: open connections stall, new ones wait, datagrams are dropped; all resume when allowed.
    let mut established = connect(&world.b, VIP, TIMEOUT).unwrap();
    assert_eq!(request_on(&mut established).unwrap().server, Server::A);
    let udp_client = connect_udp(&world.b, VIP);
    assert_eq!(request_udp(&udp_client, TIMEOUT).unwrap().server, Server::A);

    policy.deny(&[(B, C), (B, A)]);
    wait_until("datagrams are lost", || {
        request_udp(&udp_client, DROP_TIMEOUT).is_err()
    });

    let mut pending = connect(&world.b, VIP, TIMEOUT).unwrap();
    for stream in [&mut established, &mut pending] {
        stream.write_all(b"?").unwrap();
        assert!(is_stalled(stream));
    }

    let peer = request(&world.a, VIP).expect("others are served").peer;
    assert!(peer.parse::<Ipv4Addr>().is_ok(), "{peer}");

    policy.deny(&[(B, C)]);
    for stream in [&mut established, &mut pending] {
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut response = [0; 64];
        let length = stream.read(&mut response).unwrap();
        let response = world::parse_response(std::str::from_utf8(&response[..length]).unwrap());
        assert_eq!(response.server, Server::A);
    }
    wait_until("datagrams arrive", || {
        request_udp(&udp_client, DROP_TIMEOUT).is_ok()
    });

    // The address stays while a connection needs it, and is removed with the mode.
    policy.deny(&[]);
    world.apply_slice(slice("web", &[C]));
    let mut remote = connect(&world.b, VIP, TIMEOUT).unwrap();
    assert_eq!(request_on(&mut remote).unwrap().server, Server::C);

    let nftables = world
        .node
        .run(|| {
            svcnet_proxy::Nftables::open(&world::pod_networks(), &world::settings().service_cidrs).unwrap()
        })
        .unwrap();
    world.switch(Box::new(nftables));
    // Send nothing more: unless another table does NAT, the new mode would take the connection for one of its
    // own.
    assert_eq!(sources(&world).len(), 1);

    drop(remote);
    wait_until("the address is removed", || sources(&world).is_empty());
}

/// A resolver sends each query from a new port. With 20,000 open files there are sockets for 4,383 clients.
#[test]
fn short_questions_do_not_use_up_the_sockets() {
    const CLIENTS: usize = 5_000;
    let mut world = World::userspace();
    world.apply_service(service("web", "10.96.1.1", json!({})));
    world.apply_slice(slice("web", &[A]));

    for _ in 0..CLIENTS {
        wait_until("an answer", || {
            // A datagram may be lost until the first clients have been silent for a second.
            request_udp(&connect_udp(&world.b, VIP), DROP_TIMEOUT).is_ok()
        });
    }
}
