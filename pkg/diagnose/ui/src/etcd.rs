//! Adds the state of managed etcd to the view model. It has a task of its own, because the
//! requests from which the view model is built fail or hang without a quorum.

use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use svcnet_status::{EtcdReader, EtcdStatus, FindingId};
use tokio::sync::watch;

use crate::problems::problems;
use crate::view_model::{API_WARNING, ViewModel};

const POLL_PAUSE: Duration = Duration::from_secs(10);

/// The latest status; `None` until the first one has been read.
pub(crate) type Statuses = watch::Receiver<Option<EtcdStatus>>;

pub(crate) async fn poll(reader: EtcdReader, statuses: watch::Sender<Option<EtcdStatus>>) {
    loop {
        statuses.send_replace(Some(reader.read().await));
        tokio::time::sleep(POLL_PAUSE).await;
    }
}

/// Starts the error that ends a view with the outage of etcd, if there is one.
pub(crate) async fn explain(error: anyhow::Error, mut statuses: Statuses) -> anyhow::Error {
    let Ok(status) = statuses.wait_for(Option::is_some).await else {
        return error;
    };
    match status.as_ref().and_then(EtcdStatus::outage) {
        Some(outage) => anyhow!("{}. {error}", outage.text),
        None => error,
    }
}

pub(crate) fn add_findings(view_model: Arc<ViewModel>, status: &EtcdStatus) -> Arc<ViewModel> {
    let findings = status.findings(!view_model.warnings.contains_key(API_WARNING));
    if findings.is_empty() {
        return view_model;
    }

    let mut view_model = Arc::unwrap_or_clone(view_model);
    Arc::make_mut(&mut view_model.problems).extend(problems(&findings));
    if let Some(outage) = status.outage()
        && outage.id == FindingId::EtcdQuorumLost
    {
        let text = format!("{}. This is the last known state.", outage.text);
        Arc::make_mut(&mut view_model.warnings).insert(API_WARNING.to_string(), text);
    }
    Arc::new(view_model)
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::routing::get;
    use http::StatusCode;
    use serde_json::json;

    use super::*;
    use crate::live::{DisplayKind, LiveView};

    /// Adds the report of a server without a quorum to the other routes.
    fn view_without_quorum(other_routes: Router) -> LiveView {
        let members = json!([{"name": "s1", "state": "leaderless"}, {"name": "s2"}, {"name": "s3"}]);
        let report = json!({"reporter": "s1", "members": members}).to_string();
        let server = other_routes.route("/svcnet/v1/etcd", get(report));
        LiveView::start(kube::Client::new(server, "default"), DisplayKind::Browser, None)
    }

    #[tokio::test]
    async fn a_lost_quorum_is_shown_while_the_lists_hang() {
        let mut live = view_without_quorum(Router::new().fallback(std::future::pending::<()>));
        let view_model = live.next().await.unwrap();

        let first = view_model.problems.values().next().unwrap();
        assert_eq!(first.finding.id, FindingId::EtcdQuorumLost);
        assert!(view_model.warnings[API_WARNING].contains("svcnet etcd reset"));
    }

    #[tokio::test]
    async fn a_lost_quorum_explains_why_the_lists_fail() {
        let mut live = view_without_quorum(Router::new().fallback(StatusCode::SERVICE_UNAVAILABLE));
        let error = loop {
            if let Err(error) = live.next().await {
                break error.to_string();
            }
        };
        assert!(error.starts_with("etcd has lost its quorum"), "{error}");
    }
}
