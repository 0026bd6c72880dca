//! The lines of `svcnet status` that name something wrong, as data.

use serde::Serialize;

use crate::count;
use crate::host::HostStatus;
use crate::node_report::NodeReport;

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Problem {
    pub kind: ProblemKind,
    /// A node's name, a Service's `namespace/name`, or empty if only the text names it.
    pub object: String,
    /// As `svcnet status` prints it.
    pub text: String,
    /// False for a note, which does not change the exit status.
    pub fault: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum ProblemKind {
    Node,
    Service,
    LoadBalancer,
    Certificate,
    Setting,
}

impl Problem {
    pub(crate) fn new(kind: ProblemKind, object: &str, text: impl Into<String>, fault: bool) -> Self {
        Self {
            kind,
            object: object.to_string(),
            text: text.into(),
            fault,
        }
    }

    pub(crate) fn of_node(node: &str, text: &str, fault: bool) -> Self {
        Self::new(ProblemKind::Node, node, format!("{node}: {text}"), fault)
    }
}

/// What the agent of a node finds wrong there.
pub(crate) fn of_agent(node: &str, report: &NodeReport) -> Vec<Problem> {
    let host = HostStatus::of_node(node, Ok(report.roles.clone()));
    let mut faults = Vec::from_iter(host.problem.clone());
    if let Some(overlay) = &host.overlay {
        let unreachable = overlay.unreachable.iter();
        faults.extend(unreachable.map(|(node, why)| format!("no route to pods of {node}: {why}")));
        faults.extend(
            overlay
                .lacks_ipv6
                .iter()
                .map(|why| format!("no IPv6 for its pods: {why}")),
        );
    }
    let refused = host.refused_watches.iter().flat_map(|refused| refused.0.values());
    faults.extend(refused.map(ToString::to_string));
    faults.extend(host.undecodable.messages());
    if let Some(probes) = &host.probes {
        faults.extend(probes.faults.iter().map(ToString::to_string));
        let leftovers = probes.leftovers.iter().filter(|leftover| leftover.breaks);
        faults.extend(leftovers.map(ToString::to_string));
    }
    let exhausted = host.no_pod_address.iter();
    faults.extend(exhausted.map(|why| format!("no free address for another pod: {why}")));
    if let Some(Ok(operations @ 1..)) = report.missing_operations {
        let operations = count(operations, "operation");
        faults.push(format!(
            "the kernel differs by {operations}: svcnet proxy diff --node {node}"
        ));
    }
    faults.extend(report.missing_resources.iter().cloned());
    if faults.is_empty() && !host.is_healthy() {
        faults.push(format!(
            "its agent reports a problem: svcnet status --node {node}"
        ));
    }
    let faults = faults.iter().map(|text| Problem::of_node(node, text, true));
    let notes = report.refused_clients.iter();
    faults
        .chain(notes.map(|text| Problem::of_node(node, text, false)))
        .collect()
}
