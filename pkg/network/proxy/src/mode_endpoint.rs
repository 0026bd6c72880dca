//! Reports the proxy mode over HTTP, as kube-proxy does.

use axum::Router;
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use http::{StatusCode, header};
use svcnet_model::wellknown::component;
use svcnet_runtime::{Health, reported};

use crate::inspect::Facts;

/// Serves kube-proxy's /proxyMode, the mode in use, for the port of the metrics.
pub fn mode_router(health: Health) -> Router {
    Router::new().route("/proxyMode", any(async move || mode(&health)))
}

fn mode(health: &Health) -> Response {
    let components = health.components();
    match reported::<Facts>(&components, component::PROXY) {
        Some(facts) => ([(header::X_CONTENT_TYPE_OPTIONS, "nosniff")], facts.mode.name()).into_response(),
        None if components.contains_key(component::PROXY) => {
            (StatusCode::SERVICE_UNAVAILABLE, "the proxy is starting\n").into_response()
        }
        None => (StatusCode::NOT_FOUND, "this process runs no proxy\n").into_response(),
    }
}
