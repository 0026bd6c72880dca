//! The form of a schema that the OpenAPI documents contain.

use serde_json::Value;
pub use svcnet_api::schema::Published;

/// Prepares the `openAPIV3Schema` of a version for the documents of `svcnet_api::schema`.
pub fn publish(schema: Value) -> Published {
    Published::new(schema)
}
