//! `metadata.resourceVersion`, without an allocation if it is a number.

use std::fmt;

use svcnet_model::meta::canonical_revision;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ResourceVersion {
    Number(u64),
    /// Any version that is not a number in canonical form.
    Text(Box<str>),
}

impl ResourceVersion {
    pub(crate) fn of(text: &str) -> Self {
        match canonical_revision(text) {
            Some(number) => Self::Number(number),
            None => Self::Text(text.into()),
        }
    }

    pub(crate) fn number(&self) -> Option<u64> {
        match self {
            Self::Number(number) => Some(*number),
            Self::Text(text) => text.parse().ok(),
        }
    }
}

impl Default for ResourceVersion {
    fn default() -> Self {
        Self::of("")
    }
}

impl fmt::Display for ResourceVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => number.fmt(f),
            Self::Text(text) => text.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_text_is_kept() {
        for text in ["", "0", "7", "007", "+7", "-7", "x", "18446744073709551616"] {
            let version = ResourceVersion::of(text);
            assert_eq!(version.to_string(), text);
            assert_eq!(version.number(), text.parse().ok());
        }
        assert_eq!(ResourceVersion::of("70"), ResourceVersion::Number(70));
    }
}
