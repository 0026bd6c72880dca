//! Tests traffic between pods, and repairs, with two nodes in network namespaces on one segment.

use std::io::Read;
use std::net::{SocketAddr, SocketAddrV6, UdpSocket};
use std::process::Command;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use serde_json::json;
use socket2::{Domain, Protocol, Socket, Type};
use svcnet_firewall::{Flow, dropped_by};
use svcnet_netlink::link::{Change as LinkChange, Port};
use svcnet_netlink::netns::NetNs;
use svcnet_netlink::route::{PROTOCOL_SVCNET, Route, RouteFilter};
use svcnet_netlink::{Rtnl, sysctl};
use svcnet_poll::wait_until;
use svcnet_runtime::Change;

use crate::world::{Machine, OverlayThread, Pair, connect, node, pair, pings};

#[test]
fn pods_of_two_nodes_reach_each_other_and_full_packets_pass() {
    let pair = pair();
    wait_until("pod to pod", || pings(&pair.pod_a, "10.244.2.2"));
    wait_until("node to pod", || pings(&pair.a, "10.244.2.2"));
    wait_until("in the other direction", || pings(&pair.b, "10.244.1.2"));
    assert!(
        pair.pod_b.run("ping -c 1 -W 5 -M do -s 1422 10.244.1.2").success,
        "1450 bytes pass unfragmented"
    );

    let link = pair.a.json("ip -j -d link show svcnet.1");
    assert_eq!(link[0]["mtu"], 1450);
    wait_until("the status names the peer", || {
        pair.overlay_a.status()["encapsulated"] == 1
    });
    assert_eq!(link[0]["linkinfo"]["info_data"]["learning"], false);
    assert_eq!(link[0]["linkinfo"]["info_data"]["port"], 8472);

    let route = pair.a.json("ip -j route get 10.96.0.10");
    assert_eq!(route[0]["dev"], "svcnet0");
    assert_eq!(route[0]["prefsrc"], "10.244.1.1");

    // Pods see the source address of other pods: there is no masquerading within the cluster.
    let nft = pair.a.run("nft list ruleset").stdout;
    assert!(
        nft.contains("ip saddr 10.244.1.0/24 ip daddr 10.244.0.0/16 accept"),
        "{nft}"
    );
    assert!(pair.a.json("nft -j list ruleset")["nftables"].is_array());
}

/// Whether the links, routes and rules of the first node are as desired.
fn is_intact(pair: &Pair) -> bool {
    let routes = pair.a.run("ip route").stdout;
    let fdb = pair.a.run("bridge fdb show dev svcnet.1").stdout;
    let addresses = pair.a.run("ip addr show svcnet.1").stdout;
    let neighbours = pair.a.run("ip neigh show dev svcnet.1").stdout;

    neighbours.contains("10.244.2.0 lladdr 06:80:a9:3d:2e:9b PERMANENT")
        && !routes.contains("mtu 600")
        && !fdb.contains("172.30.0.99")
        && routes.contains("10.244.2.0/24 via 10.244.2.0 dev svcnet.1")
        && routes.contains("10.96.0.0/12 dev svcnet0")
        && fdb.contains("06:80:a9:3d:2e:9b dst 172.30.0.12")
        && addresses.contains("mtu 1450")
        && addresses.contains("10.244.1.0/32")
        && pair
            .a
            .run("nft list table ip svcnet-overlay")
            .stdout
            .contains("ip saddr 10.244.1.0/24 masquerade")
}

#[test]
fn damage_by_other_programs_is_repaired() {
    let pair = pair();
    wait_until("pod to pod", || pings(&pair.pod_a, "10.244.2.2"));

    for command in [
        "ip route del 10.244.2.0/24",
        "ip route replace 10.244.2.0/24 dev lo",
        "ip link set svcnet.1 down",
        "ip link set svcnet.1 mtu 1300",
        "ip link del svcnet.1",
        "ip neigh del 10.244.2.0 dev svcnet.1",
        "ip neigh replace 10.244.2.0 lladdr 02:00:00:00:00:01 dev svcnet.1",
        "bridge fdb replace 06:80:a9:3d:2e:9b dev svcnet.1 dst 172.30.0.99 self permanent",
        "ip route replace 10.244.2.0/24 via 10.244.2.0 dev svcnet.1 onlink mtu 600 proto 115",
        "bridge fdb del 06:80:a9:3d:2e:9b dev svcnet.1 dst 172.30.0.12",
        "ip addr del 10.244.1.0/32 dev svcnet.1",
        "ip route del 10.96.0.0/12",
        "nft flush ruleset",
        "nft flush chain ip svcnet-overlay postrouting",
    ] {
        let before = pair.a.run("ip -d link show svcnet.1").stdout;
        assert!(pair.a.run(command).success, "{command}: {before}");
        wait_until(command, || is_intact(&pair));
        wait_until(command, || pings(&pair.pod_a, "10.244.2.2"));
    }
}

#[test]
fn changes_of_single_peers_are_applied() {
    let pair = pair();
    pair.overlay_a.send(Change::Apply(node(3, "172.30.0.13", true)));
    wait_until("a new peer's route", || {
        pair.a
            .run("ip route show 10.244.3.0/24")
            .stdout
            .contains("via 10.244.3.0")
    });

    pair.overlay_a.send(Change::Apply(node(3, "172.30.0.33", true)));
    wait_until("its new address", || {
        pair.a
            .run("bridge fdb show dev svcnet.1")
            .stdout
            .contains("dst 172.30.0.33")
    });
    assert!(
        !pair
            .a
            .run("bridge fdb show dev svcnet.1")
            .stdout
            .contains("dst 172.30.0.13")
    );

    pair.overlay_a.send(Change::Delete(node(3, "172.30.0.33", true)));
    wait_until("the deleted peer", || {
        pair.a.run("ip route show 10.244.3.0/24").stdout.is_empty()
    });
    assert!(
        !pair
            .a
            .run("bridge fdb show dev svcnet.1")
            .stdout
            .contains("172.30.0.33")
    );
    wait_until("the other peer stays", || pings(&pair.pod_a, "10.244.2.2"));
}

#[test]
fn the_overlay_waits_for_a_pod_cidr_and_stays_after_shutdown() {
    let mut a = Machine::new("a");
    let mut b = Machine::new("b");

    connect(&mut a, "eth0", &mut b, "eth0", None, None);
    a.add_address("eth0", "172.30.0.11/24");
    let overlay = OverlayThread::start(&a.ns, 1);
    overlay.send(Change::Reset(vec![node(1, "172.30.0.11", false)]));
    wait_until("the reason is reported", || {
        let (_, readyz) = overlay.health.report();
        readyz.contains("waiting for a pod CIDR")
    });

    overlay.send(Change::Apply(node(1, "172.30.0.11", true)));
    wait_until("it is ready", || overlay.is_ready());

    drop(overlay);
    assert!(a.run("ip addr show svcnet.1").stdout.contains("10.244.1.0/32"));

    drop(b);
}

fn peer(n: u32) -> Arc<Node> {
    let node = json!({
        "metadata": { "name": format!("peer-{n}") },
        "spec": { "podCIDR": format!("10.{}.{}.0/24", 128 + n / 256, n % 256) },
        "status": { "addresses": [
            { "type": "InternalIP", "address": format!("172.17.{}.{}", n / 256, n % 256) },
        ] },
    });
    Arc::new(serde_json::from_value(node).unwrap())
}

/// The numbers of entries of the VXLAN link.
#[derive(Debug, PartialEq)]
struct EntryCounts {
    routes: usize,
    neighbours: usize,
    fdb: usize,
}

impl EntryCounts {
    fn for_peers(peers: usize) -> Self {
        Self {
            routes: peers,
            neighbours: peers,
            fdb: peers,
        }
    }
}

fn entry_counts(machine: &mut Machine) -> EntryCounts {
    let rt = &mut machine.rt;
    let link = rt.link("svcnet.1").unwrap().unwrap().index;
    let filter = RouteFilter {
        link: Some(link),
        protocol: Some(PROTOCOL_SVCNET),
    };

    EntryCounts {
        routes: rt.routes(filter).unwrap().len(),
        neighbours: rt.neighbours(link).unwrap().len(),
        fdb: rt.fdb(link).unwrap().len(),
    }
}

#[test]
fn a_thousand_peers_are_set_up_and_one_more_is_three_entries() {
    let mut a = Machine::new("a");
    let mut b = Machine::new("b");

    connect(&mut a, "eth0", &mut b, "eth0", None, None);
    a.add_address("eth0", "172.16.0.1/12");
    let overlay = OverlayThread::start(&a.ns, 1);

    let mut nodes: Vec<Arc<Node>> = (0..1000).map(peer).collect();
    nodes.push(node(1, "172.16.0.1", true));
    overlay.send(Change::Reset(nodes));
    wait_until("it is ready", || overlay.is_ready());
    assert_eq!(entry_counts(&mut a), EntryCounts::for_peers(1000));

    overlay.send(Change::Apply(peer(1000)));
    wait_until("one more", || {
        entry_counts(&mut a) == EntryCounts::for_peers(1001)
    });
}

/// A node with pod networks of both families.
pub(crate) fn dual_stack_node(number: u8, address: &str) -> Arc<Node> {
    let mut node = (*node(number, address, true)).clone();
    let spec = node.spec.as_mut().unwrap();
    spec.pod_cidrs
        .as_mut()
        .unwrap()
        .push(format!("fd00:10:244:{number}::/64"));
    Arc::new(node)
}

/// The ICMPv6 type of router solicitations.
const ROUTER_SOLICITATION: u8 = 133;

/// Sends a router advertisement to all hosts on eth0 of the current namespace.
fn send_advertisement() -> std::io::Result<()> {
    let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6))?;
    let link = Rtnl::open().unwrap().link("eth0").unwrap().unwrap().index;
    socket.set_multicast_if_v6(link)?;
    socket.set_multicast_hops_v6(255)?;

    // The fields are the type, code, checksum, hop limit, flags, lifetime of the default route, and two
    // timers.
    let message = [134, 0, 0, 0, 64, 0, 7, 8, 0, 0, 0, 0, 0, 0, 0, 0];
    let all_hosts = SocketAddrV6::new("ff02::1".parse().unwrap(), 0, 0, link);
    socket.send_to(&message, &all_hosts.into()).map(drop)
}

fn advertise(router: &Machine) {
    // Sending fails during duplicate address detection.
    _ = router.ns.run(send_advertisement).unwrap();
}

fn ipv6_forwarding(machine: &Machine) -> String {
    machine
        .ns
        .run(|| sysctl::read("net/ipv6/conf/all/forwarding").unwrap())
        .unwrap()
}

fn default_route(machine: &Machine) -> String {
    machine.run("ip -6 route show default").stdout
}

fn has_advertised_route(machine: &Machine) -> bool {
    default_route(machine).contains("proto ra")
}

#[test]
fn a_default_route_learnt_from_a_router_stays() {
    let mut a = Machine::new("a");
    let mut router = Machine::new("r");

    connect(&mut a, "eth0", &mut router, "eth0", None, None);
    a.add_address("eth0", "172.30.0.11/24");
    router.add_address("eth0", "172.30.0.1/24");

    // Without forwarding, the router does not receive router solicitations.
    router
        .ns
        .run(|| sysctl::set("net/ipv6/conf/all/forwarding", "1").unwrap())
        .unwrap();
    wait_until("the kernel learns the route", || {
        advertise(&router);
        has_advertised_route(&a)
    });

    let overlay = OverlayThread::start(&a.ns, 1);
    overlay.send(Change::Reset(vec![dual_stack_node(1, "172.30.0.11")]));
    wait_until("the node forwards", || ipv6_forwarding(&a) == "1");
    assert!(has_advertised_route(&a));

    // Recreate the state that an older agent leaves behind. The new agent solicits the router.
    drop(overlay);
    a.ns.run(|| sysctl::set("net/ipv6/conf/eth0/accept_ra", "1").unwrap())
        .unwrap();
    assert!(a.run("ip -6 route del default").success);
    assert!(!has_advertised_route(&a));

    let solicitations = router.ns.run(|| {
        let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6)).unwrap();
        socket.set_nonblocking(true).unwrap();
        socket
    });
    let mut solicitations = solicitations.unwrap();

    let overlay = OverlayThread::start(&a.ns, 1);
    overlay.send(Change::Reset(vec![dual_stack_node(1, "172.30.0.11")]));

    wait_until("the route comes back", || {
        let mut message = [0; 64];
        while solicitations.read(&mut message).is_ok() {
            if message[0] == ROUTER_SOLICITATION {
                advertise(&router);
            }
        }
        has_advertised_route(&a)
    });
}

/// The router gives no prefix, so the host has no address from it.
#[test]
fn a_default_route_learnt_on_another_uplink_stays() {
    let mut a = Machine::new("a");
    let mut b = Machine::new("b");
    let mut router = Machine::new("r");

    connect(&mut a, "eth0", &mut b, "eth0", None, None);
    connect(&mut a, "wan", &mut router, "eth0", None, None);
    a.add_address("eth0", "172.30.0.11/24");
    assert!(a.run("ip -4 route add default via 172.30.0.12").success);
    wait_until("the kernel learns the route", || {
        advertise(&router);
        default_route(&a).contains("dev wan proto ra")
    });

    let overlay = OverlayThread::start(&a.ns, 1);
    overlay.send(Change::Reset(vec![dual_stack_node(1, "172.30.0.11")]));
    wait_until("it is ready", || overlay.is_ready());
    assert_eq!(ipv6_forwarding(&a), "1");

    let route = default_route(&a);
    assert!(route.contains("dev wan proto ra"), "{route}");
}

#[test]
fn a_route_of_another_program_that_takes_packets_for_pods_is_reported() {
    let pair = pair();

    assert!(pair.a.run("ip route add 10.244.2.128/25 dev eth0").success);
    wait_until("it is named, with the command that removes it", || {
        let status = pair.overlay_a.status();
        let reason = status["unreachable"]["n2"].as_str().unwrap_or_default();
        reason.contains("remedy: ip route delete 10.244.2.128/25 dev eth0")
    });

    assert!(pair.a.run("ip route delete 10.244.2.128/25 dev eth0").success);
    wait_until("all is well", || {
        pair.overlay_a.status()["unreachable"]["n2"].is_null()
    });
}

#[test]
fn pods_of_both_families_cross_the_overlay() {
    let mut a = Machine::new("a");
    let mut b = Machine::new("b");

    connect(&mut a, "eth0", &mut b, "eth0", None, None);
    a.add_address("eth0", "172.30.0.11/24");
    b.add_address("eth0", "172.30.0.12/24");

    let nodes = vec![
        dual_stack_node(1, "172.30.0.11"),
        dual_stack_node(2, "172.30.0.12"),
    ];
    let running = [OverlayThread::start(&a.ns, 1), OverlayThread::start(&b.ns, 2)];
    let mut pods = [a.with_pod(1), b.with_pod(2)];

    for (number, (machine, pod)) in [&mut a, &mut b].into_iter().zip(&mut pods).enumerate() {
        let number = number + 1;
        machine.add_address("svcnet0", &format!("fd00:10:244:{number}::1/64"));
        pod.add_address("eth0", &format!("fd00:10:244:{number}::2/128"));
        let link = pod.rt.link("eth0").unwrap().unwrap().index;
        let gateway = format!("fd00:10:244:{number}::1").parse().unwrap();
        pod.rt
            .replace_route(Route::via("::/0".parse().unwrap(), gateway, link))
            .unwrap();
    }

    for overlay in &running {
        overlay.send(Change::Reset(nodes.clone()));
    }
    wait_until("IPv4", || pings(&pods[0], "10.244.2.2"));
    wait_until("IPv6", || pings(&pods[0], "fd00:10:244:2::2"));

    // Pods of one node talk through it. Their ports are isolated, so a pod that followed a redirect would
    // lose its neighbour.
    let bridge = a.rt.link("svcnet0").unwrap().map(|l| l.index);
    let mut neighbour = Machine::new("pod");
    connect(&mut a, "pod2", &mut neighbour, "eth0", bridge, Some(1450));

    for port in ["pod", "pod2"] {
        let index = a.rt.link(port).unwrap().unwrap().index;
        a.rt.change_link(index, &LinkChange::up()).unwrap();
        let isolated = Port {
            isolated: true,
            hairpin: false,
        };
        a.rt.set_port(index, isolated).unwrap();
    }

    neighbour.add_address("eth0", "fd00:10:244:1::3/128");
    let link = neighbour.rt.link("eth0").unwrap().unwrap().index;
    let gateway = "fd00:10:244:1::1".parse().unwrap();
    neighbour
        .rt
        .replace_route(Route::via("::/0".parse().unwrap(), gateway, link))
        .unwrap();
    wait_until("its neighbour", || pings(&pods[0], "fd00:10:244:1::3"));

    for _ in 0..5 {
        assert!(pings(&pods[0], "fd00:10:244:1::3"), "and still");
    }
    let rules = a.run("nft list table ip6 svcnet-overlay").stdout;
    assert!(
        rules.contains("oifname \"svcnet0\" icmpv6 type nd-redirect drop"),
        "{rules}"
    );
}

fn iptables(machine: &Machine, arguments: &str) -> String {
    let output = machine.run(&format!("iptables {arguments}"));
    assert!(output.success, "iptables {arguments}");
    output.stdout
}

fn drop_by_default(machine: &Machine) {
    iptables(machine, "-P FORWARD DROP");
    iptables(machine, "-P INPUT DROP");
}

/// The overlay's rules, as `iptables -S` prints them.
const FILTER_RULES: [&str; 8] = [
    "-A INPUT -m comment --comment svcnet -j SVCNET-INPUT",
    "-A FORWARD -m comment --comment svcnet -j SVCNET-FORWARD",
    "-A SVCNET-FORWARD -s 10.244.0.0/16 -m comment --comment \"svcnet: from pods\" -j ACCEPT",
    "-A SVCNET-FORWARD -d 10.244.0.0/16 -m comment --comment \"svcnet: to pods\" -j ACCEPT",
    "-A SVCNET-INPUT -s 10.244.0.0/16 -i svcnet0 \
     -m comment --comment \"svcnet: from pods to this node\" -j ACCEPT",
    "-A SVCNET-INPUT -s 10.244.0.0/16 -i svcnet.1 \
     -m comment --comment \"svcnet: from pods to this node\" -j ACCEPT",
    "-A SVCNET-INPUT -d 10.96.0.0/12 -m comment --comment \"svcnet: Services and DNS\" -j ACCEPT",
    "-A SVCNET-INPUT -p udp -m udp --dport 8472 \
     -m comment --comment \"svcnet: VXLAN; table svcnet-overlay allows only nodes\" -j ACCEPT",
];

fn has_filter_rules(machine: &Machine) -> bool {
    let all = iptables(machine, "-S");
    let rules: Vec<&str> = all.lines().filter(|line| line.starts_with("-A")).collect();
    rules == FILTER_RULES
}

#[test]
fn pods_pass_the_filter_that_docker_and_ufw_close() {
    let pair = pair();
    drop_by_default(&pair.a);

    wait_until("iptables prints the rules", || has_filter_rules(&pair.a));
    wait_until("pod to pod", || pings(&pair.pod_a, "10.244.2.2"));
    wait_until("in the other direction", || pings(&pair.pod_b, "10.244.1.2"));
    wait_until("pod to its node", || pings(&pair.pod_a, "10.244.1.1"));

    for (command, resets_policies) in [
        ("iptables -F", false),
        ("iptables -F SVCNET-FORWARD", false),
        ("iptables -D FORWARD 1", false),
        ("nft delete table ip filter", true),
        ("iptables-save | iptables-restore", false),
    ] {
        let status = pair
            .a
            .ns
            .run(|| Command::new("sh").args(["-c", command]).status().unwrap());
        assert!(status.unwrap().success(), "{command}");

        if resets_policies {
            drop_by_default(&pair.a);
        }
        wait_until(command, || has_filter_rules(&pair.a));
        wait_until(command, || pings(&pair.pod_a, "10.244.2.2"));
    }
}

#[test]
fn a_subnet_router_marks_packets_before_they_are_accepted() {
    let pair = pair();
    for rule in [
        "-N ts-forward",
        "-A FORWARD -j ts-forward",
        "-A FORWARD -j REJECT",
        "-A ts-forward -s 100.64.0.0/10 -o tailscale0 -j DROP",
    ] {
        iptables(&pair.a, rule);
    }
    let has_order = |expected: [&str; 3]| {
        let rules = iptables(&pair.a, "-S FORWARD");
        let targets = rules.split("-j ").skip(1);
        targets
            .filter_map(|rest| rest.split_whitespace().next())
            .eq(expected)
    };
    wait_until("the jump is first", || {
        has_order(["SVCNET-FORWARD", "ts-forward", "REJECT"])
    });

    iptables(
        &pair.a,
        "-I ts-forward -i tailscale0 -j MARK --set-xmark 0x40000/0xff0000",
    );
    wait_until("the jump follows the mark", || {
        has_order(["ts-forward", "SVCNET-FORWARD", "REJECT"])
    });
    wait_until("pod to pod", || pings(&pair.pod_a, "10.244.2.2"));
}

#[derive(Debug, PartialEq)]
struct Chain {
    table: String,
    name: String,
}

fn overlay_chain(name: &str) -> Chain {
    Chain {
        table: "svcnet-overlay".to_string(),
        name: name.to_string(),
    }
}

/// Sends a datagram, and returns the chain on `at` that drops it.
fn dropping_chain(at: &Machine, from: &Machine, bind: &str, to: &str) -> Option<Chain> {
    let to: SocketAddr = to.parse().unwrap();
    let flow = Flow::any().udp(to.port());

    let found = at
        .ns
        .run(|| dropped_by(&[flow], || send_datagram(&from.ns, bind, to)).unwrap());
    found.unwrap().map(|obstacle| Chain {
        table: obstacle.table,
        name: obstacle.chain,
    })
}

fn send_datagram(from: &NetNs, bind: &str, to: SocketAddr) {
    let socket = from.run(|| UdpSocket::bind((bind, 0)).unwrap()).unwrap();
    socket.send_to(b"no VXLAN packet", to).unwrap();
}

/// The chain on the first node that drops a VXLAN packet from this address of the second.
fn vxlan_from(pair: &Pair, address: &str) -> Option<Chain> {
    dropping_chain(&pair.a, &pair.b, address, "172.30.0.11:8472")
}

/// The chain on the second node that drops a datagram of its pod.
fn from_pod(pair: &Pair, to: &str) -> Option<Chain> {
    dropping_chain(&pair.b, &pair.pod_b, "10.244.2.2", to)
}

#[test]
fn only_nodes_reach_the_ports_that_nodes_use_among_themselves() {
    let pair = pair();
    let input = Some(overlay_chain("input"));
    let postrouting = Some(overlay_chain("postrouting"));

    // Neither another host on the segment nor a pod can inject packets into the pod network.
    pair.b.run("ip addr add 172.30.0.99/24 dev eth0");
    assert_eq!(vxlan_from(&pair, "172.30.0.12"), None);
    assert_eq!(vxlan_from(&pair, "172.30.0.99"), input);
    assert_eq!(from_pod(&pair, "172.30.0.11:8472"), postrouting);

    // Pods cannot take part in the announcers' elections, but can use port 7946 among themselves.
    assert_eq!(from_pod(&pair, "172.30.0.11:7946"), postrouting);
    assert_eq!(from_pod(&pair, "172.30.0.12:7946"), input);
    assert_eq!(from_pod(&pair, "10.244.1.2:7946"), None);

    // The guard follows the nodes.
    pair.overlay_a.send(Change::Apply(node(2, "172.30.0.99", true)));
    wait_until("a node's new address", || {
        vxlan_from(&pair, "172.30.0.99").is_none()
    });
    assert_eq!(vxlan_from(&pair, "172.30.0.12"), input);

    pair.overlay_a.send(Change::Apply(node(3, "172.30.0.12", true)));
    wait_until("a new node", || vxlan_from(&pair, "172.30.0.12").is_none());

    pair.overlay_a.send(Change::Delete(node(2, "172.30.0.99", true)));
    wait_until("a deleted node", || vxlan_from(&pair, "172.30.0.99") == input);
}

/// A Tailscale link has such an MTU.
#[test]
fn pods_keep_ipv4_on_a_link_that_is_too_small_for_ipv6() {
    let mut a = Machine::new("a");
    let mut b = Machine::new("b");

    connect(&mut a, "eth0", &mut b, "eth0", None, Some(1280));
    a.add_address("eth0", "172.30.0.11/24");
    b.add_address("eth0", "172.30.0.12/24");

    let nodes = vec![
        dual_stack_node(1, "172.30.0.11"),
        dual_stack_node(2, "172.30.0.12"),
    ];
    let running = [OverlayThread::start(&a.ns, 1), OverlayThread::start(&b.ns, 2)];
    let pods = [a.with_pod(1), b.with_pod(2)];

    for overlay in &running {
        overlay.send(Change::Reset(nodes.clone()));
    }

    wait_until("both overlays are ready", || {
        running.iter().all(OverlayThread::is_ready)
    });
    wait_until("IPv4", || pings(&pods[0], "10.244.2.2"));
    wait_until("the status names the cause and the remedy", || {
        let status = running[0].status();
        let reason = status["lacksIpv6"].as_str().unwrap_or_default();
        reason.contains("eth0 with its MTU of 1280 has room for 1230: set that MTU to 1330 or more")
    });

    let index = a.rt.link("eth0").unwrap().unwrap().index;
    let larger = LinkChange {
        mtu: Some(1330),
        ..LinkChange::default()
    };
    a.rt.change_link(index, &larger).unwrap();
    wait_until("IPv6 is back", || {
        let addresses = a.run("ip -6 address show dev svcnet.1").stdout;
        addresses.contains("fd00:10:244:1::") && running[0].status()["lacksIpv6"].is_null()
    });
}
