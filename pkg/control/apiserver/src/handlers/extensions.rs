//! Reports for `svcnet status` the webhooks whose last call from this server failed, the webhooks that it
//! skips, and the infrastructure writes that policies have denied.

use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use axum::routing::get;
use axum::{Extension, Router};
use serde_json::json;

use super::method_not_allowed;
use crate::auth::{Attributes, Caller};
use crate::http::{ErrorResponse, response};
use crate::registry::replaced;
use crate::server::Server;

pub(super) fn routes() -> Router<Arc<Server>> {
    Router::new()
        .route("/svcnet/v1/extensions", get(failures))
        .method_not_allowed_fallback(method_not_allowed)
}

async fn failures(
    State(server): State<Arc<Server>>,
    Extension(caller): Extension<Caller>,
) -> Result<Response, ErrorResponse> {
    // The messages contain the names and URLs of webhooks.
    for (group, resource) in [
        ("admissionregistration.k8s.io", "mutatingwebhookconfigurations"),
        ("admissionregistration.k8s.io", "validatingwebhookconfigurations"),
        ("apiextensions.k8s.io", "customresourcedefinitions"),
    ] {
        let attributes = Attributes::new("list", group, resource);
        server.registry.authorizer.authorize(&caller.user, &attributes)?;
    }

    let mut failures = Vec::new();
    for failure in server.registry.outbound.failures() {
        failures.push(json!({
            "caller": failure.caller.to_string(),
            "message": failure.message,
            "since": failure.since.to_string(),
        }));
    }
    let skipped = replaced::skipped_webhooks(&server.registry);
    let mut body = json!({"failures": failures, "skipped": skipped});

    // Denials contain the names and messages of policies.
    let mut readable = vec!["mutatingadmissionpolicies", "validatingadmissionpolicies"];
    readable.retain(|resource| {
        let attributes = Attributes::new("list", "admissionregistration.k8s.io", resource);
        server
            .registry
            .authorizer
            .decide(&caller.user, &attributes)
            .is_ok()
    });
    if !readable.is_empty() {
        let mut denials = server.registry.interceptors.denials();
        denials.retain(|denial| readable.contains(&denial.policy_resource()));
        body["denials"] = json!(denials);
    }

    Ok(response::json(200, &body))
}
