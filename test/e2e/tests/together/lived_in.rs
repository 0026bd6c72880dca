//! The everyday tasks of a cluster in which every feature is on.

use nix::sys::signal::Signal;
use serde_json::Value;
use svcnet_e2e::lived_in::{NAMESPACE, Variant};
use svcnet_e2e::{Lab, until, wait_until};

use crate::together::{kubectl, svcnet};

const GATEWAY: &str = "172.30.0.168";
/// The Service `page` by layer 2, `routed` by BGP, `door` on each node, and the Gateway's TCP listener.
const FRONTENDS: [&str; 5] = [
    "172.30.0.169:80",
    "10.46.0.254:80",
    "172.30.0.11:9180",
    "172.30.0.12:9180",
    "172.30.0.168:9280",
];
const GUEST_OBJECTS: &str = "
apiVersion: lived-in.test/v1
kind: Widget
metadata: {name: spare, namespace: guest}
spec: {replicas: 1}
---
apiVersion: reports.lived-in.test/v1
kind: Report
metadata: {name: weekly, namespace: guest}
";

#[test]
fn a_lived_in_cluster_works_and_restarts_while_its_extensions_hang() {
    let lab = Lab::lived_in(Variant::Ingress, &["--nodes=2"]);
    await_frontends(&lab);
    await_site(&lab, "blog.lab.home.arpa", "172.30.0.12");
    await_site(&lab, "any.sites.lived-in.test", "172.30.0.12");
    await_healthy_status(&lab);
    assert_extensions_are_in_effect(&lab);
    delete_namespace_with_custom_objects(&lab);

    let fixture = lab.fixture().unwrap();
    fixture.signal_operator(Signal::SIGSTOP);
    for node in ["n1", "n2"] {
        lab.lab(&["node", "stop"], &[node, "--keep-pods"]).text();
        lab.lab(&["node", "start"], &[node, "--no-wait"]).text();
        svcnet(&lab, node, "wait --timeout 90s").text();
    }

    fixture.signal_operator(Signal::SIGCONT);
    await_frontends(&lab);
    await_site(&lab, "blog.lab.home.arpa", "172.30.0.12");
    await_healthy_status(&lab);
}

#[test]
fn slow_a_lived_in_cluster_needs_no_ingress() {
    let lab = Lab::lived_in(Variant::Gateways, &["--nodes=2"]);
    assert_eq!(kubectl(&lab, "get ingresses -A -o name").text(), "");
    await_frontends(&lab);
    await_healthy_status(&lab);
}

#[track_caller]
fn await_frontends(lab: &Lab) {
    for frontend in FRONTENDS {
        wait_until(&format!("{frontend} answers"), || {
            let response = lab.curl("client", &format!("http://{frontend}/"));
            response.out == "lived-in"
        });
    }
    await_site(lab, "front.lab.home.arpa", GATEWAY);

    wait_until("the LAN zone and the cluster's own entries resolve", || {
        let query = ["dig", "+short", "+time=2", "@172.30.0.12", "front.lab.home.arpa"];
        let lan = lab.exec("client", &query);
        let own = lab.dig("n2", &["operator.lived-in.test"]);
        lan.out.trim() == GATEWAY && own == ["172.30.0.11"]
    });
    wait_until("a name resolves over TLS", || {
        lab.dig("n2", &["secure.lived-in.test"]) == ["172.30.0.11"]
    });
}

/// Waits until a host is served over HTTPS, with a certificate from the fixture's CA.
#[track_caller]
fn await_site(lab: &Lab, host: &str, address: &str) {
    let command =
        format!("curl -svk --max-time 5 --noproxy * --resolve {host}:443:{address} https://{host}/");
    let words: Vec<&str> = command.split(' ').collect();
    wait_until(&format!("{host} has its certificate"), || {
        let response = lab.exec("client", &words);
        response.out == "lived-in" && response.err.contains("Pebble")
    });
}

#[track_caller]
fn await_healthy_status(lab: &Lab) {
    until("svcnet status has no findings", || {
        let ran = svcnet(lab, "n1", "status -o json");
        let status: Value = serde_json::from_str(&ran.out).ok()?;
        eprintln!("findings: {}", status["findings"]);
        (ran.ok && status["findings"].as_array()?.is_empty()).then_some(())
    });
}

/// Without this, a fixture whose extensions are never called would pass every test.
fn assert_extensions_are_in_effect(lab: &Lab) {
    for (label, message) in [
        ("forbidden", "the operator forbids this label"),
        ("retired", "the policy forbids this label"),
    ] {
        let refused = kubectl(
            lab,
            &format!("label namespace default lived-in.test/{label}=true"),
        );
        assert!(!refused.ok && refused.err.contains(message), "{refused:?}");
    }

    let tenant = format!("--as=shopkeeper -n {NAMESPACE}");
    kubectl(lab, &format!("{tenant} scale widget first --replicas=5")).text();
    let stored = format!("{tenant} get widgets.v1alpha1.lived-in.test first -o jsonpath={{.spec.size}}");
    assert_eq!(kubectl(lab, &stored).text(), "5");
}

fn delete_namespace_with_custom_objects(lab: &Lab) {
    kubectl(lab, "create namespace guest").text();
    lab.apply(GUEST_OBJECTS);
    let list = "get widgets,reports -n guest -o name";
    assert_eq!(kubectl(lab, list).text().lines().count(), 2);

    kubectl(lab, "delete namespace guest --wait=false").text();
    wait_until("the namespace is deleted", || lab.is_gone("namespace/guest"));
    assert_eq!(kubectl(lab, list).text(), "");
}
