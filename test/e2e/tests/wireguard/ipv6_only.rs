//! Nodes, pods and Services without any IPv4 address.

use svcnet_e2e::{Lab, wait_until};

use crate::wireguard::stream::assert_transfer;
use crate::wireguard::{PathKind, await_path, await_status_text, get, reaches, restart, shell};

struct Node {
    name: &'static str,
    address: &'static str,
}

const SERVER: Node = Node {
    name: "n1",
    address: "fd00:172:30::11",
};
const AT_HOME: Node = Node {
    name: "n2",
    address: "fd00:192:168:1::12",
};
const IN_SHOP: Node = Node {
    name: "n3",
    address: "fd00:192:168:1::13",
};
const NODES: [Node; 3] = [SERVER, AT_HOME, IN_SHOP];

const WEB: &str = "
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: NodePort
  clusterIP: 'fd00:10:96::80'
  selector: {app: web}
  ports: [{port: 80, nodePort: 30080}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec: {defaultBackend: {service: {name: web, port: {number: 80}}}}
";
const POLICY: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec:
  podSelector: {matchLabels: {name: web3}}
  ingress: [{from: [{podSelector: {matchLabels: {name: web2}}}]}]
";

/// The agents of a lab always join over IPv4.
fn lab_without_ipv4() -> Lab {
    let lab = Lab::up(&[
        "--dual-stack",
        "--site=home=1",
        "--site=shop=1,strict",
        "--server-arg=--node-ip=fd00:172:30::11",
        "--server-arg=--tls-san=172.30.0.11",
        "--server-arg=--cluster-cidr=fd00:10:244::/48",
        "--server-arg=--service-cluster-ip-range=fd00:10:96::/112",
    ]);

    for node in [AT_HOME, IN_SHOP] {
        let own = format!("--agent-arg=--node-ip={}", node.address);
        restart(
            &lab,
            node.name,
            &[&own, "--agent-arg=--server=https://[fd00:172:30::11]:6443"],
        );
    }
    for node in NODES {
        shell(&lab, node.name, "ip -4 address flush dev eth0");
    }
    lab
}

#[test]
fn slow_pods_services_names_the_ingress_and_policies_work_directly_and_through_the_relay() {
    let lab = lab_without_ipv4();
    let pods = ["web1", "web2", "web3"];
    for (pod, node) in pods.into_iter().zip(NODES) {
        let name = format!("--label=name={pod}");
        lab.pod_with(pod, node.name, "app=web", &["--container-port=80", &name]);
    }
    lab.apply(WEB);

    for member in ["web1", "web2", "web3", "n1", "n2", "n3"] {
        reaches(&lab, member, ("fd00:10:96::80", 80), &pods);
    }
    for port in [30080, 80] {
        reaches(&lab, "client", (SERVER.address, port), &pods);
    }

    let name = [
        "dig",
        "@fd00:10:96::a",
        "+short",
        "web.default.svc.cluster.local",
        "AAAA",
    ];
    assert_eq!(lab.exec("web3", &name).text(), "fd00:10:96::80");

    await_status_text(&lab, "n2", "n1: direct to [fd00:172:30::11]:51820");
    await_path(&lab, "n2", "n3", PathKind::Relayed);
    let web3 = lab.pod_ip("web3");
    assert_transfer(&lab, "web2", "web3", &web3);
    assert_transfer(&lab, "n1", "n3", IN_SHOP.address);

    lab.apply(POLICY);
    wait_until("the policy shuts web1 out", || {
        get(&lab, "web1", &web3, 80, "/").is_none()
    });
    reaches(&lab, "web2", (&web3, 80), &["web3"]);
}
