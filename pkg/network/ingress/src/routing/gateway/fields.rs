//! Accessors for the objects of the Gateway API, in addition to [`svcnet_model::Fields`].
//!
//! The CustomResourceDefinitions in a cluster may be of any release, so a field that is missing or has
//! another type reads as absent, and does not invalidate its object.

use serde_json::Value;

pub(crate) trait OptionalFields {
    /// A nested object, or null.
    fn child(&self, name: &str) -> &Value;
    fn optional_text(&self, name: &str) -> Option<&str>;
    fn optional_u64(&self, name: &str) -> Option<u64>;
    fn optional_f64(&self, name: &str) -> Option<f64>;
}

impl OptionalFields for Value {
    fn child(&self, name: &str) -> &Value {
        &self[name]
    }

    fn optional_text(&self, name: &str) -> Option<&str> {
        self[name].as_str()
    }

    fn optional_u64(&self, name: &str) -> Option<u64> {
        self[name].as_u64()
    }

    fn optional_f64(&self, name: &str) -> Option<f64> {
        self[name].as_f64()
    }
}
