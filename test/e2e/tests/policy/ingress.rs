//! Policies apply to requests through the ingress, which the kernel takes for connections of the node.

use http::StatusCode;
use svcnet_e2e::{CommandOutput, Lab, binary, wait_until};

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

#[derive(Debug, PartialEq)]
struct Response {
    status: StatusCode,
    /// With single spaces between its words.
    body: String,
}

#[derive(Clone, Copy)]
enum Verdict {
    Allowed,
    Denied,
}

impl Verdict {
    /// The response to a request for this pod.
    fn response(self, pod: &str) -> Response {
        match self {
            Self::Allowed => Response {
                status: StatusCode::OK,
                body: pod.to_string(),
            },
            Self::Denied => Response {
                status: StatusCode::SERVICE_UNAVAILABLE,
                body: "503 Service Unavailable".to_string(),
            },
        }
    }
}

/// The response to a request to a host at a node's ingress.
fn get(lab: &Lab, node: &str, host: &str) -> Option<Response> {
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
    let output = lab.exec("client", &[&command[..], &["--resolve", &resolve, &url]].concat());

    let (body, status) = output.out.rsplit_once(' ')?;
    Some(Response {
        status: status.parse().ok()?,
        body: body.split_whitespace().collect::<Vec<_>>().join(" "),
    })
}

/// Each node is the pod's own for one request, and another one for the other.
fn await_responses(lab: &Lab, verdict: Verdict) {
    for node in ["172.30.0.11", "172.30.0.12"] {
        for pod in ["near", "far"] {
            let expected = verdict.response(pod);
            wait_until(&format!("{pod} at {node} answers {expected:?}"), || {
                get(lab, node, &format!("{pod}.test")).is_some_and(|response| response == expected)
            });
        }
    }
}

fn why_far(lab: &Lab) -> CommandOutput {
    lab.exec(
        "n1",
        &[&binary().to_string_lossy(), "why", "outside", "http://far.test/"],
    )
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

    await_responses(&lab, Verdict::Allowed);

    lab.apply(DENY);
    await_responses(&lab, Verdict::Denied);
    let explained = why_far(&lab);
    assert!(
        !explained.ok
            && explained
                .out
                .contains("denied by NetworkPolicy default/closed, which isolates default/far for ingress"),
        "{explained:?}"
    );

    lab.apply(ALLOW);
    await_responses(&lab, Verdict::Allowed);
    assert!(why_far(&lab).ok);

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
