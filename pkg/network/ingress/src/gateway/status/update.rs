//! Merges the fields that svcnet writes into the stored status of an object.

use serde::Serialize;
use serde_json::Value;

/// The fields of a status that svcnet writes, for all kinds. `None` keeps the stored value.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct StatusUpdate {
    pub(super) listeners: Option<Vec<Value>>,
    pub(super) conditions: Option<Vec<Value>>,
    pub(super) addresses: Option<Vec<Value>>,
    pub(super) attached_listener_sets: Option<usize>,
    pub(super) supported_features: Option<Vec<Value>>,
    pub(super) parents: Option<Vec<Value>>,
    pub(super) ancestors: Option<Vec<Value>>,
}

impl StatusUpdate {
    /// Returns the new status. It keeps the fields that svcnet does not know.
    pub(super) fn apply_to(&self, stored: &Value) -> Value {
        let mut status = stored.as_object().cloned().unwrap_or_default();
        if let Ok(Value::Object(fields)) = serde_json::to_value(self) {
            status.extend(fields.into_iter().filter(|(_, value)| !value.is_null()));
        }

        Value::Object(status)
    }
}
