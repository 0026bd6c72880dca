//! Compares simulated packets with real connections through a router, in network namespaces.

use std::io::ErrorKind;
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsRawFd as _;
use std::process::Command;
use std::time::Duration;

use serde_json::json;
use svcnet_netlink::Rtnl;
use svcnet_netlink::link::VethEnd;

use super::*;

const SERVER: &str = "10.2.0.2:80";
const CLIENT: usize = 0;
const ROUTER: usize = 1;

/// A client 10.1.0.2, a router with the links `west` and `east`, and a server.
struct Network {
    hosts: [NetNs; 3],
    _server: TcpListener,
}

impl Network {
    fn new() -> Self {
        let hosts = [(); 3].map(|()| NetNs::unnamed().unwrap());

        let mut rtnl = Rtnl::open_in(&hosts[ROUTER]).unwrap();
        for (name, host, network) in [("west", &hosts[0], 1), ("east", &hosts[2], 2)] {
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
            "ip link set lo up; cd /proc/sys/net/ipv4; echo 1 >ip_forward; for f in conf/*/rp_filter; do echo 0 >$f; done",
        );

        let server = hosts[2].run(|| TcpListener::bind(SERVER).unwrap()).unwrap();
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

    /// The unchecked rules of a round trip, or the kind and text of what stops it.
    fn simulate(&self, to: &str) -> Result<Vec<String>, String> {
        let mut packet = Packet {
            from: SocketAddr::from(([0; 4], CLIENT_PORT)),
            to: to.parse().unwrap(),
            protocol: 6,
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

            (host, start, packet) = match result.end {
                HopEnd::Delivered { packet, .. } if packet.is_reply => {
                    assert_eq!((host, packet.from.to_string()), (CLIENT, to.to_string()));
                    return Ok(unchecked);
                }
                HopEnd::Delivered { packet, .. } => (host, HopStart::Host, packet.reversed()),
                HopEnd::Transmitted(departure) => {
                    let arrival = Arrival {
                        mac: departure.mac,
                        ..Arrival::default()
                    };
                    let next = ["west", "eth0", "east"]
                        .iter()
                        .position(|link| *link == departure.link);
                    (next.unwrap(), HopStart::Wire(arrival), departure.packet)
                }
                HopEnd::Lost { loss, .. } => {
                    let reason = loss.reason(&DropLocation::on_node("host", packet.to));
                    let route_overrides = result
                        .details
                        .route_overrides
                        .iter()
                        .map(|route_override| &*route_override.by);
                    return Err(format!(
                        "{}: {reason} {}",
                        reason.kind,
                        route_overrides.collect::<String>()
                    ));
                }
                HopEnd::Unknown(why) => return Err(format!("Unknown: {why}")),
            };
        }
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

/// `cause` is empty if the connection works. Otherwise its parts, separated by `*`, are in the description of
/// the loss.
#[track_caller]
fn compare(script: &str, to: &str, cause: &str) {
    let network = Network::new();
    shell(&network.hosts[ROUTER], script);

    match network.simulate(to) {
        Ok(unchecked) => assert!(
            cause.is_empty() && unchecked.is_empty(),
            "{script}: passes, with {unchecked:?}"
        ),
        Err(loss) => assert!(
            !cause.is_empty() && cause.split('*').all(|part| loss.contains(part)),
            "{script}: {loss}"
        ),
    }
    assert_eq!(network.connects(to), cause.is_empty(), "{script}");
}

#[test]
fn routes_rules_and_sysctls_decide_as_in_the_kernel() {
    #[rustfmt::skip]
    let cases = [
        ("true", ""),
        ("ip route add blackhole 10.2.0.2", "RouteRefuses*the route `blackhole 10.2.0.2`"),
        ("ip route add unreachable 10.1.0.0/25", "RouteRefuses*packets to 10.1.0.2*unreachable 10.1.0.0/25"),
        ("ip rule add pref 7 iif west ipproto tcp dport 80 prohibit", "RouteRefuses*the rule `pref 7 "),
        ("ip rule add pref 7 ipproto tcp dport 81 prohibit; ip rule add pref 8 fwmark 1 blackhole", ""),
        ("ip rule add pref 7 from 10.2.0.2 lookup 9; ip route add unreachable default table 9", "unreachable default table 9*pref 7"),
        ("ip route add 10.2.0.2 via 10.2.0.99", "NeighbourFailed*10.2.0.2 via 10.2.0.99 dev east"),
        ("ip route del 10.2.0.0/24", "RouteMissing*no route to 10.2.0.2"),
        ("echo 0 >/proc/sys/net/ipv4/ip_forward", "ForwardingDisabled*net.ipv4.ip_forward is 0"),
        ("echo 0 >/proc/sys/net/ipv4/conf/east/forwarding", "ForwardingDisabled*from 10.2.0.2*net.ipv4.conf.east.forwarding"),
        ("ip link set east down", "LinkDown*east"),
        ("echo 1 >/proc/sys/net/ipv4/conf/all/rp_filter", ""),
    ];
    for (script, cause) in cases {
        compare(script, SERVER, cause);
    }
    compare("true", "10.2.0.2:81", "PortClosed*port 81/tcp");
}

#[test]
fn permanent_neighbour_entries_are_verified() {
    let pin = "ip neigh replace 10.2.0.2 lladdr 02:00:00:00:00:99 nud permanent dev east";
    let cause = "`10.2.0.2 lladdr 02:00:00:00:00:99 dev east` is wrong*ip neigh del 10.2.0.2 dev east";
    compare(pin, SERVER, cause);

    let network = Network::new();
    shell(&network.hosts[ROUTER], pin);
    shell(&network.hosts[2], "ip link set eth0 address 02:00:00:00:00:99");
    assert_eq!(network.simulate(SERVER), Ok(Vec::new()));
    assert!(network.connects(SERVER));

    shell(
        &network.hosts[2],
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
            protocol: 6,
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

    let loss = network.simulate(SERVER).unwrap_err();
    let expected = "ReversePathFilter: rp_filter on host drops packets from 10.1.0.2 that arrive on west: \
                    replies would take the route `10.1.0.2 dev east`";
    assert_eq!(loss.trim(), expected);
    assert!(!network.connects(SERVER));
}

#[test]
fn firewall_rules_decide_as_in_the_kernel() {
    const FORWARD: &str = "filter hook forward priority 0";
    #[rustfmt::skip]
    let cases = [
        (FORWARD, "policy drop", "Dropped*inet other c: policy drop"),
        (FORWARD, "policy drop; ct state established accept; iifname west tcp dport 80 accept", ""),
        (FORWARD, "policy drop; ct state new accept", "Dropped*replies from"),
        (FORWARD, "tcp dport { 22, 70-90 } reject", "Dropped*reject"),
        (FORWARD, "tcp dport { 22, 81-90 } drop; ip saddr { 10.0.0.0/16, 10.3.0.0/16 } drop; tcp dport 81-90 drop", ""),
        (FORWARD, "ip saddr . tcp dport vmap { 10.1.0.2 . 80 : drop }", "Dropped"),
        (FORWARD, "ip6 daddr ::/0 drop; udp dport 80 drop; oifname \"ea*\" ip daddr 10.2.0.128/25 drop", ""),
        (FORWARD, "tcp flags & (syn | ack) == syn | ack drop", "Dropped*replies from"),
        // Whether the limit matches makes no difference.
        (FORWARD, "limit rate 5/second log; limit rate 5/second accept", ""),
        (FORWARD, "limit rate 5/second reject; drop", "Dropped"),
        ("filter hook prerouting priority -300", "ct state new drop; fib saddr . iif oif missing drop", ""),
        ("filter hook prerouting priority 0", "ct state new drop", "Dropped"),
        ("filter hook input priority 0", "policy drop", ""),
        ("filter hook ingress device west priority 0", "tcp dport 80 drop", "Dropped"),
    ];
    for (hook, rules, cause) in cases {
        compare(&chain(hook, rules), SERVER, cause);
    }

    let dormant = "nft 'table inet other { flags dormant; chain c { type filter hook forward priority 0; policy drop; }; }'";
    compare(dormant, SERVER, "");

    let marked = chain(
        "filter hook prerouting priority 0",
        "tcp dport 80 meta mark set 7",
    );
    compare(
        &format!("{marked}; ip rule add pref 7 fwmark 7 blackhole"),
        SERVER,
        "RouteRefuses*fwmark 0x7",
    );
}

#[test]
fn addresses_are_translated_in_both_directions() {
    let nat = "nft 'table ip nat {
        chain pre { type nat hook prerouting priority -100; ip daddr 10.9.9.9 tcp dport 8080 dnat to 10.2.0.2:80; }
        chain post { type nat hook postrouting priority 100; oifname east masquerade; }; }'";
    for (hook, rules, cause) in [
        ("prerouting priority -150", "ip daddr 10.2.0.2 drop", ""),
        ("prerouting priority 0", "ip daddr 10.2.0.2 drop", "Dropped"),
        ("postrouting priority 200", "ip saddr 10.1.0.2 drop", ""),
        (
            "postrouting priority 200",
            "ip saddr 10.9.9.9 ct status dnat drop",
            "Dropped*replies from",
        ),
    ] {
        let script = format!("{nat}; {}", chain(&format!("filter hook {hook}"), rules));
        compare(&script, "10.9.9.9:8080", cause);
    }
}

#[test]
fn a_rule_that_cannot_be_evaluated_is_a_doubt() {
    let network = Network::new();
    let rules = "tcp dport 81 ip ttl 3 drop; tcp dport 80 ip ttl 3 drop";
    shell(
        &network.hosts[ROUTER],
        &chain("filter hook forward priority 0", rules),
    );

    let unchecked = network.simulate(SERVER).unwrap();
    assert!(
        matches!(&unchecked[..], [only] if only.starts_with("inet other may drop the packet") && only.contains("dport 80")),
        "{unchecked:?}"
    );
    assert!(network.connects(SERVER));

    shell(&network.hosts[ROUTER], "nft flush ruleset");
    shell(
        &network.hosts[ROUTER],
        &chain("filter hook prerouting priority 0", "ip ttl 3 meta mark set 1"),
    );
    assert!(
        network
            .simulate(SERVER)
            .unwrap_err()
            .starts_with("Unknown: a rule of inet other may change the packet")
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
    assert_eq!(loss.reason(&site).kind, "OverlayBroken");
}
