//! The `propagationPolicy` of a deletion.

use serde::Serialize;
use serde_json::Value;
use svcnet_api::{ApiError, FieldError, FieldPath, Fields as _};

use super::meta::{FOREGROUND, ORPHAN};
use crate::object;

/// What a deletion does to the object's dependents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(crate) enum Propagation {
    Background,
    Foreground,
    Orphan,
}

impl Propagation {
    /// Reads the policy out of `metav1.DeleteOptions`. Without one, the object's finalizers decide.
    pub(crate) fn of(options: &Value) -> Result<Option<Self>, ApiError> {
        let orphans = options["orphanDependents"].as_bool();
        let policy = options["propagationPolicy"].as_str();

        match (policy, orphans) {
            (Some(policy), Some(_)) => {
                let detail = "orphanDependents and deletionPropagation cannot be both set";
                let error = FieldError::invalid(FieldPath::new("propagationPolicy"), policy, detail);
                Err(object::invalid_options("DeleteOptions", &[error]))
            }
            (None, Some(true)) | (Some("Orphan"), _) => Ok(Some(Self::Orphan)),
            (None, None) => Ok(None),
            (None, Some(false)) | (Some("Background"), _) => Ok(Some(Self::Background)),
            (Some("Foreground"), _) => Ok(Some(Self::Foreground)),
            (Some(other), _) => {
                let supported = ["Foreground", "Background", "Orphan", "nil"];
                let path = FieldPath::new("propagationPolicy");
                let error = FieldError::not_supported(path, other, &supported);
                Err(object::invalid_options("DeleteOptions", &[error]))
            }
        }
    }

    /// Gives an object that is being deleted the policy's finalizer, in place of an earlier policy's. Unlike in
    /// Kubernetes, `orphan` is never replaced: kubectl sends `Background` by default, which would delete the
    /// dependents that the finalizer protects.
    pub(crate) fn mark(self, object: &mut Value) {
        let desired = match self {
            Self::Background => None,
            Self::Foreground => Some(FOREGROUND),
            Self::Orphan => Some(ORPHAN),
        };

        let mut finalizers = object["metadata"].list("finalizers").to_vec();
        let observed = [ORPHAN, FOREGROUND]
            .into_iter()
            .find(|name| finalizers.iter().any(|finalizer| finalizer == name));
        if observed == desired || observed == Some(ORPHAN) {
            return;
        }

        finalizers.retain(|finalizer| finalizer != FOREGROUND);
        finalizers.extend(desired.map(Value::from));
        if finalizers.is_empty() {
            object::metadata(object).remove("finalizers");
        } else {
            object["metadata"]["finalizers"] = finalizers.into();
        }
    }
}
