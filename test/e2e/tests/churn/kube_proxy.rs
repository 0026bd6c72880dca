//! A node moves from kube-proxy to svcnet's proxy and back while clients connect.

use std::net::SocketAddr;

use svcnet_e2e::{HIDE_INIT, Lab, Machine, binary, wait_until};
use svcnet_netlink::netns::NetNs;

use crate::churn::load::{Client, Endpoint};

/// Connections that the client must make in each state.
const CONNECTIONS: usize = 100;

const SERVICE: &str = "
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  selector: {app: web}
  ports: [{port: 80, targetPort: 8080}]
";

/// What kube-proxy 1.34 writes in iptables mode for a Service with one endpoint, without its comments.
fn rules(service: &str, endpoint: SocketAddr) -> String {
    let pod = endpoint.ip();
    format!(
        "*nat
:KUBE-MARK-MASQ - [0:0]
:KUBE-POSTROUTING - [0:0]
:KUBE-SEP-MQ4W7Q2CV67URU6Q - [0:0]
:KUBE-SERVICES - [0:0]
:KUBE-SVC-LOLE4ISW44XBNF3G - [0:0]
-A PREROUTING -j KUBE-SERVICES
-A OUTPUT -j KUBE-SERVICES
-A POSTROUTING -j KUBE-POSTROUTING
-A KUBE-MARK-MASQ -j MARK --set-xmark 0x4000/0x4000
-A KUBE-POSTROUTING -m mark ! --mark 0x4000/0x4000 -j RETURN
-A KUBE-POSTROUTING -j MARK --set-xmark 0x4000/0x0
-A KUBE-POSTROUTING -j MASQUERADE --random-fully
-A KUBE-SEP-MQ4W7Q2CV67URU6Q -s {pod}/32 -j KUBE-MARK-MASQ
-A KUBE-SEP-MQ4W7Q2CV67URU6Q -p tcp -m tcp -j DNAT --to-destination {endpoint}
-A KUBE-SERVICES -d {service}/32 -p tcp -m tcp --dport 80 -j KUBE-SVC-LOLE4ISW44XBNF3G
-A KUBE-SVC-LOLE4ISW44XBNF3G ! -s 10.244.0.0/16 -d {service}/32 -p tcp -m tcp --dport 80 -j KUBE-MARK-MASQ
-A KUBE-SVC-LOLE4ISW44XBNF3G -j KUBE-SEP-MQ4W7Q2CV67URU6Q
COMMIT"
    )
}

#[track_caller]
fn wait_for_connections(client: &Client, how: &str) {
    let before = client.connections();
    wait_until(&format!("the client keeps connecting {how}"), || {
        client.has_failed() || client.connections() >= before + CONNECTIONS
    });
}

#[test]
fn a_node_moves_from_kube_proxy_and_back_without_a_failed_connection() {
    let lab = Lab::up(&["--agent-arg=--disable=proxy"]);
    lab.pod("web", "n3", "app=web");
    lab.pod("client1", "n2", "app=client");
    let endpoint = format!("{}:8080", lab.pod_ip("web")).parse().unwrap();
    let _server = Endpoint::open(NetNs::open(&lab.namespace("web")).unwrap(), endpoint);
    lab.apply(SERVICE);
    let service = lab.cluster_ip("web");

    let mut node = Machine::of(&lab, "n2");
    node.run(HIDE_INIT);
    let svcnet = binary();
    let svcnet = svcnet.display();
    let kubeconfig = lab.exec("n2", &["sh", "-c", "cat $KUBECONFIG"]);
    node.run(&format!(
        "cat >/run/kubeconfig <<'KUBECONFIG'\n{}\nKUBECONFIG",
        kubeconfig.text()
    ));

    let restore = format!(
        "iptables-restore --noflush <<'RULES'\n{}\nRULES",
        rules(&service, endpoint)
    );
    node.run(&restore);

    let netns = NetNs::open(&lab.namespace("client1")).unwrap();
    let client = Client::start("client1", &netns, SocketAddr::new(service.parse().unwrap(), 80));

    wait_for_connections(&client, "through kube-proxy");

    node.run(&format!(
        "{svcnet} proxy --kubeconfig /run/kubeconfig --node-name n2 --run-dir /run/proxy \
         --data-dir /run/data --metrics-bind-address 127.0.0.1:10261 --healthz-bind-address '' \
         >/run/log 2>&1 & echo $! >/run/pid
        for i in $(seq 600); do curl -sf 127.0.0.1:10261/readyz && break; sleep 0.1; done"
    ));
    wait_for_connections(&client, "with both");

    let removed = node.run(&format!("{svcnet} cleanup --foreign kube-proxy"));
    assert!(
        removed.contains("delete chains of kube-proxy in nftables table ip nat"),
        "{removed}"
    );
    assert!(!node.run("iptables-save").contains("KUBE-"));
    wait_for_connections(&client, "through svcnet");

    node.run(&restore);
    node.run(&format!(
        "kill $(cat /run/pid); while kill -0 $(cat /run/pid); do sleep 0.1; done
        {svcnet} proxy --cleanup --run-dir /run/proxy"
    ));
    wait_for_connections(&client, "through kube-proxy again");

    if let Err(failure) = client.end() {
        panic!("{}", failure.why);
    }
}
