//! Compares simulated packets with real connections through a router, in network namespaces.

use std::io::ErrorKind;
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsRawFd as _;
use std::process::Command;
use std::time::Duration;

use serde_json::json;
use svcnet_netlink::Rtnl;
use svcnet_netlink::ip_protocol::TCP;
use svcnet_netlink::link::VethEnd;

use super::*;
use crate::reason::Reason;
use crate::reason::ReasonKind::{self, *};

const SERVER: &str = "10.2.0.2:80";
const CLIENT: usize = 0;
const ROUTER: usize = 1;
const SERVER_HOST: usize = 2;
const FORWARD: &str = "filter hook forward priority 0";
const PREROUTING: &str = "filter hook prerouting priority 0";

/// The result of a simulated round trip.
#[derive(Debug, PartialEq)]
enum Simulation {
    Passes {
        unchecked: Vec<String>,
    },
    Lost {
        reason: Reason,
        route_overrides: Vec<RouteOverride>,
    },
    Unknown(String),
}

/// A client 10.1.0.2, a router with the links `west` and `east`, and a server.
struct Network {
    hosts: [NetNs; 3],
    _server: TcpListener,
}

impl Network {
    fn new() -> Self {
        let hosts = [(); 3].map(|()| NetNs::unnamed().unwrap());

        let mut rtnl = Rtnl::open_in(&hosts[ROUTER]).unwrap();
        for (name, host, network) in [("west", &hosts[CLIENT], 1), ("east", &hosts[SERVER_HOST], 2)] {
            rtnl.add_veth(veth_end(name, None), veth_end("eth0", Some(host)), None)
                .unwrap();
            shell(
                &hosts[ROUTER],
                &format!("ip address add 10.{network}.0.1/24 dev {name}; ip link set {name} up"),
            );
            shell(
                host,
                &format!(
                    "ip link set lo up; ip address add 10.{network}.0.2/24 dev eth0; ip link set eth0 up
                     ip route add default via 10.{network}.0.1"
                ),
            );
        }

        shell(
            &hosts[ROUTER],
            "ip link set lo up; cd /proc/sys/net/ipv4; echo 1 >ip_forward
             for f in conf/*/rp_filter; do echo 0 >$f; done",
        );

        let server = hosts[SERVER_HOST]
            .run(|| TcpListener::bind(SERVER).unwrap())
            .unwrap();

        Self {
            hosts,
            _server: server,
        }
    }

    /// The kernel delivers packets between namespaces within the system call, so a short timeout is enough.
    fn connects(&self, to: &str) -> bool {
        let to = to.parse().unwrap();
        let timeout = Duration::from_millis(300);
        self.hosts[CLIENT]
            .run(|| TcpStream::connect_timeout(&to, timeout))
            .unwrap()
            .is_ok()
    }

    fn simulate(&self, to: &str) -> Simulation {
        let mut packet = Packet {
            from: SocketAddr::from(([0; 4], CLIENT_PORT)),
            to: to.parse().unwrap(),
            protocol: TCP,
            is_reply: false,
        };

        let mut host = CLIENT;
        let mut start = HopStart::Host;
        let mut unchecked = Vec::new();
        let mut states: [BTreeMap<String, NamespaceState>; 3] = Default::default();

        loop {
            let query = HopQuery {
                start,
                packet,
                options: Options::default(),
                state: states[host].clone(),
            };
            let result = query.walk_in(&self.hosts[host]);
            states[host] = result.state;
            unchecked.extend(result.details.unchecked);

            match result.end {
                HopEnd::Delivered { packet: reply, .. } if reply.is_reply => {
                    assert_eq!(host, CLIENT);
                    assert_eq!(reply.from.to_string(), to);
                    return Simulation::Passes { unchecked };
                }
                HopEnd::Delivered { packet: request, .. } => {
                    start = HopStart::Host;
                    packet = request.reversed();
                }
                HopEnd::Transmitted(departure) => {
                    host = receiver(&departure.link);
                    start = HopStart::Wire(Arrival {
                        mac: departure.mac,
                        ..Arrival::default()
                    });
                    packet = departure.packet;
                }
                HopEnd::Lost { loss, .. } => {
                    return Simulation::Lost {
                        reason: loss.reason(&DropLocation::on_node("host", packet.to)),
                        route_overrides: result.details.route_overrides,
                    };
                }
                HopEnd::Unknown(why) => return Simulation::Unknown(why),
            }
        }
    }
}

/// The host at the other end of a link.
fn receiver(link: &str) -> usize {
    match link {
        "west" => CLIENT,
        "eth0" => ROUTER,
        "east" => SERVER_HOST,
        other => panic!("unknown link {other}"),
    }
}

fn veth_end<'a>(name: &'a str, netns: Option<&'a NetNs>) -> VethEnd<'a> {
    VethEnd {
        name,
        mac: None,
        master: None,
        netns,
    }
}

fn shell(host: &NetNs, script: &str) {
    let output = host
        .run(|| Command::new("sh").args(["-ec", script]).output())
        .unwrap()
        .unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

fn chain(hook: &str, rules: &str) -> String {
    format!("nft 'table inet other {{ chain c {{ type {hook}; {rules}; }}; }}'")
}

/// Runs a script on the router, and asserts that both a simulated and a real connection work.
#[track_caller]
fn assert_connects(script: &str, to: &str) {
    let network = Network::new();
    shell(&network.hosts[ROUTER], script);

    assert_eq!(
        network.simulate(to),
        Simulation::Passes {
            unchecked: Vec::new()
        },
        "{script}"
    );
    assert!(network.connects(to), "{script}");
}

/// Runs a script on the router, and asserts that both a simulated and a real connection fail. The reason, or
/// a route that has diverted the packet, must mention each of the `fragments`.
#[track_caller]
fn assert_lost(script: &str, to: &str, kind: ReasonKind, fragments: &[&str]) {
    let network = Network::new();
    shell(&network.hosts[ROUTER], script);

    let simulation = network.simulate(to);
    let Simulation::Lost {
        reason,
        route_overrides,
    } = &simulation
    else {
        panic!("{script}: {simulation:?}");
    };

    assert_eq!(reason.kind(), Some(kind), "{script}: {reason}");
    for &fragment in fragments {
        let is_in_route = route_overrides.iter().any(|route| route.by.contains(fragment));
        assert!(
            reason.text.contains(fragment) || is_in_route,
            "{script}: {simulation:?}"
        );
    }

    assert!(!network.connects(to), "{script}");
}

#[test]
fn routes_rules_and_sysctls_decide_as_in_the_kernel() {
    assert_connects("true", SERVER);
    assert_lost("true", "10.2.0.2:81", PortClosed, &["port 81/tcp"]);

    let script = "ip route add blackhole 10.2.0.2";
    assert_lost(script, SERVER, RouteRefuses, &["the route `blackhole 10.2.0.2`"]);

    let script = "ip route add unreachable 10.1.0.0/25";
    assert_lost(
        script,
        SERVER,
        RouteRefuses,
        &["packets to 10.1.0.2", "unreachable 10.1.0.0/25"],
    );

    let script = "ip rule add pref 7 iif west ipproto tcp dport 80 prohibit";
    assert_lost(script, SERVER, RouteRefuses, &["the rule `pref 7 "]);

    let script = "ip rule add pref 7 ipproto tcp dport 81 prohibit; ip rule add pref 8 fwmark 1 blackhole";
    assert_connects(script, SERVER);

    let script = "ip rule add pref 7 from 10.2.0.2 lookup 9; ip route add unreachable default table 9";
    assert_lost(
        script,
        SERVER,
        RouteRefuses,
        &["unreachable default table 9", "pref 7"],
    );

    let script = "ip route add 10.2.0.2 via 10.2.0.99";
    assert_lost(
        script,
        SERVER,
        NeighbourFailed,
        &["10.2.0.2 via 10.2.0.99 dev east"],
    );

    let script = "ip route del 10.2.0.0/24";
    assert_lost(script, SERVER, RouteMissing, &["no route to 10.2.0.2"]);

    let script = "echo 0 >/proc/sys/net/ipv4/ip_forward";
    assert_lost(script, SERVER, ForwardingDisabled, &["net.ipv4.ip_forward is 0"]);

    let script = "echo 0 >/proc/sys/net/ipv4/conf/east/forwarding";
    let fragments = ["from 10.2.0.2", "net.ipv4.conf.east.forwarding"];
    assert_lost(script, SERVER, ForwardingDisabled, &fragments);

    assert_lost("ip link set east down", SERVER, LinkDown, &["east"]);
    assert_connects("echo 1 >/proc/sys/net/ipv4/conf/all/rp_filter", SERVER);
}

#[test]
fn permanent_neighbour_entries_are_verified() {
    let pin = "ip neigh replace 10.2.0.2 lladdr 02:00:00:00:00:99 nud permanent dev east";
    let fragments = [
        "`10.2.0.2 lladdr 02:00:00:00:00:99 dev east` is wrong",
        "ip neigh del 10.2.0.2 dev east",
    ];
    assert_lost(pin, SERVER, OverlayBroken, &fragments);

    let network = Network::new();
    shell(&network.hosts[ROUTER], pin);
    shell(
        &network.hosts[SERVER_HOST],
        "ip link set eth0 address 02:00:00:00:00:99",
    );

    assert_eq!(
        network.simulate(SERVER),
        Simulation::Passes {
            unchecked: Vec::new()
        }
    );
    assert!(network.connects(SERVER));

    shell(
        &network.hosts[SERVER_HOST],
        "echo 8 >/proc/sys/net/ipv4/conf/eth0/arp_ignore",
    );
    assert!(network.connects(SERVER));

    let router = IpAddr::from([10, 2, 0, 1]);
    let server = IpAddr::from([10, 2, 0, 2]);
    let result = reply_query(HopStart::Host, router, server).walk_in(&network.hosts[ROUTER]);
    assert!(
        result.details.unchecked[0].starts_with("no host confirms"),
        "{result:?}"
    );
}

/// A query for a reply, which needs no listening socket.
fn reply_query(start: HopStart, from: IpAddr, to: IpAddr) -> HopQuery {
    HopQuery {
        start,
        packet: Packet {
            from: SocketAddr::new(from, 80),
            to: SocketAddr::new(to, CLIENT_PORT),
            protocol: TCP,
            is_reply: true,
        },
        options: Options::default(),
        state: BTreeMap::new(),
    }
}

/// The command that deletes the entry at which the packet of a query is lost.
fn neighbour_remedy(node: &NetNs, lease: &Lease, mut query: HopQuery) -> Option<String> {
    let mut details = HopDetails::default();
    let end = node.run(|| query.traverse(std::slice::from_ref(lease), &mut details));
    let is_delivered = matches!(end.unwrap().unwrap(), HopEnd::Delivered { .. });

    assert_eq!(is_delivered, details.wrong_neighbour.is_none(), "{details:?}");
    details.wrong_neighbour.map(|entry| entry.delete_command())
}

/// Waits until a host refuses a connection. The kernel activates new links asynchronously.
fn await_reset(address: IpAddr) {
    let closed_port = SocketAddr::new(address, 9);
    let is_refused = (0..60).any(|_| {
        TcpStream::connect_timeout(&closed_port, Duration::from_secs(1))
            .is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    });

    assert!(is_refused, "{address}");
}

#[test]
fn wrong_entries_between_a_pod_and_its_node_are_found() {
    for (gateway, address, prefix) in [("10.244.1.1", "10.244.1.2", 24), ("fd00::1", "fd00::2", 64)] {
        let node = NetNs::unnamed().unwrap();
        let pod = NetNs::unnamed().unwrap();
        Rtnl::open_in(&node)
            .unwrap()
            .add_veth(veth_end("port", None), veth_end("eth0", Some(&pod)), None)
            .unwrap();

        let script = format!(
            "ip link set lo up; ip link add svcnet0 address 02:00:00:00:00:01 up type bridge
             ip link set port address 02:00:00:00:00:02 master svcnet0 up
             ip address add {gateway}/{prefix} dev svcnet0 nodad"
        );
        shell(&node, &script);

        let script = format!(
            "ip link set lo up; ip link set eth0 up; ip address add {address}/{prefix} dev eth0 nodad"
        );
        shell(&pod, &script);
        node.run(|| await_reset(address.parse().unwrap())).unwrap();

        let path = format!("/proc/{}/fd/{}", std::process::id(), pod.as_raw_fd());
        let attachment = json!({"container": "c", "ifname": "eth0"});
        let lease = json!({"serial": 1, "attachment": attachment, "addresses": [address], "netns": path});
        let lease: Lease = serde_json::from_value(lease).unwrap();
        let gateway: IpAddr = gateway.parse().unwrap();
        let address: IpAddr = address.parse().unwrap();

        let from_pod = reply_query(HopStart::Pod(address), address, gateway);
        for (last_byte, is_wrong) in [("01", false), ("02", false), ("99", true)] {
            let entry = format!("{gateway} lladdr 02:00:00:00:00:{last_byte} nud permanent dev eth0");
            shell(&pod, &format!("ip neigh replace {entry}"));
            let remedy = neighbour_remedy(&node, &lease, from_pod.clone());
            assert_eq!(remedy.is_some(), is_wrong, "{entry}");
        }

        shell(&node, &neighbour_remedy(&node, &lease, from_pod.clone()).unwrap());
        assert_eq!(neighbour_remedy(&node, &lease, from_pod), None);

        let to_pod = reply_query(HopStart::Host, gateway, address);
        let entry = format!("{address} lladdr 02:00:00:00:00:99 nud permanent dev svcnet0");
        shell(&node, &format!("ip neigh replace {entry}"));
        shell(&node, &neighbour_remedy(&node, &lease, to_pod.clone()).unwrap());
        assert_eq!(neighbour_remedy(&node, &lease, to_pod), None);
    }
}

#[test]
fn strict_reverse_path_filtering_is_named() {
    let network = Network::new();
    // The filter applies to ARP too, so the client needs the router's address beforehand.
    assert!(network.connects(SERVER));

    let script = "ip route add 10.1.0.2 dev east; echo 1 >/proc/sys/net/ipv4/conf/west/rp_filter";
    shell(&network.hosts[ROUTER], script);

    let simulation = network.simulate(SERVER);
    let Simulation::Lost {
        reason,
        route_overrides,
    } = &simulation
    else {
        panic!("{simulation:?}");
    };

    assert_eq!(reason.kind(), Some(ReversePathFilter));
    assert_eq!(
        reason.text,
        "rp_filter on host drops packets from 10.1.0.2 that arrive on west: \
         replies would take the route `10.1.0.2 dev east`"
    );

    assert!(route_overrides.is_empty());
    assert!(!network.connects(SERVER));
}

#[track_caller]
fn assert_accepted(hook: &str, rules: &str) {
    assert_connects(&chain(hook, rules), SERVER);
}

#[track_caller]
fn assert_dropped(hook: &str, rules: &str, fragments: &[&str]) {
    assert_lost(&chain(hook, rules), SERVER, Dropped, fragments);
}

#[test]
fn firewall_rules_decide_as_in_the_kernel() {
    assert_dropped(FORWARD, "policy drop", &["inet other c: policy drop"]);
    assert_accepted(
        FORWARD,
        "policy drop; ct state established accept; iifname west tcp dport 80 accept",
    );
    assert_dropped(FORWARD, "policy drop; ct state new accept", &["replies from"]);

    assert_dropped(FORWARD, "tcp dport { 22, 70-90 } reject", &["reject"]);
    assert_accepted(
        FORWARD,
        "tcp dport { 22, 81-90 } drop; ip saddr { 10.0.0.0/16, 10.3.0.0/16 } drop; tcp dport 81-90 drop",
    );
    assert_dropped(FORWARD, "ip saddr . tcp dport vmap { 10.1.0.2 . 80 : drop }", &[]);
    assert_accepted(
        FORWARD,
        "ip6 daddr ::/0 drop; udp dport 80 drop; oifname \"ea*\" ip daddr 10.2.0.128/25 drop",
    );
    assert_dropped(
        FORWARD,
        "tcp flags & (syn | ack) == syn | ack drop",
        &["replies from"],
    );

    // Whether the limit matches makes no difference.
    assert_accepted(FORWARD, "limit rate 5/second log; limit rate 5/second accept");
    assert_dropped(FORWARD, "limit rate 5/second reject; drop", &[]);

    assert_accepted(
        "filter hook prerouting priority -300",
        "ct state new drop; fib saddr . iif oif missing drop",
    );
    assert_dropped(PREROUTING, "ct state new drop", &[]);
    assert_accepted("filter hook input priority 0", "policy drop");
    assert_dropped(
        "filter hook ingress device west priority 0",
        "tcp dport 80 drop",
        &[],
    );

    let dormant = "nft 'table inet other { flags dormant; \
                   chain c { type filter hook forward priority 0; policy drop; }; }'";
    assert_connects(dormant, SERVER);

    let marked = chain(PREROUTING, "tcp dport 80 meta mark set 7");
    let script = format!("{marked}; ip rule add pref 7 fwmark 7 blackhole");
    assert_lost(&script, SERVER, RouteRefuses, &["fwmark 0x7"]);
}

/// A script that translates 10.9.9.9:8080 to the server with masquerading, and adds a filter chain.
fn nat_with_filter(hook: &str, rules: &str) -> String {
    let nat = "nft 'table ip nat {
        chain pre { type nat hook prerouting priority -100; \
            ip daddr 10.9.9.9 tcp dport 8080 dnat to 10.2.0.2:80; }
        chain post { type nat hook postrouting priority 100; oifname east masquerade; }; }'";
    let filter = chain(&format!("filter hook {hook}"), rules);
    format!("{nat}; {filter}")
}

#[test]
fn addresses_are_translated_in_both_directions() {
    let frontend = "10.9.9.9:8080";

    let before_dnat = nat_with_filter("prerouting priority -150", "ip daddr 10.2.0.2 drop");
    assert_connects(&before_dnat, frontend);

    let after_dnat = nat_with_filter("prerouting priority 0", "ip daddr 10.2.0.2 drop");
    assert_lost(&after_dnat, frontend, Dropped, &[]);

    let after_snat = nat_with_filter("postrouting priority 200", "ip saddr 10.1.0.2 drop");
    assert_connects(&after_snat, frontend);

    let in_reply = nat_with_filter(
        "postrouting priority 200",
        "ip saddr 10.9.9.9 ct status dnat drop",
    );
    assert_lost(&in_reply, frontend, Dropped, &["replies from"]);
}

#[test]
fn a_rule_that_cannot_be_evaluated_is_a_doubt() {
    let network = Network::new();
    let router = &network.hosts[ROUTER];
    let rules = "tcp dport 81 ip ttl 3 drop; tcp dport 80 ip ttl 3 drop";
    shell(router, &chain(FORWARD, rules));

    let simulation = network.simulate(SERVER);
    let Simulation::Passes { unchecked } = &simulation else {
        panic!("{simulation:?}");
    };

    assert_eq!(unchecked.len(), 1, "{unchecked:?}");
    assert!(
        unchecked[0].starts_with("inet other may drop the packet"),
        "{unchecked:?}"
    );

    assert!(unchecked[0].contains("dport 80"), "{unchecked:?}");
    assert!(network.connects(SERVER));

    shell(router, "nft flush ruleset");
    shell(router, &chain(PREROUTING, "ip ttl 3 meta mark set 1"));

    let simulation = network.simulate(SERVER);
    let Simulation::Unknown(why) = &simulation else {
        panic!("{simulation:?}");
    };

    assert!(
        why.starts_with("a rule of inet other may change the packet"),
        "{why}"
    );
}

#[test]
fn losses_keep_the_json_of_the_last_release() {
    let rejected = json!({"Rejected": {"to": "10.2.0.2", "by": "the route", "remedy": "delete it"}});
    let loss: Loss = serde_json::from_value(rejected.clone()).unwrap();
    assert_eq!(json!(loss), rejected);

    let loss = Loss::Overlay(OverlayFault::NoForwardingEntry {
        link: "svcnet.1".to_string(),
        mac: [2, 0, 0, 0, 0, 1],
    });
    let sent = json!(loss);

    assert_eq!(
        sent,
        json!({"Overlay": "svcnet.1 has no forwarding entry for 02:00:00:00:00:01"})
    );

    let site = DropLocation::on_node("n2", SERVER.parse().unwrap());
    let received: Loss = serde_json::from_value(sent).unwrap();
    assert_eq!(received.reason(&site), loss.reason(&site));
    assert_eq!(loss.reason(&site).kind(), Some(OverlayBroken));
}
