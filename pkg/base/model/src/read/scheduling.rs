//! The pod affinity and topology spread constraints of Pods, which [`PodSpec`] keeps as JSON.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::fields::Fields as _;
use crate::selector::{LabelSelector, Operator, Requirement};
use crate::types::pod::PodSpec;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Affinity {
    Pod,
    PodAnti,
}

/// A `PodAffinityTerm`.
#[derive(Debug, Clone, Copy)]
pub struct AffinityTerm<'a> {
    json: &'a Value,
}

/// A `TopologySpreadConstraint`.
#[derive(Debug, Clone, Copy)]
pub struct TopologySpread<'a> {
    json: &'a Value,
}

/// The terms that must hold when the pod is scheduled.
pub fn required_terms(spec: &PodSpec, affinity: Affinity) -> impl Iterator<Item = AffinityTerm<'_>> {
    let field = match affinity {
        Affinity::Pod => "podAffinity",
        Affinity::PodAnti => "podAntiAffinity",
    };
    let terms = match &spec.affinity {
        Some(all) => all[field].list("requiredDuringSchedulingIgnoredDuringExecution"),
        None => &[],
    };

    terms.iter().map(|json| AffinityTerm { json })
}

/// The constraints that must hold when the pod is scheduled.
pub fn required_spreads(spec: &PodSpec) -> impl Iterator<Item = TopologySpread<'_>> {
    let constraints = spec.topology_spread_constraints.as_deref().unwrap_or_default();
    constraints
        .iter()
        .filter(|constraint| constraint.text("whenUnsatisfiable") == "DoNotSchedule")
        .map(|json| TopologySpread { json })
}

impl<'a> AffinityTerm<'a> {
    pub fn topology_key(self) -> &'a str {
        self.json.text("topologyKey")
    }

    pub fn namespaces(self) -> impl Iterator<Item = &'a str> {
        self.json.list("namespaces").iter().filter_map(Value::as_str)
    }

    /// Whether the term has a namespace selector, even an invalid one.
    pub fn has_namespace_selector(self) -> bool {
        self.json["namespaceSelector"].is_object()
    }

    pub fn namespace_selector(self) -> Option<LabelSelector> {
        if !self.has_namespace_selector() {
            return None;
        }
        LabelSelector::from_json(&self.json["namespaceSelector"]).ok()
    }

    /// `labels` are those of the pod that has the term. `None` selects nothing.
    pub fn selector(self, labels: &BTreeMap<String, String>) -> Option<LabelSelector> {
        let mut requirements = selector_requirements(self.json)?;

        // The API server merges the keys into the selector when it creates a pod, and those values outlast a
        // change of its labels. Earlier releases have stored pods without that merge.
        let mut unmerged = label_key_requirements(self.json.list("matchLabelKeys"), Operator::In, labels);
        unmerged.extend(label_key_requirements(
            self.json.list("mismatchLabelKeys"),
            Operator::NotIn,
            labels,
        ));
        unmerged.retain(|new| {
            !requirements
                .iter()
                .any(|old| old.key() == new.key() && old.operator() == new.operator())
        });

        requirements.extend(unmerged);
        Some(requirements.into_iter().collect())
    }
}

impl<'a> TopologySpread<'a> {
    pub fn topology_key(self) -> &'a str {
        self.json.text("topologyKey")
    }

    pub fn skew_max(self) -> usize {
        self.count("maxSkew").unwrap_or(1)
    }

    pub fn domains_min(self) -> usize {
        self.count("minDomains").unwrap_or(1)
    }

    /// `labels` are those of the pod that has the constraint. `None` selects nothing.
    pub fn selector(self, labels: &BTreeMap<String, String>) -> Option<LabelSelector> {
        let mut requirements = selector_requirements(self.json)?;
        requirements.extend(label_key_requirements(
            self.json.list("matchLabelKeys"),
            Operator::In,
            labels,
        ));
        Some(requirements.into_iter().collect())
    }

    /// Whether only the nodes that match the pod's node selector and affinity count. That is the default.
    pub fn honors_node_affinity(self) -> bool {
        self.json.text("nodeAffinityPolicy") != "Ignore"
    }

    /// Whether only the nodes whose taints the pod tolerates count.
    pub fn honors_node_taints(self) -> bool {
        self.json.text("nodeTaintsPolicy") == "Honor"
    }

    fn count(self, field: &str) -> Option<usize> {
        self.json[field].as_u64()?.try_into().ok()
    }
}

/// The requirements of `labelSelector`. `None` if it is missing or invalid.
fn selector_requirements(term: &Value) -> Option<Vec<Requirement>> {
    let json = term.get("labelSelector").filter(|json| json.is_object())?;
    let selector = LabelSelector::from_json(json).ok()?;
    Some(selector.requirements().to_vec())
}

/// Compares labels of other pods with this pod's own values, such as the template hash. Keys that the pod
/// lacks are ignored.
fn label_key_requirements(
    keys: &[Value],
    operator: Operator,
    labels: &BTreeMap<String, String>,
) -> Vec<Requirement> {
    keys.iter()
        .filter_map(Value::as_str)
        .filter_map(|key| Requirement::new(key, operator, std::slice::from_ref(labels.get(key)?)).ok())
        .collect()
}
