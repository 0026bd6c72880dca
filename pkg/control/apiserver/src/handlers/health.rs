//! Health checks and metrics.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::{Path, State};
use axum::response::Response;
use http::Uri;
use svcnet_api::{ApiError, Reason};
use svcnet_store::Store;

use crate::auth::TOKEN_COLLECTION;
use crate::http::{ErrorResponse, Query, response};
use crate::records::Records;
use crate::server::Server;

/// The default of kube-apiserver's `--etcd-readycheck-timeout`.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);

/// `ok`, or the failed checks. With `verbose`, each check has a line.
pub(super) async fn health(
    State(server): State<Arc<Server>>,
    Extension(query): Extension<Query>,
    only: Option<Path<String>>,
    uri: Uri,
) -> Result<Response, ErrorResponse> {
    let endpoint = uri.path().split('/').nth(1).unwrap_or_default();
    let mut checks = vec![("ping", None)];
    // A restart repairs neither a full disk nor etcd, so liveness does not depend on the store.
    let wants_store = only
        .as_ref()
        .map_or(endpoint != "livez", |only| only.as_str() == "store");
    if wants_store {
        checks.push(("store", store_failure(&server.registry.store).await));
    }
    if endpoint == "readyz" {
        let stopping = server.shutdown.is_cancelled() || server.registry.servers.is_leaving();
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

/// Why the store cannot serve current reads and durable writes.
async fn store_failure(store: &Store) -> Option<String> {
    let probe = async {
        if store.is_shared() {
            let error = store.sync().await.err()?;
            // Anyone may read health checks, and the error contains etcd's addresses.
            tracing::debug!(reason = %error, "the datastore is not ready");
            return Some("etcd is unavailable: see the server's log".to_string());
        }
        // No record has this revision, so nothing is written. But the writer has to respond, and it checks
        // the free space.
        _ = Records::new(store, TOKEN_COLLECTION)
            .delete("readyz", u64::MAX)
            .await;
        None
    };
    match tokio::time::timeout(STORE_TIMEOUT, probe).await {
        Ok(failure) => failure.or_else(|| store.failure().map(|why| why.to_string())),
        Err(_) if store.is_shared() => Some(format!("etcd did not respond within {STORE_TIMEOUT:?}")),
        Err(_) => Some(format!("the disk did not respond within {STORE_TIMEOUT:?}")),
    }
}

fn text(code: u16, text: String) -> Response {
    response::new(code, "text/plain; charset=utf-8", text)
}

pub(super) async fn metrics(State(server): State<Arc<Server>>) -> Response {
    let render = server.config.metrics.as_ref();
    let text = render.map(|render| render()).unwrap_or_default();
    response::new(200, "text/plain; version=0.0.4", text)
}
