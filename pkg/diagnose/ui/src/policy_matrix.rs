//! The connectivity matrix. Each cell comes from the evaluator that the kernel's rules are tested against.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::Serialize;
use svcnet_model::types::{ObjectKey, Protocol};
use svcnet_policy::model::{Direction, Peer, Policy, PortMatch, Rule};
use svcnet_policy::tiers::{Cause, ClusterPolicy, ClusterRule, Connection, Decision, Tier, Tiers};
use svcnet_policy::verdict::{ConnectionEnd, Target};
use svcnet_policy::view::View;
use svcnet_why::Cluster;

use crate::policy_groups::{Group, groups};
use crate::services::port_text;

/// The maximum number of groups. The cost is quadratic in it.
const GROUPS_MAX: usize = 200;
/// The number of external groups that are kept even if the pod groups alone exceed the limit.
const EXTERNAL_GROUPS_RESERVED: usize = 20;

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct PolicyMatrix {
    pub(crate) groups: Vec<Group>,
    /// The number of groups beyond the limit. Isolated groups are kept first.
    omitted: usize,
    /// An index into `verdicts` for each source and destination, or `None` if no such connection is possible.
    cells: Vec<Vec<Option<usize>>>,
    verdicts: Vec<Access>,
    pub(crate) policies: Vec<PolicyRow>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Access {
    /// The allowed ports; `None` for all.
    ports: Option<Vec<String>>,
    /// The policies that allow these ports, or that deny all.
    policies: BTreeSet<String>,
    /// The rules of ClusterNetworkPolicies that deny the other ports.
    #[serde(rename = "denyingRules", skip_serializing_if = "BTreeSet::is_empty")]
    denying_rules: BTreeSet<String>,
    /// An allowed port, to pass to `svcnet why`.
    example: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct PolicyRow {
    name: String,
    /// The tier and the priority of a ClusterNetworkPolicy.
    #[serde(skip_serializing_if = "Option::is_none")]
    tier: Option<String>,
    selects: String,
    /// The number of pods that the policy selects.
    pods: usize,
    /// The policy's rules as text; `None` if it does not isolate this direction.
    ingress: Option<Vec<String>>,
    egress: Option<Vec<String>>,
}

/// Computes the matrix, or `None` if there are no policies. Reuses the cells of `last`, which most changes
/// leave valid.
pub(crate) fn policy_matrix(
    cluster: &Cluster,
    tiers: &Tiers,
    last: Option<&PolicyMatrix>,
) -> Option<PolicyMatrix> {
    if cluster.policies.is_empty() && tiers.policies.is_empty() {
        return None;
    }

    let view = View::of(&cluster.namespaces, &cluster.pods, &cluster.policies);
    let mut groups = groups(&view, tiers, &cluster.pods);
    let omitted = groups.len().saturating_sub(GROUPS_MAX);
    if omitted > 0 {
        truncate_groups(&mut groups);
    }

    let mut policies = tier_rows(&view, tiers, Tier::Admin);
    policies.extend(
        view.policies
            .iter()
            .map(|(key, policy)| policy_row(&view, key, policy)),
    );
    policies.extend(tier_rows(&view, tiers, Tier::Baseline));
    if let Some(last) = last
        && last.groups == groups
        && last.policies == policies
    {
        return Some(PolicyMatrix {
            omitted,
            ..last.clone()
        });
    }

    let (cells, verdicts) = cells_and_verdicts(&view, tiers, &groups);
    Some(PolicyMatrix {
        groups,
        omitted,
        cells,
        verdicts,
        policies,
    })
}

/// Reduces the groups to the limit. Pods take precedence over addresses, and isolated pods over others.
fn truncate_groups(groups: &mut Vec<Group>) {
    let first_external = groups.partition_point(|group| group.pod.is_some());
    let external = groups.split_off(first_external);

    groups.sort_by_key(|group| !group.is_isolated());
    groups.truncate(GROUPS_MAX - external.len().min(EXTERNAL_GROUPS_RESERVED));

    groups.extend(external);
    groups.truncate(GROUPS_MAX);
}

/// Evaluates each pair of groups. Cells with the same verdict share its index.
fn cells_and_verdicts(
    view: &View,
    tiers: &Tiers,
    groups: &[Group],
) -> (Vec<Vec<Option<usize>>>, Vec<Access>) {
    let mut indexes: BTreeMap<Access, usize> = BTreeMap::new();
    let mut verdicts = Vec::new();
    let mut cells = Vec::with_capacity(groups.len());

    for from in groups {
        let mut row = Vec::with_capacity(groups.len());
        for to in groups {
            let Some((client, server)) = connection_ends(view, from, to) else {
                row.push(None);
                continue;
            };

            let index = indexes
                .entry(evaluate_access(view, tiers, client, server))
                .or_insert_with_key(|access| {
                    verdicts.push(access.clone());
                    verdicts.len() - 1
                });
            row.push(Some(*index));
        }
        cells.push(row);
    }

    (cells, verdicts)
}

fn connection_ends<'a>(
    view: &'a View,
    from: &Group,
    to: &Group,
) -> Option<(ConnectionEnd<'a>, ConnectionEnd<'a>)> {
    if to.is_ingress || (from.pod.is_none() && to.pod.is_none()) {
        return None;
    }

    let source = if from.example == to.example {
        // A pod always reaches itself.
        let (pod, address) = from.second.as_ref()?;
        connection_end(view, Some(pod), *address, to.address)
    } else {
        connection_end(view, from.pod.as_ref(), from.address, to.address)
    };
    let destination = connection_end(view, to.pod.as_ref(), to.address, source.address);

    let is_same_family = source.address.is_ipv6() == destination.address.is_ipv6();
    if !is_same_family && !from.is_any_family && !to.is_any_family {
        return None;
    }
    Some((source, destination))
}

/// Prefers the pod's address in the family of `other` to `address`.
fn connection_end<'a>(
    view: &'a View,
    pod: Option<&ObjectKey>,
    address: IpAddr,
    other: IpAddr,
) -> ConnectionEnd<'a> {
    let pod = pod.and_then(|key| view.pods.get_key_value(key));
    let address = pod
        .and_then(|(_, facts)| {
            facts
                .addresses
                .iter()
                .copied()
                .find(|candidate| candidate.is_ipv6() == other.is_ipv6())
        })
        .unwrap_or(address);
    ConnectionEnd { address, pod }
}

fn policy_names(causes: &[Cause]) -> BTreeSet<String> {
    causes.iter().map(ToString::to_string).collect()
}

/// An inclusive range of ports.
struct PortRange {
    protocol: Protocol,
    first: u16,
    last: u16,
}

impl PortRange {
    fn text(&self) -> String {
        let Self {
            protocol,
            first,
            last,
        } = *self;
        match (first, last) {
            (1, u16::MAX) => format!("all {protocol}"),
            _ if first == last => format!("{protocol} {first}"),
            _ => format!("{protocol} {first}-{last}"),
        }
    }
}

/// Evaluates the policies between two ends. All ports between two ports that rules mention are treated alike,
/// so one evaluation per range is exact.
fn evaluate_access(view: &View, tiers: &Tiers, from: ConnectionEnd<'_>, to: ConnectionEnd<'_>) -> Access {
    // Only rules without ports allow other protocols.
    let other_protocol = Target {
        protocol: None,
        port: 0,
    };
    let mut access = Access::default();
    let mut denying_policies = Vec::new();
    match tiers.evaluate(view, Connection::new(from, to, other_protocol)) {
        Decision::Denied(denial) => denying_policies = denial.causes,
        Decision::Allowed(causes) => access.policies = policy_names(&causes),
        _ => {}
    }

    // Only ClusterNetworkPolicies can deny single ports.
    let allows_other_protocols = denying_policies.is_empty();
    if allows_other_protocols && tiers.policies.is_empty() {
        return access;
    }

    let mut starts_by_protocol = range_starts(view, tiers, from, to);
    if allows_other_protocols {
        for protocol in Protocol::ALL {
            starts_by_protocol.entry(protocol).or_insert_with(|| [1].into());
        }
    }

    let mut allowed: Vec<PortRange> = Vec::new();
    for (protocol, starts) in starts_by_protocol {
        let mut starts = starts.into_iter().peekable();
        while let Some(first) = starts.next() {
            // A range ends just before the next one starts.
            let last = starts.peek().map_or(u16::MAX, |next| next - 1);
            let target = Target {
                protocol: Some(protocol),
                port: first,
            };
            match tiers.evaluate(view, Connection::new(from, to, target)) {
                Decision::Allowed(causes) => access.policies.extend(policy_names(&causes)),
                Decision::Denied(denial) => {
                    denying_policies.extend(denial.causes);
                    continue;
                }
                _ => {}
            }

            match allowed.last_mut() {
                Some(previous) if previous.protocol == protocol && previous.last + 1 == first => {
                    previous.last = last
                }
                _ => allowed.push(PortRange {
                    protocol,
                    first,
                    last,
                }),
            }
        }
    }

    if denying_policies.is_empty() {
        return access;
    }
    if allowed.is_empty() {
        access.policies = policy_names(&denying_policies);
    } else {
        denying_policies.retain(|cause| matches!(cause, Cause::Rule { .. }));
        access.denying_rules = policy_names(&denying_policies);
    }
    access.example = allowed
        .first()
        .map(|range| port_text(range.first, range.protocol));
    access.ports = Some(allowed.iter().map(PortRange::text).collect());
    access
}

/// The ports at which the decision may change, for each protocol that the policies of both ends mention.
fn range_starts(
    view: &View,
    tiers: &Tiers,
    from: ConnectionEnd<'_>,
    to: ConnectionEnd<'_>,
) -> BTreeMap<Protocol, BTreeSet<u16>> {
    let mut starts: BTreeMap<Protocol, BTreeSet<u16>> = BTreeMap::new();
    for (direction, end) in [(Direction::Egress, from), (Direction::Ingress, to)] {
        let Some((key, pod)) = end.pod else {
            continue;
        };
        let mut rules: Vec<&Rule> = view
            .isolating(key, pod, direction)
            .flat_map(|(_, policy)| policy.rules(direction).unwrap_or_default())
            .collect();
        for tier in Tier::BOTH {
            for (_, policy) in tiers.applying(view, key, pod, tier, direction) {
                rules.extend(policy.rules(direction).iter().map(|rule| &rule.matches));
            }
        }

        for port in rules.iter().flat_map(|rule| rule.ports.iter().flatten()) {
            let starts = starts.entry(port.protocol).or_insert_with(|| [1].into());
            match &port.at {
                PortMatch::Any => {}
                PortMatch::Range(first, last) => starts.extend(boundaries(*first, *last)),
                PortMatch::Named(_) => {
                    for declared in to.pod.iter().flat_map(|(_, pod)| &pod.ports) {
                        starts.extend(boundaries(declared.number, declared.number));
                    }
                }
            }
        }
    }
    starts
}

/// The first port of a range, and the first one after it.
fn boundaries(first: u16, last: u16) -> [u16; 2] {
    [first.max(1), last.saturating_add(1)]
}

fn policy_row(view: &View, key: &ObjectKey, policy: &Policy) -> PolicyRow {
    let pods = view
        .pods
        .range(ObjectKey::new(&key.namespace, "")..)
        .take_while(|(pod, _)| pod.namespace == key.namespace)
        .filter(|(_, pod)| policy.selects.matches_labels(Some(&pod.labels)))
        .count();
    let selects = if policy.selects.is_everything() {
        "all pods".to_string()
    } else {
        policy.selects.to_string()
    };

    PolicyRow {
        name: key.to_string(),
        tier: None,
        selects,
        pods,
        ingress: rule_texts(policy, Direction::Ingress, "from"),
        egress: rule_texts(policy, Direction::Egress, "to"),
    }
}

/// The ClusterNetworkPolicies of a tier, in the order of evaluation.
fn tier_rows(view: &View, tiers: &Tiers, tier: Tier) -> Vec<PolicyRow> {
    let mut policies: Vec<(&String, &ClusterPolicy)> = tiers
        .policies
        .iter()
        .filter(|(_, policy)| policy.tier == tier)
        .collect();
    policies.sort_by_key(|(_, policy)| policy.priority);

    let mut rows = Vec::new();
    for (name, policy) in policies {
        let subjects = view
            .pods
            .iter()
            .filter(|(key, pod)| !pod.addresses.is_empty() && policy.applies_to(view, key, pod));
        rows.push(PolicyRow {
            name: name.clone(),
            tier: Some(format!("{tier}, priority {}", policy.priority)),
            selects: policy.subject.to_string(),
            pods: subjects.count(),
            ingress: cluster_rule_texts(policy.rules(Direction::Ingress), "from"),
            egress: cluster_rule_texts(policy.rules(Direction::Egress), "to"),
        });
    }
    rows
}

fn cluster_rule_texts(rules: &[ClusterRule], preposition: &str) -> Option<Vec<String>> {
    if rules.is_empty() {
        return None;
    }

    let mut texts = Vec::new();
    for rule in rules {
        let mut peers = peer_texts(&rule.matches);
        for nodes in &rule.nodes {
            peers.push(if nodes.is_everything() {
                "all nodes".to_string()
            } else {
                format!("nodes {nodes}")
            });
        }
        peers.extend(rule.domains.iter().map(ToString::to_string));

        let text = rule_text(&rule.matches, preposition, &peers);
        texts.push(format!("{}: {} {text}", rule.name, rule.action));
    }
    Some(texts)
}

fn rule_texts(policy: &Policy, direction: Direction, preposition: &str) -> Option<Vec<String>> {
    let rules = policy.rules(direction)?;
    Some(
        rules
            .iter()
            .map(|rule| rule_text(rule, preposition, &peer_texts(rule)))
            .collect(),
    )
}

fn rule_text(rule: &Rule, preposition: &str, peers: &[String]) -> String {
    let ports = match &rule.ports {
        Some(ports) => ports
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(", "),
        None => "all ports".to_string(),
    };
    if peers.is_empty() {
        return "nothing".to_string();
    }
    format!("{ports} {preposition} {}", peers.join(", or "))
}

fn peer_texts(rule: &Rule) -> Vec<String> {
    match &rule.peers {
        Some(peers) => peers.iter().map(peer_text).collect(),
        None => vec!["anywhere".to_string()],
    }
}

fn peer_text(peer: &Peer) -> String {
    match peer {
        Peer::Pods(selector) => selector.to_string(),
        Peer::Block(block) => block.to_string(),
    }
}

#[cfg(test)]
#[path = "policy_matrix_tests.rs"]
mod tests;
