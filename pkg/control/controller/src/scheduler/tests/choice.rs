use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Node;
use proptest::prelude::*;
use serde_json::{Value, json};
use svcnet_model::types::PodWithRequests;
use svcnet_runtime::Index;

use crate::scheduler::choice::{Request, choose};
use crate::scheduler::cluster::{Cluster, NodeInfo};
use crate::scheduler::constraints::{Constraints, PodInfo};
use crate::scheduler::node::{Candidate, Usage};
use crate::scheduler::reason::UnschedulableReason;
use crate::scheduler::volumes::PodVolumes;

pub(super) fn node(name: &str, more: Value) -> Candidate {
    let node_info = json!({
        "architecture": "",
        "bootID": "",
        "containerRuntimeVersion": "",
        "kernelVersion": "",
        "kubeProxyVersion": "",
        "kubeletVersion": "v1.34.3",
        "machineID": "",
        "operatingSystem": "",
        "osImage": "",
        "systemUUID": "",
    });

    let zone = if name < "c" { "west" } else { "east" };
    let mut node = json!({
        "metadata": {"name": name, "labels": {"zone": zone, "host": name, "disk": "ssd"}},
        "spec": more,
        "status": {"nodeInfo": node_info, "conditions": [{"type": "Ready", "status": "True"}]},
    });
    node["status"]["allocatable"] = json!({
        "cpu": "1",
        "memory": "1Gi",
        "pods": "3",
        "example.com/card": "2",
        "hugepages-2Mi": "2",
        "ephemeral-storage": "2",
    });

    Candidate::of(&serde_json::from_value::<Node>(node).unwrap()).unwrap()
}

fn pod(spec: Value) -> (PodInfo, Constraints) {
    let mut pod = json!({
        "metadata": {
            "name": "p",
            "namespace": "default",
            "labels": {"app": spec["app"].as_str().unwrap_or("web")},
            "deletionTimestamp": spec["deletionTimestamp"],
        },
        "spec": spec,
    });
    if !pod["spec"]["containers"].is_array() {
        pod["spec"]["containers"] = json!([{"name": "c"}]);
    }

    let pod: PodWithRequests = serde_json::from_value(pod).unwrap();
    let pod_info = PodInfo::of(&pod);
    let constraints = Constraints::of(&pod, &pod_info);
    (pod_info, constraints)
}

#[test]
fn restarting_all_containers_needs_a_node_that_declares_it() {
    let spec =
        json!({"containers": [{"name": "c", "restartPolicyRules": [{"action": "RestartAllContainers"}]}]});
    let mut nodes = [("a", node("a", json!({}))), ("b", node("b", json!({})))];
    assert_eq!(
        why_unschedulable(spec.clone(), &nodes, &[]),
        "0/2 nodes are available: 2 node(s) didn't match Pod's required features."
    );

    let (_, second) = &mut nodes[1];
    second.declared_features = vec!["RestartAllContainersOnContainerExits".to_string()];
    assert_eq!(schedule(spec, &nodes, &[]), "b");
}

pub(super) fn schedule(spec: Value, nodes: &[(&str, Candidate)], others: &[(&str, Value)]) -> String {
    try_schedule(spec, nodes, others).unwrap()
}

/// Returns the message that users get.
pub(super) fn why_unschedulable(
    spec: Value,
    nodes: &[(&str, Candidate)],
    others: &[(&str, Value)],
) -> String {
    try_schedule(spec, nodes, others).unwrap_err().to_string()
}

/// The node for a pod. `others` are the existing pods, each with its node.
fn try_schedule(
    spec: Value,
    nodes: &[(&str, Candidate)],
    others: &[(&str, Value)],
) -> Result<String, UnschedulableReason> {
    let others: Vec<(&str, PodInfo)> = others
        .iter()
        .map(|(node, spec)| {
            let (pod_info, _) = pod(spec.clone());
            (*node, pod_info)
        })
        .collect();

    let mut usage: BTreeMap<&str, Usage> = BTreeMap::new();
    for (name, _) in nodes {
        usage.entry(name).or_default();
    }
    for (node, other) in &others {
        usage.entry(node).or_default().add(other);
    }

    let namespaces = Index::default();
    let cluster = Cluster {
        nodes: nodes
            .iter()
            .map(|(name, node)| NodeInfo {
                name,
                node,
                usage: &usage[name],
            })
            .collect(),
        pods: others.iter().map(|(node, other)| (*node, other)).collect(),
        nominees: Vec::new(),
        namespaces: &namespaces,
    };

    let (pod_info, constraints) = pod(spec);
    let request = Request {
        pod: &pod_info,
        constraints: &constraints,
        volumes: &PodVolumes::default(),
        assumed_node: None,
        provisioning_failures: &BTreeMap::new(),
    };
    choose(&request, &cluster).map(str::to_string)
}

pub(super) fn three_nodes() -> Vec<(&'static str, Candidate)> {
    ["a", "b", "c"].map(|name| (name, node(name, json!({})))).into()
}

fn requests(cpu: &str, memory: &str) -> Value {
    json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": cpu, "memory": memory}}}]})
}

#[test]
fn the_emptiest_node_that_fits_is_chosen() {
    let others = [("a", json!({})), ("b", requests("900m", "0"))];
    assert_eq!(schedule(json!({}), &three_nodes(), &others), "c");
    assert_eq!(
        schedule(json!({"nodeSelector": {"zone": "west"}}), &three_nodes(), &others),
        "a"
    );
    assert_eq!(
        why_unschedulable(requests("2", "1Mi"), &three_nodes(), &others),
        "0/3 nodes are available: 3 Insufficient cpu."
    );
    assert_eq!(
        why_unschedulable(requests("500m", "2Gi"), &three_nodes(), &others),
        "0/3 nodes are available: 1 Insufficient cpu, 3 Insufficient memory."
    );
    assert_eq!(
        why_unschedulable(json!({"nodeSelector": {"disk": "tape"}}), &three_nodes(), &[]),
        "0/3 nodes are available: 3 node(s) didn't match Pod's node affinity/selector."
    );

    let message = why_unschedulable(json!({}), &[], &[]);
    assert!(message.starts_with("svcnet runs no containers, and no kubelet"));
}

fn limits(name: &str, amount: &str) -> Value {
    json!({"containers": [{"name": "c", "resources": {"limits": {name: amount}}}]})
}

#[test]
fn every_resource_is_counted() {
    let nodes = three_nodes();
    for name in ["example.com/card", "hugepages-2Mi", "ephemeral-storage"] {
        let others = [
            ("a", limits(name, "2")),
            ("b", limits(name, "1")),
            ("c", limits(name, "8Ei")),
        ];
        assert_eq!(schedule(limits(name, "1"), &nodes, &others), "b");
        assert_eq!(
            why_unschedulable(limits(name, "2"), &nodes, &others),
            format!("0/3 nodes are available: 3 Insufficient {name}.")
        );
    }

    assert_eq!(
        why_unschedulable(limits("example.com/absent", "1"), &nodes, &[]),
        "0/3 nodes are available: 3 Insufficient example.com/absent."
    );
    assert_eq!(schedule(limits("example.com/absent", "0"), &nodes, &[]), "a");
}

#[test]
fn ports_and_the_number_of_pods_are_limited() {
    let port = json!({"containers": [{"name": "c", "ports": [{"containerPort": 80, "hostPort": 80}]}]});
    let others = [("a", port.clone()), ("b", port.clone())];
    assert_eq!(schedule(port.clone(), &three_nodes(), &others), "c");

    let full = ["c"; 3].map(|node| (node, json!({})));
    let others: Vec<(&str, Value)> = others.into_iter().chain(full).collect();
    assert_eq!(
        why_unschedulable(port, &three_nodes(), &others),
        "0/3 nodes are available: 1 Too many pods, 2 node(s) didn't have free ports for the requested pod \
         ports."
    );
}

fn iscsi(is_read_only: bool) -> Value {
    json!({
        "volumes": [{"name": "v", "iscsi": {"iqn": "iqn.2026-01.com.example:a", "readOnly": is_read_only}}],
    })
}

#[test]
fn a_writer_does_not_share_its_disk_on_a_node() {
    let nodes = &three_nodes()[..1];
    assert_eq!(schedule(iscsi(true), nodes, &[("a", iscsi(true))]), "a");
    assert_eq!(
        why_unschedulable(iscsi(false), nodes, &[("a", iscsi(true))]),
        "0/1 nodes are available: 1 node(s) had no available disk."
    );
}

#[test]
fn taints_keep_pods_away() {
    let taint = json!({"key": "dedicated", "value": "db", "effect": "NoSchedule"});
    let soft = json!({"key": "slow", "effect": "PreferNoSchedule"});
    let nodes = [
        ("a", node("a", json!({"taints": [taint]}))),
        ("b", node("b", json!({"unschedulable": true}))),
    ];
    assert_eq!(
        why_unschedulable(json!({}), &nodes, &[]),
        "0/2 nodes are available: 1 node(s) had untolerated taint(s), 1 node(s) were unschedulable."
    );
    assert_eq!(
        schedule(
            json!({"tolerations": [{"key": "dedicated", "operator": "Exists"}]}),
            &nodes,
            &[]
        ),
        "a"
    );

    let nodes = [
        ("a", node("a", json!({"taints": [soft]}))),
        ("b", node("b", json!({}))),
    ];
    assert_eq!(schedule(json!({}), &nodes, &[("b", json!({}))]), "b");

    let tolerant = json!({"tolerations": [{"key": "slow"}]});
    assert_eq!(schedule(tolerant, &nodes, &[("b", json!({}))]), "a");
}

#[test]
fn a_selected_node_name_can_be_longer_than_a_label_value() {
    let name = "n".repeat(64);
    let nodes = [("a", node("a", json!({}))), (name.as_str(), node("b", json!({})))];

    for (operator, expected) in [("In", name.as_str()), ("NotIn", "a")] {
        let term = json!({"matchFields": [{"key": "metadata.name", "operator": operator, "values": [name]}]});
        let terms = json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}});
        assert_eq!(
            schedule(json!({"affinity": {"nodeAffinity": terms}}), &nodes, &[]),
            expected
        );
    }
}

fn rbd(pool: &str, monitors: &[&str]) -> Value {
    json!({"volumes": [{"name": "v", "rbd": {"image": "i", "pool": pool, "monitors": monitors}}]})
}

#[test]
fn ceph_images_conflict_within_a_pool_and_a_cluster() {
    let nodes = &three_nodes()[..1];
    let others = [("a", rbd("p", &["m1", "m2"]))];

    assert_eq!(schedule(rbd("q", &["m1"]), nodes, &others), "a");
    assert_eq!(schedule(rbd("p", &["m3"]), nodes, &others), "a");
    assert!(why_unschedulable(rbd("p", &["m2", "m3"]), nodes, &others).ends_with("no available disk."));
}

#[test]
fn the_status_of_an_init_container_counts_only_for_a_sidecar() {
    let container = |cpu: &str| json!({"name": "i", "resources": {"requests": {"cpu": cpu}}});
    for (policy, expected) in [(None, 1000), (Some("Always"), 2000)] {
        let mut pod = json!({
            "spec": {"initContainers": [container("1")]},
            "status": {"initContainerStatuses": [container("2")]},
        });
        pod["spec"]["initContainers"][0]["restartPolicy"] = json!(policy);

        let pod_info = PodInfo::of(&serde_json::from_value(pod).unwrap());
        assert_eq!(pod_info.requests.get("cpu"), Some(expected));
    }
}

fn term(key: &str, app: &str) -> Value {
    json!({
        "requiredDuringSchedulingIgnoredDuringExecution": [{
            "topologyKey": key,
            "labelSelector": {"matchLabels": {"app": app}},
        }],
    })
}

fn anti_affinity(key: &str, app: &str) -> Value {
    json!({"affinity": {"podAntiAffinity": term(key, app)}})
}

pub(super) fn affinity(key: &str, app: &str) -> Value {
    json!({"affinity": {"podAffinity": term(key, app)}})
}

#[test]
fn pods_join_and_avoid_others() {
    let db = [("a", json!({"app": "db"}))];
    assert_eq!(schedule(anti_affinity("zone", "db"), &three_nodes(), &db), "c");
    assert_eq!(schedule(affinity("host", "db"), &three_nodes(), &db), "a");
    assert_eq!(schedule(affinity("zone", "db"), &three_nodes(), &db), "b");

    // The first pod of a group may have an affinity to the group itself.
    assert_eq!(schedule(affinity("zone", "web"), &three_nodes(), &db), "b");
    assert_eq!(
        why_unschedulable(affinity("zone", "cache"), &three_nodes(), &db),
        "0/3 nodes are available: 3 node(s) didn't match pod affinity rules."
    );

    let on_each_node = ["a", "b", "c"].map(|node| (node, json!({})));
    assert_eq!(
        why_unschedulable(anti_affinity("host", "web"), &three_nodes(), &on_each_node),
        "0/3 nodes are available: 3 node(s) didn't match pod anti-affinity rules."
    );
    assert_eq!(
        why_unschedulable(
            json!({}),
            &three_nodes()[..2],
            &[("b", anti_affinity("zone", "web"))]
        ),
        "0/2 nodes are available: 2 node(s) didn't satisfy existing pods anti-affinity rules."
    );
}

pub(super) fn spread_over(key: &str) -> Value {
    json!({
        "topologySpreadConstraints": [{
            "maxSkew": 1,
            "topologyKey": key,
            "whenUnsatisfiable": "DoNotSchedule",
            "labelSelector": {"matchLabels": {"app": "web"}},
        }],
    })
}

#[test]
fn pods_are_spread_over_zones() {
    let others = [
        ("a", json!({})),
        ("c", json!({"app": "db"})),
        ("c", json!({"app": "db"})),
    ];
    assert_eq!(schedule(spread_over("zone"), &three_nodes(), &others), "c");
    assert_eq!(
        why_unschedulable(spread_over("rack"), &three_nodes(), &others),
        "0/3 nodes are available: 3 node(s) didn't match pod topology spread constraints (missing required \
         label)."
    );
}

fn cpu(milli: u64) -> Value {
    requests(&format!("{milli}m"), "0")
}

/// Whether a pod fits on a node. `placed` has the node and the CPU request of each other pod.
fn fits(requested: u64, node: &str, placed: &[(&str, u64)]) -> bool {
    let used: Vec<u64> = placed
        .iter()
        .filter(|(other, _)| *other == node)
        .map(|(_, milli)| *milli)
        .collect();
    used.len() < 3 && used.iter().sum::<u64>() + requested <= 1000
}

proptest! {
    /// A pod gets a node if and only if its requests fit on one, and then they do.
    #[test]
    fn no_node_is_overcommitted(
        placed in prop::collection::vec((prop::sample::select(vec!["a", "b", "c"]), 0_u64..700), 0..8),
        requested in 1_u64..1200,
    ) {
        let nodes = three_nodes();
        let others: Vec<(&str, Value)> = placed.iter().map(|(node, milli)| (*node, cpu(*milli))).collect();

        match try_schedule(cpu(requested), &nodes, &others) {
            Ok(node) => prop_assert!(fits(requested, &node, &placed), "{}", node),
            Err(reason) => {
                prop_assert!(matches!(reason, UnschedulableReason::NoFeasibleNode(3, _)), "{}", reason);
                prop_assert!(!nodes.iter().any(|(node, _)| fits(requested, node, &placed)), "{}", reason);
            }
        }
    }
}
