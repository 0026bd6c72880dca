//! Which pods and nodes count for spread constraints and affinities.

use serde_json::{Value, json};

use super::choice::{affinity, node, schedule, spread_over, three_nodes, why_unschedulable};

const SKEWED: &str = "1 node(s) didn't match pod topology spread constraints";
const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";

fn spread_with(field: &str, value: Value) -> Value {
    let mut spec = spread_over("host");
    spec["topologySpreadConstraints"][0][field] = value;
    spec
}

#[test]
fn a_terminating_pod_does_not_count_for_the_spread() {
    let terminating = json!({"deletionTimestamp": "2026-01-01T00:00:00Z"});
    let others = [("a", terminating), ("a", json!({"app": "db"})), ("b", json!({}))];
    assert_eq!(schedule(spread_over("host"), &three_nodes()[..2], &others), "a");
}

#[test]
fn an_empty_spread_selector_counts_no_pod() {
    let nodes = &three_nodes()[..1];
    let others = [("a", json!({}))];
    let mut spec = spread_with("minDomains", json!(2));
    assert!(why_unschedulable(spec.clone(), nodes, &others).contains(SKEWED));

    spec["topologySpreadConstraints"][0]["labelSelector"] = json!({});
    assert_eq!(schedule(spec, nodes, &others), "a");
}

#[test]
fn a_tainted_node_counts_unless_taints_are_honored() {
    let tainted = json!({"taints": [{"key": "down", "effect": "NoSchedule"}]});
    let nodes = [("a", node("a", json!({}))), ("b", node("b", tainted))];
    let others = [("a", json!({}))];

    assert!(why_unschedulable(spread_over("host"), &nodes, &others).contains(SKEWED));
    assert_eq!(
        schedule(spread_with("nodeTaintsPolicy", json!("Honor")), &nodes, &others),
        "a"
    );
}

#[test]
fn an_unselected_node_counts_only_if_the_affinity_is_ignored() {
    let others = [("a", json!({}))];
    let mut spec = spread_over("host");
    spec["nodeSelector"] = json!({"host": "a"});
    assert_eq!(schedule(spec.clone(), &three_nodes(), &others), "a");

    spec["topologySpreadConstraints"][0]["nodeAffinityPolicy"] = json!("Ignore");
    assert!(why_unschedulable(spec, &three_nodes(), &others).contains(SKEWED));
}

#[test]
fn a_node_counts_only_with_the_keys_of_all_constraints() {
    let mut without_zone = node("b", json!({}));
    without_zone.labels.remove("zone");
    let nodes = [("a", node("a", json!({}))), ("b", without_zone)];

    let rules = ["host", "zone"].map(|key| spread_over(key)["topologySpreadConstraints"][0].clone());
    let spec = json!({"topologySpreadConstraints": rules});
    assert_eq!(schedule(spec, &nodes, &[("a", json!({}))]), "a");
}

/// Each term is a topology key and an app.
fn affinities(terms: [(&str, &str); 2]) -> Value {
    let terms = terms.map(|(key, app)| affinity(key, app)["affinity"]["podAffinity"][REQUIRED][0].clone());
    json!({"affinity": {"podAffinity": {REQUIRED: terms}}})
}

#[test]
fn one_pod_must_match_all_affinity_terms() {
    let others = [("b", json!({"app": "db"})), ("b", json!({"app": "cache"}))];
    assert_eq!(
        schedule(
            affinities([("zone", "db"), ("host", "db")]),
            &three_nodes(),
            &others
        ),
        "b"
    );

    // The pending pod itself is `web`.
    for app in ["cache", "web"] {
        assert_eq!(
            why_unschedulable(
                affinities([("host", "db"), ("host", app)]),
                &three_nodes(),
                &others
            ),
            "0/3 nodes are available: 3 node(s) didn't match pod affinity rules."
        );
    }
}
