//! Fields of aggregated discovery documents (`APIGroupDiscoveryList`).

use serde_json::Value;

use crate::fields::Fields as _;
use crate::meta;

/// A resource in one version of its group.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct DiscoveredResource<'a> {
    pub group: &'a str,
    pub version: &'a str,
    pub kind: &'a str,
    pub plural: &'a str,
    pub short_names: Vec<&'a str>,
    pub is_namespaced: bool,
    pub has_scale: bool,
}

/// The available resources. The preferred version of each group comes first.
pub fn resources(document: &Value) -> Vec<DiscoveredResource<'_>> {
    let mut resources = Vec::new();
    for group in document.list("items") {
        for version in group.list("versions") {
            // A stale version belongs to an APIService that is down.
            if version.text("freshness") == "Stale" {
                continue;
            }

            for resource in version.list("resources") {
                resources.push(DiscoveredResource::of(
                    meta::name(group),
                    version.text("version"),
                    resource,
                ));
            }
        }
    }

    resources
}

impl<'a> DiscoveredResource<'a> {
    fn of(group: &'a str, version: &'a str, resource: &'a Value) -> Self {
        Self {
            group,
            version,
            kind: resource["responseKind"].text("kind"),
            plural: resource.text("resource"),
            short_names: resource
                .list("shortNames")
                .iter()
                .filter_map(Value::as_str)
                .collect(),
            is_namespaced: resource.text("scope") == "Namespaced",
            has_scale: resource
                .list("subresources")
                .iter()
                .any(|subresource| subresource.text("subresource") == "scale"),
        }
    }
}
