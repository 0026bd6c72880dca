//! Scheduling gates. While a pod has one, an update may narrow the nodes that it can run on.

use std::collections::HashSet;

use serde_json::{Map, Value};

use super::scheduling::REQUIRED;
use crate::field::FieldError;
use crate::names;
use crate::rules::{Field, Fields, check_text};

const REQUIREMENT_LISTS: [&str; 2] = ["matchExpressions", "matchFields"];

pub(super) fn is_gated(spec: &Value) -> bool {
    !spec.list("schedulingGates").is_empty()
}

pub(super) fn validate(spec: &Field<'_>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut seen = HashSet::new();
    for gate in spec.get("schedulingGates").items() {
        let name = gate.get("name").text();
        errors.extend(check_text(&gate.path, name, names::qualified_name));
        if !seen.insert(name) {
            errors.push(FieldError::duplicate(gate.path, name));
        }
    }
    errors
}

pub(super) fn validate_node_name(spec: &Field<'_>) -> Option<FieldError> {
    let node = spec.get("nodeName");
    if node.is_empty() || !is_gated(spec.value) {
        return None;
    }
    Some(node.forbidden("cannot be set until all schedulingGates have been cleared"))
}

pub(super) fn validate_change(spec: &Field<'_>, old: &Value) -> Vec<FieldError> {
    let old_gates = old.list("schedulingGates");
    let old_names: HashSet<&str> = old_gates.iter().map(|gate| gate.text("name")).collect();

    let mut errors = Vec::new();
    for gate in spec.get("schedulingGates").items() {
        let field = gate.get("name");
        let name = field.text();
        if !old_names.contains(name) {
            let detail = format!("only deletion is allowed, but found new scheduling gate '{name}'");
            errors.push(field.forbidden(&detail));
        }
    }
    if !is_gated(old) {
        return errors;
    }

    if old.text("nodeName").is_empty() {
        errors.extend(validate_node_name(spec));
    }

    let selector = spec.get("nodeSelector");
    if old
        .entries("nodeSelector")
        .any(|(key, value)| selector.value[key] != value)
    {
        let detail = "only additions to spec.nodeSelector are allowed (no mutations or deletions)";
        errors.push(selector.invalid_json(detail));
    }

    let required = spec.get("affinity").get("nodeAffinity").get(REQUIRED);
    let old_terms = old["affinity"]["nodeAffinity"][REQUIRED].list("nodeSelectorTerms");
    errors.extend(validate_terms(&required.get("nodeSelectorTerms"), old_terms));
    errors
}

/// Removes the fields whose changes [`validate_change`] checks for a gated pod.
pub(super) fn remove_node_constraints(spec: &mut Map<String, Value>) {
    spec.remove("nodeSelector");
    if let Some(Value::Object(affinity)) = spec.get_mut("affinity") {
        affinity.remove("nodeAffinity");
        if affinity.is_empty() {
            spec.remove("affinity");
        }
    }
}

/// Terms are alternatives, so a further one would admit more nodes.
fn validate_terms(terms: &Field<'_>, old: &[Value]) -> Vec<FieldError> {
    if !old.is_empty() && terms.items().count() != old.len() {
        let detail = "no additions/deletions to non-empty NodeSelectorTerms list are allowed";
        return vec![terms.invalid_json(detail)];
    }

    terms
        .items()
        .zip(old)
        .filter(|(term, old)| !only_adds_requirements(term.value, old))
        .map(|(term, _)| term.invalid_json("only additions are allowed (no mutations or deletions)"))
        .collect()
}

fn only_adds_requirements(term: &Value, old: &Value) -> bool {
    // An empty term matches no node, so its first requirement would admit more.
    let is_empty = |term: &Value| REQUIREMENT_LISTS.iter().all(|list| term.list(list).is_empty());
    is_empty(term) == is_empty(old)
        && REQUIREMENT_LISTS
            .iter()
            .all(|list| term.list(list).starts_with(old.list(list)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::pod::KIND;

    /// A pod with the gate `queue`, unless `spec` has other gates.
    fn pod(mut spec: Value) -> Value {
        spec["containers"] = json!([{"name": "a", "image": "i"}]);
        if spec.get("schedulingGates").is_none() {
            spec["schedulingGates"] = json!([{"name": "queue"}]);
        }

        let mut pod = json!({"metadata": {"name": "web", "namespace": "default"}, "spec": spec});
        (KIND.default)(&mut pod, None);
        pod
    }

    /// A node affinity whose terms require these labels.
    fn affinity(terms: &[&[&str]]) -> Value {
        let exists = |key: &&str| json!({"key": key, "operator": "Exists"});
        let terms: Vec<Value> = terms
            .iter()
            .map(|keys| json!({"matchExpressions": keys.iter().map(exists).collect::<Value>()}))
            .collect();
        json!({"affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": terms}}}})
    }

    #[test]
    fn a_gated_pod_can_be_narrowed_to_fewer_nodes() {
        for (old, new) in [
            (
                json!({}),
                json!({"nodeSelector": {"a": "1"}, "schedulingGates": []}),
            ),
            (
                json!({"nodeSelector": {"a": "1"}}),
                json!({"nodeSelector": {"a": "1", "b": "2"}}),
            ),
            (json!({}), affinity(&[&["a"], &["b"]])),
            (affinity(&[&["a"]]), affinity(&[&["a", "b"]])),
        ] {
            assert_eq!(KIND.messages(&pod(new), Some(&pod(old))), [""; 0]);
        }
    }

    #[test]
    fn other_changes_are_refused() {
        let ungated = json!({"schedulingGates": []});
        for (old, new, expected) in [
            (ungated.clone(), json!({}), "new scheduling gate 'queue'"),
            (
                ungated,
                json!({"nodeSelector": {"a": "1"}, "schedulingGates": []}),
                "may not change fields",
            ),
            (
                json!({}),
                json!({"affinity": {"podAffinity": {}}}),
                "may not change fields",
            ),
            (json!({}), json!({"nodeName": "n1"}), "cannot be set until"),
            (json!({"nodeSelector": {"a": ""}}), json!({}), "only additions to"),
            (affinity(&[&["a"]]), json!({}), "no additions/deletions"),
            (
                affinity(&[&["a"]]),
                affinity(&[&["a"], &["b"]]),
                "no additions/deletions",
            ),
            (affinity(&[&["a"]]), affinity(&[&["b"]]), "only additions are"),
            (affinity(&[&[]]), affinity(&[&["a"]]), "only additions are"),
        ] {
            let errors = KIND.messages(&pod(new), Some(&pod(old)));
            assert!(errors.len() == 1 && errors[0].contains(expected), "{errors:?}");
        }
    }

    #[test]
    fn a_new_pod_has_valid_gates_and_no_node() {
        for (spec, expected) in [
            (json!({"nodeName": "n1"}), "spec.nodeName: Forbidden"),
            (
                json!({"schedulingGates": [{"name": "a b"}]}),
                "spec.schedulingGates[0]: Invalid",
            ),
            (
                json!({"schedulingGates": [{"name": "a"}, {"name": "a"}]}),
                "spec.schedulingGates[1]: Duplicate",
            ),
        ] {
            let errors = KIND.messages(&pod(spec), None);
            assert!(errors.len() == 1 && errors[0].starts_with(expected), "{errors:?}");
        }
    }
}
