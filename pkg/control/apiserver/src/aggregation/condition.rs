//! The condition `Available` of an APIService.

use serde::Serialize;
use serde_json::{Value, json};
use svcnet_api::Fields as _;
use svcnet_text::terminal::printable;

use crate::object;

/// The reason of the condition, which also determines its status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(super) enum Reason {
    Local,
    Passed,
    BuiltInGroup,
    ServiceNotFound,
    ServicePortError,
    EndpointsNotFound,
    MissingEndpoints,
    FailedDiscoveryCheck,
}

pub(super) fn available(api: &Value) -> Option<&Value> {
    api["status"]
        .list("conditions")
        .iter()
        .find(|condition| condition["type"] == "Available")
}

/// The APIService with this condition. Conditions of other types are kept.
pub(super) fn with_condition(api: &Value, reason: Reason, message: &str) -> Value {
    let status = match reason {
        Reason::Local | Reason::Passed => "True",
        _ => "False",
    };
    let since = match available(api) {
        Some(old) if old["status"] == status => old["lastTransitionTime"].clone(),
        _ => object::now().into(),
    };
    let condition = json!({
        "type": "Available",
        "status": status,
        "lastTransitionTime": since,
        "reason": reason,
        "message": printable(message),
    });

    let mut conditions = api["status"].list("conditions").to_vec();
    match conditions.iter_mut().find(|old| old["type"] == "Available") {
        Some(old) => *old = condition,
        None => conditions.push(condition),
    }

    let mut new = api.clone();
    new["status"] = json!({"conditions": conditions});
    new
}
