//! The `selectableFields` of a version.

use std::collections::BTreeSet;
use std::fmt;

use serde_json::Value;
use svcnet_api::{FieldError, FieldPath, Fields};

/// The maximum number of selectable fields of a version, as in Kubernetes.
const FIELDS_MAX: usize = 8;

enum PathError<'a> {
    ArrayNotation,
    UnexpectedToken(&'a str),
    UnexpectedEnd,
    UnknownField,
}

impl fmt::Display for PathError<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ArrayNotation => f.write_str("array notation is not allowed"),
            Self::UnexpectedToken(token) => write!(f, "expected [ or . but got: {token}"),
            Self::UnexpectedEnd => f.write_str("unexpected end of JSON path"),
            Self::UnknownField => f.write_str("does not refer to a valid field"),
        }
    }
}

pub(super) fn validate(fields: &[Value], schema: &Value, path: &FieldPath, errors: &mut Vec<FieldError>) {
    let mut seen = BTreeSet::new();
    for (index, field) in fields.iter().enumerate() {
        let text = field.text("jsonPath");
        let path = path.index(index).child("jsonPath");
        if text.is_empty() {
            errors.push(FieldError::required(path, ""));
            continue;
        }

        let target = match resolve(text, schema) {
            Ok(target) => target,
            Err(error) => {
                errors.push(FieldError::invalid(
                    path,
                    text,
                    format!("is an invalid path: {error}"),
                ));
                continue;
            }
        };

        if text.split('.').nth(1) == Some("metadata") {
            errors.push(FieldError::invalid(
                path.clone(),
                text,
                "must not point to fields in metadata",
            ));
        }
        if !["string", "boolean", "integer"].contains(&target.text("type")) {
            let detail = "must point to a field of type string, boolean or integer. Enum string fields and \
                          strings with formats are allowed.";
            errors.push(FieldError::invalid(path.clone(), text, detail));
        }
        if !seen.insert(text) {
            errors.push(FieldError::duplicate(path, text));
        }
    }

    if seen.len() > FIELDS_MAX {
        errors.push(FieldError::too_many(path.clone(), seen.len(), FIELDS_MAX));
    }
}

/// The schema of the field at a path like `.spec.color`.
fn resolve<'a, 'p>(mut rest: &'p str, mut schema: &'a Value) -> Result<&'a Value, PathError<'p>> {
    while let Some(token) = next_token(&mut rest) {
        match token {
            "." => {}
            "[" => return Err(PathError::ArrayNotation),
            other => return Err(PathError::UnexpectedToken(other)),
        }

        let name = next_token(&mut rest).ok_or(PathError::UnexpectedEnd)?;
        let field = match schema.get("properties") {
            Some(properties) => properties.get(name),
            None => schema.get("additionalProperties"),
        };
        schema = field.ok_or(PathError::UnknownField)?;
    }

    Ok(schema)
}

/// Takes a delimiter, or the text up to the next one.
fn next_token<'a>(rest: &mut &'a str) -> Option<&'a str> {
    if rest.is_empty() {
        return None;
    }

    let end = rest.find(['.', '[', ']']).map_or(rest.len(), |at| at.max(1));
    let (token, after) = rest.split_at(end);
    *rest = after;
    Some(token)
}
