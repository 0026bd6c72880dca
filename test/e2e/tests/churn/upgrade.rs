//! A cluster of a released version is upgraded node by node under load, and keeps working, also with old and
//! new nodes mixed.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use svcnet_e2e::{Lab, until};
use svcnet_netlink::netns::NetNs;

use crate::load::{Client, Endpoint};

const NODES: [&str; 3] = ["n1", "n2", "n3"];
/// Connections that each client must make before the next node is upgraded.
const CONNECTIONS: usize = 200;
const ADDRESS: &str = "172.30.0.200";
const OBJECTS: &str = "
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: lan, namespace: POOL_NAMESPACE}
spec: {addresses: [172.30.0.200-172.30.0.220]}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: lan, namespace: POOL_NAMESPACE}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: LoadBalancer
  selector: {app: web}
  ports: [{port: 80, targetPort: 8080, nodePort: 30080}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: closed}
spec:
  podSelector: {matchLabels: {app: closed}}
  policyTypes: [Ingress]
";

fn environment(name: &str) -> PathBuf {
    std::env::var_os(name)
        .unwrap_or_else(|| panic!("{name} is not set: test/upgrade sets it"))
        .into()
}

/// Replaces the binary atomically, as `install.sh` does: running processes keep the old one.
fn replace(binary: &Path, by: &Path) {
    let aside = binary.with_extension("new");
    fs::copy(by, &aside).unwrap();
    fs::rename(&aside, binary).unwrap();
}

fn restart(lab: &Lab, node: &str) {
    let stop = lab.lab(&["node", "stop"], &[node, "--keep-pods"]);
    assert!(stop.ok, "{stop:?}");
    let start = lab.lab(&["node", "start"], &[node]);
    assert!(start.ok, "{start:?}");
}

/// The MAC addresses that answer ARP for the load balancer's address.
fn owners(lab: &Lab) -> BTreeSet<String> {
    let asked = lab.exec("client", &["arping", "-c", "3", "-w", "4", ADDRESS]);
    let addresses = asked
        .out
        .split_whitespace()
        .filter(|word| word.matches(':').count() == 5);
    addresses
        .map(|address| address.trim_matches(['[', ']', '(', ')']).to_lowercase())
        .collect()
}

/// Starts a pod that joins the Service once its port is open.
fn open_endpoint(lab: &Lab, pod: &str, node: &str) -> Endpoint {
    lab.pod(pod, node, "app=new");
    let at = format!("{}:8080", lab.pod_ip(pod)).parse().unwrap();
    let endpoint = Endpoint::open(NetNs::open(&lab.namespace(pod)).unwrap(), at);
    lab.kubectl(&["label", "pod", pod, "--overwrite", "app=web"])
        .text();
    endpoint
}

#[test]
#[ignore = "needs a released version: test/upgrade builds it and runs this"]
#[expect(clippy::too_many_lines, reason = "one scenario, step by step")]
fn an_upgrade_node_by_node_fails_no_connection() {
    let (installed, next) = (environment("SVCNET_BIN"), environment("SVCNET_NEXT"));
    let lab = Lab::up(&[]);
    let mut endpoints = vec![
        open_endpoint(&lab, "web2", "n2"),
        open_endpoint(&lab, "web3", "n3"),
    ];
    lab.pod("closed", "n2", "app=closed");
    let closed = format!("http://{}/", lab.pod_ip("closed"));
    let namespace = environment("SVCNET_POOL_NAMESPACE");
    lab.apply(&OBJECTS.replace("POOL_NAMESPACE", &namespace.to_string_lossy()));
    let cluster_ip = lab.cluster_ip("web");
    until("the Service has its address", || {
        let path = "{.status.loadBalancer.ingress[0].ip}";
        (lab.value("svc/web", path)? == ADDRESS).then_some(())
    });
    until("one node answers for it", || {
        (owners(&lab).len() == 1).then_some(())
    });
    until("the policy holds", || (!lab.curl("n1", &closed).ok).then_some(()));

    let to = |address: &str, port: u16| SocketAddr::new(address.parse().unwrap(), port);
    let targets = [
        ("client", to(ADDRESS, 80)),
        ("client", to("172.30.0.11", 30080)),
        ("n1", to(&cluster_ip, 80)),
        ("n2", to(&cluster_ip, 80)),
        ("n3", to(&cluster_ip, 80)),
        ("closed", to(&cluster_ip, 80)),
    ];
    let clients = targets.map(|(member, to)| {
        let netns = NetNs::open(&lab.namespace(member)).unwrap();
        Client::start(member, &netns, to)
    });
    let go_on = |what: &str| {
        let before = clients.each_ref().map(Client::connections);
        until(&format!("all clients keep connecting {what}"), || {
            let mut pairs = clients.iter().zip(before);
            let done = |(client, before): (&Client, usize)| {
                client.has_failed() || client.connections() >= before + CONNECTIONS
            };
            pairs.all(done).then_some(())
        });
    };
    go_on("before the upgrade");
    replace(&installed, &next);
    for node in NODES {
        restart(&lab, node);
        let pod = format!("after-{node}");
        endpoints.push(open_endpoint(&lab, &pod, node));
        for from in NODES {
            lab.reaches(from, &format!("http://{}/", lab.pod_ip(&pod)), &[&pod]);
        }
        go_on(&format!("after the upgrade of {node}"));
        assert!(
            !lab.curl("n3", &closed).ok,
            "the policy holds after the upgrade of {node}"
        );
        assert_eq!(
            owners(&lab).len(),
            1,
            "one node answers after the upgrade of {node}"
        );
    }
    for client in clients {
        if let Err(failure) = client.end() {
            panic!("{} (port {})", failure.why, failure.port);
        }
    }
    for node in NODES {
        until(&format!("{node} reports no problems"), || {
            lab.exec(node, &["svcnet", "status"]).ok.then_some(())
        });
    }
}
