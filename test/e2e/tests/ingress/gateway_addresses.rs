//! Gateways at the ports of the nodes and at addresses of a pool, with real packets.

use serde_json::json;
use svcnet_e2e::{Lab, until, wait_until};

use super::POOL;
use super::gateway::condition;

/// Port 10249 is that of the agent's metrics.
const GATEWAYS: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: one}
spec:
  gatewayClassName: svcnet
  allowedListeners: {namespaces: {from: Same}}
  infrastructure: {labels: {team: shop}}
  tls: {frontend: {default: {validation: {caCertificateRefs: [{group: '', kind: ConfigMap, name: clients}]}}}}
  listeners:
  - {name: http, port: 8080, protocol: HTTP}
  - {name: tcp, port: 5432, protocol: TCP}
  - {name: udp, port: 5432, protocol: UDP}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: two}
spec:
  gatewayClassName: svcnet
  listeners: [{name: http, port: 8080, protocol: HTTP}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: busy}
spec:
  gatewayClassName: svcnet
  listeners: [{name: tcp, port: 10249, protocol: TCP}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: a-typo}
spec:
  gatewayClassName: svcnet
  infrastructure: {annotations: {service.beta.kubernetes.io/load-balancer-source-ranges: not a range}}
  listeners: [{name: http, port: 8081, protocol: HTTP}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: ListenerSet
metadata: {name: secure}
spec:
  parentRef: {name: one}
  listeners: [{name: https, port: 8443, protocol: HTTPS, tls: {certificateRefs: [{name: cert}]}}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: one}
spec:
  parentRefs: [{name: one}, {kind: ListenerSet, name: secure}]
  rules: [{retry: {attempts: 2, codes: [503]}, backendRefs: [{name: a, port: 80}]}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: two}
spec:
  parentRefs: [{name: two}]
  rules: [{backendRefs: [{name: b, port: 80}]}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: TCPRoute
metadata: {name: tcp}
spec:
  parentRefs: [{name: one}]
  rules: [{backendRefs: [{name: a, port: 80, weight: 3}, {name: b, port: 80}]}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: UDPRoute
metadata: {name: udp}
spec:
  parentRefs: [{name: one}]
  rules: [{backendRefs: [{name: echo, port: 7}]}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: tcp-services, namespace: ingress-nginx}
data: {'2222': 'default/b:80'}
";

const UDP_ECHO: &str = "
import socket
s = socket.socket(type=socket.SOCK_DGRAM)
s.bind(('', 7))
while True:
    s.sendto(*s.recvfrom(99))
";

const UDP_CLIENT: &str = "
import socket, sys
s = socket.socket(type=socket.SOCK_DGRAM)
s.settimeout(2)
s.sendto(b'ping', (sys.argv[1], 5432))
print(s.recv(99).decode())
";

/// Creates the certificates of the listener and of its clients. Returns the file with that of a client.
fn create_certificates(lab: &Lab, directory: &std::path::Path) -> String {
    let pair = rcgen::generate_simple_self_signed(["w.test".to_string()]).unwrap();
    let certificate = pair.cert.pem();
    let key = pair.signing_key.serialize_pem();

    let secret = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": "cert"},
        "type": "kubernetes.io/tls",
        "stringData": {"tls.crt": certificate, "tls.key": key},
    });

    let clients = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": "clients"},
        "data": {"ca.crt": certificate},
    });
    lab.apply(&format!("{secret}\n---\n{clients}"));

    let path = directory.join("client");
    std::fs::write(&path, certificate + &key).unwrap();
    path.to_string_lossy().into_owned()
}

/// All ports of the Gateway `one` work at an address.
fn assert_serves_all_ports(lab: &Lab, address: &str, certificate: &str) {
    lab.reaches("client", &format!("http://{address}:8080/"), &["a"]);
    lab.reaches("client", &format!("http://{address}:5432/"), &["a", "b"]);
    wait_until("the datagram returns", || {
        lab.exec("client", &["python3", "-c", UDP_CLIENT, address]).text() == "ping"
    });

    let url = format!("https://{address}:8443/");
    let secure = |extra_args: &[&str]| {
        lab.exec(
            "client",
            &[
                &["curl", "-sSk", "--max-time", "5", "--noproxy", "*", &url],
                extra_args,
            ]
            .concat(),
        )
    };
    wait_until("a client with a certificate is served", || {
        secure(&["--cert", certificate]).text() == "a"
    });
    assert!(!secure(&[]).ok);
}

fn await_programmed_message(lab: &Lab, gateway: &str, text: &str) {
    until(&format!("the Gateway {gateway} says: {text}"), || {
        let message = lab.value(
            &format!("gateway/{gateway}"),
            "{.status.conditions[?(@.type==\"Programmed\")].message}",
        )?;
        message.contains(text).then_some(())
    });
}

fn await_pool_address(lab: &Lab, gateway: &str) -> String {
    until("the Gateway has an address of the pool", || {
        lab.value(gateway, "{.status.addresses[0].value}")
            .filter(|address| address.starts_with("172.30.0.24"))
    })
}

#[test]
fn slow_all_protocols_are_served_at_the_nodes_and_then_at_addresses_of_a_pool() {
    let lab = Lab::up(&[]);
    for (name, node) in [("a", "n2"), ("b", "n3")] {
        lab.pod(name, node, &format!("app={name}"));
        assert!(lab.kubectl(&["expose", "pod", name, "--port=80"]).ok);
    }
    lab.pod_with("echo", "n2", "app=echo", &["--", "python3", "-c", UDP_ECHO]);
    assert!(
        lab.kubectl(&["expose", "pod", "echo", "--port=7", "--protocol=UDP"])
            .ok
    );

    let directory = tempfile::tempdir().unwrap();
    let certificate = create_certificates(&lab, directory.path());
    until("the ingress has its namespace", || {
        lab.value("namespace/ingress-nginx", "{.metadata.name}")
    });
    lab.apply(GATEWAYS);

    // No pod is on this node.
    assert_serves_all_ports(&lab, "172.30.0.11", &certificate);
    lab.reaches("client", "http://172.30.0.11:2222/", &["b"]);

    await_programmed_message(&lab, "one", "the listeners are programmed");
    await_programmed_message(
        &lab,
        "two",
        "port 8080 of the nodes, and default/one claimed it first",
    );
    await_programmed_message(&lab, "busy", "port 10249 of the nodes, and no node listens on it");
    await_programmed_message(&lab, "a-typo", "the API server rejected the Gateway's Service");

    wait_until("the ListenerSet is programmed", || {
        let reason = condition(&lab, "listenerset/secure", "conditions", "Programmed");
        reason.as_deref() == Some("Programmed")
    });
    assert_eq!(
        lab.value("service/svcnet-gateway-one", "{.metadata.labels.team}")
            .as_deref(),
        Some("shop")
    );

    lab.apply(POOL);
    let one = await_pool_address(&lab, "gateway/one");
    let two = await_pool_address(&lab, "gateway/two");
    assert_serves_all_ports(&lab, &one, &certificate);
    lab.reaches("client", &format!("http://{two}:8080/"), &["b"]);

    let url = format!("http://{one}:5432/?[1-200]");
    let responses = lab.exec(
        "client",
        &["curl", "-s", "--noproxy", "*", "-H", "Connection: close", &url],
    );
    // 150 responses from `a` are expected, with a standard deviation of 6.
    assert!(
        (118..182).contains(&responses.out.matches('a').count()),
        "{responses:?}"
    );

    let shared = until("the ingress has an address", || {
        let path = "jsonpath={.status.loadBalancer.ingress[0].ip}";
        let output = lab.kubectl(&[
            "-n",
            "ingress-nginx",
            "get",
            "service",
            "ingress-nginx-controller",
            "-o",
            path,
        ]);
        (!output.out.is_empty()).then_some(output.out)
    });
    lab.reaches("client", &format!("http://{shared}:2222/"), &["b"]);

    wait_until("the nodes have their ports back", || {
        let response = lab.curl("client", "http://172.30.0.11:5432/");
        response.is_unreachable()
    });
}
