//! Which requests a webhook, policy or binding applies to.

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
        Self::parse(resources, Some(rules).filter(|rules| !rules.is_empty()))
    }

    fn parse(source: &Value, included: Option<Vec<Rule>>) -> Self {
        // Stored selectors are valid. A damaged one must not exempt requests.
        let selector = |name: &str| {
            LabelSelector::from_json(&source[name]).unwrap_or_else(|_| LabelSelector::everything())
        };
        Self {
            rules: included,
            excluded: rules(source, "excludeResourceRules"),
            matches_equivalents: source["matchPolicy"] != "Exact",
            namespaces: selector("namespaceSelector"),
            objects: selector("objectSelector"),
        }
    }

    /// The version of the resource that the rules match, if any. The requested one is preferred.
    pub fn version(&self, request: &Attributes<'_>) -> Option<&'static Kind> {
        if self.find(&self.excluded, request, false).is_some() {
            return None;
        }
        match &self.rules {
            Some(rules) => self.find(rules, request, true),
            None => Some(request.resource),
        }
    }

    /// Whether a rule has this resource or one of its subresources, rather than a wildcard that covers it.
    pub fn names(&self, resource: &str) -> bool {
        let mut entries = self.rules.iter().flatten().flat_map(|rule| &rule.resources);
        entries.any(|entry| entry == resource || entry.split('/').next() == Some(resource))
    }

    /// Whether the selectors match. `namespace` looks up the request's Namespace.
    pub fn selects<'a>(
        &self,
        request: &Attributes<'_>,
        new: Option<&Value>,
        old: Option<&Value>,
        namespace: &dyn Fn() -> Option<&'a Value>,
    ) -> Result<bool, MissingNamespace> {
        // The options of a CONNECT have no metadata, and match no selector but the empty one.
        let is_selected = |object: &Value| object.has("metadata") && self.objects.matches_object(object);
        if !self.objects.is_everything() && !new.into_iter().chain(old).any(is_selected) {
            return Ok(false);
        }

        let is_cluster_scoped = request.namespace.is_empty() && !request.is_for_namespace();
        if is_cluster_scoped || self.namespaces.is_everything() {
            return Ok(true);
        }
        let is_written = request.is_for_namespace()
            && request.subresource.is_empty()
            && matches!(request.operation, Operation::Create | Operation::Update);
        let namespace = if is_written { new } else { namespace() };
        Ok(self.namespaces.matches_object(namespace.ok_or(MissingNamespace)?))
    }

    fn find(&self, rules: &[Rule], request: &Attributes<'_>, if_unnamed: bool) -> Option<&'static Kind> {
        let matches = |rule: &Rule, version: &Kind| {
            let is_named = |name| rule.names.iter().any(|own| own == name);
            rule.matches(request, version)
                && (rule.names.is_empty() || request.name.map_or(if_unnamed, is_named))
        };
        if rules.iter().any(|rule| matches(rule, request.resource)) {
            return Some(request.resource);
        }

        let mut rules = rules.iter().filter(|_| self.matches_equivalents);
        rules.find_map(|rule| {
            request
                .equivalents
                .iter()
                .copied()
                .find(|version| matches(rule, version))
        })
    }
}

impl Rule {
    fn matches(&self, request: &Attributes<'_>, version: &Kind) -> bool {
        let covers = |pattern: &str, wanted: &str| pattern == "*" || pattern == wanted;
        let any = |patterns: &[String], wanted: &str| patterns.iter().any(|pattern| covers(pattern, wanted));
        let covers_resource = |entry: &String| {
            let (resource, subresource) = entry.split_once('/').unwrap_or((entry, ""));
            covers(resource, version.plural) && covers(subresource, request.subresource)
        };

        self.is_namespaced
            .is_none_or(|is_namespaced| is_namespaced == version.namespaced)
            && any(&self.operations, request.operation.as_str())
            && any(&self.groups, version.group)
            && any(&self.versions, version.version)
            && self.resources.iter().any(covers_resource)
    }
}

fn rules(source: &Value, name: &str) -> Vec<Rule> {
    let rule = |rule: &Value| Rule {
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
    };
    source.list(name).iter().map(rule).collect()
}

pub(crate) fn strings(object: &Value, name: &str) -> Vec<String> {
    let items = object.list(name).iter();
    items
        .map(|item| item.as_str().unwrap_or_default().to_string())
        .collect()
}
