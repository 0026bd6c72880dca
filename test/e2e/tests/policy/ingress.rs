//! Policies apply to requests through the ingress, which the kernel takes for connections of the node.

use svcnet_e2e::{Lab, binary, until};

const DENY: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: closed}
spec: {podSelector: {}, policyTypes: [Ingress]}
";
const ALLOW: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: from-ingress}
spec:
  podSelector: {}
  ingress:
  - from:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: ingress-nginx}}
      podSelector: {matchLabels: {app.kubernetes.io/component: controller}}
";

/// Status and body of a request to a host at a node's ingress.
fn get(lab: &Lab, node: &str, host: &str) -> String {
    let resolve = format!("{host}:80:{node}");
    let url = format!("http://{host}/");
    let command = [
        "curl",
        "-sS",
        "--max-time",
        "10",
        "--noproxy",
        "*",
        "-w",
        " %{http_code}",
    ];
    let response = lab.exec("client", &[&command[..], &["--resolve", &resolve, &url]].concat());
    response.out.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn the_ingress_reaches_the_pods_that_let_it_in() {
    let lab = Lab::up(&[]);
    for (name, node) in [("near", "n1"), ("far", "n2")] {
        lab.pod(name, node, &format!("app={name}"));
        assert!(lab.kubectl(&["expose", "pod", name, "--port=80"]).ok);
    }
    let rules = ["near", "far"].map(|name| format!("--rule={name}.test/*={name}:80"));
    assert!(lab.kubectl(&["create", "ingress", "w", &rules[0], &rules[1]]).ok);

    // Each node is the pod's own for one request, and another one for the other.
    let await_responses = |expected: &dyn Fn(&str) -> String| {
        for node in ["172.30.0.11", "172.30.0.12"] {
            for host in ["near", "far"] {
                until(&format!("{host} at {node} answers {}", expected(host)), || {
                    (get(&lab, node, &format!("{host}.test")) == expected(host)).then_some(())
                });
            }
        }
    };
    await_responses(&|host| format!("{host} 200"));

    lab.apply(DENY);
    await_responses(&|_| "503 Service Unavailable 503".to_string());
    let why = || {
        lab.exec(
            "n1",
            &[&binary().to_string_lossy(), "why", "outside", "http://far.test/"],
        )
    };
    let explained = why();
    assert!(
        !explained.ok
            && explained
                .out
                .contains("denied by NetworkPolicy default/closed, which isolates default/far for ingress"),
        "{explained:?}"
    );

    lab.apply(ALLOW);
    await_responses(&|host| format!("{host} 200"));
    assert!(why().ok);

    let direct = lab.exec(
        "n3",
        &[
            "curl",
            "-sS",
            "--max-time",
            "2",
            &format!("http://{}/", lab.pod_ip("far")),
        ],
    );
    assert!(!direct.ok, "other connections of nodes stay denied: {direct:?}");
}
