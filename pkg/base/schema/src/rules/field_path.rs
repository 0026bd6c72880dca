//! The `fieldPath` of a rule: a relative JSON path such as `.spec.labels['a.b']`.

use svcnet_model::FieldPath;

use crate::shape::Shape;

/// The path as errors print it, or `None` if it is malformed or not in the schema.
pub(crate) fn resolve(mut shape: &Shape, mut text: &str) -> Option<FieldPath> {
    let mut path = FieldPath::default();
    while !text.is_empty() {
        let (name, rest) = match text.strip_prefix("['") {
            Some(quoted) => unquote(quoted)?,
            None => {
                let plain = text.strip_prefix('.')?;
                let (name, rest) = plain.split_at(plain.find(['.', '[', ']']).unwrap_or(plain.len()));
                if name.is_empty() {
                    return None;
                }
                (name.to_string(), rest)
            }
        };

        if let Some(values) = shape.values() {
            shape = values;
            path = path.key(&name);
        } else {
            shape = shape.property(&name)?;
            path = path.child(&name);
        }
        text = rest;
    }

    Some(path)
}

/// Reads up to and including `']`.
fn unquote(text: &str) -> Option<(String, &str)> {
    let mut name = String::new();
    let mut chars = text.chars();
    loop {
        let character = match chars.next()? {
            '\'' => return Some((name, chars.as_str().strip_prefix(']')?)),
            '\\' => match chars.next()? {
                'a' => '\x07',
                'b' => '\x08',
                'f' => '\x0c',
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                'v' => '\x0b',
                same @ ('\'' | '\\') => same,
                _ => return None,
            },
            plain => plain,
        };
        name.push(character);
    }
}
