//! The schema of ObjectMeta and the time zones, for `svcnet-schema`.

use jiff::tz::TimeZone;
use serde_json::{Value, json};
use svcnet_api::schema::{check, metadata_type_error, prune};
use svcnet_api::types::time_zone;
use svcnet_api::{Kind, registry};
use svcnet_schema::Host;

pub(crate) const HOST: &dyn Host = &ApiHost;

struct ApiHost;

/// A built-in kind through which to access the schema of ObjectMeta, which is the same for all of them.
fn metadata_kind() -> Option<&'static Kind> {
    registry::by_kind("v1", "ConfigMap")
}

impl Host for ApiHost {
    fn coerce_metadata(&self, metadata: &mut Value) -> Vec<String> {
        let Some(kind) = metadata_kind() else {
            return Vec::new();
        };
        let mut object = json!({});
        object["metadata"] = if metadata.is_null() {
            json!({})
        } else {
            metadata.take()
        };

        let result = check(kind, &object);
        if result.type_error.is_none() {
            prune(kind, &mut object);
            if let Some(fields) = object["metadata"].as_object_mut() {
                fields.retain(|name, value| match value {
                    Value::String(text) => !text.is_empty(),
                    Value::Array(items) => !items.is_empty(),
                    Value::Object(entries) => !entries.is_empty(),
                    _ => name != "generation" || *value != 0,
                });
            }
        }

        *metadata = object["metadata"].take();
        result.unknown
    }

    fn metadata_error(&self, metadata: &Value) -> Option<String> {
        let kind = metadata_kind()?;
        metadata_type_error(kind, metadata)
    }

    fn time_zones(&self) -> fn(&str) -> Option<TimeZone> {
        time_zone
    }
}
