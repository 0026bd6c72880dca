//! `componentstatuses`: the health of the datastore, the controllers and the scheduler, under the names that
//! they have in Kubernetes.
//!
//! kube-apiserver probes processes on its own host. svcnet's controllers may run on any server, so their
//! Lease shows whether they are alive.

use axum::response::Response;
use http::HeaderMap;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use svcnet_api::registry::by_resource;
use svcnet_api::unstored::COMPONENT_STATUS;
use svcnet_api::wellknown::{LEASE_CONTROLLER, NAMESPACE_SYSTEM};
use svcnet_api::{ApiError, Fields as _};

use super::health::store_failure;
use super::list_body::ListForm;
use super::read;
use super::selection::Selection;
use crate::http::{Query, RequestInfo, negotiate};
use crate::object::meta_text;
use crate::registry::Registry;

/// Serves a get or a list.
pub(super) async fn serve(
    registry: &Registry,
    info: &RequestInfo,
    query: &Query,
    headers: &HeaderMap,
) -> Result<Response, ApiError> {
    let kind = &COMPONENT_STATUS;
    let mut components = components(registry).await;
    if info.name.is_empty() {
        let selection = Selection::of(info, query)?;
        components.retain(|component| selection.matches(component));

        let objects = components
            .iter()
            .map(|component| component.to_string().into())
            .collect();
        let form = ListForm::of(kind, None, query, headers)?;
        return form.render(&registry.budget.job(), objects, &json!({})).await;
    }

    let found = components
        .iter()
        .find(|component| meta_text(component, "name") == info.name)
        .ok_or_else(|| ApiError::not_found(kind, &info.name))?;
    let form = negotiate::form(headers);
    read::render(kind, None, 200, &found.to_string().into(), query, form)
}

async fn components(registry: &Registry) -> Vec<Value> {
    let datastore = store_failure(&registry.store).await;

    let now = Timestamp::now();
    let leases = by_resource("coordination.k8s.io", "v1", "leases");
    let active: Vec<Value> = registry
        .objects(leases, Some(NAMESPACE_SYSTEM))
        .filter(|lease| is_active(lease, now))
        .collect();

    vec![
        component("controller-manager", lease_failure(&active, None)),
        component("etcd-0", datastore),
        component("scheduler", lease_failure(&active, Some("scheduler"))),
    ]
}

fn component(name: &str, failure: Option<String>) -> Value {
    let condition = match failure {
        None => json!({"type": "Healthy", "status": "True", "message": "ok"}),
        Some(error) => json!({"type": "Healthy", "status": "False", "error": error}),
    };
    json!({
        "apiVersion": "v1",
        "kind": COMPONENT_STATUS.kind,
        "metadata": {"name": name},
        "conditions": [condition],
    })
}

fn is_active(lease: &Value, now: Timestamp) -> bool {
    let spec = &lease["spec"];
    let Ok(renewed) = spec.text("renewTime").parse::<Timestamp>() else {
        return false;
    };
    let duration = SignedDuration::from_secs(spec.number("leaseDurationSeconds"));
    !spec.text("holderIdentity").is_empty() && now.duration_since(renewed) <= duration
}

/// A failure message unless one of the held Leases covers `controller`. With `None`, any controller's Lease
/// will do.
fn lease_failure(active: &[Value], controller: Option<&str>) -> Option<String> {
    if active
        .iter()
        .any(|lease| covers(meta_text(lease, "name"), controller))
    {
        return None;
    }
    Some(format!(
        "no process is renewing the Lease {NAMESPACE_SYSTEM}/{LEASE_CONTROLLER}"
    ))
}

/// Whether the holder of a Lease runs the controller. A process that runs only some controllers appends their
/// names to the name of the Lease.
fn covers(lease: &str, controller: Option<&str>) -> bool {
    let Some(suffix) = lease.strip_prefix(LEASE_CONTROLLER) else {
        return false;
    };
    match suffix.strip_prefix('-') {
        // A standby process uses the Lease with this suffix to request leadership.
        Some("handover") => false,
        Some(selected) => controller.is_none_or(|name| selected.split('-').any(|word| word == name)),
        None => suffix.is_empty(),
    }
}
