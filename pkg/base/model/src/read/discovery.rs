//! Fields of the API's discovery documents.

use serde_json::Value;

use crate::fields::Fields as _;

/// An entry of an `APIResourceList`.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Resource<'a> {
    /// The plural, followed by `/` and a name for a subresource.
    pub name: &'a str,
    pub kind: &'a str,
}

/// The entries of an `APIResourceList`.
pub fn resources(list: &Value) -> impl Iterator<Item = Resource<'_>> {
    list.list("resources").iter().map(|resource| Resource {
        name: resource.text("name"),
        kind: resource.text("kind"),
    })
}

/// The preferred version of an `APIGroup`.
pub fn preferred_version(group: &Value) -> Option<&str> {
    group["preferredVersion"]["version"].as_str()
}
