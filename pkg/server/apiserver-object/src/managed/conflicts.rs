//! The error of an apply that would change the fields of other managers.

use std::ops::ControlFlow;

use serde_json::json;
use svcnet_api::{ApiError, Reason};

use super::MESSAGE_BYTES_MAX;
use super::owners::Conflict;
use super::path::Path;

/// Counts all conflicting fields, and lists as many as fit into a message.
pub(super) fn error(conflicts: &[Conflict]) -> ApiError {
    let mut lines = Vec::new();
    let mut causes = Vec::new();
    let mut bytes = 0;

    for Conflict { manager, fields } in conflicts {
        let message = format!("conflict with {manager}");
        lines.push(format!("conflicts with {manager}:"));

        let listed = fields.visit(&mut Path::default(), &mut |path| {
            let field = path.to_string();
            bytes += field.len() + message.len();
            lines.push(format!("- {field}"));
            causes.push(json!({"reason": "FieldManagerConflict", "message": message, "field": field}));

            if bytes < MESSAGE_BYTES_MAX {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        });

        if listed.is_break() {
            break;
        }
    }

    let count: usize = conflicts.iter().map(|conflict| conflict.fields.len()).sum();
    let message = match (conflicts, &causes[..]) {
        ([conflict], [cause]) if count == 1 => {
            let field = cause["field"].as_str().unwrap_or_default();
            format!(
                "Apply failed with 1 conflict: conflict with {}: {field}",
                conflict.manager
            )
        }
        _ => format!("Apply failed with {count} conflicts: {}", lines.join("\n")),
    };

    let mut error = ApiError::new(Reason::Conflict, message);
    error.details = Some(json!({"causes": causes}));
    error
}
