//! The parts of a pod that the checks read, and the phrases that their messages share.

use std::collections::BTreeSet;
use std::fmt;

use serde_json::Value;
use svcnet_api::Fields as _;

/// A Pod or a pod template.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pod<'a> {
    pub(super) metadata: &'a Value,
    pub(super) spec: &'a Value,
}

/// A failed check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Violation {
    pub(super) reason: &'static str,
    detail: String,
}

impl<'a> Pod<'a> {
    pub(super) fn new(object: &'a Value) -> Self {
        Self {
            metadata: &object["metadata"],
            spec: &object["spec"],
        }
    }

    pub(super) fn containers(self) -> impl Iterator<Item = &'a Value> {
        let lists = ["initContainers", "containers", "ephemeralContainers"];
        lists.into_iter().flat_map(move |list| self.spec.list(list))
    }

    /// The security contexts of the pod and of its containers.
    pub(super) fn contexts(self) -> impl Iterator<Item = &'a Value> {
        std::iter::once(self.spec)
            .chain(self.containers())
            .map(|owner| &owner["securityContext"])
    }

    pub(super) fn container_names(self, violates: impl Fn(&'a Value) -> bool) -> Vec<&'a str> {
        self.containers()
            .filter(|container| violates(container))
            .map(|container| container.text("name"))
            .collect()
    }

    /// `containers "a", "b"`: the containers whose security context violates the check, if any.
    pub(super) fn containers_with(self, violates: impl Fn(&'a Value) -> bool) -> Option<String> {
        let names = self.container_names(|container| violates(&container["securityContext"]));
        if names.is_empty() {
            return None;
        }
        Some(noun_phrase("container", &names))
    }

    /// `pod and container "a"`: the owners of the violating security contexts, if any.
    pub(super) fn owners_with(self, violates: impl Fn(&'a Value) -> bool) -> Option<String> {
        let pod_violates = violates(&self.spec["securityContext"]);
        match (pod_violates, self.containers_with(violates)) {
            (true, Some(containers)) => Some(format!("pod and {containers}")),
            (true, None) => Some("pod".to_string()),
            (false, containers) => containers,
        }
    }

    /// `container "a" must not include …`, if a container adds a capability that is not allowed.
    pub(super) fn forbidden_capabilities(self, allowed: &[&str]) -> Option<String> {
        let containers =
            self.containers_with(|context| added_capabilities(context, allowed).next().is_some())?;
        let forbidden = self
            .contexts()
            .flat_map(|context| added_capabilities(context, allowed));
        let capabilities = quote_list(&sorted_unique(forbidden));

        Some(format!(
            "{containers} must not include {capabilities} in securityContext.capabilities.add"
        ))
    }
}

impl Violation {
    pub(super) fn new(reason: &'static str, detail: String) -> Self {
        Self { reason, detail }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.reason, self.detail)
    }
}

/// The capabilities that a security context adds, except the allowed ones.
fn added_capabilities<'a>(context: &'a Value, allowed: &[&str]) -> impl Iterator<Item = &'a str> {
    context["capabilities"]
        .list("add")
        .iter()
        .filter_map(Value::as_str)
        .filter(|capability| !allowed.contains(capability))
}

/// Sorts and removes duplicates.
pub(super) fn sorted_unique<T: Ord>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    BTreeSet::from_iter(items).into_iter().collect()
}

/// `"a", "b"`
pub(super) fn quote_list(names: &[&str]) -> String {
    format!("\"{}\"", names.join("\", \""))
}

pub(super) fn plural(noun: &str, count: usize) -> String {
    format!("{noun}{}", if count == 1 { "" } else { "s" })
}

/// `volume "a"` or `volumes "a", "b"`
pub(super) fn noun_phrase(noun: &str, names: &[&str]) -> String {
    format!("{} {}", plural(noun, names.len()), quote_list(names))
}

/// `volume "a" uses` or `volumes "a", "b" use`
pub(super) fn uses_phrase(noun: &str, names: &[&str]) -> String {
    let verb = if names.len() == 1 { "uses" } else { "use" };
    format!("{} {verb}", noun_phrase(noun, names))
}
