//! The conditions in a status, and what tests expect of them.

use serde::Deserialize;
use serde_json::Value;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub(super) enum ConditionType {
    Accepted,
    Programmed,
    ResolvedRefs,
    Conflicted,
    PartiallyInvalid,
    InsecureFrontendValidationMode,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
enum ConditionStatus {
    True,
    False,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Condition {
    #[serde(rename = "type")]
    type_: ConditionType,
    status: ConditionStatus,
    reason: String,
    pub(super) observed_generation: usize,
}

/// An expected condition. Without a reason, it equals conditions with any reason.
#[derive(Debug, Clone, Copy)]
pub(super) struct Expected {
    type_: ConditionType,
    status: ConditionStatus,
    reason: Option<&'static str>,
}

/// Parses the conditions of the entry at a JSON pointer into a status.
#[track_caller]
pub(super) fn conditions_at(status: &Value, pointer: &str) -> Vec<Condition> {
    let Some(conditions) = status.pointer(&format!("{pointer}/conditions")) else {
        panic!("no conditions at {pointer:?} in {status}");
    };
    Vec::deserialize(conditions).unwrap()
}

impl ConditionType {
    pub(super) const fn is_true(self) -> Expected {
        self.with_status(ConditionStatus::True)
    }

    pub(super) const fn is_false(self) -> Expected {
        self.with_status(ConditionStatus::False)
    }

    const fn with_status(self, status: ConditionStatus) -> Expected {
        Expected {
            type_: self,
            status,
            reason: None,
        }
    }
}

impl Expected {
    pub(super) const fn because(self, reason: &'static str) -> Self {
        Self {
            reason: Some(reason),
            ..self
        }
    }
}

impl PartialEq<Expected> for Condition {
    fn eq(&self, expected: &Expected) -> bool {
        self.type_ == expected.type_
            && self.status == expected.status
            && expected.reason.is_none_or(|reason| reason == self.reason)
    }
}
