//! Established connections when policies change, and pods that start.

use std::net::IpAddr;

use serde_json::json;
use svcnet_e2e::{Lab, wait_until};

use crate::policy::probe::{connect, echoes, start_echo_server};

/// A policy that isolates the pods `app=web`, and allows nothing.
pub(crate) fn deny(policy_type: &str) -> String {
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": "deny"},
        "spec": {
            "podSelector": {"matchLabels": {"app": "web"}},
            "policyTypes": [policy_type],
        },
    });
    policy.to_string()
}

#[test]
fn an_established_connection_follows_a_change_of_policies() {
    let lab = Lab::up(&[]);
    lab.pod("web", "n1", "app=web");
    lab.pod("near", "n1", "app=near");
    lab.pod("far", "n2", "app=far");

    start_echo_server(&lab.namespace("web"), 7);
    let web: IpAddr = lab.pod_ip("web").parse().unwrap();
    let mut from_near = connect(&lab.namespace("near"), (web, 7)).unwrap();
    let mut from_far = connect(&lab.namespace("far"), (web, 7)).unwrap();
    let mut from_node = connect(&lab.namespace("n1"), (web, 7)).unwrap();
    assert!(echoes(&mut from_near));
    assert!(echoes(&mut from_far));
    assert!(echoes(&mut from_node));

    lab.apply(&deny("Ingress"));
    for stream in [&mut from_near, &mut from_far] {
        wait_until("the connection stalls", || !echoes(stream));
        assert!(!echoes(stream), "and stays stalled");
    }
    assert!(
        echoes(&mut from_node),
        "a pod's own node reaches it regardless of policies"
    );

    // Each packet is checked against the current policies, so connections survive a mistaken policy.
    assert!(lab.kubectl(&["delete", "networkpolicy", "deny"]).ok);
    for stream in [&mut from_near, &mut from_far] {
        wait_until("the connection resumes", || echoes(stream));
    }

    // The same for egress.
    start_echo_server(&lab.namespace("far"), 7);
    let far: IpAddr = lab.pod_ip("far").parse().unwrap();
    let mut out = connect(&lab.namespace("web"), (far, 7)).unwrap();
    assert!(echoes(&mut out));

    lab.apply(&deny("Egress"));
    wait_until("the outgoing connection stalls", || !echoes(&mut out));
}

fn web_url(lab: &Lab) -> String {
    format!("http://{}/", lab.pod_ip("web"))
}

fn assert_visitor_is_blocked(lab: &Lab, when: &str) {
    let url = web_url(lab);
    let args = ["curl", "-s", "--connect-timeout", "0.2", "--noproxy", "*", &url];
    for _ in 0..10 {
        assert!(!lab.exec("visitor", &args).ok, "an answer {when}");
    }
}

fn await_web(lab: &Lab) {
    wait_until("it is ready, and its node reaches it", || {
        lab.curl("n2", &web_url(lab)).ok
    });
}

#[test]
fn a_pod_that_starts_is_isolated() {
    let lab = Lab::up(&[]);
    lab.apply(&deny("Ingress"));
    lab.pod("visitor", "n1", "app=visitor");

    // Polls as fast as possible from the moment the pod has an address: it must never answer.
    lab.pod_with("web", "n2", "app=web", &["--container-port", "80", "--no-wait"]);
    assert_visitor_is_blocked(&lab, "while it starts");
    await_web(&lab);
    assert_visitor_is_blocked(&lab, "when it runs");

    assert!(lab.lab(&["node", "stop"], &["n2"]).ok);
    assert!(lab.lab(&["node", "start"], &["n2"]).ok);
    await_web(&lab);
    assert_visitor_is_blocked(&lab, "after its node has restarted");

    assert!(lab.kubectl(&["delete", "networkpolicy", "deny"]).ok);
    lab.reaches("visitor", &web_url(&lab), &["web"]);
}
