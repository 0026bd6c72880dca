//! Makes the cluster a lived-in one, and adds frontends of the opt-in features for the workload's pods.

use std::fs;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::process::Command;

use serde_json::{Value, json};
use svcnet_e2e::CommandOutput;
use svcnet_e2e::lived_in::{LivedIn, Variant};
use svcnet_netlink::netns::NetNs;

use super::api::Api;
use super::backend::PORT;
use super::cluster::{Cluster, kubeconfig};
use super::network::OBSERVER_ADDRESS;
use super::topology::{FIRST_SERVER, Host, Name, Role};
use super::workload::{SERVICES, pod_name, service};

/// The fixture's `--api-address`.
pub(crate) const API_ADDRESS: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 10);
/// An entry in the fixture's `coredns-custom`, with the address [`OBSERVER_ADDRESS`].
pub(crate) const OWN_NAME: &str = "operator.lived-in.test";
/// RFC 6762, section 3.
pub(crate) const MDNS_GROUP: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(224, 0, 0, 251), 5353);
/// Packets per second. The default would need a load that debug binaries cannot share a machine with.
pub(crate) const FAST_PATH_THRESHOLD: u64 = 16;
/// In the workload's pool.
pub(crate) const GATEWAY_ADDRESS: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 220);
pub(crate) const GATEWAY_TCP_PORT: u16 = 9000;
/// In the fixture's pool for BGP.
pub(crate) const ROUTED_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 46, 0, 1);
/// The only node that has a session with the router, so that the path of a failed connection is known.
pub(crate) const BGP_NODE: Name = "n2";
/// The host that runs BIRD.
pub(crate) const BGP_ROUTER: Name = "client";

const GATEWAY_API: &str = "gateway.networking.k8s.io/v1";
const ROUTER_CONFIG: &str = "/run/bird.conf";

/// The port on all nodes' addresses that routes to the pod of `node`.
pub(crate) fn node_address_port(node: &Host) -> u16 {
    8000 + u16::from(node.number)
}

/// The mDNS name of the LoadBalancer address of the pod of `node`.
pub(crate) fn mdns_name(node: &Host) -> String {
    format!("{}.local", pod_name(node))
}

/// The name of the same address in the fixture's `--lan-zone`.
pub(crate) fn zone_name(node: &Host) -> String {
    format!("{}.lab.home.arpa", pod_name(node))
}

/// The operator runs in the test's own namespace, which no fault of a host affects.
pub(crate) fn start_operator() -> LivedIn {
    let mut fixture = LivedIn::prepare(Variant::Ingress, &OBSERVER_ADDRESS.to_string());
    fixture.start_operator(&NetNs::current().unwrap());
    fixture
}

pub(crate) fn flags(fixture: &LivedIn, host: &Host) -> Vec<String> {
    let mut flags = Vec::new();
    if host.is_server() {
        flags.extend(fixture.server_flags());
    }
    if host.role != Role::ControlPlane {
        flags.extend(fixture.agent_flags());
        flags.push(format!("--fast-path-threshold={FAST_PATH_THRESHOLD}"));
    }
    flags
}

pub(crate) fn install(cluster: &mut Cluster, api: &Api) {
    start_router(cluster);

    let router = cluster.topology.host(BGP_ROUTER).address();
    let words = cluster.lived_in.as_ref().unwrap().install_command();
    let installed = Command::new(&words[0])
        .args(&words[1..])
        .arg(format!("--router={router}"))
        .arg(format!("--router-node={BGP_NODE}"))
        .env("KUBECONFIG", kubeconfig(FIRST_SERVER))
        .output();
    CommandOutput::from(installed.unwrap()).text();

    let nodes = cluster.topology.nodes();
    for node in &nodes {
        let mut spec = load_balancer(node, node_address_port(node));
        spec["loadBalancerClass"] = json!("svcnet.io/node");
        api.create(SERVICES, &service(&format!("door-{}", node.name), &spec));
    }

    let mut spec = load_balancer(&nodes[2], 80);
    spec["loadBalancerIP"] = json!(ROUTED_ADDRESS);
    api.create(SERVICES, &service("routed", &spec));

    create_gateway(api, &nodes[2]);
}

pub(crate) fn start_router(cluster: &mut Cluster) {
    let node = cluster.topology.host(BGP_NODE).address();
    let config = format!(
        "log stderr all;
         protocol device {{}}
         protocol kernel {{ ipv4 {{ export all; }}; }}
         protocol bgp {{
           local as 64501; neighbor {node} external; passive on;
           graceful restart on; error wait time 1, 4;
           ipv4 {{ import all; export none; }};
         }}"
    );
    fs::write(ROUTER_CONFIG, config).unwrap();
    cluster.spawn_peer(
        BGP_ROUTER,
        &["bird", "-f", "-c", ROUTER_CONFIG, "-s", "/run/bird.ctl"],
    );
}

fn load_balancer(backend: &Host, port: u16) -> Value {
    json!({
        "type": "LoadBalancer",
        "allocateLoadBalancerNodePorts": false,
        "selector": {"node": backend.name},
        "ports": [{"port": port, "targetPort": PORT}],
    })
}

fn create_gateway(api: &Api, backend: &Host) {
    let gateway = json!({
        "gatewayClassName": "svcnet",
        "addresses": [{"value": GATEWAY_ADDRESS}],
        "listeners": [
            {"name": "http", "port": 80, "protocol": "HTTP"},
            {"name": "tcp", "port": GATEWAY_TCP_PORT, "protocol": "TCP"},
        ],
    });
    let route = json!({
        "parentRefs": [{"name": "web"}],
        "rules": [{"backendRefs": [{"name": pod_name(backend), "port": 80}]}],
    });

    for (kind, resource, spec) in [
        ("Gateway", "gateways", &gateway),
        ("HTTPRoute", "httproutes", &route),
        ("TCPRoute", "tcproutes", &route),
    ] {
        api.create(
            &format!("/apis/{GATEWAY_API}/namespaces/default/{resource}"),
            &json!({"apiVersion": GATEWAY_API, "kind": kind, "metadata": {"name": "web"}, "spec": spec}),
        );
    }
}
