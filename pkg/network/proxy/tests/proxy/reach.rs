//! Random clusters against a small model of which client reaches which endpoints, written from the Kubernetes
//! documentation and sharing no code with the proxy.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::BorrowedFd;
use std::sync::Arc;

use k8s_openapi::api::discovery::v1::EndpointSlice;
use proptest::prelude::*;
use serde_json::{Value, json};
use svcnet_proxy::{
    Action, Backend, BackendError, Engine, Frontend, FrontendKey, Protocol, Report, Settings, Update,
};
use svcnet_runtime::Change;

/// Does nothing: the test queries the engine for the desired state.
struct NullBackend;

impl Backend for NullBackend {
    fn name(&self) -> &'static str {
        "nowhere"
    }

    fn converge(&mut self, _: &mut dyn Iterator<Item = Frontend>, _: bool) -> Result<Report, BackendError> {
        Ok(Report::default())
    }

    fn change(&mut self, _: Vec<(FrontendKey, Option<Frontend>)>) -> Result<Report, BackendError> {
        Ok(Report::default())
    }

    fn touched(&mut self) -> Result<bool, BackendError> {
        Ok(false)
    }

    fn wake(&self) -> Vec<BorrowedFd<'_>> {
        Vec::new()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Condition {
    Ready,
    ServingTerminating,
    Terminating,
    NotReady,
}

#[derive(Debug, Clone)]
struct Pod {
    node: u8,
    condition: Condition,
    zones: BTreeSet<u8>,
    nodes: BTreeSet<u8>,
    has_weight_zero: bool,
}

#[derive(Debug, Clone)]
struct Cluster {
    pods: Vec<Pod>,
    /// This node's zone, if it has one.
    zone: Option<u8>,
    internal_local: bool,
    external_local: bool,
    range: Option<SourceRange>,
}

/// A value of `loadBalancerSourceRanges`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SourceRange {
    OutsideClient,
    Pods,
    /// The network of the node and the outside client.
    Lan,
}

impl SourceRange {
    fn cidr(self) -> &'static str {
        match self {
            Self::OutsideClient => "172.30.0.100/32",
            Self::Pods => "10.244.0.0/16",
            Self::Lan => "172.30.0.0/24",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Client {
    Pod,
    Node,
    Outside,
}

impl Client {
    fn address(self) -> IpAddr {
        match self {
            Self::Pod => [10, 244, 9, 9].into(),
            Self::Node => [172, 30, 0, 11].into(),
            Self::Outside => [172, 30, 0, 100].into(),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Target {
    ClusterIp,
    NodePort,
    LoadBalancer,
    External,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Outcome {
    Reaches(BTreeSet<IpAddr>),
    Refused,
    Dropped,
}

const THIS_NODE: u8 = 0;

fn address(index: usize) -> IpAddr {
    format!("10.244.0.{}", index + 1).parse().unwrap()
}

/// Pods by their addresses.
type Pods<'a> = BTreeMap<IpAddr, &'a Pod>;

fn select<'a>(pods: &Pods<'a>, predicate: impl Fn(&Pod) -> bool) -> Pods<'a> {
    let mut selected = pods.clone();
    selected.retain(|_, pod| predicate(pod));
    selected
}

/// The ready pods that topology hints allow.
fn apply_hints<'a>(ready: &Pods<'a>, zone: Option<u8>) -> Pods<'a> {
    let for_node = select(ready, |pod| pod.nodes.contains(&THIS_NODE));
    if !for_node.is_empty() && ready.values().all(|pod| !pod.nodes.is_empty()) {
        return for_node;
    }

    let for_zone = select(ready, |pod| zone.is_some_and(|zone| pod.zones.contains(&zone)));
    if !for_zone.is_empty() && ready.values().all(|pod| !pod.zones.is_empty()) {
        return for_zone;
    }

    ready.clone()
}

/// The outcome that Kubernetes specifies, with one exception.
fn expected_outcome(cluster: &Cluster, client: Client, target: Target) -> Outcome {
    let pods: Pods<'_> = cluster
        .pods
        .iter()
        .enumerate()
        .filter(|(_, pod)| !pod.has_weight_zero)
        .map(|(index, pod)| (address(index), pod))
        .collect();
    let ready = select(&pods, |pod| pod.condition == Condition::Ready);
    let terminating = select(&pods, |pod| pod.condition == Condition::ServingTerminating);
    let local_ready = select(&ready, |pod| pod.node == THIS_NODE);
    let local_terminating = select(&terminating, |pod| pod.node == THIS_NODE);

    // The exception: an announced address uses other nodes until it moves there.
    let uses_other_nodes = target == Target::LoadBalancer
        && local_ready.is_empty()
        && (!ready.is_empty() || local_terminating.is_empty());
    let is_local_only = match target {
        Target::ClusterIp => cluster.internal_local,
        _ => cluster.external_local && client == Client::Outside && !uses_other_nodes,
    };

    let cluster_wide = if ready.is_empty() {
        terminating
    } else {
        apply_hints(&ready, cluster.zone)
    };
    let local = if local_ready.is_empty() {
        local_terminating
    } else {
        local_ready
    };
    let selected = if is_local_only { &local } else { &cluster_wide };

    if !selected.is_empty() {
        Outcome::Reaches(selected.keys().copied().collect())
    } else if cluster_wide.is_empty() {
        Outcome::Refused
    } else {
        Outcome::Dropped
    }
}

fn is_allowed_source(cluster: &Cluster, client: Client, target: Target) -> bool {
    if target != Target::LoadBalancer {
        return true;
    }

    match cluster.range {
        None => true,
        Some(SourceRange::OutsideClient) => client == Client::Outside,
        Some(SourceRange::Pods) => client == Client::Pod,
        Some(SourceRange::Lan) => client != Client::Pod,
    }
}

fn object<K: serde::de::DeserializeOwned>(value: Value) -> Arc<K> {
    Arc::new(serde_json::from_value(value).unwrap())
}

fn policy(local: bool) -> &'static str {
    if local { "Local" } else { "Cluster" }
}

fn hints(prefix: &str, numbers: &BTreeSet<u8>) -> Vec<Value> {
    numbers
        .iter()
        .map(|n| json!({ "name": format!("{prefix}{n}") }))
        .collect()
}

fn endpoint(index: usize, pod: &Pod) -> Value {
    let conditions = match pod.condition {
        Condition::Ready => json!({ "ready": true, "serving": true, "terminating": false }),
        Condition::ServingTerminating => json!({ "ready": false, "serving": true, "terminating": true }),
        Condition::Terminating => json!({ "ready": false, "serving": false, "terminating": true }),
        Condition::NotReady => json!({ "ready": false, "serving": false, "terminating": false }),
    };
    json!({
        "addresses": [address(index)],
        "nodeName": format!("n{}", pod.node),
        "conditions": conditions,
        "targetRef": {"kind": "Pod", "name": format!("pod-{index}")},
        "hints": {"forZones": hints("z", &pod.zones), "forNodes": hints("n", &pod.nodes)},
    })
}

fn slice(part: u8, endpoints: &[Value]) -> Arc<EndpointSlice> {
    object(json!({
        "metadata": {
            "namespace": "ns",
            "name": format!("s-{part}"),
            "labels": {"kubernetes.io/service-name": "s"},
        },
        "addressType": "IPv4",
        "ports": [{"name": "", "port": 8080}],
        "endpoints": endpoints,
    }))
}

/// Expresses the cluster as API objects, with the endpoints in two slices.
fn engine_for(cluster: &Cluster) -> Engine {
    let weights: Vec<String> = (0..cluster.pods.len())
        .filter(|n| cluster.pods[*n].has_weight_zero)
        .map(|n| format!("pod-{n}=0"))
        .collect();
    let service = json!({
        "metadata": {"namespace": "ns", "name": "s", "annotations": {"svcnet.io/weights": weights.join(",")}},
        "spec": {
            "type": "LoadBalancer",
            "clusterIP": "10.96.0.1",
            "clusterIPs": ["10.96.0.1"],
            "externalIPs": ["203.0.113.1", "198.51.100.1"],
            "internalTrafficPolicy": policy(cluster.internal_local),
            "externalTrafficPolicy": policy(cluster.external_local),
            "loadBalancerSourceRanges": cluster.range.map(|range| [range.cidr()]),
            "ports": [{"port": 80, "nodePort": 30080}],
        },
        "status": {"loadBalancer": {"ingress": [{"ip": "203.0.113.9"}]}},
    });

    let all: Vec<Value> = cluster
        .pods
        .iter()
        .enumerate()
        .map(|(index, pod)| endpoint(index, pod))
        .collect();
    let (first, second) = all.split_at(all.len() / 2);

    let labels = cluster
        .zone
        .map(|zone| json!({ "topology.kubernetes.io/zone": format!("z{zone}") }));
    let node = json!({ "metadata": { "name": format!("n{THIS_NODE}"), "labels": labels } });

    let settings = Settings {
        external_ranges: vec!["203.0.113.0/24".parse().unwrap()],
        ..Settings::default()
    };
    let mut engine = Engine::new(&format!("n{THIS_NODE}"), settings, Box::new(NullBackend));
    engine.apply_change(Update::Services(Change::Reset(vec![object(service)])));
    engine.apply_change(Update::Slices(Change::Reset(vec![
        slice(1, first),
        slice(2, second),
    ])));
    engine.sync().unwrap();

    // The zone comes last: everything that depends on it must follow.
    engine.apply_change(Update::Node(Change::Apply(object(node))));
    engine.sync().unwrap();
    engine
}

fn key(target: Target) -> FrontendKey {
    let protocol = Protocol::Tcp;
    let (ip, port) = match target {
        Target::ClusterIp => ("10.96.0.1", 80),
        Target::LoadBalancer => ("203.0.113.9", 80),
        Target::External => ("203.0.113.1", 80),
        Target::NodePort => {
            return FrontendKey::NodePort {
                family: svcnet_netlink::nft::Family::Ip,
                protocol,
                port: 30080,
            };
        }
    };
    let ip = ip.parse().unwrap();
    FrontendKey::Address { ip, protocol, port }
}

fn outcome(frontend: &Frontend, client: Client) -> Outcome {
    let action = match (&frontend.outside, client) {
        (Some(outside), Client::Outside) => outside,
        _ => &frontend.action,
    };
    match action {
        Action::Balance(endpoints) => {
            Outcome::Reaches(endpoints.iter().map(|e| SocketAddr::ip(&e.at)).collect())
        }
        Action::Reject => Outcome::Refused,
        Action::Drop => Outcome::Dropped,
    }
}

fn hint_numbers() -> impl Strategy<Value = BTreeSet<u8>> {
    proptest::collection::btree_set(0u8..3, 0..3)
}

fn pod() -> impl Strategy<Value = Pod> {
    // Mostly with hints, or they would rarely take effect.
    let hints = prop_oneof![
        2 => Just((BTreeSet::new(), BTreeSet::new())),
        3 => (hint_numbers(), Just(BTreeSet::new())),
        3 => (hint_numbers(), hint_numbers()),
    ];
    let not_ready = vec![
        Condition::ServingTerminating,
        Condition::Terminating,
        Condition::NotReady,
    ];
    let condition = prop_oneof![Just(Condition::Ready), prop::sample::select(not_ready)];

    (0u8..3, condition, hints, prop::bool::weighted(0.15)).prop_map(
        |(node, condition, (zones, nodes), has_weight_zero)| Pod {
            node,
            condition,
            zones,
            nodes,
            has_weight_zero,
        },
    )
}

fn cluster() -> impl Strategy<Value = Cluster> {
    let pods = proptest::collection::vec(pod(), 0..6);
    let zone = proptest::option::weighted(0.8, 0u8..3);
    let ranges = vec![SourceRange::OutsideClient, SourceRange::Pods, SourceRange::Lan];
    let range = proptest::option::of(prop::sample::select(ranges));

    (pods, zone, any::<bool>(), any::<bool>(), range).prop_map(
        |(pods, zone, internal_local, external_local, range)| Cluster {
            pods,
            zone,
            internal_local,
            external_local,
            range,
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 1500,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn each_client_reaches_what_the_service_promises(cluster in cluster()) {
        let engine = engine_for(&cluster);
        let frontends: BTreeMap<FrontendKey, Frontend> = engine.desired().map(|f| (f.key, f)).collect();
        prop_assert_eq!(frontends.len(), 4, "and none at the address that no range accepts");

        for target in [Target::ClusterIp, Target::NodePort, Target::LoadBalancer, Target::External] {
            let frontend = &frontends[&key(target)];
            for client in [Client::Pod, Client::Node, Client::Outside] {
                let expected = expected_outcome(&cluster, client, target);
                prop_assert_eq!(outcome(frontend, client), expected, "{:?} to {:?}", client, target);

                let at = client.address();
                let sources = frontend.sources.as_ref();
                let is_allowed = sources.is_none_or(|sources| sources.iter().any(|net| net.contains(&at)));
                let expected = is_allowed_source(&cluster, client, target);
                prop_assert_eq!(is_allowed, expected, "{:?} allowed to connect to {:?}", client, target);
            }
        }
    }
}
