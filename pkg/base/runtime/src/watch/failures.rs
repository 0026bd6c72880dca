//! Decides what to log after a watch failure, and when to retry.
//!
//! - **The API is unreachable or fails**: this affects all watches of the process, so the failure and the
//!   recovery are logged once for all of them. They retry every few seconds. A watch that resumes without
//!   events does not reveal the recovery, so [`until_recovered`] polls for it.
//! - **The API refuses a watch**: it does not serve the kind (MetalLB's without their
//!   CustomResourceDefinitions, ServiceCIDR before Kubernetes 1.33), or this user may not list it. Only an
//!   administrator can change that, so the watch retries about once a minute, and the log reports the
//!   consequence once.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use kube::Api;
use kube::api::ListParams;
use kube::runtime::watcher;
use svcnet_sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::backoff::Backoff;
use crate::client::reason::reason;
use crate::watch::encoded::Encoded;

/// The back-off after refusals. A starting API server refuses some kinds for a few seconds.
const REFUSED_FIRST: Duration = Duration::from_secs(1);
const REFUSED_MAX: Duration = Duration::from_secs(60);
/// A stopping server breaks each watch with a different error: only the first one is logged.
const LOG_COALESCE_WINDOW: Duration = Duration::from_secs(5);
/// A watch that is still broken fails again within this time.
const QUIET_PERIOD: Duration = Duration::from_secs(10);
const RECOVERY_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// A restarting server responds again within this time. A server whose address has changed does not.
const RESTART_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The last revision was compacted. This is normal after a server restart, and a new list resolves it.
    Outdated,
    Unreachable(String),
    NotServed,
    Forbidden(String),
}

impl Failure {
    pub(crate) fn of(error: &watcher::Error) -> Self {
        let status = match error {
            watcher::Error::InitialListFailed(kube::Error::Api(status))
            | watcher::Error::WatchStartFailed(kube::Error::Api(status))
            | watcher::Error::WatchFailed(kube::Error::Api(status))
            | watcher::Error::WatchError(status) => status,
            watcher::Error::InitialListFailed(source)
            | watcher::Error::WatchStartFailed(source)
            | watcher::Error::WatchFailed(source) => return Self::Unreachable(reason(source)),
            watcher::Error::NoResourceVersion => return Self::Unreachable(error.to_string()),
        };

        match status.code {
            410 => Self::Outdated,
            404 => Self::NotServed,
            403 => Self::Forbidden(status.message.clone()),
            401 => Self::Unreachable(format!(
                "{} (HTTP status 401: the certificate or token was revoked or has expired)",
                status.message
            )),
            code => Self::Unreachable(format!("{} (HTTP status {code})", status.message)),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WatchedKind {
    /// The plural name, as in `ipaddresspools`.
    pub(crate) plural: String,
    /// The consequence if the API does not serve this kind. `None` for kinds that every cluster has.
    pub(crate) absence: Option<&'static str>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Report {
    Unreachable(String),
    Recovered,
    NotServed(WatchedKind),
    Forbidden(WatchedKind, String),
    Watched(WatchedKind),
}

impl Report {
    pub(crate) fn is_recovery(&self) -> bool {
        matches!(self, Self::Recovered | Self::Watched(_))
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable(reason) => write!(
                f,
                "the API server is not responding: {reason}. Retrying, and using the last known state"
            ),
            Self::Recovered => f.write_str("the API server is reachable again"),
            Self::NotServed(kind) => match kind.absence {
                Some(absence) => f.write_str(absence),
                None => write!(
                    f,
                    "the API does not serve {}: roles that need them are waiting",
                    kind.plural
                ),
            },
            Self::Forbidden(kind, message) => write!(
                f,
                "this user may not watch {}: {message}. Grant it permission to list and watch them",
                kind.plural
            ),
            Self::Watched(kind) => write!(f, "{} can be watched now", kind.plural),
        }
    }
}

/// The state that all watches of a process share.
#[derive(Debug, Default)]
pub(crate) struct Shared(Mutex<Outage>);

#[derive(Debug, Default)]
struct Outage {
    reported: Backoff,
    /// `Some` while the API is down.
    span: Option<FailureSpan>,
    /// Whether [`until_recovered`] runs.
    is_polling: bool,
    /// Watches that have not recovered.
    failing: BTreeSet<u64>,
    /// Reported consequences. Several missing kinds of an API may have the same one.
    not_served: BTreeSet<String>,
    watches: u64,
}

/// The times of the first and the latest failure of an outage.
#[derive(Debug, Clone, Copy)]
struct FailureSpan {
    first: Instant,
    last: Instant,
}

impl Outage {
    /// Marks the outage as over, and returns whether it was reported.
    fn end(&mut self) -> bool {
        self.span = None;
        self.failing.clear();
        self.reported.reset()
    }
}

/// Waits until the API serves this list request again. Returns a report, unless a watch has already reported
/// the recovery.
///
/// Other requests are not sufficient: without its datastore, an API server still serves `/version`, and still
/// refuses unauthorized lists.
pub(crate) async fn until_recovered(api: Api<Encoded>, list: &ListParams, shared: &Shared) -> Option<Report> {
    let mut hint_at = Some(Instant::now() + RESTART_MAX);
    loop {
        sleep(RECOVERY_POLL_INTERVAL).await;
        let last = {
            let mut outage = shared.0.lock();
            let Some(span) = outage.span else {
                outage.is_polling = false;
                return None;
            };
            span.last
        };

        if hint_at.is_some_and(|at| at <= Instant::now()) {
            hint_at = None;
            tracing::warn!(
                "the API server has not responded for a minute. If its address has changed, restart \
                 svcnet here with the new one: --server, or the kubeconfig's server"
            );
        }

        if last.elapsed() < QUIET_PERIOD {
            continue;
        }

        let is_served = match timeout(RECOVERY_POLL_INTERVAL, api.list(list)).await {
            Ok(Ok(_)) => true,
            // A refusal is also a response.
            Ok(Err(error)) => !matches!(
                Failure::of(&watcher::Error::InitialListFailed(error)),
                Failure::Unreachable(_)
            ),
            Err(_) => false,
        };

        let mut outage = shared.0.lock();
        let has_failed_since = outage.span.is_some_and(|span| span.last != last);
        if is_served && !has_failed_since {
            outage.is_polling = false;
            let was_reported = outage.end();
            return if was_reported {
                Some(Report::Recovered)
            } else {
                None
            };
        }
    }
}

#[derive(Debug)]
pub(crate) struct WatchFailures {
    id: u64,
    kind: WatchedKind,
    shared: Arc<Shared>,
    unreachable: Backoff,
    refused: Backoff,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RetryDecision {
    pub(crate) reports: Vec<Report>,
    pub(crate) delay: Duration,
    /// Whether the API has refused this kind for about a minute.
    pub(crate) is_persistent: bool,
}

impl WatchFailures {
    pub(crate) fn new(kind: WatchedKind, shared: Arc<Shared>) -> Self {
        let id = {
            let mut outage = shared.0.lock();
            outage.watches += 1;
            outage.watches
        };
        Self {
            id,
            kind,
            shared,
            unreachable: Backoff::default(),
            refused: Backoff::new(REFUSED_FIRST, REFUSED_MAX),
        }
    }

    pub(crate) fn failed(&mut self, failure: Failure) -> RetryDecision {
        let mut reports = Vec::new();

        // A refusal is also a response.
        let has_response = !matches!(failure, Failure::Unreachable(_));
        if has_response && self.shared.record_recovery(self.id) {
            reports.push(Report::Recovered);
        }

        let delay = match failure {
            Failure::Outdated => self.unreachable.next_jittered_delay(),
            Failure::Unreachable(reason) => {
                if self.shared.record_failure(self.id, &reason) {
                    reports.push(Report::Unreachable(reason));
                }
                self.unreachable.next_jittered_delay()
            }

            Failure::NotServed => {
                let report = Report::NotServed(self.kind.clone());
                if self.refused.should_log("not served") && self.shared.mark_not_served(&report) {
                    reports.push(report);
                }
                self.refused.next_jittered_delay()
            }

            Failure::Forbidden(message) => {
                if self.refused.should_log(&message) {
                    reports.push(Report::Forbidden(self.kind.clone(), message));
                }
                self.refused.next_jittered_delay()
            }
        };

        RetryDecision {
            reports,
            delay,
            is_persistent: self.refused.is_at_max(),
        }
    }

    /// Records a success. Call it after a complete list or a change.
    pub(crate) fn succeeded(&mut self) -> Vec<Report> {
        self.unreachable.reset();

        let mut reports = Vec::new();
        if self.shared.record_recovery(self.id) {
            reports.push(Report::Recovered);
        }
        if self.refused.reset() {
            self.shared.mark_served(&Report::NotServed(self.kind.clone()));
            reports.push(Report::Watched(self.kind.clone()));
        }
        reports
    }
}

impl Shared {
    /// Returns whether to report the failure.
    fn record_failure(&self, watch: u64, reason: &str) -> bool {
        let mut outage = self.0.lock();
        let now = Instant::now();
        outage.failing.insert(watch);
        let previous = outage.span;
        outage.span = Some(FailureSpan {
            first: previous.map_or(now, |span| span.first),
            last: now,
        });

        if previous.is_some_and(|span| now.duration_since(span.first) < LOG_COALESCE_WINDOW) {
            return false;
        }
        outage.reported.should_log(reason)
    }

    /// Whether the API has just become unavailable, so that the caller must run [`until_recovered`].
    pub(crate) fn should_poll_recovery(&self) -> bool {
        let mut outage = self.0.lock();
        if outage.span.is_none() || outage.is_polling {
            return false;
        }

        outage.is_polling = true;
        true
    }

    /// Whether this was the last watch to recover from a reported failure.
    fn record_recovery(&self, watch: u64) -> bool {
        let mut outage = self.0.lock();
        let was_failing = outage.failing.remove(&watch);
        if !was_failing || !outage.failing.is_empty() {
            return false;
        }

        outage.end()
    }

    fn mark_not_served(&self, report: &Report) -> bool {
        self.0.lock().not_served.insert(report.to_string())
    }

    fn mark_served(&self, report: &Report) {
        self.0.lock().not_served.remove(&report.to_string());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pods() -> WatchedKind {
        WatchedKind {
            plural: "pods".to_string(),
            absence: None,
        }
    }

    fn address_pools() -> WatchedKind {
        WatchedKind {
            plural: "ipaddresspools".to_string(),
            absence: Some("no LoadBalancer addresses: the API does not serve metallb.io/v1beta1"),
        }
    }

    const HOUR: Duration = Duration::from_secs(3600);

    /// The number of attempts and the log lines of a watch that fails for an hour.
    fn fail_for_an_hour(watch: &mut WatchFailures, failure: impl Fn(u64) -> Failure) -> (u64, Vec<String>) {
        let mut now = Duration::ZERO;
        let mut attempts = 0;
        let mut log = Vec::new();
        while now < HOUR {
            attempts += 1;
            let next = watch.failed(failure(attempts));
            log.extend(next.reports.iter().map(ToString::to_string));
            now += next.delay;
        }
        (attempts, log)
    }

    fn varying_failure(attempt: u64) -> Failure {
        Failure::Unreachable(match attempt % 3 {
            0 => "connection refused".to_string(),
            1 => format!("no answer to port {} in time", 30_000 + attempt),
            _ => "no route to host".to_string(),
        })
    }

    #[test]
    fn an_hour_without_the_api_is_a_few_lines_for_all_watches() {
        let shared = Arc::new(Shared::default());
        let mut watches: Vec<WatchFailures> = (0..20)
            .map(|_| WatchFailures::new(pods(), shared.clone()))
            .collect();

        let mut lines = Vec::new();
        for watch in &mut watches {
            let (attempts, log) = fail_for_an_hour(watch, varying_failure);
            assert!((700..1000).contains(&attempts), "{attempts}");
            lines.extend(log);
        }

        // The other failures are coalesced, because the clock of this test has not advanced.
        assert_eq!(lines.len(), 1, "{lines:?}");

        // The last watch reports the recovery.
        let reports: Vec<Report> = watches.iter_mut().flat_map(WatchFailures::succeeded).collect();
        assert_eq!(reports, [Report::Recovered]);
        assert_eq!(watches[0].succeeded(), []);
        assert_eq!(watches[0].failed(varying_failure(0)).reports.len(), 1);

        // A refusal is also a response.
        let refused = watches[0].failed(Failure::NotServed).reports;
        assert_eq!(refused, [Report::Recovered, Report::NotServed(pods())]);
    }

    #[test]
    fn a_kind_that_is_not_served_is_asked_for_once_a_minute_and_reported_with_its_consequence() {
        let shared = Arc::new(Shared::default());
        let mut pools = WatchFailures::new(address_pools(), shared.clone());
        let mut advertisements = WatchFailures::new(address_pools(), shared.clone());

        let first = pools.failed(Failure::NotServed);
        assert!(!first.is_persistent);
        assert_eq!(
            first.reports[0].to_string(),
            "no LoadBalancer addresses: the API does not serve metallb.io/v1beta1"
        );

        let (attempts, log) = fail_for_an_hour(&mut pools, |_| Failure::NotServed);
        assert!((60..90).contains(&attempts), "{attempts}");
        assert_eq!(log, Vec::<String>::new());
        assert!(pools.failed(Failure::NotServed).is_persistent);

        // The other kind of that API has the same consequence.
        assert!(advertisements.failed(Failure::NotServed).reports.is_empty());
        assert_eq!(pools.succeeded(), [Report::Watched(address_pools())]);
    }

    #[test]
    fn a_refusal_is_reported_once_and_not_repeated_quickly() {
        let mut pods = WatchFailures::new(pods(), Arc::default());
        let (attempts, log) = fail_for_an_hour(&mut pods, |_| {
            Failure::Forbidden("pods is forbidden: User \"n1\" cannot list pods".to_string())
        });
        assert!((60..90).contains(&attempts), "{attempts}");
        assert_eq!(log.len(), 1);
        assert!(log[0].contains("User \"n1\" cannot list pods"), "{log:?}");
    }

    #[test]
    fn a_kind_that_works_after_a_refusal_and_an_outage_is_reported_as_watched() {
        let mut watch = WatchFailures::new(pods(), Arc::default());

        let forbidden = watch.failed(Failure::Forbidden("no rights".to_string()));
        assert_eq!(forbidden.reports.len(), 1);

        let unreachable = watch.failed(Failure::Unreachable("connection refused".to_string()));
        assert_eq!(unreachable.reports.len(), 1);

        assert_eq!(watch.succeeded(), [Report::Recovered, Report::Watched(pods())]);
    }

    #[test]
    fn compacted_revisions_are_not_logged() {
        let mut pods = WatchFailures::new(pods(), Arc::default());
        assert!(pods.failed(Failure::Outdated).reports.is_empty());
        assert_eq!(pods.succeeded(), []);
    }
}
