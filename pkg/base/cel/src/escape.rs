//! Kubernetes' mapping between property names and CEL identifiers.

use std::borrow::Cow;

const RESERVED: [&str; 21] = [
    "true",
    "false",
    "null",
    "in",
    "as",
    "break",
    "const",
    "continue",
    "else",
    "for",
    "function",
    "if",
    "import",
    "let",
    "loop",
    "package",
    "namespace",
    "return",
    "var",
    "void",
    "while",
];

const SEQUENCES: [(&str, &str); 4] = [
    ("__", "__underscores__"),
    (".", "__dot__"),
    ("-", "__dash__"),
    ("/", "__slash__"),
];

pub(crate) fn is_reserved(word: &str) -> bool {
    RESERVED.contains(&word)
}

/// The identifier that selects a property, or `None` if expressions cannot access it.
pub fn escape(property: &str) -> Option<Cow<'_, str>> {
    let first = property.bytes().next()?;
    if first.is_ascii_digit() || !property.bytes().all(is_escapable) {
        return None;
    }
    if is_reserved(property) {
        return Some(format!("__{property}__").into());
    }

    let mut escaped = Cow::Borrowed(property);
    for (plain, sequence) in SEQUENCES {
        if escaped.contains(plain) {
            escaped = escaped.replace(plain, sequence).into();
        }
    }

    Some(escaped)
}

fn is_escapable(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"_.-/".contains(&byte)
}

/// The word of an escape sequence at the start of the text, such as `dot` in `__dot__`.
fn sequence_word(text: &str) -> Option<&str> {
    let after = text.strip_prefix("__")?;
    let end = after.find('_')?;
    let (word, rest) = after.split_at(end);
    if word.is_empty() || !rest.starts_with("__") {
        return None;
    }

    Some(word)
}

/// The property that an identifier selects, or `None` if it has an unknown escape sequence.
pub fn unescape(identifier: &str) -> Option<Cow<'_, str>> {
    if !identifier.contains("__") {
        return Some(identifier.into());
    }

    let mut property = String::new();
    let mut rest = identifier;
    while let Some(first) = rest.chars().next() {
        let Some(word) = sequence_word(rest) else {
            property.push(first);
            rest = &rest[first.len_utf8()..];
            continue;
        };

        let (sequence, after) = rest.split_at(word.len() + 4);
        match SEQUENCES.iter().find(|(_, known)| *known == sequence) {
            Some((plain, _)) => property.push_str(plain),
            None if sequence == identifier && is_reserved(word) => property.push_str(word),
            None => return None,
        }
        rest = after;
    }

    Some(property.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaping_is_reversible() {
        for (property, identifier) in [
            ("name", "name"),
            ("namespace", "__namespace__"),
            ("a-b.c/d", "a__dash__b__dot__c__slash__d"),
            ("a___b", "a__underscores___b"),
            ("_-", "___dash__"),
            ("__if__", "__underscores__if__underscores__"),
        ] {
            assert_eq!(escape(property).as_deref(), Some(identifier));
            assert_eq!(unescape(identifier).as_deref(), Some(property));
        }
    }

    #[test]
    fn some_names_have_no_counterpart() {
        for property in ["", "1a", "a b", "é"] {
            assert_eq!(escape(property), None);
        }

        for identifier in ["__unknown__", "a__if__"] {
            assert_eq!(unescape(identifier), None);
        }
    }
}
