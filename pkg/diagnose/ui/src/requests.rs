//! Handles the dashboard's requests: the document, the stream of changes, and `why` queries.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderName, HeaderValue, Method, StatusCode};
use serde_json::json;
use svcnet_agent_api::Agents;
use svcnet_why::gather::request_reason;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::document::Document;
use crate::live::{DisplayKind, LiveView};
use crate::view_model::ViewModel;

/// A header that the dashboard sends with each data request. Other sites cannot send it without the server's
/// consent (CORS), so they cannot start probes through a user's `kubectl proxy`.
pub(crate) const PAGE_HEADER: HeaderName = HeaderName::from_static("svcnet-page");
/// The maximum number of open dashboards. Each has its own copy of the cluster's objects in this process.
const VIEWERS_MAX: usize = 8;
/// The heartbeat interval. Only a write reveals that a client has disconnected.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);
/// The maximum query length, enough for the longest host name and a long path.
const QUERY_BYTES_MAX: usize = 4096;

static VIEWERS: Semaphore = Semaphore::const_new(VIEWERS_MAX);

/// The cluster name, as a request extension. Kubernetes clusters have no name, so it comes from the user's
/// kubeconfig or lab.
#[derive(Debug, Clone)]
pub(crate) struct ClusterName(pub(crate) String);

/// Handles a request for `path`, which is relative to the dashboard's URL, with the permissions of `client`.
pub fn respond(client: kube::Client, path: String, request: Request) -> BoxFuture<'static, Response> {
    let (request, _) = request.into_parts();
    let response = async move {
        let mut response = match path.as_str() {
            _ if !matches!(request.method, Method::GET | Method::HEAD) => {
                error_response(StatusCode::METHOD_NOT_ALLOWED, "The dashboard is read-only.")
            }
            "" => document(),
            "changes" | "why" if !request.headers.contains_key(PAGE_HEADER) => {
                error_response(StatusCode::FORBIDDEN, "The Svcnet-Page header is missing.")
            }
            "changes" => stream_changes(client, request.extensions.get().cloned()),
            "why" => handle_why(client, request.uri.query().unwrap_or_default()).await,
            _ => error_response(StatusCode::NOT_FOUND, "Page not found."),
        };

        let headers = response.headers_mut();
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        response
    };
    response.boxed()
}

/// An error response with a `message` field, like those of the API server.
pub(crate) fn error_response(status: StatusCode, message: &str) -> Response {
    json_response(status, &json!({ "message": message }))
}

fn json_response(status: StatusCode, value: &serde_json::Value) -> Response {
    (status, [(CONTENT_TYPE, "application/json")], value.to_string()).into_response()
}

fn document() -> Response {
    let document = Document::new();
    let headers = [
        (CONTENT_TYPE, "text/html; charset=utf-8".to_string()),
        (CONTENT_SECURITY_POLICY, document.content_security_policy),
    ];
    (headers, document.html).into_response()
}

struct Viewer {
    live: LiveView,
    /// The cluster name, which is sent with the first view model.
    cluster_name: Option<ClusterName>,
    /// The last view model that was sent to the browser.
    last_sent: Option<Arc<ViewModel>>,
    _permit: SemaphorePermit<'static>,
}

/// Streams one line of JSON for each change. A slow browser skips updates instead of queueing them.
fn stream_changes(client: kube::Client, cluster_name: Option<ClusterName>) -> Response {
    let Ok(permit) = VIEWERS.try_acquire() else {
        let message = format!(
            "This server has reached its limit of {VIEWERS_MAX} open dashboards. Run `svcnet ui` to \
             serve your own."
        );
        return error_response(StatusCode::TOO_MANY_REQUESTS, &message);
    };

    let viewer = Viewer {
        live: LiveView::start(client, DisplayKind::Browser, None),
        cluster_name,
        last_sent: None,
        _permit: permit,
    };

    let lines = futures::stream::unfold(Some(viewer), async |viewer| {
        let mut viewer = viewer?;
        let (line, viewer) = match tokio::time::timeout(HEARTBEAT_INTERVAL, viewer.live.next()).await {
            Err(_) => (String::new(), Some(viewer)),
            Ok(Err(error)) => (json!({ "error": error.to_string() }).to_string(), None),
            Ok(Ok(view_model)) => {
                let mut changes = view_model.changes_since(viewer.last_sent.as_deref());
                if let Some(ClusterName(name)) = viewer.cluster_name.take()
                    && let Some(fields) = changes.as_object_mut()
                {
                    fields.insert("clusterName".to_string(), name.into());
                }
                viewer.last_sent = Some(view_model);
                (changes.to_string(), Some(viewer))
            }
        };
        Some((Ok::<_, Infallible>(line + "\n"), viewer))
    });

    ([(CONTENT_TYPE, "application/jsonl")], Body::from_stream(lines)).into_response()
}

async fn handle_why(client: kube::Client, query: &str) -> Response {
    if query.len() > QUERY_BYTES_MAX {
        let message = format!("The query is longer than {QUERY_BYTES_MAX} bytes.");
        return error_response(StatusCode::URI_TOO_LONG, &message);
    }

    let from = parameter(query, "from").unwrap_or_default();
    let to = parameter(query, "to").unwrap_or_default();
    let probe = parameter(query, "probe").is_some();

    match run_query(&Agents::new(client), &from, &to, probe).await {
        Ok(report) => json_response(StatusCode::OK, &report),
        Err(error) => error_response(StatusCode::BAD_REQUEST, &request_reason(&*error)),
    }
}

fn parameter(query: &str, name: &str) -> Option<String> {
    form_urlencoded::parse(query.as_bytes())
        .find(|(key, _)| key == name)
        .map(|(_, value)| value.into_owned())
}

/// Runs a query, and returns the same JSON as `svcnet why -o json`.
async fn run_query(agents: &Agents, from: &str, to: &str, probe: bool) -> anyhow::Result<serde_json::Value> {
    let report = svcnet_why::gather::report(agents, from, to, probe).await?;
    Ok(serde_json::to_value(report)?)
}
