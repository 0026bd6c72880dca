//! Chooses the server of a client, and replaces it when it fails.
//!
//! Failed or slow requests trigger a health check. One task then compares `/readyz` of the current server
//! with that of the others, and switches only to a healthier one. A client never fails back merely because a
//! server has recovered.
//!
//! A node's Lease lasts 6 s and is renewed every 2 s. If the server hangs right after a renewal, the next one
//! is reported as slow at 2.5 s, the client switches at about 3.5 s, and the renewal at 4 s succeeds.
//!
//! A switch aborts all requests, and does not help if the servers share a slow datastore. So the client
//! does not leave a server that still makes progress for one that is slow too. As a check can be fast by
//! chance, a hold-down period follows either decision. In it, only a server that hangs or fails is left.

use std::collections::HashMap;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::{Request, StatusCode, Uri};
use http_body_util::BodyExt as _;
use hyper::body::Bytes;
use hyper_rustls::FixedServerNameResolver;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use svcnet_sync::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::is_server_failure;
use super::session::{Session, Target};
use crate::client::servers::{self, SERVER_NAME};

/// How long the current server may take to respond to its check before the others are checked too.
const HEDGE_DELAY: Duration = Duration::from_secs(1);
/// The timeout of a check. It is longer than a server takes to report a hung datastore.
const CHECK_TIMEOUT: Duration = Duration::from_secs(4);
/// Minimum pause between two rounds of checks.
const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(200);
/// For this time, an abandoned server is used again only if the current one is not ready.
const QUARANTINE: Duration = Duration::from_secs(60);
/// Delay of the check of a quarantined server, so that any other ready one wins, including the current one.
const QUARANTINE_CHECK_DELAY: Duration = Duration::from_millis(300);
/// The hold-down period. It starts again whenever the server is slow.
const HOLD_DOWN: Duration = Duration::from_secs(60);
/// A check on an open connection that takes longer indicates a slow datastore.
const SLOW_CHECK_THRESHOLD: Duration = Duration::from_millis(400);
/// How long the current server may make no progress before a slow one replaces it: the duration of a Lease.
const DEFERRAL_MAX: Duration = Duration::from_secs(6);
/// Interval of checks without heartbeats. A server without its datastore keeps watches open, but sends no
/// changes.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which a client with one server looks for discovered ones.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(60);

/// Why the current server is checked, in ascending order of severity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CheckReason {
    /// A request has failed or is slow, which may be due to the request.
    Request,
    /// The renewal of a node's Lease is slow. Counts as `Request` during a hold-down, else as `Heartbeat`.
    SlowHeartbeat,
    /// The renewal is about to time out. Counts as `Heartbeat`, unless the other servers are slow too.
    StalledHeartbeat,
    /// A node's Lease cannot be renewed in time. Any other ready server is better, even if this one reports
    /// ready.
    Heartbeat,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Readiness {
    Unreachable,
    /// The server may still serve reads and heartbeats.
    NotReady,
    Ready,
}

/// A server that could replace the current one.
struct Candidate {
    session: Session,
    /// Its datastore is slow, and the process of the current server responds.
    may_share_fault: bool,
}

/// A switch that has been put off, because the other servers are slow too.
#[derive(Clone, Copy)]
struct Deferral {
    since: Instant,
    check_reason: CheckReason,
}

pub(super) struct Failover {
    configured: Vec<Target>,
    /// The file with discovered servers.
    discovered: Option<PathBuf>,
    tls: ClientConfig,
    state: Mutex<State>,
    check_requested: Notify,
    round_finished: Notify,
}

struct State {
    current: Arc<Session>,
    check_reason: Option<CheckReason>,
    has_alternatives: bool,
    /// The last successful heartbeat or round of checks.
    verified_at: Instant,
    abandoned_at: HashMap<Uri, Instant>,
    hold_down_until: Instant,
    deferral: Option<Deferral>,
}

impl State {
    /// Records the result of a round of checks, and returns the server to switch to.
    fn choose(&mut self, candidate: Option<Candidate>, check_reason: CheckReason) -> Option<Session> {
        let now = Instant::now();
        self.verified_at = now;

        let Some(candidate) = candidate else {
            // A passed `/readyz` does not make up for failing heartbeats.
            self.deferral
                .take_if(|deferral| deferral.check_reason <= check_reason);
            return None;
        };
        if !candidate.may_share_fault || check_reason == CheckReason::Heartbeat {
            return Some(candidate.session);
        }

        self.hold_down_until = now + HOLD_DOWN;
        let deferral = self.deferral.get_or_insert(Deferral {
            since: now,
            check_reason,
        });
        deferral.check_reason = deferral.check_reason.max(check_reason);
        (now - deferral.since > DEFERRAL_MAX).then_some(candidate.session)
    }
}

impl Failover {
    pub(super) fn new(
        first: &Target,
        configured: Vec<Target>,
        discovered: Option<PathBuf>,
        tls: ClientConfig,
    ) -> Self {
        let failover = Self {
            state: Mutex::new(State {
                current: Arc::new(Session::new(first, &tls)),
                check_reason: None,
                has_alternatives: false,
                verified_at: Instant::now(),
                abandoned_at: HashMap::new(),
                hold_down_until: Instant::now(),
                deferral: None,
            }),
            configured,
            discovered,
            tls,
            check_requested: Notify::new(),
            round_finished: Notify::new(),
        };
        failover.load_alternatives(&first.url);
        failover
    }

    pub(super) fn current(&self) -> Arc<Session> {
        self.state.lock().current.clone()
    }

    pub(super) fn heartbeat_succeeded(&self) {
        let mut state = self.state.lock();
        state.verified_at = Instant::now();
        state.deferral = None;
    }

    pub(super) fn request_check(&self, session: &Session, check_reason: CheckReason) {
        let mut state = self.state.lock();
        if !session.abandoned.is_cancelled() {
            state.check_reason = state.check_reason.max(Some(check_reason));
            self.check_requested.notify_one();
        }
    }

    /// Reports a failure, and returns whether another server has replaced that of the session.
    pub(super) async fn fail_over(&self, session: &Session, check_reason: CheckReason) -> bool {
        self.request_check(session, check_reason);

        // A round that is already running may have checked the server before it failed, so wait for the next
        // one.
        let checked = async {
            loop {
                let finished = self.round_finished.notified();
                if !self.state.lock().has_alternatives {
                    return;
                }
                finished.await;
                if self.state.lock().check_reason.is_none() {
                    return;
                }
            }
        };

        let checked = session.abandoned.run_until_cancelled(checked);
        _ = timeout(HEDGE_DELAY + CHECK_TIMEOUT, checked).await;
        session.abandoned.is_cancelled()
    }

    /// Checks the servers whenever there is a reason. Never returns.
    pub(super) async fn run(self: Arc<Self>) {
        loop {
            let is_idle = timeout_at(self.idle_deadline(), self.check_requested.notified())
                .await
                .is_err();
            if is_idle && Instant::now() < self.idle_deadline() {
                continue;
            }

            let check_reason = self.state.lock().check_reason.take();
            if check_reason.is_none() && !is_idle {
                continue;
            }

            let check_reason = check_reason.unwrap_or(CheckReason::Request);
            let candidate = self.find_healthier(check_reason).await;
            let chosen = self.state.lock().choose(candidate, check_reason);
            if let Some(session) = chosen {
                self.switch_to(session);
            }

            self.round_finished.notify_waiters();
            sleep(ROUND_INTERVAL_MIN).await;
        }
    }

    fn idle_deadline(&self) -> Instant {
        let state = self.state.lock();
        if state.has_alternatives {
            state.verified_at + IDLE_CHECK_INTERVAL
        } else {
            state.verified_at + DISCOVERY_INTERVAL
        }
    }

    /// The configured and the discovered servers, except for the current one.
    fn load_alternatives(&self, current: &Uri) -> Vec<Target> {
        let mut targets = self.configured.clone();
        let discovered = self.discovered.as_deref().map(servers::read_discovered);
        for url in discovered.unwrap_or_default() {
            if targets.iter().all(|target| target.url != url)
                && let Ok(name) = ServerName::try_from(SERVER_NAME)
            {
                let name = Arc::new(FixedServerNameResolver::new(name));
                targets.push(Target { url, name });
            }
        }

        targets.retain(|target| target.url != *current);
        self.state.lock().has_alternatives = !targets.is_empty();
        targets
    }

    async fn find_healthier(&self, check_reason: CheckReason) -> Option<Candidate> {
        let current = self.current();
        let alternatives = self.load_alternatives(&current.url);
        if alternatives.is_empty() {
            return None;
        }

        let is_held_down = Instant::now() < self.state.lock().hold_down_until;
        let leaves_ready_server = match check_reason {
            CheckReason::Request => false,
            CheckReason::SlowHeartbeat => !is_held_down,
            CheckReason::StalledHeartbeat | CheckReason::Heartbeat => true,
        };
        if is_held_down && self.is_working(&current, check_reason).await {
            return None;
        }

        let mut current_check = pin!(check(&current));
        let mut current_readiness = None;
        // During a hold-down, the server has just failed a check. Another delay would let the Lease expire.
        if !leaves_ready_server && !is_held_down {
            current_readiness = timeout(HEDGE_DELAY, &mut current_check).await.ok();
        }

        // The current server can still win: on a slow link, its check takes long too.
        let mut checks: FuturesUnordered<_> = alternatives
            .iter()
            .map(|target| self.check_alternative(target, &current))
            .collect();

        let mut not_ready = None;
        while current_readiness != Some(Readiness::Ready) || leaves_ready_server {
            tokio::select! {
                biased;
                readiness = &mut current_check, if current_readiness.is_none() => {
                    current_readiness = Some(readiness);
                }
                Some((readiness, candidate)) = checks.next() => match readiness {
                    Readiness::Ready
                        if current_readiness == Some(Readiness::Ready)
                            && self.is_quarantined(&candidate.session.url) => {}
                    Readiness::Ready => return Some(candidate),
                    Readiness::NotReady => not_ready = Some(candidate),
                    Readiness::Unreachable => {}
                },
                else => break,
            }
        }

        if current_readiness == Some(Readiness::Unreachable) {
            not_ready
        } else {
            None
        }
    }

    /// Whether the current server works, even if slowly. A slow one extends the hold-down period.
    async fn is_working(&self, current: &Session, check_reason: CheckReason) -> bool {
        let started_at = Instant::now();
        if !is_alive(current, HEDGE_DELAY).await {
            return false;
        }
        let is_ready = check(current).await == Readiness::Ready;
        let is_slow = started_at.elapsed() > HEDGE_DELAY;

        let mut state = self.state.lock();
        if is_slow || check_reason == CheckReason::SlowHeartbeat {
            state.hold_down_until = Instant::now() + HOLD_DOWN;
        }

        let has_renewed = state.verified_at > started_at;
        if has_renewed {
            // This also settles what the heartbeat has reported during the check.
            state.check_reason = state.check_reason.min(Some(CheckReason::Request));
            // A slow datastore occasionally exceeds the timeout of `/readyz`.
            return is_ready || is_slow;
        }
        is_ready && check_reason < CheckReason::StalledHeartbeat
    }

    async fn check_alternative(&self, target: &Target, current: &Session) -> (Readiness, Candidate) {
        if self.is_quarantined(&target.url) {
            sleep(QUARANTINE_CHECK_DELAY).await;
        }

        let session = Session::new(target, &self.tls);
        // Connecting first keeps the handshakes out of the time of the check.
        let started_at = Instant::now();
        let (readiness, may_share_fault) = if is_alive(&session, CHECK_TIMEOUT).await {
            // TCP, TLS and the request have taken one round trip each.
            let round_trip = started_at.elapsed() / 3;
            let mut readiness = pin!(check(&session));
            match timeout(SLOW_CHECK_THRESHOLD + round_trip, &mut readiness).await {
                Ok(readiness) => (readiness, false),
                Err(_) => tokio::join!(readiness, is_alive(current, HEDGE_DELAY)),
            }
        } else {
            (Readiness::Unreachable, false)
        };
        (
            readiness,
            Candidate {
                session,
                may_share_fault,
            },
        )
    }

    fn is_quarantined(&self, url: &Uri) -> bool {
        let abandoned_at = self.state.lock().abandoned_at.get(url).copied();
        abandoned_at.is_some_and(|at| at.elapsed() < QUARANTINE)
    }

    fn switch_to(&self, session: Session) {
        let mut state = self.state.lock();
        let previous = std::mem::replace(&mut state.current, Arc::new(session));
        tracing::info!(
            server = %state.current.url,
            previous = %previous.url,
            "connected to another API server"
        );
        metrics::counter!("svcnet_api_server_switches_total").increment(1);

        state.check_reason = None;
        state.deferral = None;
        state.hold_down_until = Instant::now() + HOLD_DOWN;
        state.abandoned_at.retain(|_, at| at.elapsed() < QUARANTINE);
        state.abandoned_at.insert(previous.url.clone(), Instant::now());
        previous.abandoned.cancel();
    }
}

/// Requests `/livez`, which does not wait for the datastore, and so tells a hung server from a slow one.
async fn is_alive(session: &Session, limit: Duration) -> bool {
    matches!(timeout(limit, get_status(session, "/livez")).await, Ok(Some(_)))
}

/// Requests `/readyz`. A refusal such as 401 counts as ready: all servers would refuse alike.
async fn check(session: &Session) -> Readiness {
    match timeout(CHECK_TIMEOUT, get_status(session, "/readyz")).await {
        Ok(Some(status)) if is_server_failure(status) => Readiness::NotReady,
        Ok(Some(_)) => Readiness::Ready,
        Ok(None) | Err(_) => Readiness::Unreachable,
    }
}

async fn get_status(session: &Session, path: &'static str) -> Option<StatusCode> {
    let mut url = session.url.clone().into_parts();
    url.path_and_query = Some(http::uri::PathAndQuery::from_static(path));
    let url = Uri::from_parts(url).ok()?;

    let request = Request::get(url).body(Bytes::new()).ok()?;
    let (response, _) = session.send(&request).await.ok()?;

    let (head, mut body) = response.into_parts();
    // A connection is reused only after the whole body has been read.
    while let Some(Ok(_)) = body.frame().await {}
    Some(head.status)
}
