//! Every pair of nine pods in three namespaces on three nodes, over TCP, UDP and SCTP, IPv4 and IPv6, under
//! sixty policies: packets arrive exactly where the API's definition allows them.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde_json::{Value, json};
use svcnet_e2e::{Lab, wait_until};
use svcnet_policy::model::{ObjectKey, Policy, Protocol};
use svcnet_policy::tiers::{Connection, Tiers};
use svcnet_policy::verdict::Target;
use svcnet_policy::view::{PodFacts, View};

use crate::policy::probe::{Probe, Prober, run_probes};

const NAMESPACES: [&str; 3] = ["x", "y", "z"];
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
            "namespaceSelector": {
                "matchExpressions": [{"key": "team", "operator": "In", "values": ["x", "y"]}],
            },
            "podSelector": {"matchLabels": {"pod": "b"}},
        }]),
        json!([{
            "podSelector": {"matchExpressions": [{"key": "pod", "operator": "NotIn", "values": ["b"]}]},
        }]),
        // The pods of one or two nodes, depending on their order; and all of IPv6 with an exception.
        json!([
            {"ipBlock": {"cidr": "10.244.0.0/23"}},
            {"ipBlock": {"cidr": "fd00::/8", "except": ["fd00:10:244:1::/64"]}},
        ]),
        json!([{"ipBlock": {"cidr": "10.244.0.0/16", "except": ["10.244.1.0/24", "10.244.2.2/31"]}}]),
        json!([{
            "namespaceSelector": {"matchExpressions": [{"key": "team", "operator": "DoesNotExist"}]},
        }]),
        json!([
            {"podSelector": {"matchLabels": {"pod": "c"}}},
            {"namespaceSelector": {"matchLabels": {"team": "x"}}},
        ]),
        json!([{
            "namespaceSelector": {},
            "podSelector": {"matchExpressions": [{"key": "pod", "operator": "Exists"}]},
        }]),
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
fn policy(number: usize, name: &str, namespace: &str) -> Value {
    let types = match number % 5 {
        0 | 1 => json!(["Ingress"]),
        2 => json!(["Egress"]),
        _ => json!(["Ingress", "Egress"]),
    };

    let mut ingress = Vec::new();
    let mut egress = Vec::new();
    // One in seven only isolates the pods.
    if number % 7 != 6 {
        ingress.push(json!({"from": peers(number), "ports": ports(number)}));
        egress.push(json!({"to": peers(number), "ports": ports(number)}));
    }

    json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": name, "namespace": namespace},
        "spec": {
            "podSelector": pod_selector(number / 3),
            "policyTypes": types,
            "ingress": ingress,
            "egress": egress,
        },
    })
}

/// A manifest with all these objects.
pub(crate) fn list(objects: &[Value]) -> String {
    json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string()
}

fn key_of(object: &Value) -> ObjectKey {
    let metadata = &object["metadata"];
    ObjectKey::new(
        metadata["namespace"].as_str().unwrap(),
        metadata["name"].as_str().unwrap(),
    )
}

/// A pod, and the addresses at which probes reach it.
pub(crate) struct Destination {
    pub(crate) key: ObjectKey,
    pub(crate) addresses: Vec<IpAddr>,
}

impl Destination {
    /// Its address in the family of the probe.
    fn address_for(&self, probe: &Probe) -> IpAddr {
        let is_ipv6 = probe.destination.is_ipv6();
        *self
            .addresses
            .iter()
            .find(|address| address.is_ipv6() == is_ipv6)
            .unwrap()
    }
}

pub(crate) struct Fixture {
    pub(crate) lab: Lab,
    pub(crate) view: View,
    pub(crate) tiers: Tiers,
    probers: Vec<Prober>,
    pub(crate) probes: Vec<Probe>,
    pub(crate) pods: Vec<Destination>,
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
                .map(|pod| Prober::new(&lab.namespace(&pod.key.name)))
                .collect(),
            probes: probes(&pods, &PORTS),
            view,
            tiers: Tiers::default(),
            pods,
            lab,
        }
    }

    pub(crate) fn expected(&self) -> Vec<bool> {
        self.probes.iter().map(|probe| self.is_allowed(probe)).collect()
    }

    fn is_allowed(&self, probe: &Probe) -> bool {
        let from = self.pods[probe.from].address_for(probe);
        let to = self.pods[probe.to].address_for(probe);
        let target = Target {
            protocol: Some(probe.protocol),
            port: probe.destination.port(),
        };

        let connection = Connection::new(self.view.end(from), self.view.end(to), target);
        self.tiers.evaluate(&self.view, connection).is_allowed()
    }

    /// Waits until the packets agree with the policies.
    pub(crate) fn check(&self, what: &str) {
        let expected = self.expected();
        let mut attempts = 0u32;
        wait_until(&format!("{what}: packets agree with the policies"), || {
            let observed = run_probes(&self.probers, &self.probes, attempts);
            let mismatches: Vec<usize> = (0..observed.len())
                .filter(|index| observed[*index] != expected[*index])
                .collect();

            attempts += 1;
            if attempts.is_multiple_of(10) {
                eprintln!("{what}: {} of {} differ", mismatches.len(), observed.len());
                for &index in mismatches.iter().take(12) {
                    eprintln!(
                        "{}: should be {}",
                        self.describe(&self.probes[index]),
                        expected[index]
                    );
                }
            }
            mismatches.is_empty()
        });
    }

    fn describe(&self, probe: &Probe) -> String {
        let from = &self.pods[probe.from].key;
        let to = &self.pods[probe.to].key;
        format!("{from} -> {to} {} {}", probe.protocol, probe.destination)
    }

    /// Applies one policy in each namespace, numbered from `first`, and checks the packets.
    pub(crate) fn check_policies_from(&mut self, first: usize) {
        let policies: Vec<Value> = NAMESPACES
            .iter()
            .enumerate()
            .map(|(index, namespace)| policy(first + index, "t", namespace))
            .collect();

        self.apply(&policies);
        self.check(&format!("policies {first} to {}", first + NAMESPACES.len() - 1));
    }

    fn apply(&mut self, policies: &[Value]) {
        self.lab.apply(&list(policies));

        for object in policies {
            let key = key_of(object);
            let typed = serde_json::from_value(object.clone()).unwrap();
            let (policy, problems) = Policy::parse(&key.namespace, &typed).unwrap();
            assert!(problems.is_empty(), "{problems:?}");
            self.view.policies.insert(key, policy);
        }
    }
}

/// Returns the pods with their addresses, and adds them to the view.
fn pods(lab: &Lab, view: &mut View) -> Vec<Destination> {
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
        let key = key_of(item);
        let facts = PodFacts::of(&object, "");
        assert_eq!(facts.addresses.len(), 2, "{key}");

        pods.push(Destination {
            key: key.clone(),
            addresses: facts.addresses.clone(),
        });
        view.pods.insert(key, facts);
    }
    assert_eq!(pods.len(), NAMESPACES.len() * PODS.len());
    pods
}

/// From each pod to every other, at each of its addresses and ports.
pub(crate) fn probes(pods: &[Destination], ports: &[(Protocol, u16)]) -> Vec<Probe> {
    let mut probes = Vec::new();
    for from in 0..pods.len() {
        for (to, pod) in pods.iter().enumerate().filter(|(to, _)| *to != from) {
            for address in &pod.addresses {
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
fn slow_every_pair_of_nine_pods_under_sixty_policies() {
    let mut fixture = Fixture::new(Lab::up(&["--dual-stack"]));
    fixture.check("without a policy");
    assert!(fixture.expected().iter().all(|allowed| *allowed));

    let mut allowed_sometimes = vec![false; fixture.probes.len()];
    let mut denied_sometimes = allowed_sometimes.clone();
    for first in (0..POLICIES).step_by(NAMESPACES.len()) {
        fixture.check_policies_from(first);
        for (index, allowed) in fixture.expected().into_iter().enumerate() {
            allowed_sometimes[index] |= allowed;
            denied_sometimes[index] |= !allowed;
        }
    }
    assert!(!allowed_sometimes.contains(&false), "a probe is never allowed");
    assert!(!denied_sometimes.contains(&false), "a probe is never denied");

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
