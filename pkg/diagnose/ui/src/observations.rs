//! The agent data that only the dashboard queries: responses, flows and policy drops. Missing data is
//! reported as a gap, never as zero.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use svcnet_agent_api::QueryError;
use svcnet_ingress::responses::RecentResponses;
use svcnet_policy::drops::DropReport;
use svcnet_why::gather::loader::Failure;

use crate::address_book::AddressBook;
use crate::conntrack_flows::FlowTable;
use crate::flows::{FlowRow, FlowRows, Flows, ROWS_MAX};
use crate::route_stats::{RouteStats, route_stats};

/// The maximum number of nodes that a gap lists.
const LISTED_NODES_MAX: usize = 3;

pub(crate) type QueryResult<T> = Result<Arc<T>, QueryError>;

/// The latest responses of one agent. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct NodeObservations {
    /// `None` until the agent first responds. It is empty if the node has nothing to report, for example
    /// because it does not run the role.
    pub(crate) responses: Option<QueryResult<RecentResponses>>,
    pub(crate) flows: Option<QueryResult<FlowTable>>,
    pub(crate) drops: Option<QueryResult<DropReport>>,
}

#[derive(Debug, Default)]
pub(crate) struct Aggregates {
    pub(crate) responses: BTreeMap<String, RouteStats>,
    pub(crate) flows: BTreeMap<String, FlowRow>,
    /// Why `responses`, `flows` or `drops` are incomplete.
    pub(crate) gaps: BTreeMap<String, String>,
}

/// Why the viewer cannot list Pods or NetworkPolicies, which the rows of flows and drops would reveal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Denial {
    Unauthorized,
    Forbidden,
}

/// The nodes whose data is missing or incomplete, by reason.
#[derive(Default)]
struct MissingData<'a>(BTreeMap<String, BTreeSet<&'a str>>);

impl NodeObservations {
    pub(crate) fn failed(error: &QueryError) -> Self {
        Self {
            responses: Some(Err(error.clone())),
            flows: Some(Err(error.clone())),
            drops: Some(Err(error.clone())),
        }
    }
}

impl Denial {
    pub(crate) fn of(failure: &Failure) -> Option<Self> {
        match failure {
            Failure::Unauthorized(_) => Some(Self::Unauthorized),
            Failure::Refused(_) => Some(Self::Forbidden),
            _ => None,
        }
    }

    fn notice(self) -> &'static str {
        match self {
            Self::Unauthorized => {
                "Traffic between workloads and policy drops are not shown: the API server rejected the \
                 credentials, which were revoked or have expired."
            }
            Self::Forbidden => {
                "Traffic between workloads and policy drops require permission to list pods and \
                 networkpolicies."
            }
        }
    }
}

pub(crate) fn aggregate(
    nodes: &BTreeMap<String, NodeObservations>,
    book: Result<&AddressBook, Denial>,
) -> Aggregates {
    let mut missing = MissingData::default();
    let responses = nodes.iter().filter_map(|(node, observations)| {
        missing.check(node, observations.responses.as_ref(), |recent| recent.omitted > 0)
    });
    let mut aggregates = Aggregates {
        responses: route_stats(responses),
        ..Aggregates::default()
    };
    aggregates.add_gap("responses", "Status codes", &missing);

    let book = match book {
        Ok(book) => book,
        Err(denial) => {
            aggregates
                .gaps
                .insert("flows".to_string(), denial.notice().to_string());
            return aggregates;
        }
    };

    let mut flows = Flows::new(book);
    let mut missing_flows = MissingData::default();
    let mut missing_drops = MissingData::default();
    for (node, observations) in nodes {
        if let Some(table) =
            missing_flows.check(node, observations.flows.as_ref(), |table| table.is_truncated)
        {
            for (flow, counts) in &table.flows {
                flows.add_flow(node, flow, *counts);
            }
        }
        if let Some(report) = missing_drops.check(node, observations.drops.as_ref(), |report| {
            report.recent.is_truncated
        }) {
            for dropped in &report.recent.drops {
                flows.add_drop(node, dropped, &report.lookups);
            }
        }
    }

    let FlowRows { rows, is_truncated } = flows.finish();
    aggregates.flows = rows;
    aggregates.add_gap("flows", "Connections", &missing_flows);
    aggregates.add_gap("drops", "Policy drops", &missing_drops);
    if is_truncated {
        let text = format!("Only the {ROWS_MAX} busiest flows and the {ROWS_MAX} latest drops are shown.");
        aggregates.gaps.insert("limit".to_string(), text);
    }
    aggregates
}

impl Aggregates {
    fn add_gap(&mut self, key: &str, subject: &str, missing: &MissingData<'_>) {
        if !missing.0.is_empty() {
            self.gaps.insert(key.to_string(), missing.text(subject));
        }
    }
}

impl<'a> MissingData<'a> {
    /// Returns a node's response, and records the node if the response is missing or truncated.
    fn check<T>(
        &mut self,
        node: &'a str,
        result: Option<&'a QueryResult<T>>,
        is_truncated: impl Fn(&T) -> bool,
    ) -> Option<&'a T> {
        let response = result.and_then(|result| result.as_deref().ok());
        let reason = match result {
            Some(Ok(result)) if !is_truncated(result) => return response,
            Some(Ok(_)) => "are incomplete: there are too many".to_string(),
            None => "are not known yet".to_string(),
            Some(Err(error @ QueryError::Forbidden)) => format!("are unknown: {error}"),
            Some(Err(QueryError::TooOld { .. })) => "are unknown: the agent is an older release".to_string(),
            Some(Err(QueryError::Failed { why: reason, .. })) => format!("are unknown: {reason}"),
            Some(Err(_)) => "are unknown: the agent does not respond".to_string(),
        };

        self.0.entry(reason).or_default().insert(node);
        response
    }

    fn text(&self, subject: &str) -> String {
        let sentences: Vec<String> = self
            .0
            .iter()
            .map(|(reason, nodes)| {
                let names: Vec<&str> = nodes.iter().take(LISTED_NODES_MAX).copied().collect();
                match nodes.len() - names.len() {
                    0 => format!("{subject} on {} {reason}.", names.join(", ")),
                    more => format!("{subject} on {} and {more} more {reason}.", names.join(", ")),
                }
            })
            .collect();
        sentences.join(" ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes() -> BTreeMap<String, NodeObservations> {
        let truncated = NodeObservations {
            responses: Some(Ok(Arc::default())),
            flows: Some(Ok(Arc::new(FlowTable {
                is_truncated: true,
                ..FlowTable::default()
            }))),
            drops: Some(Ok(Arc::default())),
        };
        let old = NodeObservations::failed(&QueryError::TooOld {
            node: "n2".to_string(),
        });
        [("n1".to_string(), truncated), ("n2".to_string(), old)].into()
    }

    #[test]
    fn older_agents_and_truncated_answers_are_gaps() {
        let gaps = aggregate(&nodes(), Ok(&AddressBook::default())).gaps;
        assert_eq!(
            gaps.values().collect::<Vec<_>>(),
            [
                "Policy drops on n2 are unknown: the agent is an older release.",
                "Connections on n1 are incomplete: there are too many. \
                 Connections on n2 are unknown: the agent is an older release.",
                "Status codes on n2 are unknown: the agent is an older release.",
            ]
        );
    }

    fn notice_after(failure: &Failure) -> String {
        let denial = Denial::of(failure).unwrap();
        aggregate(&nodes(), Err(denial)).gaps["flows"].clone()
    }

    #[test]
    fn flows_need_valid_credentials_and_the_right_to_list_pods() {
        let forbidden = notice_after(&Failure::Refused(String::new()));
        assert!(forbidden.contains("permission to list pods"), "{forbidden}");

        let rejected = notice_after(&Failure::Unauthorized(String::new()));
        assert!(rejected.contains("rejected the credentials"), "{rejected}");
    }
}
