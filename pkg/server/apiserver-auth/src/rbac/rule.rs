//! PolicyRules and what they match (Kubernetes, pkg/apis/rbac/v1/evaluation_helpers.go).

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize};

use crate::Attributes;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PolicyRule {
    #[serde(deserialize_with = "nullable_list")]
    pub(crate) verbs: Vec<String>,
    #[serde(deserialize_with = "nullable_list", skip_serializing_if = "Vec::is_empty")]
    pub(crate) api_groups: Vec<String>,
    #[serde(deserialize_with = "nullable_list", skip_serializing_if = "Vec::is_empty")]
    pub(crate) resources: Vec<String>,
    /// Empty for all objects.
    #[serde(deserialize_with = "nullable_list", skip_serializing_if = "Vec::is_empty")]
    pub(crate) resource_names: Vec<String>,
    #[serde(
        rename = "nonResourceURLs",
        deserialize_with = "nullable_list",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub paths: Vec<String>,
}

/// Go decodes `null` as an empty list, or as an empty string within one.
fn nullable_list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    let items = Option::<Vec<Option<String>>>::deserialize(deserializer)?;
    Ok(items
        .into_iter()
        .flatten()
        .map(Option::unwrap_or_default)
        .collect())
}

fn to_strings(items: &[&str]) -> Vec<String> {
    items.iter().map(|item| item.to_string()).collect()
}

impl PolicyRule {
    /// A rule for resources of one API group.
    pub(crate) fn new(verbs: &[&str], group: &str, resources: &[&str]) -> Self {
        Self {
            verbs: to_strings(verbs),
            api_groups: vec![group.to_string()],
            resources: to_strings(resources),
            ..Self::default()
        }
    }

    /// A rule for non-resource paths.
    pub(crate) fn for_paths(verbs: &[&str], paths: &[&str]) -> Self {
        Self {
            verbs: to_strings(verbs),
            paths: to_strings(paths),
            ..Self::default()
        }
    }

    /// Limits the rule to objects with this name.
    pub(crate) fn with_name(mut self, name: &str) -> Self {
        self.resource_names.push(name.to_string());
        self
    }

    pub(crate) fn allows(&self, attributes: &Attributes<'_>) -> bool {
        self.has_verb(attributes.verb)
            && self.has_group(attributes.group)
            && self.has_resource(attributes.resource, attributes.subresource)
            && self.has_name(attributes.name)
    }

    pub(crate) fn allows_path(&self, path: &str, verb: &str) -> bool {
        self.has_verb(verb) && self.has_path(path)
    }

    pub(super) fn has_verb(&self, verb: &str) -> bool {
        self.verbs.iter().any(|entry| entry == "*" || entry == verb)
    }

    pub(super) fn has_group(&self, group: &str) -> bool {
        self.api_groups.iter().any(|entry| entry == "*" || entry == group)
    }

    /// `*/scale` matches that subresource of every resource. `pods/*` is not a wildcard.
    pub(super) fn has_resource(&self, resource: &str, subresource: &str) -> bool {
        self.resources.iter().any(|entry| {
            if entry == "*" || subresource.is_empty() {
                return entry == "*" || entry == resource;
            }
            let parent = entry
                .strip_suffix(subresource)
                .and_then(|rest| rest.strip_suffix('/'));
            parent.is_some_and(|parent| parent == "*" || parent == resource)
        })
    }

    pub(super) fn has_name(&self, name: &str) -> bool {
        self.resource_names.is_empty() || self.resource_names.iter().any(|entry| entry == name)
    }

    pub(super) fn has_path(&self, path: &str) -> bool {
        self.paths.iter().any(|entry| {
            entry == path || (entry.ends_with('*') && path.starts_with(entry.trim_end_matches('*')))
        })
    }
}

/// The form of kube-apiserver's messages: `{APIGroups:[""], Resources:["pods"], Verbs:["get" "list"]}`.
impl fmt::Display for PolicyRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fields = [
            ("APIGroups", &self.api_groups),
            ("Resources", &self.resources),
            ("NonResourceURLs", &self.paths),
            ("ResourceNames", &self.resource_names),
            ("Verbs", &self.verbs),
        ];
        let set: Vec<String> = fields
            .iter()
            .filter(|(_, values)| !values.is_empty())
            .map(|(name, values)| format!("{name}:{}", quote_list(values)))
            .collect();
        write!(f, "{{{}}}", set.join(", "))
    }
}

/// A list as Go's `%q` prints it.
pub(super) fn quote_list(values: &[String]) -> String {
    let items: Vec<String> = values.iter().map(|value| format!("{value:?}")).collect();
    format!("[{}]", items.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allows(rule: &PolicyRule, verb: &str, resource: &str, name: &str) -> bool {
        let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        rule.allows(&Attributes {
            verb,
            resource,
            subresource,
            name,
            ..Attributes::default()
        })
    }

    #[test]
    fn resources_match_by_name_or_wildcard() {
        let rule = PolicyRule::new(&["get"], "", &["pods", "nodes/metrics", "*/scale", "services/*"]);
        for (resource, expected) in [
            ("pods", true),
            ("pods/log", false),
            ("nodes", false),
            ("nodes/metrics", true),
            ("nodes/ics", false),
            ("gadgets/scale", true),
            ("services/proxy", false),
            ("*", false),
        ] {
            assert_eq!(allows(&rule, "get", resource, "x"), expected, "{resource}");
        }

        assert!(!allows(&rule, "*", "pods", "x"));
        assert!(allows(
            &PolicyRule::new(&["*"], "*", &["*"]),
            "bind",
            "pods/exec",
            ""
        ));

        let restricted = rule.with_name("web");
        assert!(allows(&restricted, "get", "pods", "web"));
        assert!(!allows(&restricted, "get", "pods", "db"));
        assert!(!allows(&restricted, "get", "pods", ""));
    }

    #[test]
    fn paths_match_exactly_or_by_prefix() {
        let rule = PolicyRule::for_paths(&["get"], &["/metrics", "/logs/*"]);
        assert!(rule.allows_path("/metrics", "get"));
        assert!(rule.allows_path("/logs/x", "get"));
        assert!(!rule.allows_path("/metrics/cadvisor", "get"));
        assert!(!rule.allows_path("/metrics", "post"));
        assert!(!rule.allows_path("/logs", "get"));
    }

    #[test]
    fn null_is_an_empty_list() {
        let rule = r#"{"verbs": ["get"], "apiGroups": [null], "resources": ["pods"], "resourceNames": null}"#;
        let rule: PolicyRule = serde_json::from_str(rule).unwrap();
        assert_eq!(rule, PolicyRule::new(&["get"], "", &["pods"]));
    }
}
