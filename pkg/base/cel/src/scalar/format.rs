//! The named formats of `format.named()`, with Kubernetes' messages.

use super::time::{Timestamp, parse_date};
use super::url::Url;

const LABEL: &str = "a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', and must \
    start and end with an alphanumeric character (e.g. 'my-name',  or '123-abc', regex used for validation is \
    '[a-z0-9]([-a-z0-9]*[a-z0-9])?')";
const SUBDOMAIN: &str = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or \
    '.', and must start and end with an alphanumeric character (e.g. 'example.com', regex used for validation is \
    '[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')";
const LABEL_1035: &str = "a DNS-1035 label must consist of lower case alphanumeric characters or '-', start with an \
    alphabetic character, and end with an alphanumeric character (e.g. 'my-name',  or 'abc-123', regex used for \
    validation is '[a-z]([-a-z0-9]*[a-z0-9])?')";
const NAME: &str = "must consist of alphanumeric characters, '-', '_' or '.', and must start and end with an \
    alphanumeric character (e.g. 'MyName',  or 'my.name',  or '123-abc', regex used for validation is \
    '([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]')";
const LABEL_VALUE: &str = "a valid label must be an empty string or consist of alphanumeric characters, '-', '_' or \
    '.', and must start and end with an alphanumeric character (e.g. 'MyValue',  or 'my_value',  or '12345', regex \
    used for validation is '(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?')";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Format {
    syntax: Syntax,
    /// The text may end with a dash, like a `generateName`.
    is_prefix: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Syntax {
    Label,
    Subdomain,
    Label1035,
    QualifiedName,
    LabelValue,
    Uri,
    Uuid,
    Byte,
    Date,
    DateTime,
}

impl Format {
    pub(crate) fn named(name: &str) -> Option<Self> {
        let syntax = match name {
            "dns1123Label" | "dns1123LabelPrefix" => Syntax::Label,
            "dns1123Subdomain" | "dns1123SubdomainPrefix" => Syntax::Subdomain,
            "dns1035Label" | "dns1035LabelPrefix" => Syntax::Label1035,
            "qualifiedName" => Syntax::QualifiedName,
            "labelValue" => Syntax::LabelValue,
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

    /// The length of the regular expression with which Kubernetes validates the format, which determines the cost.
    pub(crate) fn pattern_size(self) -> u64 {
        match self.syntax {
            Syntax::Label | Syntax::Label1035 => 30,
            Syntax::Subdomain | Syntax::QualifiedName => 60,
            Syntax::LabelValue => 40,
            Syntax::Uri => 1103,
            Syntax::Uuid => 70,
            Syntax::Byte => 84,
            Syntax::Date | Syntax::DateTime => 71,
        }
    }

    /// The problems of a text.
    pub(crate) fn validate(self, text: &str) -> Vec<String> {
        let masked;
        let mut text = text;
        if self.is_prefix && text.len() > 1 && text.ends_with('-') {
            // Kubernetes replaces the last two bytes, not only the dash.
            masked = format!("{}a", String::from_utf8_lossy(&text.as_bytes()[..text.len() - 2]));
            text = &masked;
        }

        let (length_max, is_valid, message) = match self.syntax {
            Syntax::Label if has_subdomain_syntax(text) => (63, !text.contains('.'), "must not contain dots"),
            Syntax::Label => (63, false, LABEL),
            Syntax::Subdomain => (253, has_subdomain_syntax(text), SUBDOMAIN),
            Syntax::Label1035 => (
                63,
                has_label_syntax(text) && text.starts_with(|c: char| c.is_ascii_lowercase()),
                LABEL_1035,
            ),
            Syntax::LabelValue => (63, text.is_empty() || has_name_syntax(text), LABEL_VALUE),
            Syntax::QualifiedName => return qualified_name(text),
            Syntax::Uri => {
                return match Url::check(text) {
                    Ok(()) => Vec::new(),
                    Err(error) => vec![error.to_string()],
                };
            }
            Syntax::Uuid => (usize::MAX, is_uuid(text), "does not match the UUID format"),
            Syntax::Byte => (usize::MAX, is_base64(text), "invalid base64"),
            Syntax::Date => (usize::MAX, parse_date(text).is_some(), "invalid date"),
            Syntax::DateTime => (
                usize::MAX,
                Timestamp::parse(&text.to_ascii_uppercase()).is_some(),
                "invalid datetime",
            ),
        };

        problems(text, length_max, is_valid, message)
    }
}

pub(crate) fn is_dns_label(text: &str) -> bool {
    text.len() <= 63 && has_label_syntax(text)
}

pub(crate) fn is_dns_subdomain(text: &str) -> bool {
    text.len() <= 253 && has_subdomain_syntax(text)
}

fn problems(text: &str, length_max: usize, is_valid: bool, message: &str) -> Vec<String> {
    let mut problems = Vec::new();
    if text.len() > length_max {
        problems.push(format!("must be no more than {length_max} characters"));
    }
    if !is_valid {
        problems.push(message.to_owned());
    }

    problems
}

fn qualified_name(text: &str) -> Vec<String> {
    let (prefix, name) = match text.split_once('/') {
        Some((prefix, name)) => (Some(prefix), name),
        None => (None, text),
    };
    if name.contains('/') {
        let rest = "with an optional DNS subdomain prefix and '/' (e.g. 'example.com/MyName')";
        return vec![format!("a qualified name {NAME} {rest}")];
    }

    let mut all = Vec::new();
    match prefix {
        None => {}
        Some("") => all.push("prefix part must be non-empty".to_owned()),
        Some(prefix) => {
            for problem in problems(prefix, 253, has_subdomain_syntax(prefix), SUBDOMAIN) {
                all.push(format!("prefix part {problem}"));
            }
        }
    }

    if name.is_empty() {
        all.push("name part must be non-empty".into());
    }
    for problem in problems(name, 63, has_name_syntax(name), NAME) {
        all.push(format!("name part {problem}"));
    }

    all
}

fn has_name_syntax(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.ends_with(|c: char| c.is_ascii_alphanumeric())
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

fn has_label_syntax(text: &str) -> bool {
    has_name_syntax(text) && !text.contains(|c: char| c.is_ascii_uppercase() || c == '_' || c == '.')
}

fn has_subdomain_syntax(text: &str) -> bool {
    text.split('.').all(has_label_syntax)
}

/// Each dash is optional.
fn is_uuid(text: &str) -> bool {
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

fn is_base64(text: &str) -> bool {
    let digits = text.trim_end_matches('=');
    !text.is_empty()
        && text.len().is_multiple_of(4)
        && text.len() - digits.len() <= 2
        && digits
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'+' || byte == b'/')
}
