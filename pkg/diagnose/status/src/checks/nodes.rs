//! Checks the conditions of Nodes, and the reports of their agents.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Node;
use svcnet_agent_api::QueryError;
use svcnet_model::read::condition::ConditionStatus;
use svcnet_model::read::{node, pod};
use svcnet_model::wellknown::{CONDITION_POD_NETWORK, ROLE_SERVER};
use svcnet_why::{Cluster, findings};

use super::paths;
use crate::catalogue::FindingId as Id;
use crate::cluster_view::ClusterView;
use crate::finding::{Detail, Finding, ObjectRef, Remedy};
use crate::host::{self, HostStatus};
use crate::node_roles::{has_role, roles};
use crate::{abbreviated_list, count};

pub(super) fn check(view: &ClusterView) -> Vec<Finding> {
    let cluster = &view.objects.cluster;
    let mut found = Vec::new();
    let mut unchecked: BTreeMap<String, Vec<&str>> = BTreeMap::new();

    for (name, report) in &view.reports {
        match report {
            Ok(report) => {
                let host = HostStatus::of_node(name, Ok(report.roles.clone()));
                found.extend(host::findings::role_findings(name, &host));
                found.extend(host::findings::report_findings(name, report));

                if let Some(Err(why)) = view.evidence.get(name).and_then(|found| found.health.as_ref()) {
                    let cause = format!("its services and disks were not checked: {why}");
                    found.push(Finding::of_node(Id::HostUnchecked, name, cause));
                }
            }
            // The finding `NodeNotReady` already reports such a node.
            Err(_) if cluster.node(name).is_none_or(|node| !node::is_ready(node)) => {}
            // The server's finding reports the cause.
            Err(_) if paths::is_unreachable_from_server(view, name) => {}
            Err(error) if is_down(cluster, name, error) => {
                let remedy =
                    format!("start or restart svcnet on {name}, and check that it reaches the API server");
                let finding = Finding::of_node(Id::AgentDown, name, error.to_string());
                found.push(finding.remedy(remedy).detail(Detail::SilentHost));
            }
            Err(error) => unchecked
                .entry(query_failure_text(view, error))
                .or_default()
                .push(name),
        }
    }

    for (why, nodes) in unchecked {
        let (object, subject) = match nodes[..] {
            [node] => (ObjectRef::new("Node", node), node.to_string()),
            _ => (ObjectRef::cluster(), count(nodes.len(), "node")),
        };
        let cause = format!("{subject} not inspected: {why}");
        found.push(Finding::new(Id::AgentUnchecked, object, cause));
    }

    found.extend(
        cluster
            .nodes
            .iter()
            .flat_map(|node| condition_findings(view, node)),
    );

    for diagnosis in findings::diagnose_former_nodes(&cluster.nodes) {
        let reason = &diagnosis.reason;
        let object = ObjectRef::new("Node", reason.former_node().unwrap_or_default());
        found.push(Finding::new(Id::FormerNode, object, &reason.text).maybe_remedy(Remedy::of(&diagnosis)));
    }

    if !view.inventory.server_token_nodes.is_empty() {
        let nodes = view.inventory.server_token_nodes.join(", ");
        let cause = format!("joined with the server's own token, which admits any node: {nodes}");
        let remedy = Remedy::with_command(
            "remove it from their settings, then replace it (the nodes stay members)",
            "svcnet token revoke server",
        );
        found.push(Finding::new(Id::JoinedWithServerToken, ObjectRef::cluster(), cause).remedy(remedy));
    }

    found
}

/// Describes a failed query without the node's name, so that nodes with the same cause share one finding.
fn query_failure_text(view: &ClusterView, error: &QueryError) -> String {
    let QueryError::Failed { why, .. } = error else {
        return error.to_string();
    };

    let text = format!("the state is unknown, because the query failed: {why}");

    let intercepting = view
        .inventory
        .extensions
        .webhooks
        .iter()
        .filter(|webhook| webhook.intercepts_agent_queries)
        .map(|webhook| &webhook.name);
    match abbreviated_list(intercepting) {
        names if names.is_empty() => text,
        names => format!("{text}. Queries to agents pass the webhook {names}"),
    }
}

fn condition_findings(view: &ClusterView, node: &Node) -> Vec<Finding> {
    let name = node.metadata.name.as_deref().unwrap_or_default();
    let has_report = view.reports.get(name).is_some_and(Result::is_ok);
    let mut found = Vec::new();

    if !node::is_ready(node) {
        let mut finding = Finding::of_node(Id::NodeNotReady, name, node_state(node));
        if !has_report {
            finding = finding.remedy(Id::NodeNotReady.remedy());
        }
        if !has_report && view.health(name).is_none() {
            finding = finding.detail(Detail::SilentHost);
        }
        found.push(finding);
    }

    // An agent's report is newer and has the cause. The condition may outlast svcnet on the node.
    if let Some(network) = node::condition(node, CONDITION_POD_NETWORK)
        && ConditionStatus::False.matches(&network.status)
        && !has_report
        && runs_agent(node)
    {
        let why = network
            .message
            .as_deref()
            .unwrap_or("its pod network is not ready");
        found.push(Finding::of_node(Id::PodNetworkNotReady, name, why));
    }

    if let Some(proxy) = node::condition(node, svcnet_proxy::CONDITION)
        && !ConditionStatus::True.matches(&proxy.status)
    {
        let cause = format!("proxy mode: {}", proxy.message.as_deref().unwrap_or_default());
        found.push(Finding::of_node(Id::ProxyModeFallback, name, cause));
    }

    found
}

/// Whether a failed request shows that the agent does not work, rather than that it cannot be queried.
fn is_down(cluster: &Cluster, name: &str, error: &QueryError) -> bool {
    let is_unresponsive = match error {
        QueryError::NoAgent { .. } => true,
        // The response of another release may not decode.
        QueryError::Silent { .. } => !error.is_undecodable(),
        // In another Kubernetes, the agent's Pod shows its state without a query.
        QueryError::Failed { .. } => has_external_api_server(cluster),
        QueryError::Forbidden | QueryError::NotRoot | QueryError::TooOld { .. } => false,
    };

    if !is_unresponsive {
        return false;
    }
    let Some(node) = cluster.node(name) else {
        return false;
    };

    if has_external_api_server(cluster) {
        // The request passes the kubelet, which may be what fails. Readiness of the agent's Pod decides.
        let pods: Vec<_> = cluster
            .pods
            .iter()
            .filter(|found| {
                found.metadata.namespace.as_deref() == Some(svcnet_agent_api::NAMESPACE)
                    && pod::node_name(found) == Some(name)
                    && pod::is_on_host_network(found)
            })
            .collect();
        return !pods.is_empty() && !pods.into_iter().any(pod::is_ready);
    }

    // Agents of releases without the annotation cannot be queried.
    roles(node).is_some() || cluster.node_down(name).is_some()
}

/// Whether svcnet runs under the API server of another Kubernetes.
pub(crate) fn has_external_api_server(cluster: &Cluster) -> bool {
    cluster
        .nodes
        .iter()
        .all(|node| node::has_kubelet(node) && !has_role(node, ROLE_SERVER))
}

/// The ready nodes that run containers. The pods of others have an outdated status, or are those of a lab.
pub(super) fn ready_kubelets(cluster: &Cluster) -> BTreeSet<&str> {
    cluster
        .nodes
        .iter()
        .filter(|node| node::is_ready(node))
        .filter(|node| {
            node::system_info(node).is_none_or(|info| !info.container_runtime_version.starts_with("svcnet"))
        })
        .filter_map(|node| node.metadata.name.as_deref())
        .collect()
}

fn runs_agent(node: &Node) -> bool {
    roles(node).is_some() || !node::has_kubelet(node)
}

/// Whether svcnet's DNS server runs on a node. It serves the Service's address directly, so the Service has
/// no endpoints. Older releases only list the roles where a kubelet runs.
pub(super) fn serves_dns(node: &Node) -> bool {
    match roles(node) {
        Some(_) => has_role(node, "dns"),
        None => node::system_info(node).is_some() && !node::has_kubelet(node),
    }
}

/// Returns `Ready`, or `NotReady` with the reason.
pub(crate) fn node_state(node: &Node) -> String {
    match node::ready(node) {
        Some(condition) if ConditionStatus::True.matches(&condition.status) => "Ready".to_string(),
        Some(condition) => format!("NotReady ({})", condition.reason.as_deref().unwrap_or("unknown")),
        None => "NotReady (no status)".to_string(),
    }
}
