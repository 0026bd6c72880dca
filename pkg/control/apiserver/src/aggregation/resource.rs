//! The entries of discovery documents.

use serde::{Deserialize, Deserializer, Serialize};

use crate::outbound::document;

/// Maximum number of fields and list elements in a discovery document or OpenAPI index. A resource has about
/// 20.
pub(super) const VALUES_MAX: usize = 30_000;

/// A resource or subresource (metav1.APIResource).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Resource {
    /// `pods` or `pods/status`.
    pub(crate) name: String,
    pub(crate) singular_name: String,
    pub(crate) namespaced: bool,
    /// The group and version of `kind`, if they are not those of the resource.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) group: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) version: String,
    pub(crate) kind: String,
    #[serde(deserialize_with = "nullable")]
    pub(crate) verbs: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub(crate) short_names: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub(crate) categories: Vec<String>,
    /// Changes with the version in which objects are stored. Empty for subresources, and if none are stored.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) storage_version_hash: String,
}

#[derive(Deserialize)]
struct List {
    resources: Option<Vec<Resource>>,
}

impl Resource {
    /// Parses an APIResourceList.
    pub(super) fn parse_list(body: &[u8]) -> Option<Vec<Self>> {
        let list: List = document::decode(body, VALUES_MAX).ok()?;
        let mut resources = list.resources.unwrap_or_default();
        resources.retain(|resource| !resource.name.is_empty());
        Some(resources)
    }
}

/// Go encodes an empty list as null.
fn nullable<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}
