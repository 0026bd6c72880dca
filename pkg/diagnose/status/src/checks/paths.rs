//! Broken paths between nodes. A failed ping shows on both of its ends, so the reports of all nodes are
//! compared to find the one node, and on it the rule, route or parameter, that is at fault.

use std::collections::{BTreeMap, BTreeSet};

use svcnet_model::read::node;
use svcnet_model::wellknown::{ROLE_SERVER, component};
use svcnet_overlay::OverlayStatus;
use svcnet_runtime::reported;
use svcnet_why::Cluster;

use crate::abbreviated_list;
use crate::catalogue::FindingId as Id;
use crate::cluster_view::ClusterView;
use crate::finding::Finding;
use crate::host;
use crate::host_inspection::{Certainty, Obstacle, ObstacleKind};
use crate::node_roles::has_role;

/// Findings of a node that explain why its peers get no response.
const PATH_FAULT_CAUSES: [Id; 14] = [
    Id::LinkDown,
    Id::ForwardingDisabled,
    Id::RoutingRuleConflict,
    Id::HostRouteConflict,
    Id::HostRouteMissing,
    Id::ReversePathFilter,
    Id::NeighbourWrong,
    Id::FirewallDrop,
    Id::ConflictingSoftware,
    Id::NodeAddressConflict,
    Id::PodNetworkOverlap,
    Id::OverlayRouteMissing,
    Id::WireguardNoPath,
    Id::AgentDown,
];

/// Two nodes, in the order of their names.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Pair {
    first: String,
    second: String,
}

impl Pair {
    fn new(a: &str, b: &str) -> Self {
        Self {
            first: a.min(b).to_string(),
            second: a.max(b).to_string(),
        }
    }

    fn any(&self, predicate: impl Fn(&str) -> bool) -> bool {
        predicate(&self.first) || predicate(&self.second)
    }
}

/// Finds the causes of failed pings. `node_findings` are the findings from the agents' own reports.
pub(super) fn check(view: &ClusterView, node_findings: &[Finding]) -> Vec<Finding> {
    let cluster = &view.objects.cluster;
    let mut failing = failing_pairs(view);
    let mut found = Vec::new();

    for (name, evidence) in &view.evidence {
        for obstacle in evidence.host.iter().flat_map(|host| &host.obstacles) {
            if obstacle.certainty != Certainty::Suspected
                || affected_nodes(cluster, obstacle).any(|peer| failing.contains(&Pair::new(name, peer)))
            {
                found.push(obstacle_finding(cluster, name, obstacle));
            }
        }
    }

    let faulty_nodes: BTreeSet<String> = node_findings
        .iter()
        .chain(&found)
        .filter(|finding| PATH_FAULT_CAUSES.contains(&finding.id))
        .filter_map(|finding| finding.node.clone())
        .collect();
    failing.retain(|pair| !pair.any(|node| faulty_nodes.contains(node) || is_unreachable(view, node)));

    while let Some((node, peers)) = most_affected(&failing) {
        failing.retain(|pair| !pair.any(|member| member == node));
        found.push(broken_path_finding(view, &node, &peers));
    }

    found
}

/// Reports the networks that overlap the cluster's ranges, unless a finding in `known` may be about their route.
pub(super) fn overlaps(view: &ClusterView, known: &[Finding]) -> Vec<Finding> {
    const ABOUT_ROUTES: [Id; 5] = [
        Id::RoutingRuleConflict,
        Id::HostRouteConflict,
        Id::PodNetworkOverlap,
        Id::ConflictingSoftware,
        Id::InterferingSoftware,
    ];

    let nodes = &view.objects.cluster.nodes;
    let pod_cidrs = || nodes.iter().flat_map(node::pod_cidrs).map(|pods| pods.net());

    let mut found = Vec::new();
    for (node, evidence) in &view.evidence {
        let mut overlaps = evidence.host.iter().flat_map(|host| &host.overlaps);
        if let Some(overlap) = overlaps.find(|overlap| overlap.hides_hosts(pod_cidrs()))
            && !known
                .iter()
                .any(|other| other.node.as_ref() == Some(node) && ABOUT_ROUTES.contains(&other.id))
        {
            let cause = format!("{overlap}, so pods may not reach its hosts");
            found.push(Finding::of_node(Id::RangeOverlap, node, cause).remedy(Id::RangeOverlap.remedy()));
        }
    }
    found
}

/// Whether a server cannot send to a node, which explains why the node's agent does not respond.
pub(super) fn is_unreachable_from_server(view: &ClusterView, name: &str) -> bool {
    let cluster = &view.objects.cluster;
    let Some(node) = cluster.node(name) else {
        return false;
    };

    for (reporter, evidence) in view.evidence.iter() {
        let is_server = cluster
            .node(reporter)
            .is_some_and(|reporter| has_role(reporter, ROLE_SERVER));
        if !is_server {
            continue;
        }
        let Some(host) = &evidence.host else {
            continue;
        };

        for obstacle in &host.obstacles {
            let affects_node = node::addresses(node).any(|address| obstacle.addresses.contains(&address));
            if affects_node && obstacle.certainty == Certainty::Certain {
                return true;
            }
        }
    }
    false
}

/// Whether a node is not ready and sends no report.
fn is_unreachable(view: &ClusterView, name: &str) -> bool {
    let has_report = view.reports.get(name).is_some_and(Result::is_ok);
    !has_report
        && view
            .objects
            .cluster
            .node(name)
            .is_some_and(|node| !node::is_ready(node))
}

pub(crate) fn obstacle_finding(cluster: &Cluster, node: &str, obstacle: &Obstacle) -> Finding {
    let id = match obstacle.kind {
        _ if obstacle.certainty == Certainty::Harmless => Id::HostRouteRejects,
        ObstacleKind::LinkDown => Id::LinkDown,
        ObstacleKind::Forwarding => Id::ForwardingDisabled,
        ObstacleKind::Rule => Id::RoutingRuleConflict,
        ObstacleKind::Route => Id::HostRouteConflict,
        ObstacleKind::NoRoute => Id::HostRouteMissing,
        ObstacleKind::ReversePath => Id::ReversePathFilter,
        ObstacleKind::Neighbour => Id::NeighbourWrong,
    };

    let affected: BTreeSet<&str> = affected_nodes(cluster, obstacle).collect();
    let cause = match (affected.is_empty(), obstacle.addresses.is_empty()) {
        (_, true) => obstacle.cause.clone(),
        (true, false) => format!("{} {}", obstacle.cause, abbreviated_list(&obstacle.addresses)),
        (false, false) => format!(
            "{} {} (on {})",
            obstacle.cause,
            abbreviated_list(&obstacle.addresses),
            abbreviated_list(affected)
        ),
    };

    let finding = Finding::of_node(id, node, cause);
    match &obstacle.command {
        Some(command) => finding.command(command, None),
        None => finding.remedy(id.remedy()),
    }
}

/// The nodes that have the obstacle's addresses, or pods with them.
fn affected_nodes<'a>(cluster: &'a Cluster, obstacle: &'a Obstacle) -> impl Iterator<Item = &'a str> {
    cluster
        .nodes
        .iter()
        .filter(|found| {
            let pods = node::pod_cidrs(found);
            obstacle.addresses.iter().any(|address| {
                node::addresses(found).any(|own| own == *address)
                    || pods.iter().any(|pods| pods.contains(*address))
            })
        })
        .filter_map(|found| found.metadata.name.as_deref())
}

/// The pairs of nodes between which pings fail for an unknown reason.
fn failing_pairs(view: &ClusterView) -> BTreeSet<Pair> {
    let mut pairs = BTreeSet::new();
    for (name, report) in view.received_reports() {
        let probes: svcnet_readiness::Facts = reported(&report.roles, component::PROBE).unwrap_or_default();
        for peer in probes.faults.iter().flat_map(host::findings::unresponsive_peers) {
            pairs.insert(Pair::new(name, peer));
        }
    }
    pairs
}

/// The node that is part of most pairs, with its peers in them.
fn most_affected(pairs: &BTreeSet<Pair>) -> Option<(String, Vec<String>)> {
    let mut peers: BTreeMap<&String, Vec<String>> = BTreeMap::new();
    for Pair { first, second } in pairs {
        peers.entry(first).or_default().push(second.clone());
        peers.entry(second).or_default().push(first.clone());
    }

    let (node, peers) = peers.into_iter().max_by_key(|(_, peers)| peers.len())?;
    Some((node.clone(), peers))
}

fn broken_path_finding(view: &ClusterView, node: &str, peers: &[String]) -> Finding {
    let nodes = peers.iter().map(String::as_str).chain([node]);
    let uninspected: Vec<&str> = nodes
        .clone()
        .filter(|name| {
            view.evidence
                .get(*name)
                .is_none_or(|evidence| evidence.host.is_none())
        })
        .collect();

    let checked = match &uninspected[..] {
        [] => "no route, routing rule or firewall of these hosts explains it".to_string(),
        names => format!("the routes of {} were not checked", abbreviated_list(names)),
    };
    let mut cause = format!(
        "pings between its pod network and that of {} are dropped; {checked}",
        abbreviated_list(peers)
    );

    let overlay = nodes.clone().find_map(|name| {
        let report = view.reports.get(name)?.as_ref().ok()?;
        reported::<OverlayStatus>(&report.roles, component::OVERLAY)
    });
    let has_wireguard = overlay
        .as_ref()
        .is_some_and(|overlay| overlay.wireguard.is_some());
    let traffic = match overlay {
        Some(OverlayStatus {
            wireguard: Some(wireguard),
            ..
        }) => format!("UDP port {}", wireguard.port),
        Some(overlay) if overlay.encapsulated == 0 => "packets with pod addresses".to_string(),
        _ => "VXLAN (UDP port 8472, or --vxlan-port) in both directions".to_string(),
    };

    let mut remedy =
        format!("check that switches, firewalls and security groups between these hosts allow {traffic}");
    let probed = nodes.clone().find_map(|name| {
        let (peer, found) = view.evidence.get(name)?.broken_path.as_ref()?;
        (peer == node || (name == node && peers.contains(peer))).then_some(found)
    });
    // WireGuard does not need the registered addresses.
    if let Some(found) = probed.filter(|_| !has_wireguard) {
        cause += &format!("; {found}");
        remedy = found.hint.clone().unwrap_or(remedy);
    }
    if let Some(name) = nodes.clone().find(|name| view.has_just_started(name)) {
        remedy = format!("svcnet has just started on {name}; if this lasts, {remedy}");
    }
    Finding::of_node(Id::NodePathBroken, node, cause).remedy(remedy)
}
