//! Connections between the LAN and pods are cached on every node that they pass.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde_json::{Value, json};
use socket2::Type;
use svcnet_e2e::chain::{Attached, Chain};
use svcnet_e2e::{until, wait_until};
use svcnet_netlink::ethtool::Ethtool;
use svcnet_netlink::netns::OwnedNetNs;

use crate::fast_path::cluster::{Cluster, SERVICE_PORT};
use crate::fast_path::forwarding::segmented_datagrams_arrive;
use crate::fast_path::traffic::{self, Client, PORT, pattern};

pub(crate) const HOST_PORT: u16 = 7070;
/// The node ports of `near` and `far`.
pub(crate) const NODE_PORTS: [u16; 2] = [30_001, 30_002];

/// A cluster whose Services have node ports, and addresses that n1 announces. A container on n1 has a host
/// port, and the LAN's host `client` is an echo server too.
pub(crate) struct Lan {
    pub(crate) cluster: Cluster,
    _container: OwnedNetNs,
}

/// One kind of connection.
#[derive(Debug)]
pub(crate) struct Route {
    pub(crate) name: String,
    from: &'static str,
    to: SocketAddr,
}

impl Route {
    /// One route for each address.
    pub(crate) fn all(name: &str, from: &'static str, addresses: Vec<SocketAddr>) -> Vec<Self> {
        addresses
            .into_iter()
            .map(|to| Self {
                name: format!("{from} to {name} (IPv{})", if to.is_ipv4() { 4 } else { 6 }),
                from,
                to,
            })
            .collect()
    }
}

impl Lan {
    pub(crate) fn new(cluster: Cluster) -> Self {
        let pool = json!({
            "apiVersion": "metallb.io/v1beta1",
            "kind": "IPAddressPool",
            "metadata": {"name": "lan", "namespace": "metallb-system"},
            "spec": {"addresses": ["172.30.0.240-172.30.0.250", "fd00:172:30::f0/124"]},
        });
        cluster.lab.apply(&pool.to_string());
        announce_from(&cluster, "n1");

        for (name, port) in ["near", "far"].into_iter().zip(NODE_PORTS) {
            let patch = json!([
                {"op": "add", "path": "/spec/type", "value": "LoadBalancer"},
                {"op": "add", "path": "/spec/ports/0/nodePort", "value": port},
                {"op": "add", "path": "/spec/ports/1/nodePort", "value": port},
            ]);
            cluster
                .lab
                .kubectl(&["patch", "svc", name, "--type=json", "-p", &patch.to_string()])
                .text();
        }

        let container = OwnedNetNs::unique("e2e-host-port").unwrap();
        let mappings = ["tcp", "udp"]
            .map(|protocol| json!({"hostPort": HOST_PORT, "containerPort": PORT, "protocol": protocol}));
        let mut attached = Attached::pod("host-port", container.path());
        attached.runtime = json!({"portMappings": mappings});
        Chain::of(&cluster.lab, "n1", "1.0.0").add(&attached).unwrap();

        traffic::serve(&container);
        traffic::serve(&cluster.netns("client"));
        Self {
            cluster,
            _container: container,
        }
    }

    pub(crate) fn routes(&self) -> Vec<Route> {
        let mut routes = Route::all("a host port", "client", self.host("n1", HOST_PORT));
        routes.extend(Route::all("the LAN", "visitor", self.host("client", PORT)));

        for (name, port) in ["near", "far"].into_iter().zip(NODE_PORTS) {
            routes.extend(Route::all(
                &format!("the node port of {name}"),
                "client",
                self.host("n1", port),
            ));
            routes.extend(self.load_balancer(name));
        }
        routes
    }

    fn load_balancer(&self, name: &str) -> Vec<Route> {
        let path = "{.status.loadBalancer.ingress[*].ip}";
        let addresses = self.cluster.addresses(&format!("svc/{name}"), path, SERVICE_PORT);
        Route::all(&format!("the address of {name}"), "client", addresses)
    }

    /// Returns once the client sends the Services' packets to this node.
    pub(crate) fn move_addresses(&self, node: &str) {
        announce_from(&self.cluster, node);

        let holder = self
            .cluster
            .shell(node, "ip -br link show eth0 | awk '{print $3}'");
        for route in ["near", "far"].iter().flat_map(|name| self.load_balancer(name)) {
            let show = format!("ip neighbour show {}", route.to.ip());
            wait_until("the client knows no other holder", || {
                let entry = self.cluster.shell("client", &show);
                entry.is_empty() || entry.contains(holder.trim())
            });
        }
    }

    /// A port at each address that a host has on the LAN.
    fn host(&self, member: &str, port: u16) -> Vec<SocketAddr> {
        let links = self
            .cluster
            .shell(member, "ip -j address show dev eth0 scope global");
        let links: Value = serde_json::from_str(&links).unwrap();
        links[0]["addr_info"]
            .as_array()
            .unwrap()
            .iter()
            .filter_map(|address| address["local"].as_str())
            .map(|ip| (ip.parse::<IpAddr>().unwrap(), port).into())
            .collect()
    }

    #[track_caller]
    pub(crate) fn connect(&self, route: &Route, kind: Type) -> Client {
        let from = self.cluster.netns(route.from);
        until(&format!("{route:?} connects"), || {
            Client::try_connect(&from, kind, route.to)
        })
    }

    #[track_caller]
    pub(crate) fn connect_cached(&self, route: &Route, kind: Type) -> Client {
        let client = self.connect(route, kind);
        wait_until(&format!("{route:?} is cached for {kind:?}"), || {
            self.cluster.bypasses_routing(&client)
        });
        client
    }
}

fn announce_from(cluster: &Cluster, node: &str) {
    let advertisement = json!({
        "apiVersion": "metallb.io/v1beta1",
        "kind": "L2Advertisement",
        "metadata": {"name": "lan", "namespace": "metallb-system"},
        "spec": {"nodeSelectors": [{"matchLabels": {"kubernetes.io/hostname": node}}]},
    });
    cluster.lab.apply(&advertisement.to_string());
}

fn every_route_carries_data(lan: &Lan) {
    let routes = lan.routes();
    assert_eq!(routes.len(), 12, "both address families: {routes:?}");

    // Without offload, the entry node segments the packets that it has merged or decapsulated, and the
    // receivers verify the checksums.
    for without_offload in [&[][..], &["n1"], &["n2", "client"]] {
        for member in without_offload {
            let ethtool = lan.cluster.netns(member).run(Ethtool::open).unwrap().unwrap();
            ethtool.set_tx_checksum("eth0", false).unwrap();
        }

        for route in &routes {
            lan.connect_cached(route, Type::STREAM).stream(1024);

            let udp = lan.connect_cached(route, Type::DGRAM);
            for length in [1, 2, 17, 1000, 1001, 1400] {
                for _ in 0..3 {
                    udp.echo(&pattern(length));
                }
            }
            if !without_offload.contains(&"client") {
                segmented_datagrams_arrive(&udp);
            }
        }
    }
}

#[test]
fn connections_with_the_lan_are_cached_with_vxlan() {
    let lan = Lan::new(Cluster::up(&["--dual-stack"]));
    lan.cluster.wait_for_self_test();

    let route = &Route::all("the LAN", "visitor", lan.host("client", PORT))[0];
    let client = lan.connect(route, Type::STREAM);
    wait_until("`why` reports the cached connection", || {
        lan.cluster.wait_until_cached(&client);
        let why = lan
            .cluster
            .lab
            .exec("n1", &["svcnet", "why", "pod/visitor", &route.to.to_string()]);
        why.out.contains("the fast path of n1 caches")
    });

    every_route_carries_data(&lan);
}

#[test]
fn slow_connections_with_the_lan_are_cached_with_direct_routes() {
    every_route_carries_data(&Lan::new(Cluster::up(&[
        "--dual-stack",
        "--agent-arg=--overlay=direct",
    ])));
}

#[test]
fn slow_the_new_holder_of_an_address_caches_its_flows() {
    let lan = Lan::new(Cluster::up(&[]));
    let client = lan.connect_cached(&lan.load_balancer("far")[0], Type::DGRAM);

    lan.move_addresses("n2");
    wait_until("the flow is cached again", || {
        lan.cluster.bypasses_routing(&client)
    });
}

/// Decrypted packets pass the underlay's programs again, and look like cleartext ones.
#[test]
#[ignore = "needs a kernel with ESP: test/vm/run fast-path"]
fn a_flow_that_ipsec_protects_is_not_cached() {
    let lan = Lan::new(Cluster::up(&[]));
    let cluster = &lan.cluster;
    let route = &lan.load_balancer("near")[0];
    let client_ip = lan.host("client", 0)[0].ip();

    let tunnel = format!("src {client_ip} dst 172.30.0.11 proto esp mode tunnel");
    let key = format!("aead 'rfc4106(gcm(aes))' 0x{} 128", "42".repeat(20));
    for (member, direction) in [("client", "out"), ("n1", "fwd")] {
        let selector = format!("src {client_ip} dst {} dir {direction}", route.to.ip());
        cluster.shell(
            member,
            &format!("ip xfrm state add {} {key}", tunnel.replace("esp", "esp spi 256")),
        );
        cluster.shell(member, &format!("ip xfrm policy add {selector} tmpl {tunnel}"));
    }

    // Only the replies are sent in the clear.
    let client = lan.connect(route, Type::DGRAM);
    wait_until("the replies are cached", || {
        cluster.passes_per_trip(&client)[0] < 2
    });
    for _ in 0..10 {
        std::thread::sleep(Duration::from_millis(200));
        assert_ne!(cluster.passes_per_trip(&client)[0], 0);
    }
}

#[test]
fn slow_cached_packets_keep_the_priority_that_a_rule_assigns() {
    let lan = Lan::new(Cluster::up(&[]));
    let rules = format!(
        "table ip t {{ chain c {{ type filter hook forward priority 0; meta priority set \"1:7\"; }}; }}; \
         table netdev t {{ chain c {{ type filter hook egress device eth0 priority 0; \
           udp sport {SERVICE_PORT} meta priority != \"1:7\" drop; }}; }}"
    );
    lan.cluster.shell("n1", &format!("nft '{rules}'"));

    // A reply with another priority would be lost.
    let client = lan.connect_cached(&lan.load_balancer("near")[0], Type::DGRAM);
    client.echo(b"ping");
}
