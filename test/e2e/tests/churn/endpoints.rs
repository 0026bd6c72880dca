//! Endpoints are added, drained and removed: no connection fails, and none reaches a removed endpoint.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use svcnet_e2e::{Lab, until, wait_until};
use svcnet_netlink::netns::NetNs;

use crate::churn::api::{Api, SERVICES, SLICES};
use crate::churn::env_count;
use crate::churn::load::{Client, Endpoint};

/// Nodes that load-balance the test clients' connections.
const NODES: [&str; 3] = ["n1", "n2", "n3"];
/// First port of the endpoints that come and go; no port is used twice.
const FIRST_PORT: u16 = 10_000;
const NODE_PORT: u16 = 30_777;

/// An endpoint that must get no new connections, and how many connections each client had completed when it
/// left.
struct DrainedEndpoint {
    _endpoint: Endpoint,
    connections_at_drain: Vec<usize>,
}

impl DrainedEndpoint {
    fn new(endpoint: Endpoint, clients: &[Client]) -> Self {
        Self {
            _endpoint: endpoint,
            connections_at_drain: clients.iter().map(Client::connections).collect(),
        }
    }

    /// Whether every client has completed the connection that it had in flight when the endpoint left: later
    /// ones must use another endpoint. Time alone would not tell, since a packet may be delayed arbitrarily
    /// on a busy machine.
    fn can_close(&self, clients: &[Client]) -> bool {
        let mut counts = clients.iter().zip(&self.connections_at_drain);
        counts.all(|(client, connections_at_drain)| client.connections() > *connections_at_drain)
    }
}

struct Fixture {
    lab: Lab,
    api: Api,
}

#[derive(Clone, Copy)]
enum State {
    Ready,
    Draining,
}

impl Fixture {
    fn up() -> Self {
        let lab = Lab::up(&["--dual-stack"]);
        for (pod, node) in [("web2", "n2"), ("web3", "n3"), ("near", "n2")] {
            lab.pod_with(pod, node, "app=none", &[]);
        }
        let api = Api::connect(&lab);
        Self { lab, api }
    }

    fn netns(&self, member: &str) -> NetNs {
        NetNs::open(&self.lab.namespace(member)).unwrap()
    }

    fn address(&self, pod: &str, v6: bool) -> IpAddr {
        let text = self
            .lab
            .value(&format!("pod/{pod}"), "{.status.podIPs[*].ip}")
            .unwrap();
        let mut addresses = text.split(' ').map(|ip| ip.parse::<IpAddr>().unwrap());
        addresses.find(|ip| ip.is_ipv6() == v6).unwrap()
    }

    /// Sets the slice's endpoint, or empties the slice.
    fn set_slice(&self, name: &str, v6: bool, endpoint: Option<(SocketAddr, State)>) {
        let port = endpoint.map_or(1, |(address, _)| address.port());
        let endpoints: Vec<Value> = endpoint
            .iter()
            .map(|(address, state)| {
                let ready = matches!(state, State::Ready);
                json!({
                    "addresses": [address.ip()],
                    "conditions": { "ready": ready, "serving": true, "terminating": !ready },
                })
            })
            .collect();

        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {"name": name, "labels": {"kubernetes.io/service-name": "web"}},
            "addressType": if v6 { "IPv6" } else { "IPv4" },
            "ports": [{"name": "", "port": port, "protocol": "TCP"}],
            "endpoints": endpoints,
        });
        self.api.apply(SLICES, &slice);
    }

    /// Waits until all nodes' kernels send connections to an endpoint, or none does.
    fn wait_for_rules(&self, address: SocketAddr, should_exist: bool) {
        let verb = if should_exist { "knows" } else { "forgets" };
        for node in NODES {
            let netns = self.netns(node);
            until(&format!("{node} {verb} {address}"), || {
                (has_endpoint(&netns, address)? == should_exist).then_some(())
            });
        }
    }

    /// Each node's conntrack entries for connections from a port.
    fn conntrack_entries(&self, port: u16) -> String {
        let port_filter = format!("sport={port} ");
        let mut entries = String::new();
        for node in NODES {
            let listed = self.lab.exec(node, &["conntrack", "-L", "-p", "tcp"]).out;
            for line in listed.lines().filter(|line| line.contains(&port_filter)) {
                entries += &format!("{node}: {line}\n");
            }
        }
        entries
    }

    /// Takes endpoints through their lifecycle one by one: added, drained, removed, and refusing connections
    /// from then on.
    fn cycle_endpoints(&self, worker: usize, ports: std::ops::Range<u16>, clients: &[Client]) -> usize {
        let v6 = worker % 2 == 1;
        let pod = if worker < 2 { "web2" } else { "web3" };
        let name = format!("web-{worker}");
        let ip = self.address(pod, v6);
        let mut cycles = 0;
        let mut drained = VecDeque::<DrainedEndpoint>::new();

        for port in ports {
            if clients.iter().any(Client::has_failed) {
                break;
            }

            let address = SocketAddr::new(ip, port);
            let endpoint = Endpoint::open(self.netns(pod), address);
            self.set_slice(&name, v6, Some((address, State::Ready)));
            self.wait_for_rules(address, true);

            self.set_slice(&name, v6, Some((address, State::Draining)));
            self.wait_for_rules(address, false);

            drained.push_back(DrainedEndpoint::new(endpoint, clients));
            self.set_slice(&name, v6, None);
            while drained.front().is_some_and(|first| first.can_close(clients)) {
                drained.pop_front();
            }
            cycles += 1;
        }

        // Close the remaining endpoints too, while other workers continue.
        wait_until("the clients' connections end", || {
            let can_close = drained.iter().all(|last| last.can_close(clients));
            can_close || clients.iter().any(Client::has_failed)
        });
        cycles
    }
}

/// Whether a node's rules have an endpoint, or `None` if they could not be listed.
fn has_endpoint(node: &NetNs, address: SocketAddr) -> Option<bool> {
    let family = if address.is_ipv6() { "ip6" } else { "ip" };
    let mut nft = Command::new("nft");
    nft.args(["list", "table", family, "svcnet"]);
    let listed = node.run(|| nft.output()).unwrap().unwrap();
    // nft lists a table in several requests, and fails if a set is deleted between two of them.
    if !listed.status.success() {
        eprintln!("asking again: {listed:?}");
        return None;
    }

    let suffix = format!(": {} . {}", address.ip(), address.port());
    let text = String::from_utf8_lossy(&listed.stdout);
    let exists = text
        .split([',', '\n'])
        .map(|element| element.trim_end().trim_end_matches('}').trim_end())
        .any(|element| element.ends_with(&suffix));
    Some(exists)
}

#[test]
fn slow_no_connection_fails_while_endpoints_come_drain_and_go() {
    const WORKERS: u16 = 4;
    let cycles = u16::try_from(env_count("SVCNET_CHURN_ENDPOINTS", 50)).unwrap();
    let fixture = Fixture::up();

    let service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": "web"},
        "spec": {
            "type": "NodePort",
            "ipFamilyPolicy": "RequireDualStack",
            "ports": [{"port": 80, "protocol": "TCP", "nodePort": NODE_PORT}],
        },
    });
    fixture.api.apply(SERVICES, &service);

    // One endpoint of each family stays throughout.
    let mut permanent_endpoints = Vec::new();
    for v6 in [false, true] {
        let address = SocketAddr::new(fixture.address("web3", v6), 9000);
        permanent_endpoints.push(Endpoint::open(fixture.netns("web3"), address));
        fixture.set_slice(
            &format!("always-{}", if v6 { 6 } else { 4 }),
            v6,
            Some((address, State::Ready)),
        );
        fixture.wait_for_rules(address, true);
    }

    let created = fixture.api.get(&format!("{SERVICES}/web"));
    let vips = created["spec"]["clusterIPs"].as_array().unwrap();
    let vips: Vec<IpAddr> = vips
        .iter()
        .map(|ip| ip.as_str().unwrap().parse().unwrap())
        .collect();
    let nodes: [IpAddr; 2] = ["172.30.0.11", "fd00:172:30::11"].map(|ip| ip.parse().unwrap());

    let mut clients = Vec::new();
    for member in ["near", "n1"] {
        let netns = fixture.netns(member);
        for vip in &vips {
            clients.push(Client::start(member, &netns, SocketAddr::new(*vip, 80)));
        }
    }

    let outside = fixture.netns("client");
    for node in nodes {
        clients.push(Client::start(
            "client",
            &outside,
            SocketAddr::new(node, NODE_PORT),
        ));
    }

    let cycles_per_worker = cycles.div_ceil(WORKERS);
    let done: usize = std::thread::scope(|scope| {
        let fixture = &fixture;
        let clients = &clients[..];
        let workers: Vec<_> = (0..WORKERS)
            .map(|worker| {
                let first = FIRST_PORT + worker * cycles_per_worker;
                scope.spawn(move || {
                    fixture.cycle_endpoints(worker.into(), first..first + cycles_per_worker, clients)
                })
            })
            .collect();
        workers.into_iter().map(|worker| worker.join().unwrap()).sum()
    });

    let connections: usize = clients.iter().map(Client::connections).sum();
    let mut slowest = Duration::ZERO;
    for client in clients {
        let slow = client.end().unwrap_or_else(|failure| {
            let tracked = fixture.conntrack_entries(failure.port);
            panic!("after {done} endpoints: {}\n{tracked}", failure.why)
        });
        slowest = slowest.max(slow);
    }

    assert!(done >= usize::from(cycles));
    println!(
        "{done} endpoints came, drained and went under {connections} connections, \
         the slowest took {slowest:?}"
    );
}
