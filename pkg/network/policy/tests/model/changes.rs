//! Random changes of namespaces, pods, nodes and policies.

use std::collections::BTreeMap;
use std::net::IpAddr;

use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Value, json};
use svcnet_model::types::PodCidr;
use svcnet_policy::model::{ObjectKey, Policy, Protocol};
use svcnet_policy::tiers::{ClusterPolicy, NodeFacts};
use svcnet_policy::view::{NamedPort, PodFacts};

use crate::tiers::NAME;

#[derive(Debug, Clone)]
pub(crate) enum Change {
    Namespace(String, Option<BTreeMap<String, String>>),
    Pod(ObjectKey, Option<PodFacts>),
    Policy(ObjectKey, Option<Policy>),
    ClusterPolicy(&'static str, Option<ClusterPolicy>),
    Node(&'static str, Option<NodeFacts>),
    PodNetworks(Vec<PodCidr>),
    Hold(IpAddr),
    Release(IpAddr),
}

fn label() -> impl Strategy<Value = BTreeMap<String, String>> {
    prop::collection::btree_map(select(vec!["a", "b"]), select(vec!["1", "2"]), 0..3).prop_map(|map| {
        map.into_iter()
            .map(|(k, v)| (k.to_string(), v.to_string()))
            .collect()
    })
}

fn selector() -> impl Strategy<Value = Value> {
    prop_oneof![
        Just(json!({})),
        label().prop_map(|labels| json!({"matchLabels": labels})),
        (select(vec!["In", "NotIn"]), select(vec!["1", "2"]))
            .prop_map(|(op, v)| json!({"matchExpressions": [{"key": "a", "operator": op, "values": [v]}]})),
        select(vec!["Exists", "DoesNotExist"])
            .prop_map(|op| json!({"matchExpressions": [{"key": "b", "operator": op}]})),
    ]
}

fn peer() -> impl Strategy<Value = Value> {
    prop_oneof![
        selector().prop_map(|s| json!({"podSelector": s})),
        selector().prop_map(|s| json!({"namespaceSelector": s})),
        (selector(), selector()).prop_map(|(p, n)| json!({"podSelector": p, "namespaceSelector": n})),
        select(vec![
            json!({"ipBlock": {"cidr": "10.0.0.0/29"}}),
            json!({"ipBlock": {"cidr": "10.0.0.0/28", "except": ["10.0.0.2/31", "10.0.0.4/32"]}}),
            json!({"ipBlock": {"cidr": "fd00::/125", "except": ["fd00::2/128"]}}),
            json!({"ipBlock": {"cidr": "0.0.0.0/0", "except": ["10.0.0.0/8"]}}),
        ]),
    ]
}

fn port() -> impl Strategy<Value = Value> {
    let protocol = select(vec!["TCP", "UDP", "SCTP"]);
    let at = prop_oneof![
        Just(json!({})),
        select(vec![80, 81, 90]).prop_map(|port| json!({"port": port})),
        Just(json!({"port": 80, "endPort": 85})),
        select(vec!["http", "dns"]).prop_map(|name| json!({"port": name})),
    ];
    (protocol, at).prop_map(|(protocol, mut port)| {
        port["protocol"] = json!(protocol);
        port
    })
}

fn rules(peers: &'static str) -> impl Strategy<Value = Value> {
    let rule = (
        prop::collection::vec(peer(), 0..3),
        prop::collection::vec(port(), 0..3),
    )
        .prop_map(move |(list, ports)| json!({peers: list, "ports": ports}));
    prop::collection::vec(rule, 0..3).prop_map(Value::from)
}

fn policy(namespace: &str) -> impl Strategy<Value = Policy> + use<> {
    let namespace = namespace.to_string();
    let types = select(vec![
        json!(null),
        json!(["Ingress"]),
        json!(["Egress"]),
        json!(["Ingress", "Egress"]),
    ]);

    (selector(), rules("from"), rules("to"), types).prop_map(move |(pods, ingress, egress, types)| {
        let spec = json!({
            "podSelector": pods,
            "ingress": ingress,
            "egress": egress,
            "policyTypes": types,
        });

        let object = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        let (policy, problems) = Policy::parse(&namespace, &object).unwrap();
        assert_eq!(problems, []);
        policy
    })
}

fn pod() -> impl Strategy<Value = PodFacts> {
    let named = prop::collection::btree_map(
        select(vec![
            ("http", Protocol::Tcp),
            ("dns", Protocol::Udp),
            ("http", Protocol::Sctp),
        ]),
        select(vec![80u16, 81, 53]),
        0..3,
    );

    (label(), 1..8u8, any::<bool>(), any::<bool>(), named).prop_map(|(labels, number, local, v6, named)| {
        let mut addresses = vec![IpAddr::from([10, 0, 0, number])];
        if v6 {
            addresses.push(format!("fd00::{number}").parse().unwrap());
        }

        let ports = named.into_iter().map(|((name, protocol), number)| NamedPort {
            name: name.to_string(),
            protocol,
            number,
        });

        PodFacts {
            uids: Vec::new(),
            labels,
            addresses,
            local,
            ports: ports.collect(),
        }
    })
}

fn namespace() -> impl Strategy<Value = &'static str> {
    select(vec!["x", "y"])
}

fn address() -> impl Strategy<Value = IpAddr> {
    select(vec!["10.0.0.1", "10.0.0.2", "fd00::3"]).prop_map(|text| text.parse::<IpAddr>().unwrap())
}

fn pod_network() -> impl Strategy<Value = PodCidr> {
    select(vec!["10.0.0.0/29", "10.0.0.4/30", "fd00::/125"]).prop_map(|text| text.parse().unwrap())
}

pub(crate) fn change() -> impl Strategy<Value = Change> {
    prop_oneof![
        1 => (namespace(), prop::option::weighted(0.8, label()))
            .prop_map(|(n, labels)| Change::Namespace(n.to_string(), labels)),
        4 => (namespace(), select(vec!["p", "q", "r", "s"]), prop::option::weighted(0.8, pod()))
            .prop_map(|(n, name, pod)| Change::Pod(ObjectKey::new(n, name), pod)),
        4 => (namespace(), select(vec!["one", "two", "three"])).prop_flat_map(|(n, name)| {
            prop::option::weighted(0.8, policy(n))
                .prop_map(move |policy| Change::Policy(ObjectKey::new(n, name), policy))
        }),
        4 => (select(vec!["one", "two", "three", "four"]), prop::option::weighted(0.8, cluster_policy()))
            .prop_map(|(name, policy)| Change::ClusterPolicy(name, policy)),
        1 => (select(vec!["n1", "n2"]), prop::option::weighted(0.8, node()))
            .prop_map(|(name, node)| Change::Node(name, node)),
        2 => prop::collection::vec(pod_network(), 0..3).prop_map(Change::PodNetworks),
        1 => address().prop_map(Change::Hold),
        1 => address().prop_map(Change::Release),
    ]
}

fn pods_peer() -> impl Strategy<Value = Value> {
    prop_oneof![
        selector().prop_map(|namespaces| json!({"namespaces": namespaces})),
        (selector(), selector()).prop_map(
            |(namespaces, pods)| json!({"pods": {"namespaceSelector": namespaces, "podSelector": pods}})
        ),
    ]
}

fn egress_peer() -> impl Strategy<Value = Value> {
    let networks = select(vec!["10.0.0.0/30", "fd00::/126", "0.0.0.0/0"]);
    let domains = select(vec![NAME, "*.a.test", "a.test"]);
    prop_oneof![
        8 => pods_peer(),
        4 => selector().prop_map(|nodes| json!({"nodes": nodes})),
        6 => networks.prop_map(|network| json!({"networks": [network]})),
        3 => domains.prop_map(|domain| json!({"domainNames": [domain]})),
        1 => Just(json!({})),
    ]
}

fn cluster_rules(field: &'static str, peer: BoxedStrategy<Value>) -> impl Strategy<Value = Vec<Value>> {
    let protocol = select(vec![
        json!({"tcp": {"destinationPort": {"number": 80}}}),
        json!({"tcp": {"destinationPort": {"range": {"start": 82, "end": 85}}}}),
        json!({"udp": {"destinationPort": {"number": 53}}}),
        json!({"sctp": {"destinationPort": {"number": 81}}}),
        json!({"destinationNamedPort": "http"}),
    ]);

    let rule = (
        select(vec!["Accept", "Deny", "Pass"]),
        prop::collection::vec(peer, 1..3),
        prop::option::of(prop::collection::vec(protocol, 1..3)),
    )
        .prop_map(move |(action, peers, protocols)| {
            json!({
                "action": action,
                field: peers,
                "protocols": protocols,
            })
        });
    prop::collection::vec(rule, 0..4)
}

fn cluster_policy() -> impl Strategy<Value = ClusterPolicy> {
    (
        select(vec!["Admin", "Baseline"]),
        0..3,
        pods_peer(),
        cluster_rules("from", pods_peer().boxed()),
        cluster_rules("to", egress_peer().boxed()),
    )
        .prop_map(|(tier, priority, subject, ingress, egress)| {
            ClusterPolicy::parse(&json!({"spec": {
                "tier": tier,
                "priority": priority,
                "subject": subject,
                "ingress": ingress,
                "egress": egress,
            }}))
        })
}

fn node() -> impl Strategy<Value = NodeFacts> {
    (label(), select(vec!["10.0.0.8", "10.0.0.9", "fd00::9"])).prop_map(|(labels, address)| {
        let object = json!({
            "metadata": {"labels": labels},
            "status": {"addresses": [{"type": "InternalIP", "address": address}]},
        });
        NodeFacts::of(&serde_json::from_value(object).unwrap())
    })
}
