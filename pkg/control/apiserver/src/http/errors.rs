//! Errors for requests that are not served: kube-apiserver's messages, plus a hint for users of full
//! Kubernetes clusters.

use svcnet_api::{ApiError, Kind, Reason};

pub(crate) fn not_found() -> ApiError {
    ApiError::new(
        Reason::NotFound,
        "the server could not find the requested resource",
    )
}

pub(crate) fn method_not_allowed() -> ApiError {
    ApiError::new(
        Reason::MethodNotAllowed,
        "the server does not allow this method on the requested resource",
    )
}

/// The alternative to a subresource that Kubernetes has and svcnet does not, because it runs no containers.
pub(crate) fn unsupported(kind: &Kind, subresource: &str) -> Option<&'static str> {
    Some(match (kind.group, kind.plural, subresource) {
        ("", "pods", "resize") => {
            "svcnet does not serve this subresource: delete and recreate the pod instead"
        }
        _ => return None,
    })
}
