//! Tests traffic between the pods of a node that runs the overlay and the pods of a node that is configured
//! manually, as flannel would configure it (pkg/backend/vxlan in flannel's source).

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use k8s_openapi::api::core::v1::Node;
use serde_json::{Value, json};
use svcnet_poll::wait_until;

use svcnet_runtime::Change;

use crate::world::{Machine, OverlayThread, connect, pings};

/// flannel's names and addresses for one address family.
struct Family {
    /// Addresses of both nodes.
    nodes: [&'static str; 2],
    /// Pod networks of both nodes without their last group, and the length of their prefix.
    pods: [&'static str; 2],
    prefix: u8,
    /// The last group of a network's address.
    network_suffix: &'static str,
    /// Prefix length of a single address.
    host_prefix: u8,
    link: &'static str,
    data: &'static str,
    address: &'static str,
}

const V4: Family = Family {
    nodes: ["172.30.0.11", "172.30.0.12"],
    pods: ["10.244.1.", "10.244.2."],
    prefix: 24,
    network_suffix: "0",
    host_prefix: 32,
    link: "flannel.1",
    data: "flannel.alpha.coreos.com/backend-data",
    address: "flannel.alpha.coreos.com/public-ip",
};
const V6: Family = Family {
    nodes: ["fd00:30::11", "fd00:30::12"],
    pods: ["fd00:10:244:1::", "fd00:10:244:2::"],
    prefix: 64,
    network_suffix: "",
    host_prefix: 128,
    link: "flannel-v6.1",
    data: "flannel.alpha.coreos.com/backend-v6-data",
    address: "flannel.alpha.coreos.com/public-ipv6",
};

impl Family {
    fn network(&self, node_index: usize) -> String {
        format!("{}{}", self.pods[node_index], self.network_suffix)
    }

    fn node(&self, node_index: usize, annotations: &BTreeMap<String, String>) -> Arc<Node> {
        let node = json!({
            "metadata": { "name": format!("n{}", node_index + 1), "annotations": annotations },
            "spec": { "podCIDRs": [format!("{}/{}", self.network(node_index), self.prefix)] },
            "status": { "addresses": [{ "type": "InternalIP", "address": self.nodes[node_index] }] },
        });
        Arc::new(serde_json::from_value(node).unwrap())
    }
}

/// Serves one request at the address of the tests' API server, and returns its body.
fn serve_one_request(machine: &Machine) -> JoinHandle<Value> {
    let listener = machine.ns.run(|| TcpListener::bind("127.0.0.1:9").unwrap());
    let listener = listener.unwrap();

    thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let mut request = Vec::new();
        loop {
            let mut part = [0; 4096];
            let length = stream.read(&mut part).unwrap();
            request.extend_from_slice(&part[..length]);

            let text = String::from_utf8_lossy(&request);
            let body = text.split_once("\r\n\r\n").map_or("", |(_, body)| body);

            if let Ok(body) = serde_json::from_str(body) {
                assert!(text.starts_with("PATCH /api/v1/nodes/n1/status"), "{text}");
                let node = json!({ "metadata": { "name": "n1" } }).to_string();
                let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", node.len());
                stream.write_all((head + &node).as_bytes()).unwrap();
                return body;
            }

            assert!(length > 0, "{text}");
        }
    })
}

fn run_all(machine: &Machine, commands: &[String]) {
    for command in commands {
        assert!(machine.run(command).success, "{command}");
    }
}

/// Connects a pod as flannel's CNI plugin does, through the bridge plugin.
fn pod(machine: &mut Machine, family: &Family) -> Machine {
    let mut pod = Machine::new("pod");
    machine.rt.add_bridge("cni0", None, None).unwrap();
    let pods = family.pods[1];
    let prefix = family.prefix;
    machine.add_address("cni0", &format!("{pods}1/{prefix}"));

    let bridge = machine.rt.link("cni0").unwrap().map(|link| link.index);
    connect(machine, "veth", &mut pod, "eth0", bridge, Some(1430));
    run_all(machine, &["ip link set veth up".to_string()]);
    pod.add_address("eth0", &format!("{pods}2/{prefix}"));
    run_all(&pod, &[format!("ip route add default via {pods}1")]);
    pod
}

/// Sets up the other node and returns its annotations.
fn run_flannel(machine: &Machine, family: &Family, peer_annotations: &Value) -> BTreeMap<String, String> {
    let Family { link, nodes, .. } = family;
    let own = family.network(1);
    run_all(
        machine,
        &[
            format!(
                "ip link add {link} type vxlan id 1 dev eth0 local {} dstport 8472 nolearning",
                nodes[1]
            ),
            format!("ip link set {link} mtu 1430"),
            format!("ip addr add {own}/{} dev {link}", family.host_prefix),
            format!("ip link set {link} up"),
            "sysctl -qw net.ipv4.ip_forward=1".to_string(),
            "sysctl -qw net.ipv6.conf.all.forwarding=1".to_string(),
        ],
    );
    let mac = machine.json(&format!("ip -j link show {link}"))[0]["address"].clone();

    assert_eq!(
        peer_annotations["flannel.alpha.coreos.com/kube-subnet-manager"],
        "true"
    );
    assert_eq!(peer_annotations["flannel.alpha.coreos.com/backend-type"], "vxlan");
    let data: Value = serde_json::from_str(peer_annotations[family.data].as_str().unwrap()).unwrap();
    assert_eq!(data["VNI"], 1);

    let peer_mac = data["VtepMAC"].as_str().unwrap();
    let peer = peer_annotations[family.address].as_str().unwrap();
    let net = family.network(0);
    let prefix = family.prefix;
    run_all(
        machine,
        &[
            format!("ip neigh replace {net} lladdr {peer_mac} dev {link} nud permanent"),
            format!("bridge fdb append {peer_mac} dev {link} dst {peer} self permanent"),
            format!("ip route replace {net}/{prefix} via {net} dev {link} onlink"),
        ],
    );

    let data = format!("{{\"VNI\":1,\"VtepMAC\":{mac}}}");
    let texts = [
        ("flannel.alpha.coreos.com/kube-subnet-manager", "true"),
        ("flannel.alpha.coreos.com/backend-type", "vxlan"),
        (family.data, &data),
        (family.address, nodes[1]),
    ];
    texts
        .map(|(name, text)| (name.to_string(), text.to_string()))
        .into()
}

fn assert_connectivity(family: &Family) {
    let mut a = Machine::new("a");
    let mut b = Machine::new("b");
    connect(&mut a, "eth0", &mut b, "eth0", None, None);
    for (machine, address) in [&mut a, &mut b].into_iter().zip(family.nodes) {
        machine.add_address("eth0", &format!("{address}/{}", family.prefix));
        run_all(machine, &["ip link set eth0 up".to_string()]);
    }

    let request = serve_one_request(&a);
    let overlay = OverlayThread::start(&a.ns, 1);
    let own = family.node(0, &BTreeMap::new());
    overlay.send(Change::Reset(vec![own]));
    let annotations = request.join().unwrap()["metadata"]["annotations"].take();

    // A pod of svcnet has a single address, and its node routes to it.
    a.rt.add_bridge("svcnet0", None, None).unwrap();
    let pods = family.pods[0];
    let prefix = family.prefix;
    a.add_address("svcnet0", &format!("{pods}1/{prefix}"));
    let bridge = a.rt.link("svcnet0").unwrap().map(|link| link.index);

    let mut pod_a = Machine::new("pod");
    connect(&mut a, "pod", &mut pod_a, "eth0", bridge, Some(1430));
    run_all(&a, &["ip link set pod up".to_string()]);
    pod_a.add_address("eth0", &format!("{pods}2/{}", family.host_prefix));
    run_all(
        &pod_a,
        &[format!("ip route add default via {pods}1 dev eth0 onlink")],
    );

    let pod_b = pod(&mut b, family);
    let flannel_annotations = run_flannel(&b, family, &annotations);
    overlay.send(Change::Apply(family.node(1, &flannel_annotations)));

    let [address_a, address_b] = family.pods.map(|pods| format!("{pods}2"));
    wait_until("svcnet's pod reaches flannel's", || pings(&pod_a, &address_b));
    wait_until("flannel's pod reaches svcnet's", || pings(&pod_b, &address_a));
    wait_until("flannel's node reaches svcnet's pod", || pings(&b, &address_a));
    wait_until("svcnet's node reaches flannel's pod", || pings(&a, &address_b));
    wait_until("the path is probed", || overlay.status()["encapsulated"] == 1);
    assert_eq!(overlay.status()["limited"], json!({}));

    // The second node migrates to svcnet, so it no longer has flannel's annotations.
    overlay.send(Change::Apply(family.node(1, &BTreeMap::new())));
    let mac = svcnet_overlay::desired::vxlan_mac("n2").to_string();
    let [neighbours, fdb] = ["ip neigh", "bridge fdb"].map(|table| format!("{table} show dev svcnet.1"));
    wait_until("its entries follow", || {
        a.run(&neighbours).stdout.contains(&mac) && a.run(&fdb).stdout.contains(&mac)
    });
}

#[test]
fn pods_reach_those_of_a_node_with_flannel_over_ipv4() {
    assert_connectivity(&V4);
}

#[test]
fn pods_reach_those_of_a_node_with_flannel_over_ipv6() {
    assert_connectivity(&V6);
}
