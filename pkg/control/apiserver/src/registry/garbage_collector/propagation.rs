//! The `propagationPolicy` of a deletion.

use serde_json::{Value, json};
use svcnet_api::{ApiError, FieldError, FieldPath};

use super::meta::{FOREGROUND, ORPHAN};
use crate::object;

/// What a deletion does to the object's dependents.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Propagation {
    #[default]
    Background,
    Foreground,
    Orphan,
}

impl Propagation {
    /// Reads the policy out of `metav1.DeleteOptions`.
    pub(crate) fn of(options: &Value) -> Result<Self, ApiError> {
        let orphans = options["orphanDependents"].as_bool();
        let policy = options["propagationPolicy"].as_str();

        match (policy, orphans) {
            (Some(policy), Some(_)) => {
                let detail = "orphanDependents and deletionPropagation cannot be both set";
                let error = FieldError::invalid(FieldPath::new("propagationPolicy"), policy, detail);
                Err(object::invalid_options("DeleteOptions", &[error]))
            }
            (None, Some(true)) | (Some("Orphan"), _) => Ok(Self::Orphan),
            (None, _) | (Some("Background"), _) => Ok(Self::Background),
            (Some("Foreground"), _) => Ok(Self::Foreground),
            (Some(other), _) => {
                let supported = ["Foreground", "Background", "Orphan", "nil"];
                let path = FieldPath::new("propagationPolicy");
                let error = FieldError::not_supported(path, other, &supported);
                Err(object::invalid_options("DeleteOptions", &[error]))
            }
        }
    }

    /// Adds the policy's finalizer to an object that is about to be deleted.
    pub(crate) fn mark(self, object: &mut Value) {
        let finalizer = match self {
            Self::Background => return,
            Self::Foreground => FOREGROUND,
            Self::Orphan => ORPHAN,
        };

        let list = &mut object["metadata"]["finalizers"];
        match list.as_array_mut() {
            Some(list) if list.iter().any(|f| f == finalizer) => {}
            Some(list) => list.push(finalizer.into()),
            None => *list = json!([finalizer]),
        }
    }
}
