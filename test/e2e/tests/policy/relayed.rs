//! Policies apply to Service traffic through userspace relays, which connect from their node's address: rows
//! of the truth table through ClusterIPs, and established connections.

use std::net::IpAddr;

use serde_json::{Value, json};
use svcnet_e2e::{Lab, until};
use svcnet_policy::model::{ObjectKey, Protocol};

use crate::probe::{connect, echoes, start_echo_server};
use crate::truth::{Fixture, NAMESPACES, policy, probes};

const PORTS: [(Protocol, u16); 3] = [(Protocol::Tcp, 80), (Protocol::Tcp, 81), (Protocol::Udp, 80)];
/// The first number of each group of three policies. Together they cover all peers and ports of the table.
const POLICIES: [usize; 5] = [0, 3, 9, 24, 42];

/// A Service that selects one pod, and has its name.
fn service(key: &ObjectKey) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"namespace": key.namespace, "name": key.name},
        "spec": {
            "ipFamilyPolicy": "RequireDualStack",
            "selector": {"pod": key.name.trim_start_matches(key.namespace.as_str())},
            "ports": [
                {"name": "one", "port": 80}, {"name": "two", "port": 81},
                {"name": "three", "port": 80, "protocol": "UDP"},
            ],
        },
    })
}

/// Nine pods, each behind a Service of the same name.
fn relayed_fixture() -> Fixture {
    let mut fixture = Fixture::new(Lab::up_with_proxy_mode("userspace", &["--dual-stack"]));
    let services: Vec<Value> = fixture.pods.iter().map(|(key, _)| service(key)).collect();
    fixture
        .lab
        .apply(&json!({"apiVersion": "v1", "kind": "List", "items": services}).to_string());

    let cluster_ips = |(key, _): &(ObjectKey, Vec<IpAddr>)| {
        let output = fixture
            .lab
            .kubectl(&["-n", &key.namespace, "get", "service", &key.name, "-o", "json"]);
        let object: Value = serde_json::from_str(output.text()).unwrap();
        let list = object["spec"]["clusterIPs"].as_array().unwrap().iter();
        let addresses = list.map(|ip| ip.as_str().unwrap().parse().unwrap()).collect();
        (key.clone(), addresses)
    };
    let services: Vec<(ObjectKey, Vec<IpAddr>)> = fixture.pods.iter().map(cluster_ips).collect();
    fixture.probes = probes(&services, &PORTS);
    fixture
}

#[test]
fn relays_let_through_what_policies_allow() {
    let mut fixture = relayed_fixture();
    fixture.check("without a policy");

    let mut allowed = 0;
    let mut denied = 0;
    for first in POLICIES {
        let policy_for = |(index, namespace): (usize, &&str)| policy(first + index, "t", namespace);
        fixture.apply(&NAMESPACES.iter().enumerate().map(policy_for).collect::<Vec<_>>());
        fixture.check(&format!("policies {first} to {}", first + NAMESPACES.len() - 1));
        let expected = fixture.expected();
        allowed += expected.iter().filter(|it| **it).count();
        denied += expected.iter().filter(|it| !**it).count();
    }
    assert!(
        allowed > 300 && denied > 300,
        "{allowed} and {denied}: both are tested"
    );

    let deleted = fixture.lab.kubectl(&["delete", "networkpolicies", "--all", "-A"]);
    assert!(deleted.ok, "{deleted:?}");
    fixture.view.policies.clear();
    fixture.check("after all of them");
}

fn deny(policy_types: &str) -> String {
    format!(
        "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: deny}}, \
         spec: {{podSelector: {{matchLabels: {{app: web}}}}, policyTypes: [{policy_types}]}}}}"
    )
}

/// As in the kernel: an established connection stalls while it is denied, and resumes when allowed.
#[test]
fn a_relayed_connection_follows_a_change_of_policies() {
    let lab = Lab::up_with_proxy_mode("userspace", &[]);
    for (name, node, label) in [
        ("web", "n1", "app=web"),
        ("near", "n1", "app=near"),
        ("far", "n2", "app=far"),
    ] {
        lab.pod(name, node, label);
    }

    for pod in ["web", "far"] {
        start_echo_server(&lab.namespace(pod), 7);
        lab.apply(&format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: {pod}}}, \
             spec: {{selector: {{app: {pod}}}, ports: [{{port: 7}}]}}}}"
        ));
    }

    let [web, far]: [IpAddr; 2] = ["web", "far"].map(|name| lab.cluster_ip(name).parse().unwrap());
    let connect_relayed = |from: &str, to: IpAddr| {
        until("a connection is relayed", || {
            let mut stream = connect(&lab.namespace(from), (to, 7)).ok()?;
            echoes(&mut stream).then_some(stream)
        })
    };
    let mut streams = ["near", "far", "n1"].map(|from| connect_relayed(from, web));
    let mut out = connect_relayed("web", far);

    lab.apply(&deny("Ingress"));
    let [near, from_far, node] = &mut streams;
    for stream in [&mut *near, &mut *from_far] {
        until("the connection stalls", || (!echoes(stream)).then_some(()));
        assert!(!echoes(stream), "and stays stalled");
    }
    assert!(echoes(node), "a pod's own node reaches it regardless of policies");
    assert!(echoes(&mut out), "egress is not affected");

    // A new connection waits meanwhile, as if the kernel dropped its packets.
    let mut late = connect(&lab.namespace("far"), (web, 7)).unwrap();
    assert!(!echoes(&mut late));

    assert!(lab.kubectl(&["delete", "networkpolicy", "deny"]).ok);
    for stream in [near, from_far, &mut late] {
        until("the connection resumes", || echoes(stream).then_some(()));
    }

    lab.apply(&deny("Egress"));
    until("the outgoing connection stalls", || {
        (!echoes(&mut out)).then_some(())
    });

    assert!(lab.kubectl(&["delete", "networkpolicy", "deny"]).ok);
    until("the outgoing connection resumes", || {
        echoes(&mut out).then_some(())
    });

    // The relays' source addresses are removed with them, and other nodes stop admitting them.
    let admits_relays = || {
        let set = ["nft", "list", "set", "ip", "svcnet-policy", "relays"];
        lab.exec("n1", &set).text().contains("elements")
    };
    assert!(admits_relays(), "connections from n2 have passed");
    let sources = |node: &str| {
        let list = lab.exec(node, &["ip", "route", "show", "table", "local", "proto", "119"]);
        list.text().to_string()
    };
    assert!(sources("n2").contains("local 10.244."), "{}", sources("n2"));

    drop((streams, out, late));
    lab.set_proxy_mode("nftables");
    until("the relays' address is removed", || {
        sources("n2").is_empty().then_some(())
    });
    until("other nodes no longer admit it", || {
        (!admits_relays()).then_some(())
    });
}
