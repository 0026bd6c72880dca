//! The named formats of `format.named()`, with Kubernetes' messages.

use svcnet_model::names::{NameFormat, Wording};

use super::time::{Timestamp, parse_date};
use super::url::Url;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Format {
    syntax: Syntax,
    /// The text may end with a dash, like a `generateName`.
    is_prefix: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Syntax {
    Name(NameFormat),
    Uri,
    Uuid,
    Byte,
    Date,
    DateTime,
}

impl Format {
    pub(crate) fn named(name: &str) -> Option<Self> {
        let syntax = match name {
            "dns1123Label" | "dns1123LabelPrefix" => Syntax::Name(NameFormat::Label),
            "dns1123Subdomain" | "dns1123SubdomainPrefix" => Syntax::Name(NameFormat::Subdomain),
            "dns1035Label" | "dns1035LabelPrefix" => Syntax::Name(NameFormat::Label1035),
            "qualifiedName" => Syntax::Name(NameFormat::QualifiedName),
            "labelValue" => Syntax::Name(NameFormat::LabelValue),
            "uri" => Syntax::Uri,
            "uuid" => Syntax::Uuid,
            "byte" => Syntax::Byte,
            "date" => Syntax::Date,
            "datetime" => Syntax::DateTime,
            _ => return None,
        };

        Some(Self {
            syntax,
            is_prefix: name.ends_with("Prefix"),
        })
    }

    /// The length of the regular expression with which Kubernetes validates the format, which determines the
    /// cost.
    pub(crate) fn pattern_size(self) -> u64 {
        match self.syntax {
            Syntax::Name(NameFormat::Label | NameFormat::Label1035) => 30,
            Syntax::Name(NameFormat::LabelValue) => 40,
            Syntax::Name(_) => 60,
            Syntax::Uri => 1103,
            Syntax::Uuid => 70,
            Syntax::Byte => 84,
            Syntax::Date | Syntax::DateTime => 71,
        }
    }

    /// Returns a message for each way in which a text violates the format.
    pub(crate) fn validate(self, text: &str) -> Vec<String> {
        let masked;
        let mut text = text;
        if self.is_prefix && text.len() > 1 && text.ends_with('-') {
            // Kubernetes replaces the last two bytes, not only the dash.
            masked = format!("{}a", String::from_utf8_lossy(&text.as_bytes()[..text.len() - 2]));
            text = &masked;
        }

        let (is_valid, message) = match self.syntax {
            Syntax::Name(format) => return format.validate(text, Wording::Cel),
            Syntax::Uri => {
                return match Url::check(text) {
                    Ok(()) => Vec::new(),
                    Err(error) => vec![error.to_string()],
                };
            }
            Syntax::Uuid => (is_uuid(text), "does not match the UUID format"),
            Syntax::Byte => (is_base64(text), "invalid base64"),
            Syntax::Date => (is_date(text), "invalid date"),
            Syntax::DateTime => (
                Timestamp::parse(&text.to_ascii_uppercase()).is_some(),
                "invalid datetime",
            ),
        };

        if is_valid {
            Vec::new()
        } else {
            vec![message.to_owned()]
        }
    }
}

/// The OpenAPI format `date`: `2006-01-02`.
pub fn is_date(text: &str) -> bool {
    parse_date(text).is_some()
}

/// The OpenAPI format `uuid`. Each dash is optional.
pub fn is_uuid(text: &str) -> bool {
    let mut rest = text;
    for (index, length) in [8, 4, 4, 4, 12].into_iter().enumerate() {
        if index > 0 {
            rest = rest.strip_prefix('-').unwrap_or(rest);
        }
        match rest.split_at_checked(length) {
            Some((group, after)) if group.bytes().all(|byte| byte.is_ascii_hexdigit()) => rest = after,
            _ => return false,
        }
    }

    rest.is_empty()
}

/// The OpenAPI format `byte`.
pub fn is_base64(text: &str) -> bool {
    let digits = text.trim_end_matches('=');
    !text.is_empty()
        && text.len().is_multiple_of(4)
        && text.len() - digits.len() <= 2
        && digits
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'+' || byte == b'/')
}
