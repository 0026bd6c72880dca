//! Every pair of nine pods in three namespaces on three nodes, over TCP, UDP and SCTP, IPv4 and IPv6, under
//! sixty policies: packets arrive exactly where the API's definition allows them.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde_json::{Value, json};
use svcnet_e2e::{Lab, until};
use svcnet_policy::model::{ObjectKey, Policy, Protocol};
use svcnet_policy::verdict::Target;
use svcnet_policy::view::{PodFacts, View};

use crate::probe::{Probe, Prober, run_probes};

pub(crate) const NAMESPACES: [&str; 3] = ["x", "y", "z"];
const PODS: [&str; 3] = ["a", "b", "c"];
/// What is tried for each pair; two TCP ports, to test port rules.
const PORTS: [(Protocol, u16); 4] = [
    (Protocol::Tcp, 80),
    (Protocol::Tcp, 81),
    (Protocol::Udp, 80),
    (Protocol::Sctp, 80),
];
const POLICIES: usize = 60;

fn peers(number: usize) -> Value {
    let all = [
        json!([]),
        json!([{"podSelector": {}}]),
        json!([{"podSelector": {"matchLabels": {"pod": "a"}}}]),
        json!([{"namespaceSelector": {"matchLabels": {"team": "y"}}}]),
        json!([{"namespaceSelector": {}}]),
        json!([{
            "namespaceSelector": {"matchExpressions": [{"key": "team", "operator": "In", "values": ["x", "y"]}]},
            "podSelector": {"matchLabels": {"pod": "b"}},
        }]),
        json!([{"podSelector": {"matchExpressions": [{"key": "pod", "operator": "NotIn", "values": ["b"]}]}}]),
        // The pods of one or two nodes, depending on their order; and all of IPv6 with an exception.
        json!([{"ipBlock": {"cidr": "10.244.0.0/23"}}, {"ipBlock": {"cidr": "fd00::/8", "except": ["fd00:10:244:1::/64"]}}]),
        json!([{"ipBlock": {"cidr": "10.244.0.0/16", "except": ["10.244.1.0/24", "10.244.2.2/31"]}}]),
        json!([{"namespaceSelector": {"matchExpressions": [{"key": "team", "operator": "DoesNotExist"}]}}]),
        json!([
            {"podSelector": {"matchLabels": {"pod": "c"}}},
            {"namespaceSelector": {"matchLabels": {"team": "x"}}},
        ]),
        json!([{"namespaceSelector": {}, "podSelector": {"matchExpressions": [{"key": "pod", "operator": "Exists"}]}}]),
    ];
    all[number % all.len()].clone()
}

fn ports(number: usize) -> Value {
    let all = [
        json!([]),
        json!([{"port": 80}]),
        json!([{"port": "http"}]),
        json!([{"port": 80, "endPort": 81}, {"port": 80, "protocol": "UDP"}]),
        json!([{"protocol": "SCTP", "port": 80}, {"port": 81}]),
        json!([{"protocol": "UDP"}, {"protocol": "SCTP", "port": 79, "endPort": 90}]),
        json!([{"port": 79}, {"port": 81}, {"protocol": "SCTP"}]),
    ];
    all[number % all.len()].clone()
}

fn pod_selector(number: usize) -> Value {
    let all = [
        json!({}),
        json!({"matchLabels": {"pod": "a"}}),
        json!({"matchExpressions": [{"key": "pod", "operator": "In", "values": ["a", "b"]}]}),
        json!({"matchExpressions": [{"key": "pod", "operator": "NotIn", "values": ["a"]}]}),
    ];
    all[number % all.len()].clone()
}

/// The policy with this number. The lists' lengths are coprime, so that each item is combined with every
/// other.
pub(crate) fn policy(number: usize, name: &str, namespace: &str) -> Value {
    let rule = |peers_name: &str| {
        let mut rule = json!({"ports": ports(number)});
        rule[peers_name] = peers(number);
        json!([rule])
    };
    let mut spec = json!({"podSelector": pod_selector(number / 3)});
    let types = match number % 5 {
        0 | 1 => json!(["Ingress"]),
        2 => json!(["Egress"]),
        _ => json!(["Ingress", "Egress"]),
    };
    spec["policyTypes"] = types;
    // One in seven only isolates the pods.
    spec["ingress"] = if number % 7 == 6 { json!([]) } else { rule("from") };
    spec["egress"] = if number % 7 == 6 { json!([]) } else { rule("to") };
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"name": name, "namespace": namespace}, "spec": spec,
    })
}

pub(crate) struct Fixture {
    pub(crate) lab: Lab,
    pub(crate) view: View,
    probers: Vec<Prober>,
    pub(crate) probes: Vec<Probe>,
    pub(crate) pods: Vec<(ObjectKey, Vec<IpAddr>)>,
}

impl Fixture {
    /// Nine pods in a dual-stack lab, and the probes for each pair.
    pub(crate) fn new(lab: Lab) -> Self {
        let mut view = View::default();
        for namespace in NAMESPACES {
            // The third namespace has none of our labels.
            let mut labels = BTreeMap::new();
            if namespace != "z" {
                labels.insert("team".to_string(), namespace.to_string());
            }
            let metadata = json!({"name": namespace, "labels": labels});
            lab.apply(&json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}).to_string());
            view.namespaces.insert(namespace.to_string(), labels);

            for (pod, node) in PODS.iter().zip(["n1", "n2", "n3"]) {
                // Pods of one namespace on three nodes, and pods of three namespaces on one node.
                let name = format!("{namespace}{pod}");
                let args = [
                    ["--namespace", namespace],
                    ["--container-port", "80=http"],
                    ["--container-port", "81"],
                    ["--container-port", "80/udp"],
                ];
                lab.pod_with(&name, node, &format!("pod={pod}"), &args.concat());
            }
        }

        let pods = pods(&lab, &mut view);
        Self {
            probers: pods
                .iter()
                .map(|(key, _)| Prober::new(&lab.namespace(&key.name)))
                .collect(),
            probes: probes(&pods, &PORTS),
            view,
            pods,
            lab,
        }
    }

    pub(crate) fn expected(&self) -> Vec<bool> {
        let is_allowed_by_policies = |probe: &Probe| {
            let of_family = |a: &&IpAddr| a.is_ipv6() == probe.destination.is_ipv6();
            let [from, to] =
                [probe.from, probe.to].map(|pod| *self.pods[pod].1.iter().find(of_family).unwrap());
            let target = Target {
                protocol: Some(probe.protocol),
                port: probe.destination.port(),
            };
            self.view
                .evaluate(self.view.end(from), self.view.end(to), target)
                .is_allowed()
        };
        self.probes.iter().map(is_allowed_by_policies).collect()
    }

    /// Waits until the packets agree with the policies.
    pub(crate) fn check(&self, what: &str) {
        let expected = self.expected();
        let mut mismatches = Vec::new();
        let mut attempts = 0u32;
        let agrees = || {
            let observed = run_probes(&self.probers, &self.probes, attempts);
            mismatches = (0..observed.len())
                .filter(|index| observed[*index] != expected[*index])
                .collect();
            attempts += 1;
            if attempts.is_multiple_of(10) {
                let show = |index: &usize| {
                    let probe = self.probes[*index];
                    let from = &self.pods[probe.from].0;
                    let to = &self.pods[probe.to].0;
                    format!(
                        "{from} -> {to} {} {}: should be {}",
                        probe.protocol, probe.destination, expected[*index]
                    )
                };
                let lines: Vec<String> = mismatches.iter().take(12).map(show).collect();
                eprintln!(
                    "{what}: {} of {} differ\n{}",
                    mismatches.len(),
                    observed.len(),
                    lines.join("\n")
                );
            }
            mismatches.is_empty().then_some(())
        };
        until(&format!("{what}: packets agree with the policies"), agrees);
    }

    pub(crate) fn apply(&mut self, policies: &[Value]) {
        self.lab
            .apply(&json!({"apiVersion": "v1", "kind": "List", "items": policies}).to_string());
        for object in policies {
            let typed = serde_json::from_value(object.clone()).unwrap();
            let text = |field: &str| object["metadata"][field].as_str().unwrap();
            let (policy, problems) = Policy::parse(text("namespace"), &typed).unwrap();
            assert!(problems.is_empty(), "{problems:?}");
            self.view
                .policies
                .insert(ObjectKey::new(text("namespace"), text("name")), policy);
        }
    }
}

/// Returns the pods with their addresses, and adds them to the view.
fn pods(lab: &Lab, view: &mut View) -> Vec<(ObjectKey, Vec<IpAddr>)> {
    let listed = lab.kubectl(&[
        "get",
        "pods",
        "-A",
        "--field-selector=spec.hostNetwork=false",
        "-o",
        "json",
    ]);
    let listed: Value = serde_json::from_str(listed.text()).unwrap();
    let mut pods = Vec::new();
    for item in listed["items"].as_array().unwrap() {
        let object = serde_json::from_value(item.clone()).unwrap();
        let text = |field: &str| item["metadata"][field].as_str().unwrap();
        let key = ObjectKey::new(text("namespace"), text("name"));
        let facts = PodFacts::of(&object, "");
        assert_eq!(facts.addresses.len(), 2, "{key}");
        pods.push((key.clone(), facts.addresses.clone()));
        view.pods.insert(key, facts);
    }
    assert_eq!(pods.len(), NAMESPACES.len() * PODS.len());
    pods
}

/// From each pod to every other, at each of its addresses and ports.
pub(crate) fn probes(pods: &[(ObjectKey, Vec<IpAddr>)], ports: &[(Protocol, u16)]) -> Vec<Probe> {
    let mut probes = Vec::new();
    for from in 0..pods.len() {
        for (to, (_, addresses)) in pods.iter().enumerate().filter(|(to, _)| *to != from) {
            for address in addresses {
                probes.extend(ports.iter().map(|(protocol, port)| Probe {
                    from,
                    to,
                    destination: SocketAddr::new(*address, *port),
                    protocol: *protocol,
                }));
            }
        }
    }
    probes
}

#[test]
fn every_pair_of_nine_pods_under_sixty_policies() {
    let mut fixture = Fixture::new(Lab::up(&["--dual-stack"]));
    fixture.check("without a policy");
    assert!(fixture.expected().iter().all(|allowed| *allowed));

    let mut allowed_sometimes = vec![false; fixture.probes.len()];
    let mut denied_sometimes = allowed_sometimes.clone();
    for first in (0..POLICIES).step_by(NAMESPACES.len()) {
        let policy_for = |(index, namespace): (usize, &&str)| policy(first + index, "t", namespace);
        fixture.apply(&NAMESPACES.iter().enumerate().map(policy_for).collect::<Vec<_>>());
        fixture.check(&format!("policies {first} to {}", first + NAMESPACES.len() - 1));
        for (index, allowed) in fixture.expected().into_iter().enumerate() {
            allowed_sometimes[index] |= allowed;
            denied_sometimes[index] |= !allowed;
        }
    }
    assert!(
        allowed_sometimes.iter().all(|it| *it) && denied_sometimes.iter().all(|it| *it),
        "each answer is tested"
    );

    // Several policies allow the union of what each allows.
    let more = [
        policy(1, "more", "x"),
        policy(4, "more", "y"),
        policy(17, "more", "z"),
    ];
    fixture.apply(&more);
    fixture.check("two policies in each namespace");

    let deleted = fixture.lab.kubectl(&["delete", "networkpolicies", "--all", "-A"]);
    assert!(deleted.ok, "{deleted:?}");
    fixture.view.policies.clear();
    fixture.check("after all of them");
}
