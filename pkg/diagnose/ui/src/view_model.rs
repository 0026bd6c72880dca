//! The state that a viewer sees, as tables. The browser receives them as JSON once, and then only the rows
//! that change.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::Serialize;
use serde_json::{Map, Value};

use crate::entry_points::EntryPoint;
use crate::flows::FlowRow;
use crate::node_paths::AgentRow;
use crate::policy_matrix::PolicyMatrix;
use crate::problems::ProblemRow;
use crate::route_stats::RouteStats;
use crate::services::{NodeRow, ServiceRow};
use crate::traffic::ServiceTraffic;

/// The key of the warning that the API does not work. The page then marks its state as stale.
pub(crate) const API_WARNING: &str = "";

/// A table. Successive view models share unchanged tables.
pub(crate) type Table<T> = Arc<BTreeMap<String, T>>;

#[derive(Debug, Clone, Default)]
pub(crate) struct ViewModel {
    /// The Services, by `namespace/name`.
    pub(crate) services: Table<ServiceRow>,
    /// The entry points, by the Service that they route to, which may not exist.
    pub(crate) entry_points: Table<Vec<EntryPoint>>,
    /// The traffic, by Service. Services without traffic are omitted.
    pub(crate) traffic: Table<ServiceTraffic>,
    /// The responses, by Service and route. Routes without recent requests are omitted.
    pub(crate) responses: Table<RouteStats>,
    /// Traffic between workloads, and policy drops.
    pub(crate) flows: Table<FlowRow>,
    /// Why `responses` or `flows` are incomplete.
    pub(crate) gaps: Table<String>,
    pub(crate) nodes: Table<NodeRow>,
    /// The agent reports, by node.
    pub(crate) agents: Table<AgentRow>,
    pub(crate) problems: Table<ProblemRow>,
    /// The states of the optional features that work. Each text is its own key.
    pub(crate) features: Table<String>,
    /// The parts of the view model that are missing or stale, and why.
    pub(crate) warnings: Table<String>,
    /// The only row is `matrix`.
    pub(crate) policies: Table<PolicyMatrix>,
    /// The number of times that the agents were sampled.
    pub(crate) sample: u64,
}

impl ViewModel {
    /// The rows that differ, by table and key; `null` for a removed row.
    pub(crate) fn changes_since(&self, old: Option<&Self>) -> Value {
        let empty = Self::default();
        let old = old.unwrap_or(&empty);
        let tables = [
            ("services", changed_rows(&old.services, &self.services)),
            ("entrances", changed_rows(&old.entry_points, &self.entry_points)),
            ("traffic", changed_rows(&old.traffic, &self.traffic)),
            ("responses", changed_rows(&old.responses, &self.responses)),
            ("flows", changed_rows(&old.flows, &self.flows)),
            ("gaps", changed_rows(&old.gaps, &self.gaps)),
            ("nodes", changed_rows(&old.nodes, &self.nodes)),
            ("agents", changed_rows(&old.agents, &self.agents)),
            ("problems", changed_rows(&old.problems, &self.problems)),
            ("features", changed_rows(&old.features, &self.features)),
            ("notices", changed_rows(&old.warnings, &self.warnings)),
            ("policies", changed_rows(&old.policies, &self.policies)),
        ];

        let mut changes = Map::new();
        for (name, rows) in tables {
            if !rows.is_empty() {
                changes.insert(name.to_string(), Value::Object(rows));
            }
        }
        if self.sample != old.sample {
            changes.insert("sample".to_string(), self.sample.into());
        }
        Value::Object(changes)
    }
}

fn changed_rows<T: Serialize + PartialEq>(old: &Table<T>, new: &Table<T>) -> Map<String, Value> {
    if Arc::ptr_eq(old, new) {
        return Map::new();
    }

    let mut changes = Map::new();
    for key in old.keys() {
        if !new.contains_key(key) {
            changes.insert(key.clone(), Value::Null);
        }
    }
    for (key, row) in new.iter() {
        if old.get(key) != Some(row) {
            changes.insert(key.clone(), serde_json::to_value(row).unwrap_or_default());
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn with_warnings(rows: &[(&str, &str)]) -> ViewModel {
        let warnings = rows.iter().map(|(key, text)| (key.to_string(), text.to_string()));
        ViewModel {
            warnings: Arc::new(warnings.collect()),
            ..ViewModel::default()
        }
    }

    #[test]
    fn only_rows_that_differ_are_sent() {
        let old = with_warnings(&[("gone", "1"), ("same", "2"), ("other", "3")]);
        let new = with_warnings(&[("same", "2"), ("other", "4"), ("new", "5")]);

        assert_eq!(
            new.changes_since(Some(&old)),
            json!({"notices": {"gone": null, "other": "4", "new": "5"}})
        );
        assert_eq!(new.changes_since(Some(&new)), json!({}));
        assert_eq!(new.changes_since(None)["notices"]["same"], "2");
    }
}
