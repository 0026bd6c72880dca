//! Errors for runtimes.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Error codes. Codes below 100 are from the specification.
pub mod code {
    /// The version of the configuration is not supported.
    pub const VERSION: u32 = 1;
    /// A field of the configuration is not supported.
    pub const FIELD: u32 = 2;
    /// The container is unknown or gone: the runtime need not clean up.
    pub const CONTAINER_GONE: u32 = 3;
    /// An environment variable is missing or invalid.
    pub const ENVIRONMENT: u32 = 4;
    pub const IO: u32 = 5;
    /// The configuration is not valid JSON, or lacks the expected structure.
    pub const DECODE: u32 = 6;
    pub const CONFIG: u32 = 7;
    /// Try again later.
    pub const RETRY: u32 = 11;
    /// STATUS: ADD would fail.
    pub const UNAVAILABLE: u32 = 50;
    /// STATUS: ADD would fail, and attached containers may have no network.
    pub const CUT_OFF: u32 = 51;
    /// The kernel rejected an operation. This and the following codes are svcnet's own.
    pub const KERNEL: u32 = 100;
    /// No address is free.
    pub const EXHAUSTED: u32 = 101;
    /// The interface exists already.
    pub const EXISTS: u32 = 102;
    /// CHECK found a difference from what ADD created.
    pub const CHECK: u32 = 103;
    /// The requested address is not available.
    pub const ADDRESS: u32 = 104;
    /// The host port belongs to another container.
    pub const PORT_TAKEN: u32 = 105;
    /// The policies for the container could not be enforced.
    pub const ISOLATION: u32 = 106;
}

/// A CNI error. Runtimes print `msg` and `details`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{msg}{}{details}", if .details.is_empty() { "" } else { ": " })]
pub struct CniError {
    /// One of [`code`].
    pub code: u32,
    pub msg: String,
    /// The cause, and what to try.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub details: String,
}

impl CniError {
    pub fn new(code: u32, msg: impl Into<String>) -> Self {
        Self {
            code,
            msg: msg.into(),
            details: String::new(),
        }
    }

    /// Adds the cause.
    #[must_use]
    pub fn because(self, details: impl ToString) -> Self {
        Self {
            details: details.to_string(),
            ..self
        }
    }

    /// The JSON to print.
    pub fn render(&self, version: &str) -> Value {
        if self.details.is_empty() {
            json!({
                "cniVersion": version,
                "code": self.code,
                "msg": self.msg,
            })
        } else {
            json!({
                "cniVersion": version,
                "code": self.code,
                "msg": self.msg,
                "details": self.details,
            })
        }
    }
}

/// Converts the error of a step into a CNI error.
pub trait Context<T> {
    /// `message` says what failed; the error becomes the cause.
    fn context(self, code: u32, message: &str) -> Result<T, CniError>;
}

impl<T, E: ToString> Context<T> for Result<T, E> {
    fn context(self, code: u32, message: &str) -> Result<T, CniError> {
        self.map_err(|error| CniError::new(code, message).because(error))
    }
}
