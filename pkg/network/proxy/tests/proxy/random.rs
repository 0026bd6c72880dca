//! Random sequences of changes against the kernel: after each, the kernel holds what a freshly started proxy
//! would program.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;
use std::process::Command;
use std::sync::Arc;

use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Value, json};
use svcnet_netlink::netns::OwnedNetNs;
use svcnet_netlink::nft::Family;
use svcnet_proxy::nftables::{self, ElementKey, SharedChainAt};
use svcnet_proxy::{Backend, Engine, HostSettings, Nftables, NodePortAddresses, Settings, Update};
use svcnet_runtime::Change;

/// The number of indexes in each pool of a frontend's endpoints.
const POOL_SIZE: u32 = 1 << 15;
/// The last index of the smallest Maglev table.
const MAGLEV_LAST: u32 = 1020;

#[derive(Debug, Clone)]
enum Step {
    Service(ServiceSpec),
    DeleteService(u8),
    Slice(SliceSpec),
    DeleteSlice(SliceKey),
    Node(NodeSpec),
    Restart,
    /// Another program runs this `nft` command.
    Flush(&'static str),
}

#[derive(Debug, Clone, Copy)]
struct ServiceSpec {
    number: u8,
    feature: Feature,
    external_ip: Option<&'static str>,
    scheduling: Scheduling,
}

#[derive(Debug, Clone, Copy)]
enum Feature {
    Plain,
    Affinity,
    ExternalLocal,
    InternalLocal,
    SourceRanges,
    Headless,
}

#[derive(Debug, Clone, Copy)]
enum Scheduling {
    Random,
    RoundRobin,
    SourceHash,
    WeightedRoundRobin,
    WeightedRandom,
    Maglev,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SliceKey {
    service: u8,
    family: Family,
}

#[derive(Debug, Clone)]
struct SliceSpec {
    key: SliceKey,
    endpoints: BTreeSet<u8>,
    condition: Condition,
    hints: Hints,
}

#[derive(Debug, Clone, Copy)]
enum Condition {
    Ready,
    ServingTerminating,
    NotReady,
}

#[derive(Debug, Clone, Copy)]
enum Hints {
    None,
    Zones,
    Nodes,
    /// Only every other endpoint has a zone hint.
    Incomplete,
}

#[derive(Debug, Clone, Copy)]
struct NodeSpec {
    zone: u8,
    address: IpAddr,
}

fn service_specs() -> impl Strategy<Value = ServiceSpec> {
    let features = select(vec![
        Feature::Plain,
        Feature::Affinity,
        Feature::ExternalLocal,
        Feature::InternalLocal,
        Feature::SourceRanges,
        Feature::Headless,
    ]);
    // All Services compete for the first address. The other one is outside every accepted range.
    let external_ips = select(vec![None, Some("203.0.113.1"), Some("198.51.100.1")]);
    let others = select(vec![
        Scheduling::RoundRobin,
        Scheduling::SourceHash,
        Scheduling::WeightedRoundRobin,
        Scheduling::WeightedRandom,
        Scheduling::Maglev,
    ]);
    let schedulings = prop_oneof![7 => Just(Scheduling::Random), 5 => others];

    (0u8..5, features, external_ips, schedulings).prop_map(|(number, feature, external_ip, scheduling)| {
        ServiceSpec {
            number,
            feature,
            external_ip,
            scheduling,
        }
    })
}

fn slice_keys() -> impl Strategy<Value = SliceKey> {
    let families = select(vec![Family::Ip, Family::Ip6]);
    (0u8..5, families).prop_map(|(service, family)| SliceKey { service, family })
}

fn slice_specs() -> impl Strategy<Value = SliceSpec> {
    let endpoints = proptest::collection::btree_set(0u8..10, 0..6);
    let conditions = select(vec![
        Condition::Ready,
        Condition::ServingTerminating,
        Condition::NotReady,
    ]);
    let hints = select(vec![Hints::None, Hints::Zones, Hints::Nodes, Hints::Incomplete]);

    (slice_keys(), endpoints, conditions, hints).prop_map(|(key, endpoints, condition, hints)| SliceSpec {
        key,
        endpoints,
        condition,
        hints,
    })
}

fn node_specs() -> impl Strategy<Value = NodeSpec> {
    (0u8..3, 0u8..2).prop_map(|(zone, network)| NodeSpec {
        zone,
        address: IpAddr::from([172, 30, network, 11]),
    })
}

fn step() -> impl Strategy<Value = Step> {
    let commands = select(vec![
        "flush ruleset",
        "flush map ip svcnet services",
        "delete table ip6 svcnet",
    ]);

    prop_oneof![
        4 => service_specs().prop_map(Step::Service),
        1 => (0u8..5).prop_map(Step::DeleteService),
        6 => slice_specs().prop_map(Step::Slice),
        1 => node_specs().prop_map(Step::Node),
        1 => slice_keys().prop_map(Step::DeleteSlice),
        1 => Just(Step::Restart),
        1 => commands.prop_map(Step::Flush),
    ]
}

fn service(service: ServiceSpec) -> Value {
    let number = service.number;
    let mut spec = json!({
        "type": "ClusterIP",
        "clusterIP": format!("10.96.0.{number}"),
        "clusterIPs": [format!("10.96.0.{number}"), format!("fd00:96::{number}")],
        "ports": [
            {"name": "a", "port": 80, "nodePort": 30_000 + u32::from(number)},
            {"name": "b", "port": 53, "protocol": "UDP", "nodePort": 31_000 + u32::from(number)},
            {"name": "c", "port": 53, "protocol": "SCTP", "nodePort": 31_000 + u32::from(number)},
        ],
    });

    match service.feature {
        Feature::Plain => {}
        Feature::Affinity => spec["sessionAffinity"] = json!("ClientIP"),
        Feature::ExternalLocal => spec["externalTrafficPolicy"] = json!("Local"),
        Feature::InternalLocal => spec["internalTrafficPolicy"] = json!("Local"),
        Feature::SourceRanges => spec["loadBalancerSourceRanges"] = json!(["172.30.0.0/24", "fd00:30::/64"]),
        Feature::Headless => spec["clusterIP"] = json!("None"),
    }

    if let Some(address) = service.external_ip {
        spec["externalIPs"] = json!([address]);
        spec["type"] = json!("LoadBalancer");
    }

    let annotations = match service.scheduling {
        Scheduling::RoundRobin => json!({"svcnet.io/scheduler": "rr"}),
        Scheduling::SourceHash => json!({"svcnet.io/scheduler": "sh"}),
        Scheduling::WeightedRoundRobin => json!({
            "svcnet.io/scheduler": "wrr",
            "svcnet.io/weights": "pod-1=3, node/n0=2",
        }),
        Scheduling::WeightedRandom => json!({"svcnet.io/weights": "zone/z1=0, pod-2=5"}),
        // Maglev tables are large: one Service is enough.
        Scheduling::Maglev if number == 0 => json!({"svcnet.io/scheduler": "mh"}),
        Scheduling::Maglev | Scheduling::Random => json!({}),
    };

    json!({
        "metadata": {"namespace": "ns", "name": format!("s{number}"), "annotations": annotations},
        "spec": spec,
        "status": {"loadBalancer": {"ingress": [{"ip": format!("203.0.113.{}", 100 + number)}]}},
    })
}

fn node(NodeSpec { zone, address }: NodeSpec) -> Value {
    json!({
        "metadata": {"name": "n1", "labels": {"topology.kubernetes.io/zone": format!("z{zone}")}},
        "status": {"addresses": [{"type": "InternalIP", "address": address}]},
    })
}

fn endpoint(slice: &SliceSpec, number: u8) -> Value {
    let address = match slice.key.family {
        Family::Ip => format!("10.244.{}.{number}", number % 2),
        Family::Ip6 => format!("fd00:244:{}::{number}", number % 2),
    };
    let node = format!("n{}", number % 2);
    let zone = format!("z{}", number % 3);

    let conditions = match slice.condition {
        Condition::Ready => json!({"ready": true}),
        Condition::ServingTerminating => json!({"ready": false, "serving": true, "terminating": true}),
        Condition::NotReady => json!({"ready": false}),
    };
    let hints = match slice.hints {
        Hints::None => json!({}),
        Hints::Zones => json!({"forZones": [{"name": zone}]}),
        Hints::Nodes => json!({"forNodes": [{"name": node}]}),
        Hints::Incomplete if number.is_multiple_of(2) => json!({}),
        Hints::Incomplete => json!({"forZones": [{"name": "z1"}]}),
    };

    json!({
        "addresses": [address],
        "nodeName": node,
        "zone": zone,
        "targetRef": {"kind": "Pod", "name": format!("pod-{number}")},
        "conditions": conditions,
        "hints": hints,
    })
}

fn slice(slice: &SliceSpec) -> Value {
    let SliceKey { service, family } = slice.key;
    let address_type = match family {
        Family::Ip => "IPv4",
        Family::Ip6 => "IPv6",
    };
    let endpoints: Vec<Value> = slice
        .endpoints
        .iter()
        .map(|number| endpoint(slice, *number))
        .collect();

    json!({
        "metadata": {
            "namespace": "ns",
            "name": format!("s{service}-{family}"),
            "labels": {"kubernetes.io/service-name": format!("s{service}")},
        },
        "addressType": address_type,
        "ports": [
            {"name": "a", "port": 8080},
            {"name": "b", "port": 5353, "protocol": "UDP"},
            {"name": "c", "port": 5353, "protocol": "SCTP"},
        ],
        "endpoints": endpoints,
    })
}

fn object<K: serde::de::DeserializeOwned>(value: &Value) -> Arc<K> {
    Arc::new(serde_json::from_value(value.clone()).unwrap())
}

fn open(ns: &OwnedNetNs) -> Nftables {
    let networks = ["10.244.0.0/16".parse().unwrap(), "fd00:244::/32".parse().unwrap()];
    ns.run(|| Nftables::open(&networks, &settings().service_cidrs).unwrap())
        .unwrap()
}

/// Serves node ports on only some addresses, so that the table changes with the node's address.
fn node_ports() -> NodePortAddresses {
    "primary,10.244.0.0/16".parse().unwrap()
}

fn settings() -> Settings {
    Settings {
        service_cidrs: vec!["10.96.0.0/12".parse().unwrap()],
        node_local: vec!["10.96.0.4".parse().unwrap()],
        external_ranges: vec!["203.0.113.0/24".parse().unwrap()],
        ..Settings::default()
    }
}

/// The state of the whole cluster.
#[derive(Default)]
struct Cluster {
    services: BTreeMap<u8, Value>,
    slices: BTreeMap<SliceKey, Value>,
    node: Option<NodeSpec>,
}

impl Cluster {
    /// Starts a proxy with this state; returns the number of operations it needed.
    fn start(&self, ns: &OwnedNetNs) -> (Engine, usize) {
        let mut engine = Engine::new("n1", settings(), Box::new(open(ns))).awaiting_node();
        engine.set_node_ports(node_ports());

        let nodes = self.node.iter().map(|spec| object(&node(*spec))).collect();
        engine.apply_change(Update::Node(Change::Reset(nodes)));
        engine.apply_change(Update::Services(Change::Reset(
            self.services.values().map(object).collect(),
        )));
        engine.apply_change(Update::Slices(Change::Reset(
            self.slices.values().map(object).collect(),
        )));

        let operations = engine.sync().unwrap().operations;
        (engine, operations)
    }

    /// Applies a step to the cluster, and to the proxy that runs in `ns`.
    fn apply(&mut self, step: &Step, engine: &mut Engine, ns: &OwnedNetNs) {
        match step {
            Step::Service(spec) => {
                let service = service(*spec);
                engine.apply_change(Update::Services(Change::Apply(object(&service))));
                self.services.insert(spec.number, service);
            }
            Step::DeleteService(number) => {
                if let Some(service) = self.services.remove(number) {
                    engine.apply_change(Update::Services(Change::Delete(object(&service))));
                }
            }

            Step::Slice(spec) => {
                let slice = slice(spec);
                engine.apply_change(Update::Slices(Change::Apply(object(&slice))));
                self.slices.insert(spec.key, slice);
            }
            Step::DeleteSlice(key) => {
                if let Some(slice) = self.slices.remove(key) {
                    engine.apply_change(Update::Slices(Change::Delete(object(&slice))));
                }
            }

            Step::Node(spec) => {
                engine.apply_change(Update::Node(Change::Apply(object(&node(*spec)))));
                self.node = Some(*spec);
            }

            Step::Restart => {
                let (restarted, _) = self.start(ns);
                *engine = restarted;
            }
            Step::Flush(command) => {
                let status = ns.run(|| Command::new("nft").args(command.split(' ')).status());
                assert!(status.unwrap().unwrap().success(), "{command}");
                engine.check().unwrap();
            }
        }
    }
}

/// The kernel's state, without the order of endpoints within a frontend.
#[derive(Debug, PartialEq, Eq)]
struct KernelState {
    elements: HashSet<Element>,
    shared_chains: BTreeSet<SharedChainAt>,
    affinity_timeouts: BTreeSet<(Family, u32)>,
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct Element {
    key: ElementKey,
    value: nftables::Value,
    comment: Option<Box<str>>,
}

fn kernel_state(ns: &OwnedNetNs, node: Option<NodeSpec>) -> KernelState {
    let mut backend = open(ns);
    let address = node.map(|node| node.address);
    let host = HostSettings {
        node_ports: node_ports().networks(address.as_slice()),
        ..HostSettings::default()
    };
    backend.configure(&host);

    let observed = backend.observe().unwrap();
    assert!(observed.rebuild.is_empty(), "tables as declared");

    let mut elements = HashSet::new();
    for (key, (value, comment)) in &observed.elements {
        elements.insert(Element {
            key: without_position(*key, &observed),
            value: *value,
            comment: comment.clone(),
        });
    }

    KernelState {
        elements,
        shared_chains: observed.shared_chains,
        affinity_timeouts: observed.affinity_timeouts,
    }
}

/// Reduces the index of an endpoint to the number of its pool, except in a Maglev table, whose order matters.
fn without_position(element_key: ElementKey, observed: &nftables::Observed) -> ElementKey {
    match element_key {
        ElementKey::Endpoint(key, _) | ElementKey::Id(key, ..)
            if observed
                .elements
                .contains_key(&ElementKey::Endpoint(key, MAGLEV_LAST)) =>
        {
            element_key
        }
        ElementKey::Endpoint(key, index) => ElementKey::Endpoint(key, index / POOL_SIZE),
        ElementKey::Id(key, pool, index) => ElementKey::Id(key, pool, index / POOL_SIZE),
        other => other,
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 12,
        failure_persistence: None,
        max_shrink_iters: 64,
        ..ProptestConfig::default()
    })]

    #[test]
    fn slow_the_kernel_state_matches_a_fresh_start(steps in proptest::collection::vec(step(), 1..25)) {
        let ns = OwnedNetNs::unique("svcnet-rnd").unwrap();
        let fresh = OwnedNetNs::unique("svcnet-rnd").unwrap();
        let mut cluster = Cluster::default();
        let (mut engine, _) = cluster.start(&ns);

        for step in steps {
            cluster.apply(&step, &mut engine, &ns);
            engine.sync().unwrap();

            let (mut fresh_engine, _) = cluster.start(&fresh);
            for engine in [&mut engine, &mut fresh_engine] {
                // Entries kept for packets in flight are deleted after two seconds.
                engine.collect_garbage().unwrap();
                engine.collect_garbage().unwrap();
            }

            let actual = kernel_state(&ns, cluster.node);
            let expected = kernel_state(&fresh, cluster.node);
            prop_assert_eq!(actual, expected, "after {:?}", step);

            let (_, operations) = cluster.start(&ns);
            prop_assert_eq!(operations, 0, "a restart on a converged kernel writes nothing");
        }
    }
}
