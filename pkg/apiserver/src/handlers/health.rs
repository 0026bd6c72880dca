//! Health checks and metrics.

use std::fmt::Write as _;
use std::sync::Arc;

use axum::Extension;
use axum::extract::{Path, State};
use axum::response::Response;
use http::Uri;
use svcnet_api::{ApiError, Reason};

use crate::http::{ErrorResponse, Query, response};
use crate::server::Server;

/// `ok`, or the failed checks. With `verbose`, each check has a line.
pub(super) async fn health(
    State(server): State<Arc<Server>>,
    Extension(query): Extension<Query>,
    only: Option<Path<String>>,
    uri: Uri,
) -> Result<Response, ErrorResponse> {
    let endpoint = uri.path().split('/').nth(1).unwrap_or_default();
    let failure = server.registry.store.failure();
    let mut checks = vec![("ping", None), ("store", failure.map(|why| why.to_string()))];
    if endpoint == "readyz" {
        let stopping = server.shutdown.is_cancelled();
        checks.push((
            "shutdown",
            stopping.then(|| "the server is shutting down".to_string()),
        ));
    }
    if let Some(Path(only)) = only {
        checks.retain(|(check, _)| *check == only);
    }
    if checks.is_empty() {
        return Err(ApiError::new(Reason::NotFound, "no such check").into());
    }
    let failed = checks.iter().any(|(_, why)| why.is_some());
    if !failed && !query.has("verbose") {
        return Ok(text(200, "ok".to_string()));
    }
    let mut lines = String::new();
    for (name, why) in &checks {
        _ = match why {
            None => writeln!(lines, "[+]{name} ok"),
            Some(why) => writeln!(lines, "[-]{name} failed: {why}"),
        };
    }
    let outcome = if failed { "failed" } else { "passed" };
    _ = writeln!(lines, "{endpoint} check {outcome}");
    Ok(text(if failed { 500 } else { 200 }, lines))
}

fn text(code: u16, text: String) -> Response {
    response::new(code, "text/plain; charset=utf-8", text)
}

pub(super) async fn metrics(State(server): State<Arc<Server>>) -> Response {
    let render = server.config.metrics.as_ref();
    let text = render.map(|render| render()).unwrap_or_default();
    response::new(200, "text/plain; version=0.0.4", text)
}
