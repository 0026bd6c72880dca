//! Health checks.

mod checks;

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::{Path, State};
use axum::response::Response;
use http::Uri;
use svcnet_api::{ApiError, Reason};
use svcnet_store::Store;

use self::checks::{Endpoint, Probe};
use crate::auth::TOKEN_COLLECTION;
use crate::http::{ErrorResponse, Query, response};
use crate::records::Records;
use crate::server::Server;

/// The default of kube-apiserver's `--etcd-readycheck-timeout`.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether the failure of a check fails the endpoint.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Severity {
    Required,
    Informational,
}

/// The checks of one request.
struct Report<'a> {
    server: &'a Server,
    /// The failure of each probe that has run. Several checks share a probe, which runs only once.
    results: Vec<(Probe, Option<String>)>,
    lines: String,
    has_failed: bool,
}

/// Serves a health endpoint: `ok`, or a line for each required check if one fails. With `verbose`, every
/// check has a line.
pub(super) async fn health(
    State(server): State<Arc<Server>>,
    Extension(query): Extension<Query>,
    selected: Option<Path<String>>,
    uri: Uri,
) -> Result<Response, ErrorResponse> {
    let path = uri.path().split('/').nth(1).unwrap_or_default();
    let endpoint = match path {
        "livez" => Endpoint::Livez,
        "readyz" => Endpoint::Readyz,
        _ => Endpoint::Healthz,
    };

    let mut report = Report {
        server: &server,
        results: Vec::new(),
        lines: String::new(),
        has_failed: false,
    };
    match selected {
        Some(Path(selected)) => {
            let (name, probe) = endpoint
                .checks()
                .find(|(name, _)| *name == selected)
                .ok_or_else(|| ApiError::new(Reason::NotFound, "no such check"))?;
            report.check(name, probe, Severity::Required).await;
        }
        None => report.check_all(endpoint, &query).await,
    }

    if report.has_failed {
        return Ok(text(500, format!("{}{path} check failed\n", report.lines)));
    }
    if query.has("verbose") {
        return Ok(text(200, format!("{}{path} check passed\n", report.lines)));
    }
    Ok(text(200, "ok".to_string()))
}

impl Report<'_> {
    async fn check_all(&mut self, endpoint: Endpoint, query: &Query) {
        // Several checks test the store. A client that excludes one of them means to exclude all.
        let excludes_store = endpoint
            .checks()
            .any(|(name, probe)| probe == Probe::Store && is_excluded(query, name));

        for (name, probe) in endpoint.checks() {
            if is_excluded(query, name) || (probe == Probe::Store && excludes_store) {
                _ = writeln!(self.lines, "[+]{name} excluded: ok");
            } else if endpoint.depends_on(probe) {
                self.check(name, probe, Severity::Required).await;
            } else if query.has("verbose") {
                self.check(name, probe, Severity::Informational).await;
            }
        }
    }

    async fn check(&mut self, name: &str, probe: Probe, severity: Severity) {
        let Some(why) = self.failure(probe).await else {
            _ = writeln!(self.lines, "[+]{name} ok");
            return;
        };

        if severity == Severity::Required {
            _ = writeln!(self.lines, "[-]{name} failed: {why}");
            self.has_failed = true;
        } else {
            _ = writeln!(self.lines, "[-]{name} failed: {why} (informational)");
        }
    }

    async fn failure(&mut self, probe: Probe) -> Option<String> {
        if let Some((_, failure)) = self.results.iter().find(|(known, _)| *known == probe) {
            return failure.clone();
        }

        let failure = probe.failure(self.server).await;
        self.results.push((probe, failure.clone()));
        failure
    }
}

fn is_excluded(query: &Query, check: &str) -> bool {
    query.all("exclude").any(|name| name == check)
}

/// Why the store cannot serve current reads and durable writes.
pub(super) async fn store_failure(store: &Store) -> Option<String> {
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
