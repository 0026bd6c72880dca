//! One result of a check.

use std::fmt::Display;

use serde::Serialize;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Verdict {
    #[serde(rename = "ok")]
    Fine,
    /// Missing, but not everyone needs it.
    Optional,
    /// Missing or blocked, and svcnet does not work without it.
    Missing,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    pub what: String,
    pub verdict: Verdict,
    /// Why the item is needed, or how to fix it.
    pub detail: String,
}

impl Finding {
    pub(crate) fn new(what: impl Into<String>, verdict: Verdict, detail: impl Into<String>) -> Self {
        Self {
            what: what.into(),
            verdict,
            detail: detail.into(),
        }
    }

    pub(crate) fn ok(what: impl Into<String>, detail: impl Into<String>) -> Self {
        Self::new(what, Verdict::Fine, detail)
    }

    pub(crate) fn missing(what: &str, error: impl Display, remedy: &str) -> Self {
        Self::new(what, Verdict::Missing, format!("{error}; {remedy}"))
    }

    /// Creates the finding for a required feature from the result of testing it.
    pub(crate) fn from_result(
        what: &str,
        result: Result<(), impl Display>,
        purpose: &str,
        remedy: &str,
    ) -> Self {
        match result {
            Ok(()) => Self::ok(what, purpose),
            Err(error) => Self::missing(what, error, remedy),
        }
    }
}
