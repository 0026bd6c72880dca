//! A running cluster changes from VXLAN to WireGuard and back, node by node.

use svcnet_e2e::{Lab, wait_until};

use crate::wireguard::stream::{Connection, Stream, assert_transfer};
use crate::wireguard::{PathKind, await_path, await_status_text, restart, shell, start_pods};

const NODES: [&str; 3] = ["n2", "n1", "n3"];

const ECHO: &str = "
apiVersion: v1
kind: Service
metadata: {name: echo}
spec:
  type: NodePort
  ipFamilyPolicy: RequireDualStack
  selector: {echo: here}
  ports: [{port: 7000, nodePort: 30700}]
";

/// Connections whose source n2 translates: through its node port, and from its pod to another node.
fn translated_connections(lab: &Lab) -> [Connection; 4] {
    [
        ("client", "172.30.0.12:30700", "web3"),
        ("client", "[fd00:172:30::12]:30700", "web3"),
        ("web2", "172.30.0.13:7000", "n3"),
        ("web2", "[fd00:172:30::13]:7000", "n3"),
    ]
    .map(|(from, address, to)| Connection::open(lab, from, address, to, 7000))
}

fn switch(lab: &Lab, node: &str, mode: &str) {
    let kind = if node == "n1" { "server" } else { "agent" };
    restart(lab, node, &[&format!("--{kind}-arg=--overlay={mode}")]);
}

/// The backend that a node announces to flannel.
fn flannel_backend(lab: &Lab, node: &str) -> Option<String> {
    let path = r"{.metadata.annotations.flannel\.alpha\.coreos\.com/backend-type}";
    lab.value(&format!("node/{node}"), path)
}

fn wait_until_gone(lab: &Lab, text: &str) {
    for node in NODES {
        wait_until(&format!("{node} has no {text}"), || {
            !shell(lab, node, "ip link; nft list tables").contains(text)
        });
    }
}

#[test]
fn slow_no_packet_is_lost_on_the_way_to_wireguard_and_back() {
    let lab = Lab::up(&["--dual-stack"]);
    start_pods(&lab, 3);

    // As on RHEL. While a pair switches, its two directions use different links.
    let filter = "cd /proc/sys/net/ipv4/conf; echo 1 > all/rp_filter; echo 2 > eth0/rp_filter";
    for node in NODES {
        shell(&lab, node, filter);
    }

    lab.kubectl(&["label", "pod", "web3", "echo=here"]).text();
    lab.apply(ECHO);
    let mut connections = Vec::from(translated_connections(&lab));
    let pairs = [("web1", "web2"), ("web2", "web3"), ("web3", "web1")];
    let streams = pairs.map(|(from, to)| Stream::start(&lab, from, to));

    switch(&lab, "n2", "wireguard");
    await_status_text(
        &lab,
        "n2",
        "n3: NOT ENCRYPTED; it does not run with --overlay wireguard",
    );
    await_status_text(
        &lab,
        "n3",
        "NOT ENCRYPTED: n2 uses WireGuard, and this node does not: start it with --overlay wireguard",
    );

    switch(&lab, "n1", "wireguard");
    await_path(&lab, "n2", "n1", PathKind::Direct);
    switch(&lab, "n3", "wireguard");
    wait_until_gone(&lab, "svcnet.1");
    wait_until("n2 announces WireGuard to flannel", || {
        flannel_backend(&lab, "n2").as_deref() == Some("wireguard")
    });

    // These pods still have the larger MTU of VXLAN.
    assert_transfer(&lab, "web2", "web3", &lab.pod_ip("web3"));
    connections.extend(translated_connections(&lab));
    connections.iter().for_each(Connection::assert_works);

    for node in NODES {
        switch(&lab, node, "vxlan");
        streams.iter().for_each(Stream::await_progress);
        connections.iter().for_each(Connection::assert_works);
    }

    wait_until_gone(&lab, "svcnet-w");
    assert_eq!(flannel_backend(&lab, "n2").as_deref(), Some("vxlan"));
    wait_until("no node announces WireGuard", || {
        let nodes = lab.kubectl(&["get", "nodes", "-o", "jsonpath={..annotations}"]);
        !nodes.text().contains("svcnet.io/wireguard")
    });
    connections.iter().for_each(Connection::assert_works);
    streams.into_iter().for_each(Stream::assert_no_loss);
}
