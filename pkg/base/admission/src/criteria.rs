//! Matches requests against the rules and selectors of a webhook, policy or binding.

use serde_json::Value;
use svcnet_api::selector::LabelSelector;
use svcnet_api::{Fields as _, Kind};

use crate::request::{Attributes, Operation};

#[derive(Debug)]
pub struct Criteria {
    /// `None` matches all requests, as a binding without rules does.
    rules: Option<Vec<Rule>>,
    excluded: Vec<Rule>,
    matches_equivalents: bool,
    namespaces: LabelSelector,
    objects: LabelSelector,
}

/// The request's namespace is needed, but does not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MissingNamespace;

/// Whether a rule's `resourceNames` match a request whose name is not known yet.
#[derive(Clone, Copy, PartialEq)]
enum UnknownName {
    Matches,
    DoesNotMatch,
}

#[derive(Debug)]
struct Rule {
    operations: Vec<String>,
    groups: Vec<String>,
    versions: Vec<String>,
    resources: Vec<String>,
    names: Vec<String>,
    /// `None` for both scopes.
    is_namespaced: Option<bool>,
}

impl Criteria {
    pub(crate) fn of_webhook(webhook: &Value) -> Self {
        Self::parse(webhook, Some(rules(webhook, "rules")))
    }

    /// Parses `MatchResources`.
    pub(crate) fn of_resources(resources: &Value) -> Self {
        let rules = rules(resources, "resourceRules");
        let included = if rules.is_empty() { None } else { Some(rules) };
        Self::parse(resources, included)
    }

    fn parse(source: &Value, included: Option<Vec<Rule>>) -> Self {
        Self {
            rules: included,
            excluded: rules(source, "excludeResourceRules"),
            matches_equivalents: source["matchPolicy"] != "Exact",
            namespaces: selector(&source["namespaceSelector"]),
            objects: selector(&source["objectSelector"]),
        }
    }

    /// The version of the resource that the rules match, if any. The requested one is preferred.
    pub fn version(&self, request: &Attributes<'_>) -> Option<&'static Kind> {
        if self
            .find(&self.excluded, request, UnknownName::DoesNotMatch)
            .is_some()
        {
            return None;
        }

        match &self.rules {
            Some(rules) => self.find(rules, request, UnknownName::Matches),
            None => Some(request.resource),
        }
    }

    /// Whether a rule lists this resource or one of its subresources explicitly, rather than through a
    /// wildcard.
    pub fn names(&self, resource: &str) -> bool {
        self.rules
            .iter()
            .flatten()
            .flat_map(|rule| &rule.resources)
            .any(|entry| entry == resource || entry.split('/').next() == Some(resource))
    }

    /// Whether the selectors match. `namespace` looks up the request's Namespace.
    pub fn selects<'a>(
        &self,
        request: &Attributes<'_>,
        new: Option<&Value>,
        old: Option<&Value>,
        namespace: &dyn Fn() -> Option<&'a Value>,
    ) -> Result<bool, MissingNamespace> {
        if !self.objects.is_everything() && !self.selects_object(new) && !self.selects_object(old) {
            return Ok(false);
        }

        let is_cluster_scoped = request.namespace.is_empty() && !request.is_for_namespace();
        if is_cluster_scoped || self.namespaces.is_everything() {
            return Ok(true);
        }

        let writes_namespace = request.is_for_namespace()
            && request.subresource.is_empty()
            && matches!(request.operation, Operation::Create | Operation::Update);

        let namespace = if writes_namespace { new } else { namespace() };
        Ok(self.namespaces.matches_object(namespace.ok_or(MissingNamespace)?))
    }

    /// The options of a CONNECT have no metadata, and match no selector but the empty one.
    fn selects_object(&self, object: Option<&Value>) -> bool {
        object.is_some_and(|object| object.has("metadata") && self.objects.matches_object(object))
    }

    fn find(
        &self,
        rules: &[Rule],
        request: &Attributes<'_>,
        if_unnamed: UnknownName,
    ) -> Option<&'static Kind> {
        if rules
            .iter()
            .any(|rule| rule.matches(request, request.resource, if_unnamed))
        {
            return Some(request.resource);
        }
        if !self.matches_equivalents {
            return None;
        }

        for rule in rules {
            for &version in &request.equivalents {
                if rule.matches(request, version, if_unnamed) {
                    return Some(version);
                }
            }
        }

        None
    }
}

impl Rule {
    fn parse(rule: &Value) -> Self {
        Self {
            operations: strings(rule, "operations"),
            groups: strings(rule, "apiGroups"),
            versions: strings(rule, "apiVersions"),
            resources: strings(rule, "resources"),
            names: strings(rule, "resourceNames"),
            is_namespaced: match rule.text("scope") {
                "Namespaced" => Some(true),
                "Cluster" => Some(false),
                _ => None,
            },
        }
    }

    fn matches(&self, request: &Attributes<'_>, version: &Kind, if_unnamed: UnknownName) -> bool {
        self.is_namespaced
            .is_none_or(|is_namespaced| is_namespaced == version.namespaced)
            && any_covers(&self.operations, request.operation.as_str())
            && any_covers(&self.groups, version.group)
            && any_covers(&self.versions, version.version)
            && self.matches_resource(version.plural, request.subresource)
            && self.matches_name(request.name, if_unnamed)
    }

    fn matches_resource(&self, plural: &str, subresource: &str) -> bool {
        self.resources.iter().any(|entry| {
            let (resource_pattern, subresource_pattern) = entry.split_once('/').unwrap_or((entry, ""));
            covers(resource_pattern, plural) && covers(subresource_pattern, subresource)
        })
    }

    fn matches_name(&self, name: Option<&str>, if_unnamed: UnknownName) -> bool {
        if self.names.is_empty() {
            return true;
        }

        match name {
            Some(name) => self.names.iter().any(|listed| listed == name),
            None => if_unnamed == UnknownName::Matches,
        }
    }
}

fn covers(pattern: &str, value: &str) -> bool {
    pattern == "*" || pattern == value
}

fn any_covers(patterns: &[String], value: &str) -> bool {
    patterns.iter().any(|pattern| covers(pattern, value))
}

fn rules(source: &Value, name: &str) -> Vec<Rule> {
    source.list(name).iter().map(Rule::parse).collect()
}

/// Stored selectors are valid. A corrupt one selects everything, so that it does not exempt requests.
pub(crate) fn selector(source: &Value) -> LabelSelector {
    LabelSelector::from_json(source).unwrap_or_else(|_| LabelSelector::everything())
}

pub(crate) fn strings(object: &Value, name: &str) -> Vec<String> {
    object
        .list(name)
        .iter()
        .map(|item| item.as_str().unwrap_or_default().to_string())
        .collect()
}
