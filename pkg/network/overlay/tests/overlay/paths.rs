//! Paths between nodes: over VXLAN and directly, smaller path MTUs, corrupted checksums, changed addresses.

use std::net::{IpAddr, UdpSocket};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use svcnet_netlink::ethtool::Ethtool;
use svcnet_netlink::link::Change as LinkChange;
use svcnet_netlink::{Rtnl, sysctl};
use svcnet_overlay::Mode;
use svcnet_poll::wait_until;
use svcnet_runtime::Change;

use crate::world::{Machine, OverlayThread, Pair, connect, node, pair, pair_of, pings};

struct BackgroundProcess(Child);

impl BackgroundProcess {
    fn start(machine: &Machine, program: &str, arguments: &[&str]) -> Self {
        let mut command = Command::new(program);
        command
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        Self(machine.ns.run(|| command.spawn().unwrap()).unwrap())
    }

    /// The process's output, after it has exited.
    fn output(mut self) -> String {
        let mut text = String::new();
        let mut stdout = self.0.stdout.take().unwrap();
        std::io::Read::read_to_string(&mut stdout, &mut text).unwrap();
        text
    }
}

impl Drop for BackgroundProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Pair {
    /// Restarts both overlays in another mode.
    fn restart_in(self, mode: Mode) -> Self {
        let Self {
            a,
            b,
            pod_a,
            pod_b,
            overlay_a,
            overlay_b,
        } = self;
        drop(overlay_a);
        drop(overlay_b);

        let overlay_a = OverlayThread::start_in(&a.ns, 1, mode);
        let overlay_b = OverlayThread::start_in(&b.ns, 2, mode);
        let nodes = vec![node(1, "172.30.0.11", true), node(2, "172.30.0.12", true)];
        overlay_a.send(Change::Reset(nodes.clone()));
        overlay_b.send(Change::Reset(nodes));

        let pair = Self {
            a,
            b,
            pod_a,
            pod_b,
            overlay_a,
            overlay_b,
        };
        wait_until("both overlays are ready", || {
            pair.overlay_a.is_ready() && pair.overlay_b.is_ready()
        });
        pair
    }
}

#[test]
fn the_mode_changes_without_losing_packets() {
    let pair = pair();
    wait_until("pod to pod", || pings(&pair.pod_a, "10.244.2.2"));

    let arguments = ["-q", "-c", "400", "-i", "0.02", "-W", "20", "10.244.2.2"];
    let pinging = BackgroundProcess::start(&pair.pod_a, "ping", &arguments);

    // Nodes do not change at the same time, so `auto` comes in between, which accepts both.
    let pair = pair.restart_in(Mode::Auto);
    let route = pair.a.run("ip route show 10.244.2.0/24").stdout;
    assert!(
        route.contains("via 172.30.0.12 dev eth0 proto 115 onlink"),
        "{route}"
    );

    let pair = pair.restart_in(Mode::Direct);
    assert!(
        !pair.a.run("ip link show svcnet.1").success,
        "nothing is encapsulated"
    );
    wait_until("the status is updated", || pair.overlay_a.status()["direct"] == 1);
    assert_eq!(pair.overlay_a.status()["mode"], "direct");

    let pair = pair.restart_in(Mode::Auto).restart_in(Mode::Vxlan);
    let routes = pair.a.run("ip route show proto 115").stdout;
    assert!(routes.contains("via 10.244.2.0 dev svcnet.1"), "{routes}");
    assert!(!routes.contains("eth0"), "{routes}");

    let output = pinging.output();
    assert!(
        output.contains("400 packets transmitted, 400 received"),
        "{output}"
    );
}

/// Node 1 and node 2 on a switch that is also the router to node 3.
struct Site {
    router: Machine,
    nodes: Vec<Machine>,
    pods: Vec<Machine>,
    overlays: Vec<OverlayThread>,
}

fn site(mode: Mode) -> Site {
    let mut router = Machine::new("r");
    router.rt.add_bridge("br0", None, None).unwrap();
    router.add_address("br0", "172.30.0.1/24");
    let bridge = router.rt.link("br0").unwrap().map(|l| l.index);
    router
        .ns
        .run(|| sysctl::set("net/ipv4/ip_forward", "1").unwrap())
        .unwrap();

    let mut nodes: Vec<Machine> = (0..3).map(|_| Machine::new("n")).collect();
    let [first, second, third] = &mut nodes[..] else {
        panic!("three")
    };
    connect(&mut router, "p1", first, "eth0", bridge, None);
    connect(&mut router, "p2", second, "eth0", bridge, None);
    connect(&mut router, "p3", third, "eth0", None, None);
    router.add_address("p3", "172.31.0.1/24");

    for (node, address, gateway) in [
        (first, "172.30.0.11/24", "172.30.0.1"),
        (second, "172.30.0.12/24", "172.30.0.1"),
        (third, "172.31.0.13/24", "172.31.0.1"),
    ] {
        node.add_address("eth0", address);
        assert!(node.run(&format!("ip route add default via {gateway}")).success);
    }

    let overlays: Vec<OverlayThread> = (1..)
        .zip(&nodes)
        .map(|(n, node)| OverlayThread::start_in(&node.ns, n, mode))
        .collect();
    let pods = (1..).zip(&mut nodes).map(|(n, node)| node.with_pod(n)).collect();

    let all: Vec<_> = [(1, "172.30.0.11"), (2, "172.30.0.12"), (3, "172.31.0.13")]
        .map(|(n, address)| node(n, address, true))
        .into();
    for overlay in &overlays {
        overlay.send(Change::Reset(all.clone()));
        wait_until("an overlay is ready", || overlay.is_ready());
    }

    Site {
        router,
        nodes,
        pods,
        overlays,
    }
}

/// Segment sizes are clamped in both directions.
fn assert_mss_clamped(site: &Site) {
    assert!(site.pods[2].run("ip route flush cache").success);
    let mut listening = BackgroundProcess::start(&site.pods[2], "nc", &["-l", "-k", "8080"]);
    let filter = "tcp[tcpflags] & tcp-syn != 0";
    let mut tcpdump = BackgroundProcess::start(
        &site.pods[2],
        "tcpdump",
        &["-l", "-c", "2", "-nni", "eth0", filter],
    );

    wait_until("both directions are seen", || {
        site.pods[0].run("nc -zw 1 10.244.3.2 8080");
        tcpdump.0.try_wait().unwrap().is_some()
    });
    let segments = tcpdump.output();
    // At the pod, the incoming value is clamped. Its own value is clamped later, on the node.
    assert!(
        segments.lines().next().unwrap().contains("mss 1310"),
        "{segments}"
    );
    assert!(listening.0.try_wait().unwrap().is_none());

    let rules = site.nodes[0]
        .run("nft list chain ip svcnet-overlay forward")
        .stdout;
    assert!(rules.contains("ip saddr 10.244.1.0/24"), "{rules}");
    assert!(rules.contains("tcp option maxseg size set rt mtu"), "{rules}");
}

/// The overlay's routes on the first node.
fn routes(site: &Site) -> String {
    site.nodes[0].run("ip route show proto 115").stdout
}

/// Sets the MTU of the router's port towards node 3.
fn set_router_mtu(site: &mut Site, mtu: u32) {
    let port = site.router.rt.link("p3").unwrap().unwrap().index;
    let change = LinkChange {
        mtu: Some(mtu),
        ..LinkChange::default()
    };
    site.router.rt.change_link(port, &change).unwrap();
}

#[test]
fn auto_mode_routes_or_encapsulates_and_finds_smaller_paths() {
    let mut site = site(Mode::Auto);
    let initial = routes(&site);

    assert!(
        initial.contains("10.244.2.0/24 via 172.30.0.12 dev eth0"),
        "{initial}"
    );
    assert!(
        initial.contains("10.244.3.0/24 via 10.244.3.0 dev svcnet.1"),
        "{initial}"
    );
    wait_until("to the pod on the link", || pings(&site.pods[0], "10.244.2.2"));
    wait_until("to the pod behind the router", || {
        pings(&site.pods[0], "10.244.3.2")
    });
    wait_until("the status is updated", || {
        let status = site.overlays[0].status();
        status["encapsulated"] == 1
            && status["direct"] == 1
            && status["limited"].as_object().is_some_and(|l| l.is_empty())
    });

    set_router_mtu(&mut site, 1400);
    // A veth accepts packets that exceed its MTU by a VLAN tag (`is_skb_forwardable`).
    for (node, peer, mtu) in [(0, "10.244.3.0", "mtu 1350"), (2, "10.244.1.0", "mtu 1354")] {
        wait_until("the route has the MTU", || {
            let route = site.nodes[node].run(&format!("ip route show {peer}/24")).stdout;
            route.contains(mtu)
        });
    }

    wait_until("the status is updated", || {
        site.overlays[0].status()["limited"]["n3"] == 1400
    });
    assert!(
        !site.nodes[0]
            .run("ip route show 10.244.2.0/24")
            .stdout
            .contains("mtu"),
        "the other path is unchanged"
    );

    // The largest packet passes. A larger one is refused with an ICMP error.
    wait_until("the largest packet passes", || {
        site.pods[0]
            .run("ping -c 1 -W 1 -M do -s 1322 10.244.3.2")
            .success
    });
    let ping = site.pods[0].run("ping -c 1 -W 2 -M do -s 1323 10.244.3.2");
    assert!(!ping.success, "{}", ping.stdout);
    assert!(ping.stdout.contains("mtu = 1350"), "{}", ping.stdout);
    assert_mss_clamped(&site);

    set_router_mtu(&mut site, 1500);
    wait_until("the path has its full size again", || {
        !routes(&site).contains("mtu")
    });
    wait_until("nothing is clamped", || {
        !site.nodes[0]
            .run("nft list table ip svcnet-overlay")
            .stdout
            .contains("maxseg")
    });
}

#[test]
fn direct_mode_reports_unreachable_nodes() {
    let site = site(Mode::Direct);
    wait_until("to the pod on the link", || pings(&site.pods[0], "10.244.2.2"));
    wait_until("the status is updated", || {
        let status = site.overlays[0].status();
        let reason = status["unreachable"]["n3"].as_str().unwrap_or_default();
        reason.contains("--overlay direct") && reason.contains("10.244.3.0/24")
    });
    assert!(site.nodes[0].run("ip route show 10.244.3.0/24").stdout.is_empty());
    assert!(
        site.overlays[0].is_ready(),
        "one unreachable node does not affect the others"
    );
}

#[test]
fn vxlan_over_ipv6_leaves_room_for_the_larger_header() {
    let mut a = Machine::new("a");
    let mut b = Machine::new("b");

    connect(&mut a, "eth0", &mut b, "eth0", None, None);
    for machine in [&a, &b] {
        machine
            .ns
            .run(|| sysctl::set("net/ipv6/conf/eth0/accept_dad", "0").unwrap())
            .unwrap();
    }

    let pair = pair_of(a, b, ["fd00:30::11/64", "fd00:30::12/64"]);
    wait_until("pod to pod", || pings(&pair.pod_a, "10.244.2.2"));

    let link = pair.a.json("ip -j -d link show svcnet.1");
    assert_eq!(link[0]["mtu"], 1430);
    wait_until("the largest packet passes", || {
        pair.pod_a.run("ping -c 1 -W 1 -M do -s 1402 10.244.2.2").success
    });
    wait_until("the path is probed", || {
        pair.overlay_a.status()["checksums"] == "right"
    });

    // A smaller MTU of the peer's link is found without an ICMP error.
    let mut rt = Rtnl::open_in(&pair.b.ns).unwrap();
    let index = rt.link("eth0").unwrap().unwrap().index;
    let change = LinkChange {
        mtu: Some(1380),
        ..LinkChange::default()
    };
    rt.change_link(index, &change).unwrap();
    wait_until("the route has the MTU", || {
        // 1380, and the 4 bytes by which a veth exceeds its MTU.
        pair.a
            .run("ip route show 10.244.2.0/24")
            .stdout
            .contains("mtu 1314")
    });
}

/// Waits until the datagrams of a pod reach the second node from `source`.
fn assert_source(pod: &UdpSocket, node: &UdpSocket, source: &str) {
    let source: IpAddr = source.parse().unwrap();
    wait_until("a pod's flow to another node has its own node's address", || {
        _ = pod.send_to(b"x", "172.30.0.12:7000");
        node.recv_from(&mut [0])
            .is_ok_and(|(_, from)| from.ip() == source)
    });
}

#[test]
fn a_new_address_of_a_node_is_used_by_all_nodes() {
    let pair = pair();
    wait_until("pod to pod", || pings(&pair.pod_a, "10.244.2.2"));

    let [pod, other] =
        [&pair.pod_a, &pair.b].map(|on| on.ns.run(|| UdpSocket::bind("0.0.0.0:7000")).unwrap().unwrap());
    other.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    assert_source(&pod, &other, "172.30.0.11");

    assert!(pair.a.run("ip addr del 172.30.0.11/24 dev eth0").success);
    assert!(pair.a.run("ip addr add 172.30.0.21/24 dev eth0").success);

    // The node role updates the Node.
    for overlay in [&pair.overlay_a, &pair.overlay_b] {
        overlay.send(Change::Apply(node(1, "172.30.0.21", true)));
    }
    wait_until("packets come from the new address", || {
        pair.a
            .run("ip -d link show svcnet.1")
            .stdout
            .contains("local 172.30.0.21")
    });
    wait_until("and go to it", || {
        let fdb = pair.b.run("bridge fdb show dev svcnet.1").stdout;
        fdb.contains("dst 172.30.0.21") && !fdb.contains("dst 172.30.0.11")
    });
    wait_until("pod to pod", || pings(&pair.pod_a, "10.244.2.2"));
    wait_until("in the other direction", || pings(&pair.pod_b, "10.244.1.2"));
    assert_source(&pod, &other, "172.30.0.21");
}

#[test]
fn intact_checksums_are_offloaded() {
    let pair = pair();
    wait_until("checksums are tested", || {
        pair.overlay_a.status()["checksums"] == "right"
    });
    let ethtool = pair.a.ns.run(Ethtool::open).unwrap().unwrap();
    assert!(ethtool.tx_checksum("svcnet.1").unwrap());
}

/// Emulates a broken network card: it only computes the outer checksum of an encapsulated packet (here none,
/// which is valid), and sends the inner one uncomputed.
const BROKEN_NIC: &str = "
import select, socket
ends = [socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3)) for _ in range(2)]
for end, name in zip(ends, ('m1', 'm2')):
    end.bind((name, 0))
while True:
    for end in select.select(ends, [], [])[0]:
        frame, who = end.recvfrom(65535)
        if frame[12:14] == b'\\x08\\x00' and frame[23] == 17 and frame[36:38] == (8472).to_bytes(2, 'big'):
            frame = frame[:40] + bytes(2) + frame[42:]
        if who[2] != socket.PACKET_OUTGOING:
            try:
                ends[1 - ends.index(end)].send(frame)
            except OSError:
                pass
";

#[test]
fn corrupted_checksums_are_not_offloaded() {
    let mut a = Machine::new("a");
    let mut b = Machine::new("b");
    let mut middle = Machine::new("m");

    connect(&mut middle, "m1", &mut a, "eth0", None, None);
    connect(&mut middle, "m2", &mut b, "eth0", None, None);

    for end in ["m1", "m2"] {
        middle
            .ns
            .run(|| sysctl::set(&format!("net/ipv6/conf/{end}/disable_ipv6"), "1").unwrap())
            .unwrap();
        assert!(middle.run(&format!("ip link set {end} promisc on")).success);
    }

    let _forwarder = BackgroundProcess::start(&middle, "python3", &["-c", BROKEN_NIC]);
    let pair = pair_of(a, b, ["172.30.0.11/24", "172.30.0.12/24"]);
    wait_until("echo requests pass", || pings(&pair.pod_a, "10.244.2.2"));
    wait_until("checksums are tested", || {
        pair.overlay_a.status()["checksums"] == "corrupted"
    });

    let ethtool = pair.a.ns.run(Ethtool::open).unwrap().unwrap();
    wait_until("offloading is switched off", || {
        !ethtool.tx_checksum("svcnet.1").unwrap()
    });

    // Datagrams of the host arrive now.
    let receiver = pair
        .b
        .ns
        .run(|| UdpSocket::bind("10.244.2.0:9000").unwrap())
        .unwrap();
    receiver
        .set_read_timeout(Some(Duration::from_millis(200)))
        .unwrap();
    let sender = pair
        .a
        .ns
        .run(|| UdpSocket::bind("10.244.1.0:0").unwrap())
        .unwrap();
    wait_until("a datagram arrives", || {
        sender.send_to(b"whole", "10.244.2.0:9000").unwrap();
        receiver.recv(&mut [0; 8]).is_ok()
    });

    // This also applies to a new link.
    assert!(pair.a.run("ip link del svcnet.1").success);
    wait_until("offloading of the new link is off", || {
        ethtool
            .tx_checksum("svcnet.1")
            .is_ok_and(|is_enabled| !is_enabled)
    });
}
