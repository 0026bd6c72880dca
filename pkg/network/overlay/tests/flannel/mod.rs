//! A node with the overlay and one that is set up by hand as flannel does it (pkg/backend/vxlan in flannel's
//! source): packets between their pods.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use k8s_openapi::api::core::v1::Node;
use serde_json::{Value, json};

use svcnet_runtime::Change;

use crate::world::{Machine, Running, connect, eventually, pings};

/// flannel's names and addresses for one address family.
struct Family {
    /// Addresses of both nodes.
    nodes: [&'static str; 2],
    /// Pod networks of both nodes without their last group, and the length of their prefix.
    pods: [&'static str; 2],
    prefix: u8,
    /// Prefix length of a single address.
    single: u8,
    link: &'static str,
    data: &'static str,
    address: &'static str,
}

const V4: Family = Family {
    nodes: ["172.30.0.11", "172.30.0.12"],
    pods: ["10.244.1.", "10.244.2."],
    prefix: 24,
    single: 32,
    link: "flannel.1",
    data: "flannel.alpha.coreos.com/backend-data",
    address: "flannel.alpha.coreos.com/public-ip",
};
const V6: Family = Family {
    nodes: ["fd00:30::11", "fd00:30::12"],
    pods: ["fd00:10:244:1::", "fd00:10:244:2::"],
    prefix: 64,
    single: 128,
    link: "flannel-v6.1",
    data: "flannel.alpha.coreos.com/backend-v6-data",
    address: "flannel.alpha.coreos.com/public-ipv6",
};

impl Family {
    fn network(&self, of: usize) -> String {
        // An IPv4 network ends in 0, an IPv6 network in nothing.
        let zero = if self.prefix == 24 { "0" } else { "" };
        format!("{}{zero}", self.pods[of])
    }

    fn node(&self, of: usize, annotations: &BTreeMap<String, String>) -> Arc<Node> {
        let node = json!({
            "metadata": { "name": format!("n{}", of + 1), "annotations": annotations },
            "spec": { "podCIDRs": [format!("{}/{}", self.network(of), self.prefix)] },
            "status": { "addresses": [{ "type": "InternalIP", "address": self.nodes[of] }] },
        });
        Arc::new(serde_json::from_value(node).unwrap())
    }
}

/// Answers one request at the address of the tests' API server, and returns its body.
fn one_request(machine: &Machine) -> JoinHandle<Value> {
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

fn must(machine: &Machine, commands: &[String]) {
    for command in commands {
        assert!(machine.run(command).0, "{command}");
    }
}

/// Connects a pod as flannel's CNI plugin does, by way of the plugin bridge.
fn pod(machine: &mut Machine, family: &Family) -> Machine {
    let mut pod = Machine::new("pod");
    machine.rt.add_bridge("cni0", None, None).unwrap();
    let (pods, prefix) = (family.pods[1], family.prefix);
    machine.address("cni0", &format!("{pods}1/{prefix}"));
    let bridge = machine.rt.link("cni0").unwrap().map(|link| link.index);
    connect(machine, "veth", &mut pod, "eth0", bridge, Some(1430));
    must(machine, &["ip link set veth up".to_string()]);
    pod.address("eth0", &format!("{pods}2/{prefix}"));
    must(&pod, &[format!("ip route add default via {pods}1")]);
    pod
}

/// Sets up the other node and returns its annotations.
fn run_flannel(machine: &Machine, family: &Family, of_peer: &Value) -> BTreeMap<String, String> {
    let Family { link, nodes, .. } = family;
    let own = family.network(1);
    must(
        machine,
        &[
            format!(
                "ip link add {link} type vxlan id 1 dev eth0 local {} dstport 8472 nolearning",
                nodes[1]
            ),
            format!("ip link set {link} mtu 1430"),
            format!("ip addr add {own}/{} dev {link}", family.single),
            format!("ip link set {link} up"),
            "sysctl -qw net.ipv4.ip_forward=1".to_string(),
            "sysctl -qw net.ipv6.conf.all.forwarding=1".to_string(),
        ],
    );
    let mac = machine.json(&format!("ip -j link show {link}"))[0]["address"].clone();

    assert_eq!(of_peer["flannel.alpha.coreos.com/kube-subnet-manager"], "true");
    assert_eq!(of_peer["flannel.alpha.coreos.com/backend-type"], "vxlan");
    let data: Value = serde_json::from_str(of_peer[family.data].as_str().unwrap()).unwrap();
    assert_eq!(data["VNI"], 1);
    let (peer_mac, peer) = (
        data["VtepMAC"].as_str().unwrap(),
        of_peer[family.address].as_str().unwrap(),
    );
    let (net, prefix) = (family.network(0), family.prefix);
    must(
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

fn both_ways(family: &Family) {
    let (mut a, mut b) = (Machine::new("a"), Machine::new("b"));
    connect(&mut a, "eth0", &mut b, "eth0", None, None);
    for (machine, address) in [&mut a, &mut b].into_iter().zip(family.nodes) {
        machine.address("eth0", &format!("{address}/{}", family.prefix));
        must(machine, &["ip link set eth0 up".to_string()]);
    }
    let request = one_request(&a);
    let overlay = Running::start(&a.ns, 1);
    let own = family.node(0, &BTreeMap::new());
    overlay.tell(Change::Reset(vec![own]));
    let annotations = request.join().unwrap()["metadata"]["annotations"].take();

    // A pod of svcnet has a single address, and its node routes to it.
    a.rt.add_bridge("svcnet0", None, None).unwrap();
    let (pods, prefix) = (family.pods[0], family.prefix);
    a.address("svcnet0", &format!("{pods}1/{prefix}"));
    let bridge = a.rt.link("svcnet0").unwrap().map(|link| link.index);
    let mut pod_a = Machine::new("pod");
    connect(&mut a, "pod", &mut pod_a, "eth0", bridge, Some(1430));
    must(&a, &["ip link set pod up".to_string()]);
    pod_a.address("eth0", &format!("{pods}2/{}", family.single));
    must(
        &pod_a,
        &[format!("ip route add default via {pods}1 dev eth0 onlink")],
    );

    let pod_b = pod(&mut b, family);
    let of_flannel = run_flannel(&b, family, &annotations);
    overlay.tell(Change::Apply(family.node(1, &of_flannel)));
    let [at_a, at_b] = family.pods.map(|pods| format!("{pods}2"));
    eventually("svcnet's pod reaches flannel's", || pings(&pod_a, &at_b));
    eventually("flannel's pod reaches svcnet's", || pings(&pod_b, &at_a));
    eventually("flannel's node reaches svcnet's pod", || pings(&b, &at_a));
    eventually("svcnet's node reaches flannel's pod", || pings(&a, &at_b));
    eventually("the path is probed", || overlay.status()["encapsulated"] == 1);
    assert_eq!(overlay.status()["limited"], json!({}));

    // The node moves to svcnet: its annotations are those of the overlay there.
    overlay.tell(Change::Apply(family.node(1, &BTreeMap::new())));
    let mac = svcnet_overlay::desired::vxlan_mac("n2").to_string();
    let [neighbours, fdb] = ["ip neigh", "bridge fdb"].map(|table| format!("{table} show dev svcnet.1"));
    eventually("its entries follow", || {
        a.run(&neighbours).1.contains(&mac) && a.run(&fdb).1.contains(&mac)
    });
}

#[test]
fn pods_reach_those_of_a_node_with_flannel_over_ipv4() {
    both_ways(&V4);
}

#[test]
fn pods_reach_those_of_a_node_with_flannel_over_ipv6() {
    both_ways(&V6);
}
