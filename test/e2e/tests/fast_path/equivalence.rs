//! A second after any change, the same connections work in a lab with the cache and in one without.
//!
//! `SVCNET_FAST_PATH_CHANGES` is the number of changes, and `SVCNET_FAST_PATH_SEED` selects them.

use std::collections::BTreeSet;
use std::io::Read as _;
use std::thread;
use std::time::{Duration, Instant};

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use serde_json::json;
use socket2::Type;
use svcnet_e2e::wait_until;

use crate::fast_path::changes::deny_policy;
use crate::fast_path::cluster::{Cluster, NODES, SERVICE_PORT, for_pod_links};
use crate::fast_path::lan::{HOST_PORT, Lan, NODE_PORTS, Route};
use crate::fast_path::traffic::{Client, PORT};

/// The time after which the cache must reflect a change.
const PROMISE: Duration = Duration::from_secs(1);
/// The least time to wait for the echoes of the probes, and the time to wait while the labs differ.
const ECHO_TIMEOUT_MIN: Duration = Duration::from_millis(500);
const ECHO_TIMEOUT_MAX: Duration = Duration::from_secs(30);
const PACKET_INTERVAL: Duration = Duration::from_millis(20);
const PROBE: u8 = b'!';
/// One probe could be the packet that verifies its flow, and so take the normal path.
const PROBES: usize = 5;

#[derive(Debug)]
enum Change {
    /// Shell commands on a node.
    Host {
        node: &'static str,
        apply: String,
        undo: String,
    },
    DenyIngress(&'static str),
    DenyEgress,
    MoveAddresses,
    RemoveEndpoints(&'static str),
}

struct Connection {
    name: String,
    client: Client,
    has_echoed_probe: bool,
}

/// One of the two labs.
struct Side {
    lan: Lan,
    routes: Vec<Route>,
    has_cache: bool,
}

impl Change {
    fn all() -> Vec<Self> {
        let mut changes = vec![Self::DenyEgress, Self::MoveAddresses];
        for name in ["near", "far"] {
            changes.extend([Self::DenyIngress(name), Self::RemoveEndpoints(name)]);
        }
        for node in NODES {
            changes.extend(Self::firewall_rules(node));
            changes.extend(Self::other_host_changes(node));
        }
        changes
    }

    fn host(node: &'static str, apply: impl Into<String>, undo: impl Into<String>) -> Self {
        Self::Host {
            node,
            apply: apply.into(),
            undo: undo.into(),
        }
    }

    fn firewall_rules(node: &'static str) -> Vec<Self> {
        let [near, far] = NODE_PORTS;
        let ports = format!("{{ {PORT}, {SERVICE_PORT}, {HOST_PORT}, {near}, {far} }}");

        let mut changes = Vec::new();
        for (family, hook, action) in [
            ("inet", "prerouting", "drop"),
            ("inet", "forward", "drop"),
            ("inet", "postrouting", "drop"),
            ("ip", "forward", "ip dscp set cs1"),
            ("ip", "postrouting", "ip ttl set 5"),
            ("ip6", "forward", "ip6 dscp set cs1"),
            ("ip6", "postrouting", "ip6 hoplimit set 5"),
            ("bridge", "input", "drop"),
            ("bridge", "output", "drop"),
            ("netdev", "ingress device svcnet0", "drop"),
        ] {
            for port in ["sport", "dport"] {
                let rule = format!("meta l4proto {{ tcp, udp }} th {port} {ports} {action}");
                let chain = format!("type filter hook {hook} priority 10; {rule};");
                let apply = format!("nft 'table {family} t {{ chain c {{ {chain} }}; }}'");
                changes.push(Self::host(node, apply, format!("nft delete table {family} t")));
            }
        }
        changes
    }

    fn other_host_changes(node: &'static str) -> Vec<Self> {
        // No packet fits into this bucket.
        const BUCKET: &str = "root tbf rate 1kbit burst 32 limit 32";

        let rule = format!("priority 10 ipproto udp dport {PORT} blackhole");
        let mut changes = vec![
            Self::host(
                node,
                format!("ip rule add {rule}"),
                format!("ip rule delete {rule}"),
            ),
            Self::host(
                node,
                for_pod_links(&format!("tc qdisc add dev $link {BUCKET}")),
                for_pod_links("tc qdisc delete dev $link root"),
            ),
        ];

        for link in ["svcnet0", "svcnet.1"] {
            let apply = format!("tc qdisc add dev {link} {BUCKET}");
            changes.push(Self::host(
                node,
                apply,
                format!("tc qdisc delete dev {link} root"),
            ));
        }
        for selector in ["proto udp dport 8472 dir in", "proto udp dir fwd"] {
            let apply = format!("ip xfrm policy add dst 0.0.0.0/0 {selector} action block");
            changes.push(Self::host(node, apply, "ip xfrm policy flush"));
        }
        changes
    }

    /// Returns once the change is in the kernel.
    fn apply(&self, lan: &Lan) {
        let cluster = &lan.cluster;
        let refusing_service = match *self {
            Self::Host { node, ref apply, .. } => {
                cluster.shell(node, apply);
                return;
            }
            Self::MoveAddresses => return lan.move_addresses("n2"),
            Self::DenyIngress(pod) => {
                cluster.lab.apply(&deny_policy("Ingress", pod));
                pod
            }
            Self::DenyEgress => {
                cluster.lab.apply(&deny_policy("Egress", "visitor"));
                "far"
            }
            Self::RemoveEndpoints(service) => {
                select(cluster, service, "none");
                service
            }
        };

        let to = cluster.service(refusing_service)[0];
        wait_until("new connections fail", || {
            Client::try_connect(&cluster.netns("visitor"), Type::STREAM, to).is_none()
        });
    }

    fn undo(&self, lan: &Lan) {
        let cluster = &lan.cluster;
        match self {
            Self::Host { node, undo, .. } => {
                cluster.shell(node, undo);
            }
            Self::MoveAddresses => lan.move_addresses("n1"),
            Self::DenyIngress(_) | Self::DenyEgress => {
                cluster.lab.kubectl(&["delete", "networkpolicy", "deny"]).text();
            }
            Self::RemoveEndpoints(service) => select(cluster, service, service),
        }
    }
}

fn select(cluster: &Cluster, service: &str, app: &str) {
    let patch = json!({"spec": {"selector": {"app": app}}});
    cluster
        .lab
        .kubectl(&["patch", "svc", service, "-p", &patch.to_string()])
        .text();
}

impl Side {
    fn new(cluster: Cluster, has_cache: bool) -> Self {
        // The receivers drop altered packets, so that a missing alteration is a difference too.
        let chain = "type filter hook input priority 0; ip dscp cs1 drop; ip ttl 1-5 drop; \
            ip6 dscp cs1 drop; ip6 hoplimit 2-5 drop;";
        for member in ["visitor", "near", "far", "client"] {
            cluster.shell(
                member,
                &format!("nft 'table inet t {{ chain c {{ {chain} }}; }}'"),
            );
        }

        let lan = Lan::new(cluster);
        let mut routes = lan.routes();
        routes.extend(Route::all("pod near", "far", lan.cluster.pod("near")));
        for name in ["near", "far"] {
            routes.extend(Route::all(
                &format!("pod {name}"),
                "visitor",
                lan.cluster.pod(name),
            ));
            routes.extend(Route::all(
                &format!("Service {name}"),
                "visitor",
                lan.cluster.service(name),
            ));
        }
        Self {
            lan,
            routes,
            has_cache,
        }
    }

    fn connect_all(&self) -> Vec<Connection> {
        let mut connections = Vec::new();
        for route in &self.routes {
            for (kind, protocol) in [(Type::STREAM, "TCP"), (Type::DGRAM, "UDP")] {
                connections.push(Connection {
                    name: format!("{} over {protocol}", route.name),
                    client: self.lan.connect(route, kind),
                    has_echoed_probe: false,
                });
            }
        }

        if self.has_cache {
            wait_until("all connections are cached", || {
                let uncached = connections
                    .iter()
                    .filter(|open| !self.lan.cluster.bypasses_routing(&open.client));
                uncached.count() == 0
            });
        }
        for connection in &connections {
            connection.client.socket.set_nonblocking(true).unwrap();
        }
        connections
    }

    /// Applies a change to busy connections, and sends probes on them a second later.
    fn probe_after(&self, change: &Change) -> Vec<Connection> {
        let mut connections = self.connect_all();
        thread::scope(|scope| {
            let applying = scope.spawn(|| {
                change.apply(&self.lan);
                thread::sleep(PROMISE);
            });
            while !applying.is_finished() {
                send_on_all(&mut connections, b'.');
            }
        });

        for _ in 0..PROBES {
            send_on_all(&mut connections, PROBE);
        }
        connections
    }
}

impl Connection {
    fn read_echoes(&mut self) {
        let mut buffer = [0; 256];
        while let Ok(length @ 1..) = (&self.client.socket).read(&mut buffer) {
            self.has_echoed_probe |= buffer[..length].contains(&PROBE);
        }
    }
}

fn send_on_all(connections: &mut [Connection], byte: u8) {
    for connection in connections {
        connection.read_echoes();
        // This fails once the connection is rejected.
        _ = connection.client.socket.send(&[byte]);
    }
    thread::sleep(PACKET_INTERVAL);
}

/// The names of the connections that have not echoed a probe so far.
fn broken(connections: &mut [Connection]) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for connection in connections {
        connection.read_echoes();
        if !connection.has_echoed_probe {
            names.insert(connection.name.clone());
        }
    }
    names
}

fn env_number(name: &str, default: usize) -> usize {
    std::env::var(name).map_or(default, |value| value.parse().unwrap())
}

#[test]
fn slow_random_changes_have_the_same_effect_with_and_without_the_cache() {
    let seed = env_number("SVCNET_FAST_PATH_SEED", 1);
    let mut changes = Change::all();
    changes.shuffle(&mut StdRng::seed_from_u64(seed as u64));
    changes.truncate(env_number("SVCNET_FAST_PATH_CHANGES", changes.len()));

    let fast = Side::new(Cluster::up(&["--dual-stack"]), true);
    let plain = Side::new(Cluster::without_fast_path(&["--dual-stack"]), false);
    fast.lan.cluster.wait_for_self_test();

    for change in &changes {
        let [mut cached, mut uncached] = thread::scope(|scope| {
            let probing = [&fast, &plain].map(|side| scope.spawn(|| side.probe_after(change)));
            probing.map(|thread| thread.join().unwrap())
        });

        let deadline = Instant::now() + ECHO_TIMEOUT_MAX;
        thread::sleep(ECHO_TIMEOUT_MIN);
        while broken(&mut cached) != broken(&mut uncached) && Instant::now() < deadline {
            thread::sleep(PACKET_INTERVAL);
        }

        let expected = broken(&mut uncached);
        println!("{change:?} breaks {} connections", expected.len());
        assert!(!expected.is_empty(), "{change:?} has no effect");
        assert_eq!(
            broken(&mut cached),
            expected,
            "SVCNET_FAST_PATH_SEED={seed}: {change:?}"
        );

        change.undo(&fast.lan);
        change.undo(&plain.lan);
    }
}
