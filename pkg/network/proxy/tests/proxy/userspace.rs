//! Real connections through userspace relays, from each vantage.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use svcnet_model::connection_policy::{Client, ConnectionPolicy, PolicyDecision};
use svcnet_netlink::Rtnl;
use svcnet_netlink::local::LocalFor;
use svcnet_proxy::Protocol;
use tokio::sync::watch;

use crate::world::{
    self, A, B, C, CLIENT, NODE, TIMEOUT, World, ask, ask_on, ask_udp, connect, names, node_ports, service,
    slice, udp,
};

const VIP: &str = "10.96.1.1:80";
/// Long enough for any reply to have arrived.
const A_WHILE: Duration = Duration::from_millis(700);

fn local_addresses(world: &World) -> Vec<String> {
    let found = world
        .node
        .run(|| Rtnl::open().unwrap().local_addresses(LocalFor::Relays).unwrap())
        .unwrap();
    found.into_iter().map(|ip| ip.to_string()).collect()
}

fn until(what: &str, mut so: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !so() {
        assert!(Instant::now() < deadline, "timed out: {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Whether the error means a closed port.
fn refused(error: &std::io::Error) -> bool {
    error.kind() == ErrorKind::ConnectionRefused
}

/// Whether pod b is refused. A closing socket may accept one more connection.
fn is_refused(world: &World) -> bool {
    connect(&world.b, VIP, TIMEOUT).is_err_and(|error| refused(&error))
}

#[test]
fn a_cluster_address_reaches_every_endpoint_from_everywhere() {
    let mut world = World::userspace();
    world.service(service("web", "10.96.1.1", json!({})));
    world.slice(slice("web", &[A, B, C]));
    assert_eq!(local_addresses(&world), ["10.96.1.1"]);
    world::ip(&world.client, &format!("route add 10.96.0.0/12 via {NODE}"));
    for (from, who) in [
        (&world.a, "a pod"),
        (&world.node, "the node"),
        (&world.client, "outside"),
    ] {
        assert_eq!(names(from, VIP), ["a", "b", "c"], "from {who}");
        let mut heard: Vec<String> = (0..40)
            .map(|_| ask_udp(&udp(from, VIP), TIMEOUT).unwrap().0)
            .collect();
        heard.sort();
        heard.dedup();
        assert_eq!(heard, ["a", "b", "c"], "over UDP from {who}");
    }
    assert_eq!(ask(&world.a, VIP).unwrap().1.split('.').count(), 4);
    let other = connect(&world.a, "10.96.1.1:81", TIMEOUT).unwrap_err();
    assert!(refused(&other), "a port without a Service: {other}");
    // Only the owner answers ARP for it.
    let arp = world
        .node
        .run(|| svcnet_netlink::sysctl::read("net/ipv4/conf/all/arp_ignore").unwrap());
    assert_eq!(arp.unwrap(), "1");
}

#[test]
fn node_ports_answer_on_every_address_of_the_node() {
    let mut world = World::userspace();
    world.service(service(
        "web",
        "10.96.1.1",
        node_ports(json!({ "type": "NodePort" })),
    ));
    world.slice(slice("web", &[A]));
    for (from, to) in [
        (&world.client, format!("{NODE}:30080")),
        (&world.node, "127.0.0.1:30080".into()),
        (&world.node, format!("{NODE}:30080")),
        (&world.b, "10.244.1.1:30080".into()),
    ] {
        assert_eq!(ask(from, &to).unwrap().0, "a", "{to}");
        // Connected sockets accept replies only from the address they sent to.
        assert_eq!(ask_udp(&udp(from, &to), TIMEOUT).unwrap().0, "a", "{to} over UDP");
    }
}

/// Nothing listens on addresses outside the configured ones; matching addresses added later are served.
#[test]
fn node_ports_answer_only_on_configured_addresses() {
    let mut world = World::userspace();
    world.restart_with_node_ports_on("192.0.2.0/24,localhost");
    let web = service("web", "10.96.1.1", node_ports(json!({ "type": "NodePort" })));
    world.apply_all(vec![web], vec![slice("web", &[A])]);
    assert_eq!(ask(&world.node, "127.0.0.1:30080").unwrap().0, "a");
    let port = format!("{NODE}:30080");
    for from in [&world.client, &world.node] {
        let error = connect(from, &port, TIMEOUT).unwrap_err();
        assert!(refused(&error), "{error}");
        assert!(refused(&ask_udp(&udp(from, &port), TIMEOUT).unwrap_err()));
    }
    world::ip(&world.node, "addr add 192.0.2.7/32 dev lo");
    until("the new address answers", || {
        connect(&world.b, "192.0.2.7:30080", TIMEOUT).is_ok_and(|mut stream| ask_on(&mut stream).is_ok())
    });
    assert_eq!(
        ask_udp(&udp(&world.b, "192.0.2.7:30080"), TIMEOUT).unwrap().0,
        "a"
    );
    assert_eq!(ask(&world.node, "127.0.0.1:30080").unwrap().0, "a");
}

#[test]
fn ipv6_services_are_relayed() {
    let mut world = World::userspace();
    let (pod, vip) = ("fd00:244:1::5", "[fd00:96::1]:80");
    world::serve(&world.a, "a", pod);
    let spec = node_ports(json!({ "type": "NodePort", "clusterIPs": ["fd00:96::1"] }));
    world.service(service("web", "fd00:96::1", spec));
    world.slice(slice("web", &[pod]));
    assert_eq!(ask(&world.b, vip).unwrap().0, "a");
    assert_eq!(ask_udp(&udp(&world.b, vip), TIMEOUT).unwrap().0, "a");
    assert_eq!(ask(&world.node, "[::1]:30080").unwrap().0, "a");
    assert_eq!(ask_udp(&udp(&world.node, "[::1]:30080"), TIMEOUT).unwrap().0, "a");
}

#[test]
fn relays_refuse_without_endpoints_and_drop_without_local_ones() {
    let mut world = World::userspace();
    world.service(service(
        "web",
        "10.96.1.1",
        json!({ "internalTrafficPolicy": "Local" }),
    ));
    let error = connect(&world.a, VIP, TIMEOUT).unwrap_err();
    assert!(refused(&error), "{error}");
    assert!(refused(&ask_udp(&udp(&world.a, VIP), TIMEOUT).unwrap_err()));
    world.slice(slice("web", &[C]));
    let error = connect(&world.a, VIP, A_WHILE).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut, "{error}");
    let error = ask_udp(&udp(&world.a, VIP), A_WHILE).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::WouldBlock, "{error}");
    world.slice(slice("web", &[A, C]));
    assert_eq!(names(&world.b, VIP), ["a"]);
    assert_eq!(ask_udp(&udp(&world.b, VIP), TIMEOUT).unwrap().0, "a");
    world.slice(slice("web", &[]));
    until("it is refused", || is_refused(&world));
}

/// Policy `Local`: pods and the node reach any endpoint, outside clients only local ones.
#[test]
fn external_clients_are_dropped_without_local_endpoints() {
    let mut world = World::userspace();
    let spec = json!({ "type": "NodePort", "externalTrafficPolicy": "Local" });
    world.service(service("web", "10.96.1.1", node_ports(spec)));
    world.slice(slice("web", &[C]));
    let port = format!("{NODE}:30080");
    assert_eq!(ask(&world.node, &port).unwrap().0, "c");
    assert_eq!(ask(&world.a, "10.244.1.1:30080").unwrap().0, "c");
    let error = connect(&world.client, &port, A_WHILE).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut, "{error}");
    world.slice(slice("web", &[B, C]));
    assert_eq!(names(&world.client, &port), ["b"]);
    assert_eq!(names(&world.a, "10.244.1.1:30080"), ["b", "c"]);
}

#[test]
fn source_ranges_admit_only_their_addresses() {
    let mut world = World::userspace();
    let of = |range: &str| {
        let spec = json!({ "type": "LoadBalancer", "loadBalancerSourceRanges": [range] });
        service("web", "10.96.1.1", spec)
    };
    world.service(of("192.0.2.0/24"));
    world.slice(slice("web", &[A]));
    let error = connect(&world.client, "203.0.113.7:80", A_WHILE).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut, "{error}");
    assert!(ask_udp(&udp(&world.client, "203.0.113.7:80"), A_WHILE).is_err());
    let error = connect(&world.node, "203.0.113.7:80", A_WHILE).unwrap_err();
    assert_eq!(
        error.kind(),
        ErrorKind::TimedOut,
        "the policy applies to the node, too: {error}"
    );
    world.service(of(&format!("{CLIENT}/32")));
    assert_eq!(ask(&world.client, "203.0.113.7:80").unwrap().0, "a");
    assert_eq!(
        ask_udp(&udp(&world.client, "203.0.113.7:80"), TIMEOUT).unwrap().0,
        "a"
    );
    assert_eq!(
        ask(&world.b, VIP).unwrap().0,
        "a",
        "source ranges do not apply to the ClusterIP"
    );
}

#[test]
fn connections_outlive_their_endpoint_and_their_service() {
    let mut world = World::userspace();
    world.service(service("web", "10.96.1.1", json!({})));
    world.slice(slice("web", &[A]));
    let mut stream = connect(&world.b, VIP, TIMEOUT).unwrap();
    assert_eq!(ask_on(&mut stream).unwrap().0, "a");
    let datagrams = udp(&world.b, VIP);
    assert_eq!(ask_udp(&datagrams, TIMEOUT).unwrap().0, "a");
    world.slice(slice("web", &[C]));
    assert_eq!(ask_on(&mut stream).unwrap().0, "a", "the connection drains");
    assert_eq!(names(&world.b, VIP), ["c"]);
    assert_eq!(
        ask_udp(&datagrams, TIMEOUT).unwrap().0,
        "c",
        "datagrams reach the new endpoint"
    );
    world.apply_all(Vec::new(), Vec::new());
    assert_eq!(ask_on(&mut stream).unwrap().0, "a");
    assert_eq!(local_addresses(&world), ["10.96.1.1"], "still needed");
    until("it is refused", || is_refused(&world));
    drop(stream);
    until("the address goes with its last connection", || {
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
    let own = world
        .b
        .run(|| std::net::TcpListener::bind((B, 9000)).unwrap())
        .unwrap();
    let mut to_own = slice("web", &[B]);
    to_own["ports"] = json!([{ "name": "http", "port": 9000, "protocol": "TCP" }]);
    world.service(service("web", "10.96.1.1", json!({})));
    world.slice(to_own);
    let mut client = connect(&world.a, VIP, TIMEOUT).unwrap();
    client.write_all(b"all").unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    let (mut served, _) = own.accept().unwrap();
    let mut text = String::new();
    served.read_to_string(&mut text).unwrap();
    assert_eq!(text, "all");
    served.write_all(b"and back").unwrap();
    drop(served);
    text.clear();
    client.read_to_string(&mut text).unwrap();
    assert_eq!(text, "and back");
    // Closing with unread data sends a reset.
    let mut client = connect(&world.a, VIP, TIMEOUT).unwrap();
    client.write_all(b"unread").unwrap();
    let (mut served, _) = own.accept().unwrap();
    served.read_exact(&mut [0]).unwrap();
    drop(served);
    client.set_read_timeout(Some(TIMEOUT)).unwrap();
    let error = client.read(&mut [0]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{error}");
    // An unresponsive endpoint is skipped.
    drop(own);
    let other: Value = {
        let mut slice = slice("web", &[B, A]);
        slice["ports"] = json!([{ "name": "http", "port": 8080, "protocol": "TCP" }]);
        slice
    };
    world.slice(other);
    world::ip(&world.b, "addr del 10.244.1.6/32 dev eth0");
    for _ in 0..6 {
        assert_eq!(ask(&world.node, VIP).unwrap().0, "a");
    }
}

#[test]
fn clients_keep_their_endpoint_until_it_is_removed() {
    let mut world = World::userspace();
    let spec = json!({ "sessionAffinity": "ClientIP" });
    world.service(service("web", "10.96.1.1", spec));
    world.slice(slice("web", &[A, C]));
    let first = names(&world.b, VIP);
    assert_eq!(first.len(), 1);
    let (left, name) = if first == ["a"] { (C, "c") } else { (A, "a") };
    world.slice(slice("web", &[left]));
    assert_eq!(names(&world.b, VIP), [name]);
    world.slice(slice("web", &[A, C]));
    assert_eq!(names(&world.b, VIP), [name]);
}

/// Another program removes the addresses; another process holds a port and later releases it.
#[test]
fn foreign_changes_are_repaired() {
    let mut world = World::userspace();
    let thief = world
        .node
        .run(|| std::net::TcpListener::bind("0.0.0.0:30080").unwrap())
        .unwrap();
    world.service(service(
        "web",
        "10.96.1.1",
        node_ports(json!({ "type": "NodePort" })),
    ));
    world.slice(slice("web", &[A]));
    assert_eq!(
        ask_udp(&udp(&world.client, &format!("{NODE}:30080")), TIMEOUT)
            .unwrap()
            .0,
        "a"
    );
    drop(thief);
    until("the port is served", || {
        connect(&world.client, &format!("{NODE}:30080"), TIMEOUT)
            .is_ok_and(|mut stream| ask_on(&mut stream).is_ok())
    });
    world::ip(&world.node, "route del local 10.96.1.1 dev lo table local");
    until("the address is back", || local_addresses(&world) == ["10.96.1.1"]);
    assert_eq!(ask(&world.b, VIP).unwrap().0, "a");
}

/// A link loses the address, as when this mode takes over from ipvs.
#[test]
fn an_address_removed_from_a_link_becomes_local() {
    let mut world = World::userspace();
    world::ip(&world.node, "address add 10.96.1.1/32 dev lo");
    world.service(service("web", "10.96.1.1", json!({})));
    world.slice(slice("web", &[A]));
    assert_eq!(names(&world.b, VIP), ["a"]);
    assert!(local_addresses(&world).is_empty(), "the link has it");
    world::ip(&world.node, "address delete 10.96.1.1/32 dev lo");
    until("the address is local again", || {
        local_addresses(&world) == ["10.96.1.1"]
    });
    assert_eq!(names(&world.b, VIP), ["a"]);
}

/// A process that died leaves addresses behind; the next one adopts and removes them.
#[test]
fn state_of_an_earlier_process_is_taken_over() {
    let mut world = World::userspace();
    let place = |ip: &str| {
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
    };
    place("10.96.1.1");
    place("10.96.1.2");
    world.restart();
    let web = service("web", "10.96.1.1", json!({}));
    world.apply_all(vec![web.clone()], vec![slice("web", &[A])]);
    assert_eq!(local_addresses(&world), ["10.96.1.1"]);
    assert_eq!(ask(&world.b, VIP).unwrap().0, "a");
    let again = world.apply_all(vec![web], vec![slice("web", &[A])]);
    assert_eq!(again.operations, 0);
}

/// The source address of relayed connections to remote pods: the broadcast address of the pod bridge.
const RELAY: &str = "10.244.1.255";

/// Denies given clients given endpoints.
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
        let elsewhere = endpoint.ip() == C.parse::<IpAddr>().unwrap();
        PolicyDecision::Allowed {
            from: elsewhere.then(|| RELAY.parse().unwrap()),
        }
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

#[test]
fn relays_enforce_network_policies() {
    let policy = Arc::new(Policy::default());
    let mut world = World::relaying(Some(policy.clone()));
    world.service(service("web", "10.96.1.1", json!({})));
    world.slice(slice("web", &[A, C]));
    for _ in 0..20 {
        let seen = [
            ask(&world.b, VIP).unwrap(),
            ask_udp(&udp(&world.b, VIP), TIMEOUT).unwrap(),
        ];
        for (name, seen) in seen {
            assert_eq!(seen.starts_with(RELAY), name == "c", "{name} saw {seen}");
        }
    }
    assert_eq!(sources(&world), [RELAY.parse::<IpAddr>().unwrap()]);
    // One of two endpoints is denied: the other one serves. The policy is not consulted for the node itself.
    policy.deny(&[(B, C)]);
    assert_eq!(names(&world.b, VIP), ["a"]);
    assert_eq!(names(&world.node, VIP), ["a", "c"]);
    // Both are denied: open connections stall, new ones wait, datagrams are dropped; all resume when allowed.
    let mut stands = connect(&world.b, VIP, TIMEOUT).unwrap();
    assert_eq!(ask_on(&mut stands).unwrap().0, "a");
    let datagrams = udp(&world.b, VIP);
    assert_eq!(ask_udp(&datagrams, TIMEOUT).unwrap().0, "a");
    policy.deny(&[(B, C), (B, A)]);
    let silent = |stream: &mut std::net::TcpStream| {
        stream.set_read_timeout(Some(A_WHILE)).unwrap();
        stream
            .read(&mut [0])
            .is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    };
    until("datagrams are lost", || ask_udp(&datagrams, A_WHILE).is_err());
    let mut begins = connect(&world.b, VIP, TIMEOUT).unwrap();
    for stream in [&mut stands, &mut begins] {
        stream.write_all(b"?").unwrap();
        assert!(silent(stream));
    }
    assert_eq!(
        ask(&world.a, VIP).unwrap().1.split('.').count(),
        4,
        "others are served"
    );
    policy.deny(&[(B, C)]);
    for stream in [&mut stands, &mut begins] {
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut answer = [0; 64];
        let length = stream.read(&mut answer).unwrap();
        assert!(answer[..length].starts_with(b"a "), "{:?}", &answer[..length]);
    }
    until("datagrams arrive", || ask_udp(&datagrams, A_WHILE).is_ok());
    // The address stays while a connection needs it, and is removed with the mode.
    policy.deny(&[]);
    world.slice(slice("web", &[C]));
    let mut far = connect(&world.b, VIP, TIMEOUT).unwrap();
    assert_eq!(ask_on(&mut far).unwrap().0, "c");
    let nftables = || -> Box<dyn svcnet_proxy::Backend> {
        Box::new(
            svcnet_proxy::Nftables::open(&world::pod_networks(), &world::settings().service_cidrs).unwrap(),
        )
    };
    let nftables = world.node.run(nftables).unwrap();
    world.switch(nftables);
    // Send nothing more: unless another table does NAT, the new mode would take the connection for one of its
    // own.
    assert_eq!(sources(&world).len(), 1);
    drop(far);
    until("the address is removed", || sources(&world).is_empty());
}

/// A resolver sends each query from a new port. With 20,000 open files there are sockets for 4,383 clients.
#[test]
fn short_questions_do_not_use_up_the_sockets() {
    const CLIENTS: usize = 5_000;
    let mut world = World::userspace();
    world.service(service("web", "10.96.1.1", json!({})));
    world.slice(slice("web", &[A]));
    for _ in 0..CLIENTS {
        until("an answer", || {
            // A datagram may be lost until the first clients have been silent for a second.
            ask_udp(&udp(&world.b, VIP), A_WHILE).is_ok()
        });
    }
}
