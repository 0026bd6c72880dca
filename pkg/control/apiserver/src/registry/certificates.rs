//! SKELETON

use serde_json::Value;
use svcnet_api::ApiError;

use super::{Registry, WriteRequest};

/// Called for every create and update, before the mutating webhooks.
pub(super) fn set(
    _: &Registry,
    _: &WriteRequest,
    _old: Option<&Value>,
    _new: &mut Value,
) -> Result<(), ApiError> {
    Ok(())
}

/// Called for every create and update, after validation.
pub(super) fn check(
    _: &Registry,
    _: &WriteRequest,
    _old: Option<&Value>,
    _new: &Value,
) -> Result<(), ApiError> {
    Ok(())
}
