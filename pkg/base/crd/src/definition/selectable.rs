//! The `selectableFields` of a version.

use std::collections::BTreeSet;

use serde_json::Value;
use svcnet_api::{FieldError, FieldPath, Fields};

/// Kubernetes' limit.
const FIELDS_MAX: usize = 8;

pub(super) fn validate(fields: &[Value], schema: &Value, path: &FieldPath, errors: &mut Vec<FieldError>) {
    let mut seen = BTreeSet::new();
    for (index, field) in fields.iter().enumerate() {
        let (text, path) = (field.text("jsonPath"), path.index(index).child("jsonPath"));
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
fn resolve<'a>(mut rest: &str, mut schema: &'a Value) -> Result<&'a Value, String> {
    while let Some(token) = next_token(&mut rest) {
        match token {
            "." => {}
            "[" => return Err("array notation is not allowed".to_string()),
            other => return Err(format!("expected [ or . but got: {other}")),
        }

        let name = next_token(&mut rest).ok_or("unexpected end of JSON path")?;
        let field = match schema.get("properties") {
            Some(properties) => properties.get(name),
            None => schema.get("additionalProperties"),
        };
        schema = field.ok_or("does not refer to a valid field")?;
    }
    Ok(schema)
}

/// Takes a delimiter, or the text up to the next one.
fn next_token<'a>(rest: &mut &'a str) -> Option<&'a str> {
    let end = rest.find(['.', '[', ']']).map_or(rest.len(), |at| at.max(1));
    let token;
    (token, *rest) = rest.split_at(end);
    (!token.is_empty()).then_some(token)
}
