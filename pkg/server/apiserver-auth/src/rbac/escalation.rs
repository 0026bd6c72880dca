//! Escalation prevention: a user can only write a role, or bind one, if it holds all of the role's
//! permissions itself, or the verb `escalate` or `bind` for the role (Kubernetes, pkg/registry/rbac).

use std::collections::BTreeSet;

use anyhow::bail;
use serde_json::Value;
use svcnet_api::registry::{by_kind, by_resource};
use svcnet_api::{ApiError, Fields as _, Kind};
use svcnet_apiserver_object::Verb;

use super::rule::quote_list;
use super::{GROUP, PolicyRule, Rbac, RoleRef, built_in, rules_of};
use crate::{Attributes, User};

/// Limit on the string comparisons for one role. A rule's permissions are the product of its lists, so a
/// request of a few kilobytes could otherwise take hours. Granting `admin` takes about 100,000.
const COMPARISONS_MAX: usize = 20_000_000;
/// Limit on the missing permissions that an error lists.
const MISSING_MAX: usize = 100;

impl Rbac {
    /// Checks the write of a role or binding.
    pub(crate) fn prevent_escalation(
        &self,
        user: &User,
        attributes: &Attributes<'_>,
        old: Option<&Value>,
        new: &Value,
    ) -> Result<(), ApiError> {
        if old.is_some_and(|old| changes_only_ownership(attributes, old, new)) {
            return Ok(());
        }

        match attributes.resource {
            "roles" | "clusterroles" => self.check_role(user, attributes, old, new),
            _ => self.check_binding(user, attributes, new),
        }
    }

    fn check_role(
        &self,
        user: &User,
        attributes: &Attributes<'_>,
        old: Option<&Value>,
        new: &Value,
    ) -> Result<(), ApiError> {
        let escalate = Attributes {
            verb: "escalate",
            // The URL of a POST has no name, so `resourceNames` cannot grant this for one.
            name: if attributes.verb == Verb::Create.as_str() {
                ""
            } else {
                attributes.name
            },
            ..*attributes
        };
        if self.allows(user, &escalate) {
            return Ok(());
        }

        let held = self.rules(user, attributes.namespace);
        confirm_no_escalation(user, &held, &rules_of(new))
            .map_err(|reason| attributes.forbidden(&reason.to_string()))?;

        // A selector may match any role.
        if (is_aggregated(new) || old.is_some_and(is_aggregated))
            && confirm_no_escalation(user, &held, &built_in::cluster_admin()).is_err()
        {
            return Err(attributes.forbidden("must have cluster-admin privileges to use the aggregationRule"));
        }

        Ok(())
    }

    fn check_binding(
        &self,
        user: &User,
        attributes: &Attributes<'_>,
        binding: &Value,
    ) -> Result<(), ApiError> {
        let kind_name = binding["roleRef"].text("kind");
        let name = binding["roleRef"].text("name");
        let kind = match by_kind(&format!("{GROUP}/v1"), kind_name) {
            Some(found) if matches!(kind_name, "Role" | "ClusterRole") => found,
            // Validation rejects the binding later.
            _ => return Ok(()),
        };
        if self.allows(user, &Attributes::of("bind", kind, attributes.namespace, name)) {
            return Ok(());
        }

        let granted = self
            .role(&RoleRef::of(binding))
            .ok_or_else(|| ApiError::not_found(kind, name))?;
        let held = self.rules(user, attributes.namespace);
        confirm_no_escalation(user, &held, &granted)
            .map_err(|reason| attributes.forbidden(&reason.to_string()))
    }
}

fn is_aggregated(role: &Value) -> bool {
    !role["aggregationRule"].list("clusterRoleSelectors").is_empty()
}

/// Whether the write changes only fields that the garbage collector manages.
fn changes_only_ownership(attributes: &Attributes<'_>, old: &Value, new: &Value) -> bool {
    let kind = by_resource(GROUP, "v1", attributes.resource);
    without_ownership(kind, old, old) == without_ownership(kind, new, old)
}

fn without_ownership(kind: Option<&Kind>, object: &Value, old: &Value) -> Value {
    let mut object = object.clone();
    // Omitting a defaulted field is not a change.
    if let Some(kind) = kind {
        (kind.default)(&mut object, Some(old));
    }

    for field in ["ownerReferences", "finalizers", "managedFields"] {
        svcnet_apiserver_object::metadata(&mut object).remove(field);
    }
    object
}

/// Fails with kube-apiserver's message unless the held rules cover the granted ones.
fn confirm_no_escalation(user: &User, held: &[PolicyRule], granted: &[PolicyRule]) -> anyhow::Result<()> {
    let mut comparison = Comparison::default();
    let held: Vec<&PolicyRule> = held.iter().collect();
    let is_complete = granted.iter().all(|rule| comparison.compare(&held, rule).is_ok());

    if !comparison.missing.is_empty() {
        let missing: Vec<String> = comparison.missing.into_iter().collect();
        bail!(
            "user {:?} (groups={}) is attempting to grant RBAC permissions not currently held:\n{}",
            user.name,
            quote_list(&user.groups),
            missing.join("\n")
        );
    }
    if !is_complete {
        bail!(
            "the role has too many combinations of verbs, resources and names to compare with the \
             permissions of user {:?}: split it, or grant the user the verb escalate or bind",
            user.name
        );
    }
    Ok(())
}

/// A comparison has reached [`COMPARISONS_MAX`] or [`MISSING_MAX`].
struct LimitReached;

/// A comparison of granted and held rules.
#[derive(Debug, Default)]
struct Comparison {
    comparisons: usize,
    /// The permissions that are not held, as text.
    missing: BTreeSet<String>,
}

type MatchingRules<'a> = Vec<&'a PolicyRule>;

impl Comparison {
    fn compare(&mut self, held: &[&PolicyRule], granted: &PolicyRule) -> Result<(), LimitReached> {
        for group in &granted.api_groups {
            let group_rules = self.select(held, |rule| &rule.api_groups, |rule| rule.has_group(group))?;
            for resource in &granted.resources {
                self.compare_resource(&group_rules, granted, group, resource)?;
            }
        }

        for path in &granted.paths {
            let path_rules = self.select(held, |rule| &rule.paths, |rule| rule.has_path(path))?;
            let permission = PolicyRule {
                paths: vec![path.clone()],
                ..PolicyRule::default()
            };
            self.compare_verbs(&path_rules, &granted.verbs, permission)?;
        }

        Ok(())
    }

    fn compare_resource(
        &mut self,
        held: &[&PolicyRule],
        granted: &PolicyRule,
        group: &str,
        resource: &str,
    ) -> Result<(), LimitReached> {
        let (parent, subresource) = match resource.split_once('/') {
            Some((parent, subresource)) if !subresource.is_empty() => (parent, subresource),
            _ => (resource, ""),
        };
        let held = self.select(
            held,
            |rule| &rule.resources,
            |rule| rule.has_resource(parent, subresource),
        )?;
        let permission = PolicyRule {
            api_groups: vec![group.to_string()],
            resources: vec![resource.to_string()],
            ..PolicyRule::default()
        };

        if granted.resource_names.is_empty() {
            let unrestricted: MatchingRules<'_> = held
                .into_iter()
                .filter(|rule| rule.resource_names.is_empty())
                .collect();
            return self.compare_verbs(&unrestricted, &granted.verbs, permission);
        }

        for name in &granted.resource_names {
            let name_rules = self.select(&held, |rule| &rule.resource_names, |rule| rule.has_name(name))?;
            self.compare_verbs(&name_rules, &granted.verbs, permission.clone().with_name(name))?;
        }

        Ok(())
    }

    /// Records `permission` with those verbs that no held rule has.
    fn compare_verbs(
        &mut self,
        held: &[&PolicyRule],
        verbs: &[String],
        mut permission: PolicyRule,
    ) -> Result<(), LimitReached> {
        // Building the permission copies its strings.
        self.count_comparisons(100)?;
        for verb in verbs {
            if self
                .select(held, |rule| &rule.verbs, |rule| rule.has_verb(verb))?
                .is_empty()
            {
                permission.verbs.push(verb.clone());
            }
        }

        if !permission.verbs.is_empty() {
            self.missing.insert(permission.to_string());
        }
        if self.missing.len() >= MISSING_MAX {
            return Err(LimitReached);
        }
        Ok(())
    }

    /// The rules that match. `list` is the field that `matches` searches.
    fn select<'a>(
        &mut self,
        held: &[&'a PolicyRule],
        list: fn(&PolicyRule) -> &Vec<String>,
        matches: impl Fn(&PolicyRule) -> bool,
    ) -> Result<MatchingRules<'a>, LimitReached> {
        self.count_comparisons(1 + held.iter().map(|rule| 1 + list(rule).len()).sum::<usize>())?;
        Ok(held.iter().copied().filter(|rule| matches(rule)).collect())
    }

    fn count_comparisons(&mut self, comparisons: usize) -> Result<(), LimitReached> {
        self.comparisons = self.comparisons.saturating_add(comparisons);
        if self.comparisons > COMPARISONS_MAX {
            return Err(LimitReached);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn denial_reason(held: &[PolicyRule], granted: PolicyRule) -> Option<String> {
        confirm_no_escalation(&User::new("alice", []), held, &[granted])
            .err()
            .map(|error| error.to_string())
    }

    #[test]
    fn several_rules_together_cover_one() {
        let held = [
            PolicyRule::new(&["get"], "", &["pods", "services", "*/scale"]),
            PolicyRule::new(&["list"], "*", &["pods", "services"]),
            PolicyRule::new(&["*"], "", &["secrets"]).with_name("own"),
            PolicyRule::for_paths(&["get"], &["/logs/*"]),
        ];

        for covered in [
            PolicyRule::new(&["get", "list"], "", &["pods", "services"]),
            PolicyRule::new(&["get"], "", &["pods"]).with_name("web"),
            PolicyRule::new(&["get"], "", &["gadgets/scale", "*/scale"]),
            PolicyRule::new(&["*", "get"], "", &["secrets"]).with_name("own"),
            PolicyRule::for_paths(&["get"], &["/logs/a", "/logs/b*"]),
        ] {
            assert_eq!(denial_reason(&held, covered.clone()), None, "{covered}");
        }

        for escalating in [
            PolicyRule::new(&["*"], "", &["pods"]),
            PolicyRule::new(&["get"], "*", &["pods"]),
            PolicyRule::new(&["get"], "", &["*"]),
            PolicyRule::new(&["get"], "", &["pods/log"]),
            PolicyRule::new(&["get"], "", &["secrets"]),
            PolicyRule::new(&["get"], "", &["secrets"])
                .with_name("own")
                .with_name("other"),
            PolicyRule::for_paths(&["get"], &["*"]),
        ] {
            assert!(denial_reason(&held, escalating.clone()).is_some(), "{escalating}");
        }
    }

    #[test]
    fn the_refusal_lists_missing_permissions() {
        let held = [PolicyRule::new(&["get"], "", &["pods"])];
        assert_eq!(
            denial_reason(
                &held,
                PolicyRule::new(&["get", "list", "watch"], "", &["pods", "secrets"])
            )
            .unwrap(),
            "user \"alice\" (groups=[\"system:authenticated\"]) is attempting to grant RBAC permissions not \
             currently held:\n\
             {APIGroups:[\"\"], Resources:[\"pods\"], Verbs:[\"list\" \"watch\"]}\n\
             {APIGroups:[\"\"], Resources:[\"secrets\"], Verbs:[\"get\" \"list\" \"watch\"]}"
        );
    }

    #[test]
    fn a_role_with_a_trillion_permissions_is_refused() {
        let many: Vec<String> = (0..1000).map(|number| number.to_string()).collect();
        let huge = PolicyRule {
            verbs: many.clone(),
            api_groups: many.clone(),
            resources: many.clone(),
            resource_names: many,
            paths: Vec::new(),
        };
        let reason = denial_reason(std::slice::from_ref(&huge), huge.clone()).unwrap();

        assert!(reason.contains("too many combinations"), "{reason}");
        assert_eq!(denial_reason(&[], huge).unwrap().lines().count(), 1 + MISSING_MAX);
    }
}
