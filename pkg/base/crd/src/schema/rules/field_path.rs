//! The `fieldPath` of a rule: a relative JSON path such as `.spec.labels['a.b']`.

use svcnet_api::FieldPath;

use crate::schema::shape::Shape;

/// The path as errors print it, or `None` if it is malformed or not in the schema.
pub(in crate::schema) fn resolve(mut shape: &Shape, mut text: &str) -> Option<FieldPath> {
    let mut path = FieldPath::default();
    while !text.is_empty() {
        let (name, rest) = match text.strip_prefix("['") {
            Some(quoted) => unquote(quoted)?,
            None => {
                let plain = text.strip_prefix('.').filter(|plain| !plain.is_empty())?;
                let (name, rest) = plain.split_at(plain.find(['.', '[', ']']).unwrap_or(plain.len()));
                (Some(name).filter(|name| !name.is_empty())?.to_string(), rest)
            }
        };

        (shape, path) = match shape.values() {
            Some(values) => (values, path.key(&name)),
            None => (shape.property(&name)?, path.child(&name)),
        };
        text = rest;
    }
    Some(path)
}

/// Reads up to and including `']`.
fn unquote(text: &str) -> Option<(String, &str)> {
    let mut name = String::new();
    let mut chars = text.chars();
    loop {
        name.push(match chars.next()? {
            '\'' => return Some((name, chars.as_str().strip_prefix(']')?)),
            '\\' => {
                let at = "abfnrtv'\\".find(chars.next()?)?;
                "\x07\x08\x0c\n\r\t\x0b'\\".chars().nth(at)?
            }
            plain => plain,
        });
    }
}
