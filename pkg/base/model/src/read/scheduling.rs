//! The pod affinity and topology spread constraints of Pods, which [`PodSpec`] keeps as JSON.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::fields::Fields as _;
use crate::selector::LabelSelector;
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
        pod_selector(self.json, labels)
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
        pod_selector(self.json, labels)
    }

    fn count(self, field: &str) -> Option<usize> {
        self.json[field].as_u64()?.try_into().ok()
    }
}

/// Combines `labelSelector` with `matchLabelKeys`: labels whose values other pods must share with this one,
/// such as the template hash.
fn pod_selector(term: &Value, labels: &BTreeMap<String, String>) -> Option<LabelSelector> {
    let mut selector = term.get("labelSelector")?.as_object()?.clone();

    for key in term.list("matchLabelKeys").iter().filter_map(Value::as_str) {
        let Some(value) = labels.get(key) else { continue };
        match selector.get_mut("matchLabels") {
            Some(Value::Object(required)) => required.insert(key.to_string(), json!(value)),
            _ => selector.insert("matchLabels".to_string(), json!({key: value})),
        };
    }

    LabelSelector::from_json(&Value::Object(selector)).ok()
}
