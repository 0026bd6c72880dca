//! Prepares a new Pod for its scheduler (`PrepareForCreate` in Kubernetes). This follows mutating admission,
//! which may add gates and labels.

use std::collections::HashSet;

use serde_json::{Value, json};
use svcnet_api::Fields as _;

use crate::object;

const LABEL_KEYS: [(&str, &str); 2] = [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")];
const LABEL_BYTES_MAX: usize = 63;

/// Schedulers ignore a gated pod, so they do not report why it is pending.
pub(super) fn report_gates(pod: &mut Value) {
    if pod["spec"].list("schedulingGates").is_empty() {
        return;
    }

    pod["status"]["conditions"] = json!([{
        "type": "PodScheduled",
        "status": "False",
        "reason": "SchedulingGated",
        "message": "Scheduling is blocked due to non-empty scheduling gates",
        "lastTransitionTime": object::now(),
    }]);
}

/// Adds the pod's values of `matchLabelKeys` and `mismatchLabelKeys` to the selectors beside them, where
/// kube-scheduler expects them. Returns whether the pod has changed.
pub(super) fn merge_label_keys(pod: &mut Value) -> bool {
    let mut spec = pod["spec"].take();
    let labels = &pod["metadata"]["labels"];

    let mut is_changed = false;
    for constraint in items(&mut spec, "topologySpreadConstraints") {
        is_changed |= merge_term(constraint, labels);
    }
    for pointer in ["/affinity/podAffinity", "/affinity/podAntiAffinity"] {
        let Some(affinity) = spec.pointer_mut(pointer) else {
            continue;
        };

        for term in items(affinity, "requiredDuringSchedulingIgnoredDuringExecution") {
            is_changed |= merge_term(term, labels);
        }
        let preferred = items(affinity, "preferredDuringSchedulingIgnoredDuringExecution");
        for term in preferred.filter_map(|weighted| weighted.get_mut("podAffinityTerm")) {
            is_changed |= merge_term(term, labels);
        }
    }

    pod["spec"] = spec;
    is_changed
}

/// Lets an update repeat the manifest that a pod was created from, as the manifests folder does. Kubernetes
/// refuses that as a change of the selectors.
pub(super) fn keep_merged_selectors(old: &Value, new: &mut Value) {
    for field in ["affinity", "topologySpreadConstraints"] {
        let stored = &old["spec"][field];
        if new["spec"][field] != *stored && is_merged_form(stored, &new["spec"][field]) {
            new["spec"][field] = stored.clone();
        }
    }
}

/// Whether `stored` differs from `given` only by the expressions of label keys.
fn is_merged_form(stored: &Value, given: &Value) -> bool {
    match (stored, given) {
        (Value::Array(stored), Value::Array(given)) => {
            stored.len() == given.len() && stored.iter().zip(given).all(|(a, b)| is_merged_form(a, b))
        }
        (Value::Object(fields), Value::Object(others)) => {
            fields.len() == others.len()
                && fields.iter().all(|(name, value)| match name.as_str() {
                    "labelSelector" => is_merged_selector(stored, &given[name]),
                    _ => is_merged_form(value, &given[name]),
                })
        }
        _ => stored == given,
    }
}

fn is_merged_selector(term: &Value, given: &Value) -> bool {
    let stored = &term["labelSelector"];
    let keys: HashSet<&Value> = LABEL_KEYS
        .iter()
        .flat_map(|(field, _)| term.list(field))
        .collect();
    let added = stored
        .list("matchExpressions")
        .strip_prefix(given.list("matchExpressions"));

    given.is_object()
        && stored["matchLabels"] == given["matchLabels"]
        && added.is_some_and(|added| added.iter().all(|expression| keys.contains(&expression["key"])))
}

fn items<'a>(owner: &'a mut Value, list: &str) -> impl Iterator<Item = &'a mut Value> {
    owner
        .get_mut(list)
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
}

fn merge_term(term: &mut Value, labels: &Value) -> bool {
    // A missing selector matches no pod, so there is nothing to narrow.
    if !term["labelSelector"].is_object() {
        return false;
    }

    // The copy of another pod has the expressions already.
    let existing = term["labelSelector"].list("matchExpressions");
    let mut seen: HashSet<Value> = existing.iter().cloned().collect();
    let mut expressions = existing.to_vec();
    for (field, operator) in LABEL_KEYS {
        for key in term.list(field).iter().filter_map(Value::as_str) {
            // Validation follows, and refuses a longer value. Its copies could exhaust the memory first.
            let Some(value) = labels[key]
                .as_str()
                .filter(|value| value.len() <= LABEL_BYTES_MAX)
            else {
                continue;
            };

            let expression = json!({"key": key, "operator": operator, "values": [value]});
            if seen.insert(expression.clone()) {
                expressions.push(expression);
            }
        }
    }

    let is_changed = expressions.len() > existing.len();
    if is_changed {
        term["labelSelector"]["matchExpressions"] = expressions.into();
    }
    is_changed
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(term: &Value) -> Value {
        let terms = json!({
            "requiredDuringSchedulingIgnoredDuringExecution": [term],
            "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1, "podAffinityTerm": term}],
        });
        json!({
            "metadata": {"labels": {"hash": "1", "tenant": "a"}},
            "spec": {
                "affinity": {"podAffinity": terms, "podAntiAffinity": terms},
                "topologySpreadConstraints": [term],
            },
        })
    }

    #[test]
    fn label_keys_narrow_each_selector_once() {
        let mut term = json!({"matchLabelKeys": ["hash", "absent"], "mismatchLabelKeys": ["tenant"]});
        assert!(!merge_label_keys(&mut pod(&term)));

        let own = json!({"key": "app", "operator": "Exists"});
        term["labelSelector"] = json!({"matchExpressions": [own]});
        let mut merged = pod(&term);
        assert!(merge_label_keys(&mut merged));
        assert!(!merge_label_keys(&mut merged));

        term["labelSelector"]["matchExpressions"] = json!([
            own,
            {"key": "hash", "operator": "In", "values": ["1"]},
            {"key": "tenant", "operator": "NotIn", "values": ["a"]},
        ]);
        assert_eq!(merged, pod(&term));
    }

    #[test]
    fn only_the_original_selectors_are_replaced_by_the_merged_ones() {
        let with_selector =
            |selector: Value| pod(&json!({"labelSelector": selector, "matchLabelKeys": ["hash"]}));
        let own = json!([{"key": "app", "operator": "Exists"}]);
        let mut original = with_selector(json!({"matchExpressions": own}));
        let mut stored = original.clone();
        merge_label_keys(&mut stored);

        keep_merged_selectors(&stored, &mut original);
        assert_eq!(original, stored);

        for selector in [
            json!({}),
            json!({"matchExpressions": own, "matchLabels": {"a": "b"}}),
        ] {
            let mut changed = with_selector(selector.clone());
            keep_merged_selectors(&stored, &mut changed);
            assert_eq!(changed, with_selector(selector));
        }
    }
}
