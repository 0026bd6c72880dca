//! Real connections through real tables, from each vantage.

use std::io::ErrorKind;
use std::net::{TcpListener, UdpSocket};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use svcnet_netlink::netns::OwnedNetNs;
use svcnet_proxy::inspect::affinity_of_client;
use svcnet_proxy::{Mode, Protocol, uplinks};

use crate::world::{
    self, A, B, C, CLIENT, NODE, TIMEOUT, World, ask, ask_on, ask_udp, connect, names, node_ports, serve,
    service, slice, udp,
};

const VIP: &str = "10.96.1.1:80";
/// The IPv6 addresses of the first two pods.
const A6: &str = "fd00:244:1::5";
const B6: &str = "fd00:244:1::6";

/// Over TCP and over UDP.
fn assert_refused(ns: &OwnedNetNs, to: &str) {
    let error = connect(ns, to, TIMEOUT).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "{to}");
    // The kernel rejects the datagram before it leaves the socket.
    let error = ask_udp(&udp(ns, to), TIMEOUT).unwrap_err().kind();
    assert!(
        matches!(error, ErrorKind::ConnectionRefused | ErrorKind::PermissionDenied),
        "{to} over UDP: {error}"
    );
}

#[test]
fn a_cluster_address_reaches_every_endpoint_from_everywhere() {
    let mut world = World::new();
    world.service(service("web", "10.96.1.1", json!({})));
    world.slice(slice("web", &[A, B, C]));
    assert_eq!(names(&world.a, VIP), ["a", "b", "c"], "from a pod");
    assert_eq!(names(&world.node, VIP), ["a", "b", "c"], "from the node");
    // Pods keep their source address, wherever the endpoint is.
    for _ in 0..20 {
        let (name, peer) = ask(&world.a, VIP).unwrap();
        let wanted = if name == "a" { "10.244.1.1" } else { A };
        assert_eq!(
            peer, wanted,
            "{name} (a pod that reaches itself is masqueraded, others are not)"
        );
        let (name, peer) = ask_udp(&udp(&world.a, VIP), TIMEOUT).unwrap();
        assert_eq!(
            peer,
            if name == "a" { "10.244.1.1" } else { A },
            "{name} over UDP"
        );
    }
    // From outside, if ClusterIPs are routed here: replies must take the same path back.
    world::ip(&world.client, &format!("route add 10.96.0.0/12 via {NODE}"));
    assert_eq!(names(&world.client, VIP), ["a", "b", "c"], "from outside");
}

#[test]
fn a_pod_reaches_itself() {
    let mut world = World::new();
    world.service(service("web", "10.96.1.1", json!({})));
    world.slice(slice("web", &[A]));
    assert_eq!(ask(&world.a, VIP).unwrap(), ("a".into(), "10.244.1.1".into()));
    assert_eq!(
        ask_udp(&udp(&world.a, VIP), TIMEOUT).unwrap(),
        ("a".into(), "10.244.1.1".into())
    );
    assert_eq!(ask(&world.b, VIP).unwrap(), ("a".into(), B.into()));
}

#[test]
fn node_ports_answer_on_every_address_of_the_node() {
    let mut world = World::new();
    world.service(service(
        "web",
        "10.96.1.1",
        node_ports(json!({ "type": "NodePort" })),
    ));
    world.slice(slice("web", &[A, C]));
    let port = format!("{NODE}:30080");
    assert_eq!(names(&world.client, &port), ["a", "c"], "from outside");
    assert_eq!(names(&world.node, &port), ["a", "c"], "from the node");
    assert_eq!(
        names(&world.node, "127.0.0.1:30080"),
        ["a", "c"],
        "from the node through loopback"
    );
    assert_eq!(names(&world.b, "10.244.1.1:30080"), ["a", "c"], "from a pod");
    for _ in 0..10 {
        let (name, peer) = ask(&world.client, &port).unwrap();
        assert_eq!(
            peer,
            if name == "a" { "10.244.1.1" } else { "172.31.0.1" },
            "policy Cluster masquerades"
        );
        ask_udp(&udp(&world.client, &port), TIMEOUT).unwrap();
    }
    // Neither ports nor addresses without a Service are affected.
    assert_eq!(
        ask(&world.client, &format!("{NODE}:30081")).unwrap_err().kind(),
        ErrorKind::ConnectionRefused
    );
}

#[test]
fn policy_local_keeps_source_addresses_and_drops_without_local_endpoints() {
    let mut world = World::new();
    let spec =
        json!({ "type": "LoadBalancer", "externalTrafficPolicy": "Local", "externalIPs": ["203.0.113.9"] });
    world.service(service("web", "10.96.1.1", node_ports(spec)));
    world.slice(slice("web", &[A, C]));
    for to in ["203.0.113.7:80", "203.0.113.9:80", &format!("{NODE}:30080")] {
        for _ in 0..10 {
            assert_eq!(
                ask(&world.client, to).unwrap(),
                ("a".into(), CLIENT.into()),
                "{to}"
            );
        }
        assert_eq!(names(&world.b, to), ["a", "c"], "{to} from a pod");
        assert_eq!(names(&world.node, to), ["a", "c"], "{to} from the node");
    }
    world.slice(slice("web", &[C]));
    for to in ["203.0.113.9:80", &format!("{NODE}:30080")] {
        let error = connect(&world.client, to, Duration::from_millis(500)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TimedOut, "{to}");
        assert_eq!(ask(&world.b, to).unwrap().0, "c");
    }
    // An announced address, which is about to move to the other node.
    assert_eq!(ask(&world.client, "203.0.113.7:80").unwrap().0, "c");
}

#[test]
fn connections_without_endpoints_are_refused_at_once() {
    let mut world = World::new();
    world.service(service(
        "web",
        "10.96.1.1",
        node_ports(json!({ "type": "LoadBalancer" })),
    ));
    let begin = Instant::now();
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
    assert!(begin.elapsed() < TIMEOUT);
    world.slice(slice("web", &[A]));
    assert_eq!(ask(&world.b, VIP).unwrap().0, "a");
}

#[test]
fn clients_keep_their_endpoint_until_it_is_removed() {
    let mut world = World::new();
    let affinity = json!({
        "type": "NodePort", "sessionAffinity": "ClientIP",
        "sessionAffinityConfig": { "clientIP": { "timeoutSeconds": 600 } },
    });
    world.service(service("web", "10.96.1.1", node_ports(affinity)));
    world.slice(slice("web", &[A, B, C]));
    for (client, to) in [
        (&world.b, VIP.to_string()),
        (&world.node, VIP.to_string()),
        (&world.client, format!("{NODE}:30080")),
    ] {
        let first = ask(client, &to).unwrap().0;
        assert!((0..20).all(|_| ask(client, &to).unwrap().0 == first), "{to}");
    }
    let listing = world.listing();
    assert!(listing.contains("timeout 10m expires"), "{listing}");
    let stuck = ask(&world.b, VIP).unwrap().0;
    let left: Vec<&str> = [A, B, C]
        .into_iter()
        .zip(["a", "b", "c"])
        .filter(|(_, n)| *n != stuck)
        .map(|(at, _)| at)
        .collect();
    world.slice(slice("web", &left));
    let next = ask(&world.b, VIP).unwrap().0;
    assert_ne!(next, stuck);
    assert!((0..20).all(|_| ask(&world.b, VIP).unwrap().0 == next));
    world.service(service(
        "web",
        "10.96.1.1",
        node_ports(json!({ "type": "NodePort" })),
    ));
    assert_eq!(names(&world.b, VIP).len(), 2, "affinity is off");
    assert!(!world.listing().contains("affinity-600"));
}

/// The objects of two Services with session affinity, one for each address family, whose only endpoints are
/// in the pod `name`.
fn sticky(affinity: &str, name: &str) -> (Vec<Value>, Vec<Value>) {
    let spec = json!({
        "type": "NodePort", "externalIPs": ["203.0.113.7"], "sessionAffinity": affinity,
    });
    let services = vec![
        service("web", "10.96.1.1", node_ports(spec)),
        service("six", "fd00:96::1", json!({ "sessionAffinity": affinity })),
    ];
    let (four, six) = if name == "a" { (A, A6) } else { (B, B6) };
    (services, vec![slice("web", &[four]), slice("six", &[six])])
}

/// Clients keep their endpoints when the proxy recreates its tables, as it does when a release declares them
/// differently.
#[test]
fn clients_keep_their_endpoint_through_an_upgrade() {
    let mut world = World::new();
    serve(&world.a, "a", A6);
    serve(&world.b, "b", B6);
    let (mut services, _) = sticky("ClientIP", "a");
    let slices = vec![slice("web", &[A, B, C]), slice("six", &[A6, B6])];
    world::run(&world.node, "nft", &["flush", "ruleset"]);
    let earlier = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/releases/f3e1f0b.nft");
    world::run(&world.node, "nft", &["-f", earlier]);
    let check = |world: &World, when: &str| {
        for (client, to, name) in [
            (&world.b, VIP, "c"),
            (&world.a, VIP, "b"),
            (&world.client, "172.30.0.11:30080", "a"),
            (&world.a, "[fd00:96::1]:80", "b"),
            (&world.b, "[fd00:96::1]:80", "a"),
        ] {
            assert_eq!(ask(client, to).unwrap().0, name, "{to} {when}");
        }
    };
    world.restart();
    world.apply_all(services.clone(), slices.clone());
    check(&world, "after the tables of f3e1f0b");
    // Another program damages the tables.
    world::run(&world.node, "nft", &["add", "chain", "ip", "svcnet", "other"]);
    world::run(&world.node, "nft", &["add", "chain", "ip6", "svcnet", "other"]);
    world.restart();
    world.apply_all(services.clone(), slices.clone());
    check(&world, "after the tables were recreated");
    // Without affinity, no client is remembered.
    world::run(&world.node, "nft", &["add", "chain", "ip", "svcnet", "other"]);
    for service in &mut services {
        service["spec"]["sessionAffinity"] = json!("None");
    }
    world.restart();
    world.apply_all(services, slices);
    let table = world::run(&world.node, "nft", &["list", "table", "ip", "svcnet"]);
    assert!(!table.contains("expires"), "{table}");
}

/// Whatever happened since a client was recorded, it never reaches an endpoint that the frontend lacks.
#[test]
fn clients_do_not_return_to_endpoints_that_are_gone() {
    let mut world = World::new();
    serve(&world.a, "a", A6);
    serve(&world.b, "b", B6);
    let all_reach = |world: &World, name: &str, when: &str| {
        for (client, from, to) in [
            (&world.b, B, VIP),
            (&world.client, CLIENT, "172.30.0.11:30080"),
            (&world.client, CLIENT, "203.0.113.7:80"),
            (&world.b, B6, "[fd00:96::1]:80"),
        ] {
            assert_eq!(ask(client, to).unwrap().0, name, "{to} {when}");
            let kept = || {
                let (from, to) = (from.parse().unwrap(), to.parse().unwrap());
                affinity_of_client(Mode::Nftables, from, to, Protocol::Tcp).unwrap()
            };
            let kept = world.node.run(kept).unwrap().map(|at| at.ip().to_string());
            let endpoints = if name == "a" { [A, A6] } else { [B, B6] };
            assert!(
                kept.as_deref().is_some_and(|ip| endpoints.contains(&ip)),
                "{to} {when}: {kept:?}"
            );
        }
    };
    let apply = |world: &mut World, affinity: &str, name: &str| {
        let (services, slices) = sticky(affinity, name);
        world.apply_all(services, slices);
    };
    apply(&mut world, "ClientIP", "a");
    all_reach(&world, "a", "at first");
    apply(&mut world, "None", "a");
    apply(&mut world, "None", "b");
    apply(&mut world, "ClientIP", "b");
    all_reach(&world, "b", "after affinity was off");
    world.restart();
    apply(&mut world, "ClientIP", "a");
    all_reach(&world, "a", "after a restart of the proxy");
    world.apply_all(Vec::new(), Vec::new());
    apply(&mut world, "ClientIP", "b");
    all_reach(&world, "b", "at new Services with the same addresses and ports");
}

/// With policy `Local`, a client from outside leaves an endpoint on another node, which it got before.
#[test]
fn affinity_respects_a_new_traffic_policy() {
    let mut world = World::new();
    let with = |policy: &str| {
        let spec =
            json!({ "type": "NodePort", "sessionAffinity": "ClientIP", "externalTrafficPolicy": policy });
        service("web", "10.96.1.1", node_ports(spec))
    };
    let to = format!("{NODE}:30080");
    world.service(with("Cluster"));
    world.slice(slice("web", &[C]));
    assert_eq!(names(&world.client, &to), ["c"]);
    world.slice(slice("web", &[B, C]));
    assert_eq!(names(&world.client, &to), ["c"]);
    world.service(with("Local"));
    assert_eq!(names(&world.client, &to), ["b"]);
    world.service(with("Cluster"));
    assert_eq!(names(&world.client, &to), ["b"]);
}

#[test]
fn udp_flows_follow_endpoint_changes_and_other_flows_stay() {
    let mut world = World::new();
    world.service(service(
        "web",
        "10.96.1.1",
        node_ports(json!({ "type": "NodePort" })),
    ));
    world.service(service("other", "10.96.2.2", json!({})));
    world.slice(slice("other", &[A]));
    // The first packets find no endpoint; the same socket reaches one as soon as it exists.
    let (inside, outside) = (udp(&world.b, VIP), udp(&world.client, &format!("{NODE}:30080")));
    let bystander = udp(&world.b, "10.96.2.2:80");
    assert_eq!(ask_udp(&bystander, TIMEOUT).unwrap().0, "a");
    let entry = || {
        world::run(
            &world.node,
            "conntrack",
            &["-L", "-p", "udp", "-o", "id", "-d", "10.96.2.2"],
        )
    };
    let before = entry().split("id=").nth(1).map(str::to_string);
    for socket in [&inside, &outside] {
        assert!(ask_udp(socket, TIMEOUT).is_err());
    }
    world.slice(slice("web", &[A]));
    for socket in [&inside, &outside] {
        assert_eq!(ask_udp(socket, TIMEOUT).unwrap().0, "a");
    }
    let report = world.slice(slice("web", &[C]));
    assert_eq!(report.cleared, 2);
    for socket in [&inside, &outside] {
        assert_eq!(ask_udp(socket, TIMEOUT).unwrap().0, "c", "the endpoint moved");
    }
    world.slice(slice("web", &[]));
    for socket in [&inside, &outside] {
        assert!(ask_udp(socket, TIMEOUT).is_err(), "no endpoint is left");
    }
    let entry = || {
        world::run(
            &world.node,
            "conntrack",
            &["-L", "-p", "udp", "-o", "id", "-d", "10.96.2.2"],
        )
    };
    assert_eq!(
        entry().split("id=").nth(1).map(str::to_string),
        before,
        "the other service's connection is the same"
    );
}

#[test]
fn earlier_udp_flows_do_not_bypass_a_new_service() {
    let mut world = World::new();
    // Another host has the address, listens, and never answers.
    let (vip, to) = ("203.0.113.7", "203.0.113.7:80");
    world::ip(&world.client, &format!("addr add {vip}/32 dev lo"));
    let silent = world.client.run(|| UdpSocket::bind(to)).unwrap().unwrap();
    let socket = udp(&world.a, to);
    socket.send(b"?").unwrap();
    let mut buffer = [0; 1];
    silent.set_read_timeout(Some(TIMEOUT)).unwrap();
    assert_eq!(silent.recv(&mut buffer).unwrap(), 1);
    let load_balancer = service("web", "10.96.1.1", node_ports(json!({ "type": "LoadBalancer" })));
    assert_eq!(world.service(load_balancer).cleared, 1);
    let error = ask_udp(&socket, TIMEOUT).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
}

#[test]
fn established_connections_outlive_changes_and_restarts() {
    let mut world = World::new();
    world.service(service("web", "10.96.1.1", json!({})));
    world.slice(slice("web", &[A]));
    let mut stream = connect(&world.b, VIP, TIMEOUT).unwrap();
    assert_eq!(ask_on(&mut stream).unwrap().0, "a");
    world.slice(slice("web", &[A, C]));
    assert_eq!(ask_on(&mut stream).unwrap().0, "a");
    world.slice(slice("web", &[C]));
    assert_eq!(
        ask_on(&mut stream).unwrap().0,
        "a",
        "draining endpoints keep their connections"
    );
    world.restart();
    world.apply_all(
        vec![service("web", "10.96.1.1", json!({}))],
        vec![slice("web", &[C])],
    );
    assert_eq!(ask_on(&mut stream).unwrap().0, "a");
    assert_eq!(names(&world.b, VIP), ["c"]);
}

#[test]
fn ipv6_services_work() {
    let mut world = World::new();
    world::serve(&world.a, "a", "fd00:244:1::5");
    world::serve(&world.b, "b", "fd00:244:1::6");
    world.service(service(
        "web",
        "fd00:96::1",
        node_ports(json!({ "type": "NodePort" })),
    ));
    world.slice(slice("web", &["fd00:244:1::5", "fd00:244:1::6"]));
    let vip = "[fd00:96::1]:80";
    assert_eq!(names(&world.a, vip), ["a", "b"]);
    assert_eq!(names(&world.node, "[fd00:244:1::1]:30080"), ["a", "b"]);
    world.slice(slice("web", &["fd00:244:1::5"]));
    assert_eq!(
        ask(&world.a, vip).unwrap(),
        ("a".into(), "fd00:244:1::1".into()),
        "hairpin"
    );
    assert_eq!(ask(&world.b, vip).unwrap(), ("a".into(), "fd00:244:1::6".into()));
    world.slice(
        slice("web", &["fd00:244:1::5"])
            .as_object()
            .map(|_| {
                let mut empty = slice("web", &["fd00:244:1::5"]);
                empty["endpoints"] = json!([]);
                empty
            })
            .unwrap(),
    );
    assert_eq!(
        ask(&world.b, vip).unwrap_err().kind(),
        ErrorKind::ConnectionRefused
    );
}

#[test]
fn other_ports_of_a_cluster_address_are_refused() {
    let mut world = World::new();
    world.service(service("web", "10.96.1.1", json!({})));
    world.slice(slice("web", &[A]));
    for ns in [&world.b, &world.node] {
        assert_refused(ns, "10.96.1.1:81");
    }
    assert_eq!(ask(&world.b, VIP).unwrap().0, "a");
}

#[test]
fn unserved_ports_of_a_cluster_ip_on_the_node_are_refused() {
    let mut world = World::new();
    world.service(service("web", "10.96.1.1", json!({})));
    // As ipvs mode leaves it: its open connections outlast the mode.
    world::ip(&world.node, "addr add 10.96.1.1/32 dev lo");
    let listen = || TcpListener::bind("0.0.0.0:2222").unwrap();
    let _listener = world.node.run(listen).unwrap();
    for (ns, to) in [
        (&world.b, VIP),
        (&world.node, VIP),
        (&world.b, "10.96.1.1:2222"),
        (&world.node, "10.96.1.1:2222"),
    ] {
        assert_refused(ns, to);
    }
}

#[test]
fn source_ranges_admit_only_their_addresses() {
    let mut world = World::new();
    let ranges = |ranges: serde_json::Value| {
        service(
            "web",
            "10.96.1.1",
            json!({ "type": "LoadBalancer", "loadBalancerSourceRanges": ranges }),
        )
    };
    world.slice(slice("web", &[A, C]));
    let lb = "203.0.113.7:80";
    let shut_out = |world: &World| {
        let error = connect(&world.client, lb, Duration::from_millis(500)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TimedOut);
    };
    world.service(ranges(json!(["10.244.0.0/16"])));
    shut_out(&world);
    assert_eq!(names(&world.b, lb), ["a", "c"], "a pod is in the range");
    // The second lies within the first, the third is a single address.
    world.service(ranges(json!([
        "172.30.0.0/16",
        " 172.30.0.0/24 ",
        "198.51.100.1/32"
    ])));
    assert_eq!(names(&world.client, lb), ["a", "c"]);
    assert!(
        world.listing().contains("203.0.113.7 . tcp . 80 . 172.30.0.0/16"),
        "{}",
        world.listing()
    );
    world.restart();
    let (services, slices) = (
        vec![ranges(json!(["172.30.0.0/16", "198.51.100.1/32"]))],
        vec![slice("web", &[A, C])],
    );
    assert_eq!(world.apply_all(services, slices).operations, 0);
    world.service(ranges(json!(["not a network"])));
    shut_out(&world);
    assert_eq!(
        ask(&world.b, VIP).unwrap().0.len(),
        1,
        "the ClusterIP is not restricted"
    );
    world.service(ranges(json!([])));
    assert_eq!(names(&world.client, lb), ["a", "c"]);
}

/// A client behind the router of a second uplink gets its answers through that router, by the table of the
/// proxy alone.
#[test]
fn answers_leave_by_the_uplink_of_the_request() {
    let mut world = World::new();
    let spec = json!({ "type": "NodePort", "externalIPs": ["203.0.113.7"] });
    world.service(service("web", "10.96.1.1", node_ports(spec)));
    world.slice(slice("web", &[A, C]));
    let node = |command: &str| world::ip(&world.node, command);
    node("route add default via 172.31.0.2 dev far");
    let program = || world.node.run(|| uplinks::program().unwrap()).unwrap();
    let is_there = || world.node.run(|| uplinks::is_there().unwrap()).unwrap();
    assert_eq!((program(), is_there()), (String::new(), false), "one uplink");
    // The client's own namespace is the router.
    for command in [
        "addr add 198.51.100.5/32 dev lo",
        "route add 172.30.0.11/32 dev eth0 src 198.51.100.5",
        "route replace 203.0.113.0/24 via 172.30.0.11 src 198.51.100.5",
    ] {
        world::ip(&world.client, command);
    }
    node("route add default via 172.30.0.100 dev lan metric 200");
    assert_eq!((program(), is_there()), ("lan".to_string(), true));
    for to in ["172.30.0.11:30080", "203.0.113.7:80"] {
        assert_eq!(names(&world.client, to), ["a", "c"], "{to}");
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), format!("flush ruleset\n{}", world.listing())).unwrap();
    world::run(&world.node, "nft", &["-f", file.path().to_str().unwrap()]);
    assert_eq!(
        names(&world.client, "203.0.113.7:80"),
        ["a", "c"],
        "after a reload"
    );
    assert!(world.node.run(|| uplinks::cleanup().unwrap()).unwrap());
    assert!(!is_there());
    assert!(!world::run(&world.node, "ip", &["rule"]).contains("240.115"));
}
