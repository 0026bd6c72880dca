//! Sets up each obstacle in a network namespace.

use std::io::ErrorKind;
use std::net::TcpStream;
use std::process::Command;

use svcnet_netlink::netns::NetNs;

use super::*;

/// A node with one peer, 172.30.0.12, whose pods are in 10.244.2.0/24.
const NODE: &str = "
    ip link set lo up; echo 1 >/proc/sys/net/ipv4/ip_forward; echo 0 >/proc/sys/net/ipv4/conf/all/rp_filter
    ip link add eth0 up type veth peer name lan; ip link set lan up; ip address add 172.30.0.11/24 dev eth0
    ip link add eth1 up type veth peer name other; ip link set other up; ip address add 192.0.2.11/24 dev eth1
    ip link add svcnet0 up type bridge; ip address add 10.244.1.1/24 dev svcnet0
    ip link add svcnet.1 up type vxlan id 1 dstport 8472; ip address add 10.244.1.0/32 dev svcnet.1
    bridge fdb add 02:00:00:00:00:02 dev svcnet.1 dst 172.30.0.12
    ip route add 10.244.2.0/24 via 10.244.2.0 dev svcnet.1 onlink proto 115";

fn shell(script: &str) {
    let output = Command::new("sh").args(["-ec", script]).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

fn inspect() -> Vec<Obstacle> {
    let overlay = OverlayStatus {
        link: "eth0".to_string(),
        address: Some([172, 30, 0, 11].into()),
        encapsulated: 1,
        ..OverlayStatus::default()
    };
    let pods = ["10.244.0.0/16".parse().unwrap()];
    let services = ["10.96.0.0/12".parse().unwrap()];
    obstacles(&mut Rtnl::open().unwrap(), &overlay, &pods, &services).unwrap()
}

fn on_node(test: impl FnOnce() + Send) {
    let netns = NetNs::unnamed().unwrap();
    netns
        .run(|| {
            shell(NODE);
            test();
        })
        .unwrap();
}

/// Runs a script on a new node. Asserts that it causes the obstacle, and that the obstacle's command
/// removes it.
fn assert_obstacle(fault: &str, kind: ObstacleKind, certainty: Certainty, expected_text: &str) {
    on_node(|| {
        shell(fault);

        let found = inspect();
        let obstacle = found
            .iter()
            .find(|found| found.kind == kind && found.certainty == certainty)
            .unwrap_or_else(|| panic!("{fault}: {found:?}"));
        assert!(obstacle.cause.contains(expected_text), "{fault}: {found:?}");
        assert!(
            found.len() == 1 || kind == ObstacleKind::ReversePath,
            "{fault}: {found:?}"
        );

        shell(obstacle.command.as_ref().unwrap());
        assert!(!has_obstacle(kind), "{fault}");
    });
}

fn has_obstacle(kind: ObstacleKind) -> bool {
    inspect().iter().any(|found| found.kind == kind)
}

#[test]
fn each_obstacle_is_named_with_the_command_that_removes_it() {
    use Certainty::{Certain, Harmless, Suspected};
    use ObstacleKind::{Forwarding, LinkDown, ReversePath, Route, Rule};

    let fault = "ip route add blackhole 10.244.2.7";
    assert_obstacle(fault, Route, Certain, "`blackhole 10.244.2.7` rejects");

    let fault = "ip route add 10.244.1.128/25 via 172.30.0.99";
    assert_obstacle(fault, Route, Certain, "via 172.30.0.99 dev eth0` diverts");

    let fault = "ip route add prohibit 172.30.0.12";
    assert_obstacle(fault, Route, Certain, "`prohibit 172.30.0.12` rejects");

    let fault = "ip route add 172.30.0.12 via 192.0.2.1";
    assert_obstacle(fault, Route, Suspected, "via 192.0.2.1");

    let fault = "ip route add unreachable 10.96.0.10";
    assert_obstacle(fault, Route, Certain, "unreachable 10.96.0.10");

    let fault = "ip route add blackhole 172.30.0.100";
    assert_obstacle(fault, Route, Harmless, "blackhole 172.30.0.100");

    let fault = "ip rule add pref 50 from 10.244.1.9 prohibit";
    assert_obstacle(fault, Rule, Certain, "pref 50 from 10.244.1.9/32 prohibit");

    let fault = "ip rule add pref 50 ipproto tcp dport 80 to 10.244.2.9 blackhole";
    assert_obstacle(fault, Rule, Certain, "dport 80");

    let fault = "ip route add default via 192.0.2.1 table 7; ip rule add pref 50 iif svcnet0 lookup 7";
    assert_obstacle(fault, Rule, Certain, "lookup 7");

    let fault = "echo 0 >/proc/sys/net/ipv4/ip_forward";
    assert_obstacle(fault, Forwarding, Certain, "net.ipv4.ip_forward is 0");

    let fault = "echo 0 >/proc/sys/net/ipv4/conf/svcnet.1/forwarding";
    assert_obstacle(fault, Forwarding, Certain, "conf.svcnet/1.forwarding");

    let fault = "ip link set eth0 down";
    assert_obstacle(fault, LinkDown, Certain, "eth0 is down");

    let fault = "echo 1 >/proc/sys/net/ipv4/conf/all/rp_filter; ip route add 172.30.0.12 dev eth1";
    assert_obstacle(fault, ReversePath, Suspected, "rp_filter is 1");
}

/// Pins the link-layer address of a host on the LAN, first correctly and then wrongly.
fn assert_neighbour_obstacle(address: &str, certainty: Certainty) {
    // The kernel activates the link asynchronously, and retransmits until then.
    let error = TcpStream::connect((address, 9)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);

    let pin = format!("ip neigh replace {address} nud permanent dev eth0 lladdr");
    shell(&format!("{pin} 02:00:00:00:00:12"));
    assert!(!has_obstacle(ObstacleKind::Neighbour));

    shell(&format!("{pin} 02:00:00:00:00:99"));
    let obstacle = inspect().pop().unwrap();
    assert_eq!(obstacle.kind, ObstacleKind::Neighbour);
    assert_eq!(obstacle.certainty, certainty);
    assert!(obstacle.cause.contains("is at 02:00:00:00:00:12"), "{obstacle:?}");

    shell(obstacle.command.as_ref().unwrap());
    assert!(!has_obstacle(ObstacleKind::Neighbour));
}

/// Creates a host with this address at the other end of `eth0`.
fn add_neighbour(address: &str) -> NetNs {
    let neighbour = NetNs::unnamed().unwrap();
    let mut rtnl = Rtnl::open().unwrap();
    let lan = rtnl.link("lan").unwrap().unwrap();
    rtnl.move_link(lan.index, &neighbour).unwrap();

    let script = format!("ip link set lan address 02:00:00:00:00:12 up; ip address add {address}/24 dev lan");
    neighbour.run(|| shell(&script)).unwrap();
    neighbour
}

#[test]
fn a_wrong_permanent_neighbour_entry_is_an_obstacle() {
    on_node(|| {
        let _peer = add_neighbour("172.30.0.12");
        assert_neighbour_obstacle("172.30.0.12", Certainty::Certain);
    });

    on_node(|| {
        let _other_host = add_neighbour("172.30.0.100");
        assert_neighbour_obstacle("172.30.0.100", Certainty::Harmless);
    });

    on_node(|| {
        let _router = add_neighbour("172.30.0.1");
        shell("ip route add 172.30.0.12 via 172.30.0.1");
        assert_neighbour_obstacle("172.30.0.1", Certainty::Suspected);
    });
}

#[test]
fn a_missing_route_to_a_peer_is_an_obstacle() {
    on_node(|| {
        shell("ip route del 172.30.0.0/24");

        let found = inspect();
        let [
            Obstacle {
                kind,
                certainty,
                addresses,
                ..
            },
        ] = &found[..]
        else {
            panic!("{found:?}")
        };

        assert_eq!(*kind, ObstacleKind::NoRoute);
        assert_eq!(*certainty, Certainty::Certain);
        assert_eq!(*addresses, [[172, 30, 0, 12].into()].into());
    });
}

#[test]
fn harmless_routes_and_rules_are_not_reported() {
    on_node(|| {
        assert_eq!(inspect(), []);

        shell(
            "ip route add default via 172.30.0.1
             ip route add blackhole 198.51.100.0/24
             ip route add blackhole 10.244.0.0/16
             ip rule add pref 5270 lookup 52
             ip rule add pref 60 fwmark 7 to 10.244.2.0/24 prohibit
             ip route add default via 192.0.2.1 table 8
             ip rule add pref 70 lookup main suppress_prefixlength 0
             ip rule add pref 71 not fwmark 8 lookup 8
             echo 1 >/proc/sys/net/ipv4/conf/all/rp_filter",
        );
        assert_eq!(inspect(), []);
    });
}
