//! Which nodes a pod may run on, by their names, labels and taints.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Taint, Toleration};
use serde::Deserialize;
use serde_json::Value;

use super::{LabelSelector, Operator, Requirement};

/// `spec.nodeSelector` and the required node affinity of a pod.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeSelector {
    labels: LabelSelector,
    /// At least one term must match. `None` without a required affinity.
    terms: Option<Vec<Term>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Term {
    labels: LabelSelector,
    names: Vec<NameRequirement>,
}

/// An entry of `matchFields`, whose only field is `metadata.name`. A name can be longer than a label value.
#[derive(Debug, Clone, PartialEq, Eq)]
enum NameRequirement {
    In(Vec<String>),
    NotIn(Vec<String>),
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RawTerm {
    match_expressions: Vec<Expression>,
    match_fields: Vec<Expression>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Expression {
    key: String,
    operator: String,
    values: Vec<String>,
}

impl NodeSelector {
    /// `affinity` is `spec.affinity` of the pod. Terms that are not valid match nothing.
    pub fn new(node_selector: &BTreeMap<String, String>, affinity: Option<&Value>) -> Self {
        let required = affinity.and_then(|affinity| {
            affinity.pointer("/nodeAffinity/requiredDuringSchedulingIgnoredDuringExecution/nodeSelectorTerms")
        });
        let terms = required.and_then(Value::as_array).map(|terms| {
            terms
                .iter()
                .filter_map(|term| RawTerm::deserialize(term).ok())
                .filter_map(|term| Term::parse(&term))
                .collect()
        });

        Self {
            labels: LabelSelector::from_labels(node_selector),
            terms,
        }
    }

    pub fn matches(&self, name: &str, labels: &BTreeMap<String, String>) -> bool {
        self.labels.matches_labels(Some(labels))
            && self
                .terms
                .as_ref()
                .is_none_or(|terms| terms.iter().any(|term| term.matches(name, labels)))
    }
}

impl Term {
    /// `None` for an empty term, which matches no node.
    fn parse(raw: &RawTerm) -> Option<Self> {
        if raw.match_expressions.is_empty() && raw.match_fields.is_empty() {
            return None;
        }

        Some(Self {
            labels: selector(&raw.match_expressions)?,
            names: raw
                .match_fields
                .iter()
                .map(name_requirement)
                .collect::<Option<_>>()?,
        })
    }

    fn matches(&self, name: &str, labels: &BTreeMap<String, String>) -> bool {
        self.labels.matches_labels(Some(labels))
            && self.names.iter().all(|requirement| match requirement {
                NameRequirement::In(names) => names.iter().any(|listed| listed == name),
                NameRequirement::NotIn(names) => names.iter().all(|listed| listed != name),
            })
    }
}

fn name_requirement(expression: &Expression) -> Option<NameRequirement> {
    match (expression.key.as_str(), expression.operator.as_str()) {
        ("metadata.name", "In") => Some(NameRequirement::In(expression.values.clone())),
        ("metadata.name", "NotIn") => Some(NameRequirement::NotIn(expression.values.clone())),
        _ => None,
    }
}

fn selector(expressions: &[Expression]) -> Option<LabelSelector> {
    expressions.iter().map(requirement).collect()
}

fn requirement(expression: &Expression) -> Option<Requirement> {
    let operator = match expression.operator.as_str() {
        "In" => Operator::In,
        "NotIn" => Operator::NotIn,
        "Exists" => Operator::Exists,
        "DoesNotExist" => Operator::DoesNotExist,
        "Gt" => Operator::GreaterThan,
        "Lt" => Operator::LessThan,
        _ => return None,
    };
    Requirement::new(&expression.key, operator, &expression.values).ok()
}

/// `Toleration.ToleratesTaint` (k8s.io/api, core/v1).
pub fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let key = toleration.key.as_deref().unwrap_or_default();
    let value = toleration.value.as_deref().unwrap_or_default();
    let effect = toleration.effect.as_deref().unwrap_or_default();
    let exists = toleration.operator.as_deref() == Some("Exists");

    (effect.is_empty() || effect == taint.effect)
        && ((key.is_empty() && exists) || key == taint.key)
        && (exists || value == taint.value.as_deref().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn matches(terms: Value) -> bool {
        let affinity = json!({
            "nodeAffinity": {
                "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms},
            },
        });
        let labels = BTreeMap::from([
            ("disk".to_string(), "ssd".to_string()),
            ("cores".to_string(), "8".to_string()),
        ]);
        NodeSelector::new(&BTreeMap::new(), Some(&affinity)).matches("n1", &labels)
    }

    #[test]
    fn one_term_has_to_match_as_a_whole() {
        let ssd = json!({"key": "disk", "operator": "In", "values": ["ssd", "nvme"]});
        let large = json!({"key": "cores", "operator": "Gt", "values": ["8"]});

        assert!(matches(json!([{"matchExpressions": [ssd]}])));
        assert!(!matches(json!([{"matchExpressions": [ssd, large]}])));
        assert!(matches(
            json!([{"matchExpressions": [large]}, {"matchExpressions": [ssd]}])
        ));
        assert!(!matches(json!([{}])));
        assert!(!matches(json!([])));
    }

    fn name_terms(name: &str) -> Value {
        json!([{"matchFields": [{"key": "metadata.name", "operator": "In", "values": [name]}]}])
    }

    #[test]
    fn nodes_are_selected_by_name() {
        assert!(matches(name_terms("n1")));
        assert!(!matches(name_terms("n2")));
    }

    #[test]
    fn node_selectors_need_all_labels() {
        let labels = BTreeMap::from([("disk".to_string(), "ssd".to_string())]);
        let selector = NodeSelector::new(&labels, None);
        assert!(selector.matches("n", &labels));
        assert!(!selector.matches("n", &BTreeMap::new()));
    }
}
