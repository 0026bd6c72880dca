//! Domain names in wire format and lower case.
//!
//! DNS ignores ASCII case when it compares names (RFC 4343). Names are therefore lowercased once, when they
//! are parsed, and compared as byte strings from then on.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// Longest name in wire format (RFC 1035, 2.3.4).
pub const NAME_MAX: usize = 255;
pub const LABEL_MAX: usize = 63;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a domain name: {why}")]
pub struct NameError {
    pub text: String,
    pub why: &'static str,
}

impl NameError {
    fn new(text: &str, why: &'static str) -> Self {
        Self {
            text: text.to_string(),
            why,
        }
    }
}

/// A domain name in wire format and lower case. Ends with the root label.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name(Arc<[u8]>);

impl Name {
    pub fn root() -> Self {
        Self(Arc::new([0]))
    }

    /// The name with these labels, leftmost first, below `suffix`.
    pub fn from_labels<'a>(
        labels: impl IntoIterator<Item = &'a [u8]>,
        suffix: &Self,
    ) -> Result<Self, NameError> {
        let mut wire = Vec::with_capacity(64);
        for label in labels {
            push_label(&mut wire, label).map_err(|why| NameError {
                text: lossy(label),
                why,
            })?;
        }

        wire.extend_from_slice(&suffix.0);
        if wire.len() > NAME_MAX {
            return Err(NameError {
                text: lossy(&wire),
                why: "longer than 255 bytes",
            });
        }

        Ok(Self(wire.into()))
    }

    /// A name from lower-case wire format, assembled from parts of valid names. Invalid bytes yield the root
    /// name, which no lookup finds.
    pub(crate) fn from_lower_wire(wire: Vec<u8>) -> Self {
        if is_well_formed(&wire) {
            Self(wire.into())
        } else {
            Self::root()
        }
    }

    pub fn wire(&self) -> &[u8] {
        &self.0
    }

    /// The labels, leftmost first, without the root.
    pub fn labels(&self) -> Labels<'_> {
        Labels(&self.0)
    }
}

#[derive(Debug, Clone)]
pub struct Labels<'a>(&'a [u8]);

impl<'a> Labels<'a> {
    /// `wire` is a name in wire format, with or without the root label.
    pub(crate) fn new(wire: &'a [u8]) -> Self {
        Self(wire)
    }
}

impl<'a> Iterator for Labels<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        let (&length, rest) = self.0.split_first()?;
        if length == 0 {
            return None;
        }
        let (label, rest) = rest.split_at_checked(usize::from(length))?;
        self.0 = rest;
        Some(label)
    }
}

impl FromStr for Name {
    type Err = NameError;

    /// Parses a name. The trailing dot is optional. Escapes are not supported: no Kubernetes name needs them.
    fn from_str(text: &str) -> Result<Self, NameError> {
        let body = text.strip_suffix('.').unwrap_or(text);
        if body.is_empty() {
            return if text == "." {
                Ok(Self::root())
            } else {
                Err(NameError::new(text, "empty"))
            };
        }

        let mut wire = Vec::with_capacity(text.len() + 2);
        for label in body.split('.') {
            push_label(&mut wire, label.as_bytes()).map_err(|why| NameError::new(text, why))?;
        }

        wire.push(0);
        if wire.len() > NAME_MAX {
            return Err(NameError::new(text, "longer than 255 bytes"));
        }
        Ok(Self(wire.into()))
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt_wire(&self.0, f)
    }
}

impl fmt::Debug for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt_wire(&self.0, f)
    }
}

/// Writes a wire-format name as text with a trailing dot. Bytes that are not printable become `\DDD` (RFC
/// 1035, 5.1).
pub(crate) fn fmt_wire(wire: &[u8], f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let mut labels = Labels(wire).peekable();
    if labels.peek().is_none() {
        return f.write_str(".");
    }

    for label in labels {
        for &byte in label {
            match byte {
                b'.' | b'\\' => write!(f, "\\{}", char::from(byte))?,
                0x21..=0x7e => write!(f, "{}", char::from(byte))?,
                _ => write!(f, "\\{byte:03}")?,
            }
        }
        f.write_str(".")?;
    }

    Ok(())
}

pub(crate) fn push_label(wire: &mut Vec<u8>, label: &[u8]) -> Result<(), &'static str> {
    if label.is_empty() {
        return Err("a label is empty");
    }
    if label.len() > LABEL_MAX {
        return Err("a label is longer than 63 bytes");
    }

    wire.push(label.len() as u8);
    wire.extend(label.iter().map(u8::to_ascii_lowercase));
    Ok(())
}

fn is_well_formed(wire: &[u8]) -> bool {
    let mut at = 0;
    loop {
        match wire.get(at) {
            None => return false,
            Some(0) => return at + 1 == wire.len() && wire.len() <= NAME_MAX,
            Some(&length) if usize::from(length) > LABEL_MAX => return false,
            Some(&length) => at += 1 + usize::from(length),
        }
    }
}

fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_lowercased_and_print_with_a_dot() {
        let name: Name = "WWW.Example.com".parse().unwrap();
        assert_eq!(name.to_string(), "www.example.com.");
        assert_eq!(name.wire(), b"\x03www\x07example\x03com\x00");
        assert_eq!(name, "www.example.com.".parse().unwrap());
        assert_eq!(name.labels().count(), 3);
        assert_eq!(Name::root().to_string(), ".");
    }

    #[test]
    fn invalid_names_are_rejected() {
        for (text, why) in [
            ("", "empty"),
            ("a..b", "a label is empty"),
            (".a", "a label is empty"),
            (&"x".repeat(64), "a label is longer than 63 bytes"),
            (&"abcdefg.".repeat(33), "longer than 255 bytes"),
        ] {
            assert_eq!(text.parse::<Name>().unwrap_err().why, why, "{text}");
        }
    }

    #[test]
    fn only_complete_wire_names_are_accepted() {
        assert_eq!(Name::from_lower_wire(b"\x01a\x00".to_vec()).to_string(), "a.");
        assert_eq!(Name::from_lower_wire(b"\x05a\x00".to_vec()), Name::root());
        assert_eq!(Name::from_lower_wire(b"\x01a\x00\x00".to_vec()), Name::root());
    }
}
