//! Policies apply to Service traffic through userspace relays, which connect from their node's address: rows
//! of the truth table through ClusterIPs, and established connections.

use std::net::{IpAddr, TcpStream};

use serde_json::{Value, json};
use svcnet_e2e::{Lab, until, wait_until};
use svcnet_policy::model::{ObjectKey, Protocol};

use crate::policy::follow::deny;
use crate::policy::probe::{connect, echoes, start_echo_server};
use crate::policy::truth::{Destination, Fixture, list, probes};

const PORTS: [(Protocol, u16); 3] = [(Protocol::Tcp, 80), (Protocol::Tcp, 81), (Protocol::Udp, 80)];
/// The first number of each group of three policies. Together they cover all peers and ports of the table.
const POLICIES: [usize; 5] = [0, 3, 9, 24, 42];

/// A Service that selects one pod, and has its name.
fn service(key: &ObjectKey) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"namespace": key.namespace, "name": key.name},
        "spec": {
            "ipFamilyPolicy": "RequireDualStack",
            "selector": {"pod": key.name.trim_start_matches(key.namespace.as_str())},
            "ports": [
                {"name": "one", "port": 80},
                {"name": "two", "port": 81},
                {"name": "three", "port": 80, "protocol": "UDP"},
            ],
        },
    })
}

/// The ClusterIPs of the Service in front of a pod.
fn behind_service(lab: &Lab, key: &ObjectKey) -> Destination {
    let output = lab.kubectl(&["-n", &key.namespace, "get", "service", &key.name, "-o", "json"]);
    let object: Value = serde_json::from_str(output.text()).unwrap();
    Destination {
        key: key.clone(),
        addresses: serde_json::from_value(object["spec"]["clusterIPs"].clone()).unwrap(),
    }
}

/// Nine pods, each behind a Service of the same name.
pub(crate) fn relayed_fixture() -> Fixture {
    let mut fixture = Fixture::new(Lab::up_with_proxy_mode("userspace", &["--dual-stack"]));
    let services: Vec<Value> = fixture.pods.iter().map(|pod| service(&pod.key)).collect();
    fixture.lab.apply(&list(&services));

    let destinations: Vec<Destination> = fixture
        .pods
        .iter()
        .map(|pod| behind_service(&fixture.lab, &pod.key))
        .collect();
    fixture.probes = probes(&destinations, &PORTS);
    fixture
}

#[test]
fn relays_let_through_what_policies_allow() {
    let mut fixture = relayed_fixture();
    fixture.check("without a policy");

    let mut allowed = 0;
    let mut denied = 0;
    for first in POLICIES {
        fixture.check_policies_from(first);

        let expected = fixture.expected();
        allowed += expected.iter().filter(|it| **it).count();
        denied += expected.iter().filter(|it| !**it).count();
    }
    assert!(allowed > 300, "only {allowed} allowed probes are tested");
    assert!(denied > 300, "only {denied} denied probes are tested");

    let deleted = fixture.lab.kubectl(&["delete", "networkpolicies", "--all", "-A"]);
    assert!(deleted.ok, "{deleted:?}");
    fixture.view.policies.clear();
    fixture.check("after all of them");
}

/// Connects from a member to the echo server behind a ClusterIP, once its relay works.
fn connect_relayed(lab: &Lab, from: &str, to: IpAddr) -> TcpStream {
    until("a connection is relayed", || {
        let mut stream = connect(&lab.namespace(from), (to, 7)).ok()?;
        echoes(&mut stream).then_some(stream)
    })
}

/// Whether n1 admits the source address of any relay.
fn admits_relays(lab: &Lab) -> bool {
    let set = ["nft", "list", "set", "ip", "svcnet-policy", "relays"];
    lab.exec("n1", &set).text().contains("elements")
}

/// The local routes for the source addresses of the relays on n2.
fn relay_sources(lab: &Lab) -> String {
    let list = lab.exec("n2", &["ip", "route", "show", "table", "local", "proto", "119"]);
    list.text().to_string()
}

/// As in the kernel: an established connection stalls while it is denied, and resumes when allowed.
#[test]
fn a_relayed_connection_follows_a_change_of_policies() {
    let lab = Lab::up_with_proxy_mode("userspace", &[]);
    lab.pod("web", "n1", "app=web");
    lab.pod("near", "n1", "app=near");
    lab.pod("far", "n2", "app=far");

    for pod in ["web", "far"] {
        start_echo_server(&lab.namespace(pod), 7);
        lab.apply(&format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: {pod}}}, \
             spec: {{selector: {{app: {pod}}}, ports: [{{port: 7}}]}}}}"
        ));
    }

    let web: IpAddr = lab.cluster_ip("web").parse().unwrap();
    let far: IpAddr = lab.cluster_ip("far").parse().unwrap();
    let mut from_near = connect_relayed(&lab, "near", web);
    let mut from_far = connect_relayed(&lab, "far", web);
    let mut from_node = connect_relayed(&lab, "n1", web);
    let mut out = connect_relayed(&lab, "web", far);

    lab.apply(&deny("Ingress"));
    for stream in [&mut from_near, &mut from_far] {
        wait_until("the connection stalls", || !echoes(stream));
        assert!(!echoes(stream), "and stays stalled");
    }
    assert!(
        echoes(&mut from_node),
        "a pod's own node reaches it regardless of policies"
    );
    assert!(echoes(&mut out), "egress is not affected");

    // A new connection waits meanwhile, as if the kernel dropped its packets.
    let mut late = connect(&lab.namespace("far"), (web, 7)).unwrap();
    assert!(!echoes(&mut late));

    assert!(lab.kubectl(&["delete", "networkpolicy", "deny"]).ok);
    for stream in [&mut from_near, &mut from_far, &mut late] {
        wait_until("the connection resumes", || echoes(stream));
    }

    lab.apply(&deny("Egress"));
    wait_until("the outgoing connection stalls", || !echoes(&mut out));

    assert!(lab.kubectl(&["delete", "networkpolicy", "deny"]).ok);
    wait_until("the outgoing connection resumes", || echoes(&mut out));

    // The relays' source addresses are removed with them, and other nodes stop admitting them.
    assert!(admits_relays(&lab), "connections from n2 have passed");
    let sources = relay_sources(&lab);
    assert!(sources.contains("local 10.244."), "{sources}");

    drop([from_near, from_far, from_node, out, late]);
    lab.set_proxy_mode("nftables");
    wait_until("the relays' address is removed", || {
        relay_sources(&lab).is_empty()
    });
    wait_until("other nodes no longer admit it", || !admits_relays(&lab));
}
