//! The kinds that a namespace can contain, from aggregated discovery.

use std::collections::BTreeSet;

use kube::core::ApiResource;
use kube::core::discovery::v2::{APIGroupDiscovery, APIResourceDiscovery};
use kube::core::discovery::verbs;

#[derive(Debug, Default)]
pub(super) struct Discovery {
    /// In the order of deletion.
    pub(super) kinds: Vec<ApiResource>,
    /// The group versions of unavailable extension API servers. Their objects cannot be listed.
    pub(super) stale: Vec<String>,
}

impl Discovery {
    pub(super) fn new(groups: impl IntoIterator<Item = APIGroupDiscovery>) -> Self {
        let mut discovery = Self::default();
        for group in groups {
            discovery.add(group);
        }

        // Pods are deleted first, and Events last, because deleting other objects may create Events.
        discovery
            .kinds
            .sort_by_key(|kind| (!is_pod(kind), kind.kind == "Event"));
        discovery
    }

    /// Adds each resource once, in the most preferred version that has it. Versions are listed by preference.
    fn add(&mut self, group: APIGroupDiscovery) {
        let name = group
            .metadata
            .and_then(|metadata| metadata.name)
            .unwrap_or_default();

        let mut seen = BTreeSet::new();
        for served in group.versions {
            let version = served.version.unwrap_or_default();

            let api_version = match name.as_str() {
                "" => version.clone(),
                name => format!("{name}/{version}"),
            };
            if served.freshness.as_deref() == Some("Stale") {
                self.stale.push(api_version);
                continue;
            }

            for resource in served.resources.into_iter().filter(is_deletable) {
                let plural = resource.resource.unwrap_or_default();
                if seen.insert(plural.clone()) {
                    self.kinds.push(ApiResource {
                        group: name.clone(),
                        version: version.clone(),
                        api_version: api_version.clone(),
                        kind: resource
                            .response_kind
                            .and_then(|kind| kind.kind)
                            .unwrap_or_default(),
                        plural,
                    });
                }
            }
        }
    }
}

fn is_deletable(resource: &APIResourceDiscovery) -> bool {
    resource.scope.as_deref() == Some("Namespaced")
        && resource.verbs.iter().any(|verb| verb == verbs::LIST)
        && resource.verbs.iter().any(|verb| verb == verbs::DELETE)
}

pub(super) fn is_pod(kind: &ApiResource) -> bool {
    kind.group.is_empty() && kind.plural == "pods"
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn version(name: &str, freshness: &str, plurals: &[&str]) -> Value {
        let resources: Vec<Value> = plurals
            .iter()
            .map(|plural| json!({"resource": plural, "scope": "Namespaced", "verbs": ["list", "delete"]}))
            .collect();
        json!({"version": name, "freshness": freshness, "resources": resources})
    }

    #[test]
    fn each_kind_is_found_once_and_unavailable_versions_are_reported() {
        let groups = json!([
            {
                "metadata": {"name": "a.test"},
                "versions": [
                    version("v1", "Current", &["widgets"]),
                    version("v1alpha1", "Current", &["widgets", "gadgets"]),
                ],
            },
            {"metadata": {"name": "b.test"}, "versions": [version("v1", "Stale", &["fish"])]},
            {"metadata": {}, "versions": [version("v1", "Current", &["pods"])]},
        ]);

        let discovery = Discovery::new(serde_json::from_value::<Vec<_>>(groups).unwrap());

        let paths: Vec<String> = discovery
            .kinds
            .iter()
            .map(|kind| format!("{}/{}", kind.api_version, kind.plural))
            .collect();
        assert_eq!(paths, ["v1/pods", "a.test/v1/widgets", "a.test/v1alpha1/gadgets"]);
        assert_eq!(discovery.stale, ["b.test/v1"]);
    }
}
