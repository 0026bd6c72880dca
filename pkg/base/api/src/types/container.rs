//! Properties of a container on which validation, quotas and columns must agree.

use serde_json::Value;

/// Whether an init container is a sidecar, which runs as long as the Pod does.
pub(crate) fn is_sidecar(container: &Value) -> bool {
    container["restartPolicy"] == "Always"
}
