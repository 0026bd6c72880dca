//! Selects a node for a pod: among the feasible nodes, the one with the fewest pods of the same controller,
//! then the fewest pods. Reasons use kube-scheduler's messages.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use k8s_openapi::api::core::v1::Taint;
use svcnet_model::read::taint::TaintEffect;
use svcnet_runtime::Index;
use svcnet_sort::CompactSort as _;

use super::constraints::{Constraints, Labels, PodInfo, PodTerm, SpreadConstraint};
use super::node::{Candidate, Usage};
use super::volumes::{ClaimProblem, PodVolumes, VolumeConflict};

/// Nodes with their resource usage, and the pods that may affect the choice, with their nodes.
#[derive(Debug)]
pub(super) struct Cluster<'a> {
    pub(super) nodes: Vec<NodeInfo<'a>>,
    pub(super) pods: Vec<(&'a str, &'a PodInfo)>,
    /// The labels of the namespaces.
    pub(super) namespaces: &'a Index<Labels>,
}

/// A node with its resource usage.
#[derive(Debug, Clone, Copy)]
pub(super) struct NodeInfo<'a> {
    pub(super) name: &'a str,
    pub(super) node: &'a Candidate,
    pub(super) usage: &'a Usage,
}

/// The preference among feasible nodes. The lowest rank wins, and the fields are compared in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank<'a> {
    soft_taints: usize,
    siblings: usize,
    pods: usize,
    name: &'a str,
}

/// Why a pod is unschedulable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum UnschedulableReason {
    NoKubelet,
    /// The total number of nodes, and why a claim rules out all of them.
    Claim(usize, ClaimProblem),
    /// The total number of nodes, and the number that do not fit for each reason.
    NoFeasibleNode(usize, BTreeMap<UnfitReason, usize>),
}

/// Why a pod does not fit on a node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum UnfitReason {
    Insufficient(String),
    Pods,
    Ports,
    Selector,
    Features,
    AntiAffinity,
    Affinity,
    MissingTopologyLabel,
    SpreadConstraint,
    ExistingAntiAffinity,
    Taint,
    Unschedulable,
    Volume(VolumeConflict),
}

impl fmt::Display for UnfitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Insufficient(resource) => return write!(f, "Insufficient {resource}"),
            Self::Pods => "Too many pods",
            Self::Ports => "node(s) didn't have free ports for the requested pod ports",
            Self::Selector => "node(s) didn't match Pod's node affinity/selector",
            Self::Features => "node(s) didn't match Pod's required features",
            Self::AntiAffinity => "node(s) didn't match pod anti-affinity rules",
            Self::Affinity => "node(s) didn't match pod affinity rules",
            Self::MissingTopologyLabel => {
                "node(s) didn't match pod topology spread constraints (missing required label)"
            }
            Self::SpreadConstraint => "node(s) didn't match pod topology spread constraints",
            Self::ExistingAntiAffinity => "node(s) didn't satisfy existing pods anti-affinity rules",
            Self::Taint => "node(s) had untolerated taint(s)",
            Self::Unschedulable => "node(s) were unschedulable",
            Self::Volume(conflict) => return conflict.fmt(f),
        })
    }
}

pub(super) fn choose<'a>(
    pod: &PodInfo,
    constraints: &Constraints,
    volumes: &PodVolumes<'_>,
    cluster: &Cluster<'a>,
) -> Result<&'a str, UnschedulableReason> {
    if cluster.nodes.is_empty() {
        return Err(UnschedulableReason::NoKubelet);
    }

    let topology = Topology::new(pod, constraints, cluster);
    let mut siblings: BTreeMap<&str, usize> = BTreeMap::new();
    for (node, other) in &cluster.pods {
        if pod.is_sibling_of(other) {
            *siblings.entry(node).or_default() += 1;
        }
    }

    let mut unfit_reasons: BTreeMap<UnfitReason, usize> = BTreeMap::new();
    let mut best: Option<Rank<'a>> = None;
    for node_info in &cluster.nodes {
        let NodeInfo { name, node, usage } = *node_info;
        let mut reasons = node_unfit_reasons(pod, constraints, *node_info);
        if reasons.is_empty()
            && let Some(reason) = topology.unfit_reason(node)
        {
            reasons.push(reason);
        }
        if reasons.is_empty()
            && let Err(conflict) = volumes.reservations_on(name, &node.labels)
        {
            reasons.push(UnfitReason::Volume(conflict));
        }

        if reasons.is_empty() {
            let rank = Rank {
                soft_taints: node.soft_taints,
                siblings: siblings.get(name).copied().unwrap_or_default(),
                pods: usage.pods,
                name,
            };
            if best.is_none_or(|best| rank < best) {
                best = Some(rank);
            }
        }

        for unfit_reason in reasons {
            *unfit_reasons.entry(unfit_reason).or_default() += 1;
        }
    }

    match best {
        Some(best) => Ok(best.name),
        None => Err(UnschedulableReason::NoFeasibleNode(
            cluster.nodes.len(),
            unfit_reasons,
        )),
    }
}

/// The reasons why the node itself does not fit. As in kube-scheduler, only insufficient resources are listed
/// together.
fn node_unfit_reasons(
    pod: &PodInfo,
    constraints: &Constraints,
    NodeInfo { name, node, usage }: NodeInfo<'_>,
) -> Vec<UnfitReason> {
    let cordon = Taint {
        key: "node.kubernetes.io/unschedulable".to_string(),
        effect: TaintEffect::NoSchedule.as_str().to_string(),
        ..Taint::default()
    };
    if node.is_unschedulable && !constraints.tolerates(&cordon) {
        return vec![UnfitReason::Unschedulable];
    }
    if !node.taints.iter().all(|taint| constraints.tolerates(taint)) {
        return vec![UnfitReason::Taint];
    }
    if !constraints.selector.matches(name, &node.labels) {
        return vec![UnfitReason::Selector];
    }

    let has_features = constraints
        .features
        .iter()
        .all(|feature| node.declared_features.iter().any(|declared| declared == feature));
    if !has_features {
        return vec![UnfitReason::Features];
    }

    let has_port_conflict = pod
        .host_ports
        .iter()
        .any(|port| usage.host_ports.iter().any(|used| used.conflicts(port)));
    if has_port_conflict {
        return vec![UnfitReason::Ports];
    }

    let mut unfit_reasons = Vec::new();
    if !node.can_allocate("pods", usage.pods as u128 + 1) {
        unfit_reasons.push(UnfitReason::Pods);
    }
    for (resource, amount) in pod.requests.iter() {
        let used = usage.requests.get(resource).unwrap_or_default();
        if !node.can_allocate(resource, used.saturating_add(amount)) {
            unfit_reasons.push(UnfitReason::Insufficient(resource.to_string()));
        }
    }
    unfit_reasons
}

/// A topology domain: a node label with its value, such as a zone or a single node.
type Domain<'a> = (&'a str, &'a str);

/// The effect of inter-pod constraints on each topology domain.
struct Topology<'a> {
    constraints: &'a Constraints,
    pod: &'a PodInfo,
    /// The domains that this pod's anti-affinity excludes.
    anti_affinity_domains: BTreeSet<Domain<'a>>,
    /// The domains that the anti-affinity of existing pods excludes.
    existing_anti_affinity_domains: BTreeSet<Domain<'a>>,
    /// For each affinity term, the domains with matching pods. `None` if there are none yet, and the pod
    /// itself matches.
    affinity_domains: Vec<Option<BTreeSet<Domain<'a>>>>,
    /// One entry for each spread constraint.
    spread: Vec<SpreadCounts<'a>>,
}

/// The numbers of pods that match a topology spread constraint.
struct SpreadCounts<'a> {
    by_domain: BTreeMap<&'a str, usize>,
    /// The minimum among the domains that the pod could run in.
    min: usize,
}

impl<'a> Topology<'a> {
    fn new(pod: &'a PodInfo, constraints: &'a Constraints, cluster: &Cluster<'a>) -> Self {
        let nodes: BTreeMap<&str, &'a Candidate> = cluster
            .nodes
            .iter()
            .map(|node_info| (node_info.name, node_info.node))
            .collect();

        let mut anti_affinity_domains = BTreeSet::new();
        for term in &pod.anti_affinity {
            anti_affinity_domains.extend(matching_domains(term, cluster, &nodes));
        }

        let mut existing_anti_affinity_domains = BTreeSet::new();
        for (node, other) in &cluster.pods {
            for term in &other.anti_affinity {
                if term.matches(pod, cluster.namespaces)
                    && let Some(domain) = domain_of(node, term, &nodes)
                {
                    existing_anti_affinity_domains.insert(domain);
                }
            }
        }

        let mut affinity_domains = Vec::new();
        for term in &constraints.affinity_terms {
            let domains = matching_domains(term, cluster, &nodes);
            // The first pod of a group with affinity to itself can run anywhere.
            if domains.is_empty() && term.matches(pod, cluster.namespaces) {
                affinity_domains.push(None);
            } else {
                affinity_domains.push(Some(domains));
            }
        }

        Self {
            constraints,
            pod,
            anti_affinity_domains,
            existing_anti_affinity_domains,
            affinity_domains,
            spread: constraints
                .spread_constraints
                .iter()
                .map(|rule| spread(rule, pod, constraints, cluster))
                .collect(),
        }
    }

    /// Why the pod cannot be in the domains of a node.
    fn unfit_reason(&self, node: &Candidate) -> Option<UnfitReason> {
        for (rule, counts) in self.constraints.spread_constraints.iter().zip(&self.spread) {
            let Some(domain) = node.labels.get(&rule.topology_key) else {
                return Some(UnfitReason::MissingTopologyLabel);
            };
            let mut count = counts.by_domain.get(domain.as_str()).copied().unwrap_or_default();
            if rule.counts(&self.pod.namespace, self.pod) {
                count += 1;
            }
            if count > counts.min + rule.skew_max {
                return Some(UnfitReason::SpreadConstraint);
            }
        }

        for (term, domains) in self.constraints.affinity_terms.iter().zip(&self.affinity_domains) {
            let is_met = match domains {
                Some(domains) => is_in(node, domains),
                None => node.labels.contains_key(&term.topology_key),
            };
            if !is_met {
                return Some(UnfitReason::Affinity);
            }
        }

        if is_in(node, &self.anti_affinity_domains) {
            Some(UnfitReason::AntiAffinity)
        } else if is_in(node, &self.existing_anti_affinity_domains) {
            Some(UnfitReason::ExistingAntiAffinity)
        } else {
            None
        }
    }
}

fn domain_of<'a>(node: &str, term: &'a PodTerm, nodes: &BTreeMap<&str, &'a Candidate>) -> Option<Domain<'a>> {
    let value = nodes.get(node)?.labels.get(&term.topology_key)?;
    Some((&term.topology_key, value))
}

/// The domains with a pod that the term selects.
fn matching_domains<'a>(
    term: &'a PodTerm,
    cluster: &Cluster<'a>,
    nodes: &BTreeMap<&str, &'a Candidate>,
) -> BTreeSet<Domain<'a>> {
    cluster
        .pods
        .iter()
        .filter(|(_, pod)| term.matches(pod, cluster.namespaces))
        .filter_map(|(node, _)| domain_of(node, term, nodes))
        .collect()
}

fn is_in(node: &Candidate, domains: &BTreeSet<Domain<'_>>) -> bool {
    domains
        .iter()
        .any(|(key, value)| node.labels.get(*key).is_some_and(|label| label == value))
}

fn spread<'a>(
    rule: &'a SpreadConstraint,
    pod: &PodInfo,
    constraints: &Constraints,
    cluster: &Cluster<'a>,
) -> SpreadCounts<'a> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    let mut domains: BTreeMap<&str, &str> = BTreeMap::new();
    for NodeInfo { name, node, .. } in &cluster.nodes {
        if let Some(domain) = node.labels.get(&rule.topology_key)
            && constraints.selector.matches(name, &node.labels)
        {
            domains.insert(name, domain);
            counts.entry(domain).or_default();
        }
    }

    for (node, other) in &cluster.pods {
        if let Some(domain) = domains.get(node)
            && rule.counts(&pod.namespace, other)
        {
            *counts.entry(domain).or_default() += 1;
        }
    }

    let min = if counts.len() < rule.domains_min {
        0
    } else {
        counts.values().min().copied().unwrap_or_default()
    };
    SpreadCounts {
        by_domain: counts,
        min,
    }
}

impl fmt::Display for UnschedulableReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoKubelet => f.write_str(
                "svcnet runs no containers, and no kubelet has registered a node: `install.sh server --with-kubelet` starts one. Run a \
                 process as a pod with `svcnet pod run NAME` (in a lab: `svcnet lab pod run NAME --node n2`), or a container with \
                 containerd, CRI-O or podman: its Pod appears by itself",
            ),
            Self::Claim(nodes, problem) => write!(f, "0/{nodes} nodes are available: {problem}."),
            Self::NoFeasibleNode(nodes, unfit_reasons) => {
                let mut reasons: Vec<String> = unfit_reasons
                    .iter()
                    .map(|(unfit_reason, count)| format!("{count} {unfit_reason}"))
                    .collect();
                reasons.compact_sort();
                write!(f, "0/{nodes} nodes are available: {}.", reasons.join(", "))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Node;
    use proptest::prelude::*;
    use serde_json::{Value, json};
    use svcnet_model::types::PodWithRequests;

    use super::*;

    fn node(name: &str, more: Value) -> Candidate {
        let node_info = json!({
            "architecture": "", "bootID": "", "containerRuntimeVersion": "", "kernelVersion": "", "kubeProxyVersion": "",
            "kubeletVersion": "v1.34.3", "machineID": "", "operatingSystem": "", "osImage": "", "systemUUID": "",
        });
        let zone = if name < "c" { "west" } else { "east" };
        let mut node = json!({
            "metadata": {"name": name, "labels": {"zone": zone, "host": name, "disk": "ssd"}}, "spec": more,
            "status": {"nodeInfo": node_info, "conditions": [{"type": "Ready", "status": "True"}]},
        });
        node["status"]["allocatable"] = json!({
            "cpu": "1", "memory": "1Gi", "pods": "3", "example.com/card": "2", "hugepages-2Mi": "2", "ephemeral-storage": "2",
        });

        Candidate::of(&serde_json::from_value::<Node>(node).unwrap()).unwrap()
    }

    fn pod(spec: Value) -> (PodInfo, Constraints) {
        let mut pod = json!({
            "metadata": {"name": "p", "namespace": "default", "labels": {"app": spec["app"].as_str().unwrap_or("web")}},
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
        let spec = json!({"containers": [{"name": "c", "restartPolicyRules": [{"action": "RestartAllContainers"}]}]});
        let mut nodes = [("a", node("a", json!({}))), ("b", node("b", json!({})))];
        assert_eq!(
            schedule(spec.clone(), &nodes, &[]),
            "0/2 nodes are available: 2 node(s) didn't match Pod's required features."
        );

        nodes[1].1.declared_features = vec!["RestartAllContainersOnContainerExits".to_string()];
        assert_eq!(schedule(spec, &nodes, &[]), "b");
    }

    /// The node for a pod, or why there is none. `others` are the existing pods, each with its node.
    fn schedule(spec: Value, nodes: &[(&str, Candidate)], others: &[(&str, Value)]) -> String {
        let others: Vec<(&str, PodInfo)> = others
            .iter()
            .map(|(node, spec)| (*node, pod(spec.clone()).0))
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
            namespaces: &namespaces,
        };

        let (pod_info, constraints) = pod(spec);
        match choose(&pod_info, &constraints, &PodVolumes::default(), &cluster) {
            Ok(node) => node.to_string(),
            Err(reason) => reason.to_string(),
        }
    }

    fn three_nodes() -> Vec<(&'static str, Candidate)> {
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
            schedule(requests("2", "1Mi"), &three_nodes(), &others),
            "0/3 nodes are available: 3 Insufficient cpu."
        );
        assert_eq!(
            schedule(requests("500m", "2Gi"), &three_nodes(), &others),
            "0/3 nodes are available: 1 Insufficient cpu, 3 Insufficient memory."
        );
        assert_eq!(
            schedule(json!({"nodeSelector": {"disk": "tape"}}), &three_nodes(), &[]),
            "0/3 nodes are available: 3 node(s) didn't match Pod's node affinity/selector."
        );
        assert!(schedule(json!({}), &[], &[]).starts_with("svcnet runs no containers, and no kubelet"));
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
                schedule(limits(name, "2"), &nodes, &others),
                format!("0/3 nodes are available: 3 Insufficient {name}.")
            );
        }

        assert_eq!(
            schedule(limits("example.com/absent", "1"), &nodes, &[]),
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
            schedule(port, &three_nodes(), &others),
            "0/3 nodes are available: 1 Too many pods, 2 node(s) didn't have free ports for the requested pod ports."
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
            schedule(json!({}), &nodes, &[]),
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
    }

    fn term(key: &str, app: &str) -> Value {
        json!({"requiredDuringSchedulingIgnoredDuringExecution": [
            {"topologyKey": key, "labelSelector": {"matchLabels": {"app": app}}},
        ]})
    }

    fn anti_affinity(key: &str, app: &str) -> Value {
        json!({"affinity": {"podAntiAffinity": term(key, app)}})
    }

    fn affinity(key: &str, app: &str) -> Value {
        json!({"affinity": {"podAffinity": term(key, app)}})
    }

    #[test]
    fn pods_join_and_avoid_others() {
        let db = [("a", json!({"app": "db"}))];
        assert_eq!(schedule(anti_affinity("zone", "db"), &three_nodes(), &db), "c");
        assert_eq!(schedule(affinity("host", "db"), &three_nodes(), &db), "a");
        assert_eq!(schedule(affinity("zone", "db"), &three_nodes(), &db), "b");

        // The first one of a group.
        assert_eq!(schedule(affinity("zone", "web"), &three_nodes(), &db), "b");
        assert_eq!(
            schedule(affinity("zone", "cache"), &three_nodes(), &db),
            "0/3 nodes are available: 3 node(s) didn't match pod affinity rules."
        );

        let on_each_node = ["a", "b", "c"].map(|node| (node, json!({})));
        assert_eq!(
            schedule(anti_affinity("host", "web"), &three_nodes(), &on_each_node),
            "0/3 nodes are available: 3 node(s) didn't match pod anti-affinity rules."
        );
        assert_eq!(
            schedule(
                json!({}),
                &three_nodes()[..2],
                &[("b", anti_affinity("zone", "web"))]
            ),
            "0/2 nodes are available: 2 node(s) didn't satisfy existing pods anti-affinity rules."
        );
    }

    fn spread_over(key: &str) -> Value {
        json!({"topologySpreadConstraints": [{
            "maxSkew": 1, "topologyKey": key, "whenUnsatisfiable": "DoNotSchedule",
            "labelSelector": {"matchLabels": {"app": "web"}},
        }]})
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
            schedule(spread_over("rack"), &three_nodes(), &others),
            "0/3 nodes are available: 3 node(s) didn't match pod topology spread constraints (missing required label)."
        );
    }

    fn cpu(milli: u64) -> Value {
        requests(&format!("{milli}m"), "0")
    }

    proptest! {
        /// A pod gets a node if and only if its requests fit on one, and then they do.
        #[test]
        fn no_node_is_overcommitted(
            placed in proptest::collection::vec((0_usize..3, 0_u64..700), 0..8),
            requested in 1_u64..1200,
        ) {
            let names = ["a", "b", "c"];
            let others: Vec<(&str, Value)> = placed.iter().map(|(node, milli)| (names[*node], cpu(*milli))).collect();
            let fits = |name: &str| {
                let on_node = placed.iter().filter(|(node, _)| names[*node] == name);
                on_node.clone().count() < 3 && on_node.map(|(_, milli)| milli).sum::<u64>() + requested <= 1000
            };

            let node = schedule(cpu(requested), &three_nodes(), &others);
            if names.iter().any(|name| fits(name)) {
                prop_assert!(fits(&node), "{}", node);
            } else {
                prop_assert!(node.starts_with("0/3 nodes are available: "), "{}", node);
            }
        }
    }
}
