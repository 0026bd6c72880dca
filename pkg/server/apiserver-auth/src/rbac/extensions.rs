//! The built-in permissions for the resources that CustomResourceDefinitions and APIServices add.
//!
//! A PolicyRule cannot express them, because the resource `*` also matches every subresource. A GET of an
//! extension API server's subresource may open a console or a proxy, or return credentials.

use serde_json::Value;
use svcnet_api::{Fields as _, registry};
use svcnet_store::{Key, Range, Store};

use super::PolicyRule;
use super::built_in::holds_credentials;
use super::defaults::{READ, READ_WRITE};
use crate::attributes::Attributes;
use crate::identity::{GROUP_CONTROLLERS, GROUP_VIEWERS, User};
use crate::index::Index;

const DEFINITIONS: &str = "customresourcedefinitions.apiextensions.k8s.io";
/// The subresources that are parts of the object.
const OBJECT_SUBRESOURCES: [&str; 2] = ["scale", "status"];

#[derive(Debug)]
pub(super) struct Extensions {
    store: Store,
    /// The APIServices that have a backend, by API group.
    delegated: Index<()>,
}

impl Extensions {
    pub(super) fn new(store: &Store) -> Self {
        Self {
            store: store.clone(),
            delegated: Index::new(store, "apiservices.apiregistration.k8s.io", by_delegated_group),
        }
    }

    pub(super) fn refresh(&self) {
        self.delegated.refresh();
    }

    pub(super) fn allows(&self, user: &User, attributes: &Attributes<'_>) -> bool {
        let Some(verbs) = verbs(user) else {
            return false;
        };
        verbs.contains(&attributes.verb)
            && !holds_credentials(attributes.group, attributes.resource)
            && (attributes.subresource.is_empty() || OBJECT_SUBRESOURCES.contains(&attributes.subresource))
            && (self.is_defined(attributes) || self.delegated.contains(attributes.group))
    }

    /// The user's rules for custom resources. Only their backends know the resources of APIServices.
    pub(super) fn rules(&self, user: &User) -> Vec<PolicyRule> {
        let Some(verbs) = verbs(user) else {
            return Vec::new();
        };
        let Some(collection) = self.store.collection(DEFINITIONS) else {
            return Vec::new();
        };
        let Ok(definitions) = self.store.list(collection, &Range::default(), None) else {
            return Vec::new();
        };

        let mut rules = Vec::new();
        for (path, _) in &definitions.entries {
            if let Some((plural, group)) = path.trim_start_matches('/').split_once('.')
                && !holds_credentials(group, plural)
            {
                let mut rule = PolicyRule::new(verbs, group, &[plural]);
                rule.resources
                    .extend(OBJECT_SUBRESOURCES.map(|part| format!("{plural}/{part}")));
                rules.push(rule);
            }
        }

        rules
    }

    fn is_defined(&self, attributes: &Attributes<'_>) -> bool {
        let Some(collection) = self.store.collection(DEFINITIONS) else {
            return false;
        };
        let name = format!("{}.{}", attributes.resource, attributes.group);
        self.store.get(&Key::new(collection, "", &name)).is_some()
    }
}

/// The verbs that the user's groups have for built-in kinds. The same verbs apply to extension resources.
fn verbs(user: &User) -> Option<&'static [&'static str]> {
    if user.is_in(GROUP_CONTROLLERS) {
        Some(READ_WRITE)
    } else if user.is_in(GROUP_VIEWERS) {
        Some(READ)
    } else {
        None
    }
}

/// Indexes an APIService by its group. The server ignores APIServices for built-in groups, so they grant
/// nothing.
fn by_delegated_group(api_service: &Value) -> Vec<(String, ())> {
    let spec = &api_service["spec"];
    let group = spec.text("group");
    let is_built_in = registry::kinds().iter().any(|kind| kind.group == group);
    if is_built_in || spec["service"].is_null() {
        return Vec::new();
    }
    vec![(group.to_string(), ())]
}
