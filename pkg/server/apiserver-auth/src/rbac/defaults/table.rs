//! Rules in a form that can be a constant.

use crate::rbac::PolicyRule;

pub(crate) const READ: &[&str] = &["get", "list", "watch"];
pub(super) const WRITE: &[&str] = &["create", "delete", "deletecollection", "patch", "update"];
pub(crate) const READ_WRITE: &[&str] = &[
    "create",
    "delete",
    "deletecollection",
    "get",
    "list",
    "patch",
    "update",
    "watch",
];

pub(super) const CORE_EVENTS: Rule = allow(&["create", "patch", "update"], "", &["events"]);
pub(super) const EVENTS: Rule = allow(&["create", "patch", "update"], "events.k8s.io", &["events"]);

/// A [`PolicyRule`] for the resources of one API group.
pub(super) struct Rule {
    verbs: &'static [&'static str],
    group: &'static str,
    resources: &'static [&'static str],
}

pub(super) type Rules = &'static [Rule];

pub(super) const fn allow(
    verbs: &'static [&'static str],
    group: &'static str,
    resources: &'static [&'static str],
) -> Rule {
    Rule {
        verbs,
        group,
        resources,
    }
}

pub(super) fn rules(table: Rules) -> Vec<PolicyRule> {
    table
        .iter()
        .map(|rule| PolicyRule::new(rule.verbs, rule.group, rule.resources))
        .collect()
}
