//! The error of a pod's operations.

use std::fmt::Display;

/// Why an operation failed. The text becomes the message of an Event or a status, so it has no source.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct PodError(String);

impl PodError {
    pub(crate) fn new(message: impl Display) -> Self {
        Self(message.to_string())
    }
}
