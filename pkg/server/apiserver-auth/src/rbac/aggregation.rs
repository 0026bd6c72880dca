//! Aggregated ClusterRoles, whose rules are those of the ClusterRoles that their selectors match.

use std::collections::HashSet;

use serde_json::Value;
use svcnet_api::Fields as _;
use svcnet_api::selector::LabelSelector;

use super::{PolicyRule, rules_of};

/// The aggregated roles whose rules are out of date, each with its desired rules. `roles` are all
/// ClusterRoles, ordered by name.
pub fn plan(roles: &[Value]) -> Vec<(&str, Vec<PolicyRule>)> {
    let members: Vec<Option<Vec<usize>>> = roles.iter().map(|role| members(role, roles)).collect();
    let rules: Vec<Vec<PolicyRule>> = roles.iter().map(rules_of).collect();

    let mut changes = Vec::new();
    for (index, role) in roles.iter().enumerate() {
        if members[index].is_none() {
            continue;
        }

        let desired = aggregate_rules(index, &members, &rules);
        if desired != rules[index] {
            changes.push((role["metadata"].text("name"), desired));
        }
    }
    changes
}

/// The roles that a role selects, or `None` if it aggregates nothing.
fn members(role: &Value, roles: &[Value]) -> Option<Vec<usize>> {
    let rule = role.get("aggregationRule").filter(|rule| rule.is_object())?;

    let mut members = Vec::new();
    for selector in rule.list("clusterRoleSelectors") {
        let Ok(selector) = LabelSelector::from_json(selector) else {
            continue;
        };
        members.extend((0..roles.len()).filter(|index| selector.matches_object(&roles[*index])));
    }
    Some(members)
}

/// The rules of all plain roles that can be reached from `start`. The stored rules of other aggregated roles
/// are not used: in a cycle they would keep a permission after its source is deleted.
fn aggregate_rules(
    start: usize,
    members: &[Option<Vec<usize>>],
    rules: &[Vec<PolicyRule>],
) -> Vec<PolicyRule> {
    let mut visited = HashSet::new();
    let mut seen = HashSet::new();
    let mut collected = Vec::new();
    let mut stack = vec![start];

    while let Some(index) = stack.pop() {
        if !visited.insert(index) {
            continue;
        }
        match &members[index] {
            Some(members) => stack.extend(members.iter().rev()),
            None => {
                for rule in &rules[index] {
                    if seen.insert(rule) {
                        collected.push(rule.clone());
                    }
                }
            }
        }
    }

    collected
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn role(name: &str, label: &str, selects: Option<&str>, resource: &str) -> Value {
        let rule = selects.map(|label| json!({"clusterRoleSelectors": [{"matchLabels": {"to": label}}]}));
        json!({
            "metadata": {"name": name, "labels": {"to": label}},
            "aggregationRule": rule,
            "rules": [PolicyRule::new(&["get"], "", &[resource])],
        })
    }

    #[test]
    fn aggregation_is_transitive_and_converges() {
        let mut roles = [
            role("edit", "", Some("edit"), "stale"),
            role("pods", "view", None, "pods"),
            role("secrets", "edit", None, "secrets"),
            role("view", "edit", Some("view"), "pods"),
        ];
        let rules = ["secrets", "pods"].map(|resource| PolicyRule::new(&["get"], "", &[resource]));

        assert_eq!(plan(&roles), [("edit", rules.to_vec())]);

        roles[0]["rules"] = json!(rules);
        assert_eq!(plan(&roles), []);
    }

    #[test]
    fn a_cycle_keeps_no_rule_without_a_source() {
        let roles = [
            role("a", "b", Some("a"), "secrets"),
            role("b", "a", Some("b"), "secrets"),
        ];

        assert_eq!(plan(&roles), [("a", vec![]), ("b", vec![])]);
    }
}
