//! SKELETON

use serde_json::Value;
use svcnet_api::{ApiError, Kind, registry};

use super::{Registry, WriteRequest};

#[derive(Debug)]
pub(crate) struct Catalog;

impl Catalog {
    pub(crate) fn by_resource(&self, group: &str, version: &str, plural: &str) -> Option<&'static Kind> {
        registry::by_resource(group, version, plural)
    }

    pub(crate) fn by_kind(&self, api_version: &str, kind: &str) -> Option<&'static Kind> {
        registry::by_kind(api_version, kind)
    }

    pub(crate) fn versions(&self, kind: &Kind) -> Vec<&'static Kind> {
        let kinds = registry::kinds().iter();
        kinds
            .filter(|other| std::ptr::eq(other.stored(), kind.stored()))
            .collect()
    }

    pub(crate) fn custom_kinds(&self) -> Vec<&'static Kind> {
        Vec::new()
    }

    pub(crate) fn revision(&self) -> u64 {
        0
    }

    pub(crate) fn schema_source(&self, _kind: &Kind) -> Option<Value> {
        None
    }

    /// The name of the version in which new objects are stored.
    pub(crate) fn storage_version(&self, kind: &'static Kind) -> &'static str {
        kind.stored().version
    }
}

impl Registry {
    /// Converts an object of any version of a kind, including a stored one.
    pub(crate) async fn convert(&self, object: Value, to: &'static Kind) -> Result<Value, ApiError> {
        let said = |name: &str| object[name].as_str().unwrap_or_default();
        let from = registry::by_kind(said("apiVersion"), said("kind")).unwrap_or(to);
        Ok(to.to_served(from.to_stored(object)))
    }

    /// Decodes and defaults an object that a webhook has patched.
    pub(crate) fn normalize(&self, _request: &WriteRequest, _object: &mut Value) -> Result<(), ApiError> {
        Ok(())
    }
}
