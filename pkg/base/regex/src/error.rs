//! The error for an invalid pattern.

use std::fmt;

use crate::parse::SyntaxError;

/// An invalid pattern. The message is Go's, such as ``error parsing regexp: missing closing ): `(a` ``.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error {
    message: String,
}

impl From<SyntaxError<'_>> for Error {
    fn from(error: SyntaxError<'_>) -> Self {
        Self {
            message: error.to_string(),
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}
