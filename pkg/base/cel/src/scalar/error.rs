//! The error of the scalars' parsers and of `format`.

use std::fmt;

use crate::error::EvalError;

/// Why a text cannot be parsed, or a value cannot be formatted. It has the message of the Go package.
#[derive(Debug)]
pub(crate) struct ScalarError(String);

impl fmt::Display for ScalarError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<String> for ScalarError {
    fn from(message: String) -> Self {
        Self(message)
    }
}

impl From<&str> for ScalarError {
    fn from(message: &str) -> Self {
        Self(message.to_owned())
    }
}

impl From<ScalarError> for EvalError {
    fn from(error: ScalarError) -> Self {
        Self::new(error.0)
    }
}
