//! Evaluates pod affinity, anti-affinity and topology spread constraints.

use std::collections::{BTreeMap, BTreeSet};

use super::cluster::{Cluster, NodeInfo};
use super::constraints::{Constraints, PodInfo, PodTerm, SpreadConstraint};
use super::node::Candidate;
use super::reason::UnfitReason;

/// A topology domain: a node label with its value, such as a zone or a single node.
type Domain<'a> = (&'a str, &'a str);

/// The effect of inter-pod constraints on each topology domain.
pub(super) struct Topology<'a> {
    constraints: &'a Constraints,
    pod: &'a PodInfo,
    /// The domains that this pod's anti-affinity excludes.
    anti_affinity_domains: BTreeSet<Domain<'a>>,
    /// The domains that the anti-affinity of existing pods excludes.
    existing_anti_affinity_domains: BTreeSet<Domain<'a>>,
    /// The domains with a pod that this pod has an affinity to. `None` allows every domain.
    affinity_domains: Option<BTreeSet<Domain<'a>>>,
    /// One entry for each spread constraint.
    spread: Vec<SpreadCounts<'a>>,
}

/// The numbers of pods that match a topology spread constraint.
struct SpreadCounts<'a> {
    by_domain: BTreeMap<&'a str, usize>,
    /// The minimum among the domains of the eligible nodes.
    min: usize,
}

impl<'a> Topology<'a> {
    pub(super) fn new(pod: &'a PodInfo, constraints: &'a Constraints, cluster: &Cluster<'a>) -> Self {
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

        Self {
            constraints,
            pod,
            anti_affinity_domains,
            existing_anti_affinity_domains,
            affinity_domains: affinity_domains(pod, constraints, cluster, &nodes),
            spread: constraints
                .spread_constraints
                .iter()
                .map(|rule| spread(rule, pod, constraints, cluster))
                .collect(),
        }
    }

    /// Why the pod cannot be in the domains of a node.
    pub(super) fn unfit_reason(&self, node: &Candidate) -> Option<UnfitReason> {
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

        for term in &self.constraints.affinity_terms {
            let Some(value) = node.labels.get(&term.topology_key) else {
                return Some(UnfitReason::Affinity);
            };
            let domain = (term.topology_key.as_str(), value.as_str());
            let is_met = self
                .affinity_domains
                .as_ref()
                .is_none_or(|domains| domains.contains(&domain));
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

fn affinity_domains<'a>(
    pod: &PodInfo,
    constraints: &'a Constraints,
    cluster: &Cluster<'a>,
    nodes: &BTreeMap<&str, &'a Candidate>,
) -> Option<BTreeSet<Domain<'a>>> {
    let mut domains = BTreeSet::new();
    for (node, other) in &cluster.pods {
        if constraints.has_affinity_to(other, cluster.namespaces) {
            for term in &constraints.affinity_terms {
                domains.extend(domain_of(node, term, nodes));
            }
        }
    }

    // The first pod of a group with affinity to itself can run anywhere.
    if domains.is_empty() && constraints.has_affinity_to(pod, cluster.namespaces) {
        return None;
    }
    Some(domains)
}

fn is_in(node: &Candidate, domains: &BTreeSet<Domain<'_>>) -> bool {
    domains
        .iter()
        .any(|(key, value)| node.labels.get(*key).is_some_and(|label| label == value))
}

/// Whether a node and its pods count for a spread constraint. The node needs the topology keys of the pod's
/// other constraints too.
fn is_eligible(name: &str, node: &Candidate, rule: &SpreadConstraint, constraints: &Constraints) -> bool {
    let has_all_keys = constraints
        .spread_constraints
        .iter()
        .all(|other| node.labels.contains_key(&other.topology_key));

    has_all_keys
        && (!rule.honors_node_affinity || constraints.selector.matches(name, &node.labels))
        && (!rule.honors_node_taints || constraints.tolerates_all(&node.taints))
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
            && is_eligible(name, node, rule, constraints)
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
