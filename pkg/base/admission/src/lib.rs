//! Admission webhooks and policies. No I/O, no clock.

use serde_json::Value;
use svcnet_api::{FieldError, Kind};

pub fn default(_kind: &Kind, _new: &mut Value) {}

pub fn validate(_kind: &Kind, _new: &Value, _old: Option<&Value>) -> Vec<FieldError> {
    Vec::new()
}
