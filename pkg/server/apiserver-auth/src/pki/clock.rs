//! The time by which certificates are issued and expire, on a host whose clock may be wrong.
//!
//! A node renews its certificate when a third of its lifetime is left. If the server's clock jumps over that
//! renewal window, the node has no chance to renew. So the server records each large jump forward, and a
//! node's certificate keeps the validity that it had left before the jump. A long shutdown of the server is
//! indistinguishable from a jump, and has the same effect on nodes.
//!
//! A clock before [`PLAUSIBLE_TIME_MIN`] counts as that date, so setting it is such a jump. Earlier releases
//! dated certificates the same way, but recorded nothing: the first start of this version counts as the
//! moment at which the clock was set.
//!
//! A clock that is behind does not lower the latest known time, unless it shows a plausible date and stays
//! behind for [`TRUST_AFTER`]. In that case the later time is assumed to have been wrong.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use svcnet_sync::Mutex;
use tokio::sync::Notify;

use super::files;

const FILE: &str = "clock.json";
const HOUR: i64 = 60 * 60;
/// 2026-01-01: this program was written later, so a clock that shows an earlier date is wrong.
pub(super) const PLAUSIBLE_TIME_MIN: i64 = 1_767_225_600;
/// A larger difference between the clock and the elapsed time, in seconds, means that the clock was set.
const STEP_MIN: u64 = 60;
/// How long a plausible clock must stay behind the latest known time to replace it. NTP corrects a stale
/// clock sooner.
const TRUST_AFTER: Duration = Duration::from_secs(60 * 60);
const JUMPS_MAX: usize = 16;

pub(super) type TimeSource = Box<dyn Fn() -> HostTime + Send + Sync>;

/// The host's clocks at one moment.
#[derive(Debug, Clone, Copy)]
pub(super) struct HostTime {
    /// Unix time in seconds.
    pub(super) now: i64,
    pub(super) monotonic: Instant,
}

pub(crate) struct Clock {
    path: PathBuf,
    source: TimeSource,
    /// Lifetime of certificates, in seconds.
    lifetime: i64,
    state: Mutex<State>,
    changed: Notify,
}

/// A clock reading, as Unix time in seconds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reading {
    pub(crate) now: i64,
    /// The latest time known to have passed; never before `now` or [`PLAUSIBLE_TIME_MIN`].
    pub(super) latest: i64,
}

/// The content of the file.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct History {
    latest: i64,
    jumps: Vec<Jump>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Jump {
    from: i64,
    to: i64,
}

struct State {
    history: History,
    saved: Option<History>,
    previous: HostTime,
    /// The start of the process, or the latest step.
    steady_since: Instant,
    behind_since: Option<Instant>,
    /// Whether the warning that the clock is behind has been logged.
    is_reported: bool,
}

pub(super) fn system_time() -> TimeSource {
    Box::new(|| HostTime {
        now: jiff::Timestamp::now().as_second(),
        monotonic: Instant::now(),
    })
}

impl Clock {
    /// Writes nothing yet. `last_issued` is the date of the newest certificate in the directory.
    pub(super) fn open(dir: &Path, lifetime: Duration, last_issued: i64, source: TimeSource) -> Self {
        let path = dir.join(FILE);
        let time = source();

        let text = files::read(&path).ok().flatten();
        let saved: Option<History> = text.and_then(|text| serde_json::from_str(&text).ok());
        let history = saved.clone().unwrap_or_else(|| {
            let latest = time.now.max(last_issued).max(PLAUSIBLE_TIME_MIN);
            let jump = Jump {
                from: PLAUSIBLE_TIME_MIN,
                to: latest,
            };
            History {
                latest,
                jumps: vec![jump],
            }
        });

        let state = State {
            history,
            saved,
            previous: time,
            steady_since: time.monotonic,
            behind_since: None,
            is_reported: false,
        };
        Self {
            path,
            source,
            lifetime: i64::try_from(lifetime.as_secs()).unwrap_or(i64::MAX),
            state: Mutex::new(state),
            changed: Notify::new(),
        }
    }

    /// Reads the clock, and records a jump since the last reading.
    pub(crate) fn read(&self) -> Reading {
        let mut state = self.state.lock();
        let time = (self.source)();
        let HostTime { now, monotonic } = time;

        let previous = std::mem::replace(&mut state.previous, time);
        let elapsed = monotonic - previous.monotonic;
        let expected = previous.now.saturating_add_unsigned(elapsed.as_secs());
        if now.abs_diff(expected) > STEP_MIN {
            state.steady_since = monotonic;
            self.changed.notify_one();
        }

        let latest = state.history.latest;
        let is_behind = (PLAUSIBLE_TIME_MIN..latest.saturating_sub(HOUR)).contains(&now);
        if is_behind {
            state.behind_since.get_or_insert(monotonic);
        } else {
            state.behind_since = None;
        }

        if state
            .behind_since
            .is_some_and(|since| monotonic - since >= TRUST_AFTER)
        {
            state.history.rewind(now);
            self.changed.notify_one();
        } else if now.saturating_sub(latest) > self.jump_min() {
            state.history.jump(now);
            let days = now.saturating_sub(latest) / (24 * HOUR);
            tracing::info!(
                days,
                "the clock jumped forward: node certificates keep their remaining validity"
            );
        }

        state.history.latest = state.history.latest.max(now);
        state.report_if_behind(now);

        self.save(&mut state);
        Reading {
            now,
            latest: state.history.latest,
        }
    }

    /// Whether the clock has run without a step for so long that NTP would have corrected it.
    pub(crate) fn is_settled(&self) -> bool {
        self.read();
        let state = self.state.lock();
        state.previous.monotonic - state.steady_since >= TRUST_AFTER
    }

    /// When a node's certificate expires, given the jumps since it was issued.
    pub(super) fn extend_expiry(&self, issued: i64, mut expiry: i64) -> i64 {
        for Jump { from, to } in self.state.lock().history.jumps.iter().copied() {
            // After a restart, `from` is the saved time, which lags.
            let lag = if from == PLAUSIBLE_TIME_MIN {
                0
            } else {
                self.save_interval()
            };
            if issued <= from.saturating_add(lag) && from < expiry {
                let remaining = expiry.saturating_sub(from).min(self.lifetime);
                expiry = expiry.max(to.saturating_add(remaining));
            }
        }

        expiry
    }

    /// Waits until a reading shows that the system clock was stepped.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// The smallest jump that is recorded. Smaller ones leave a node at least half of its renewal window.
    fn jump_min(&self) -> i64 {
        (self.lifetime / 6).clamp(2 * HOUR, 60 * 24 * HOUR)
    }

    /// The save interval: a month with the default lifetime, so that an idle server rarely writes.
    fn save_interval(&self) -> i64 {
        self.jump_min() / 2
    }

    fn save(&self, state: &mut State) {
        let history = &state.history;
        if let Some(saved) = &state.saved
            && saved.jumps == history.jumps
            && (0..self.save_interval()).contains(&history.latest.saturating_sub(saved.latest))
        {
            return;
        }

        // Not retried until the next change: the history in memory lasts as long as the process.
        if let Err(error) = files::write_private(&self.path, &serde_json::json!(history).to_string()) {
            tracing::warn!(reason = format!("{error:#}"), "cannot save the time");
        }
        state.saved = Some(history.clone());
    }
}

impl State {
    /// Warns once until the clock is set. The server reissues its own certificates for the wrong date, so no
    /// failure would reveal it.
    fn report_if_behind(&mut self, now: i64) {
        let is_behind = now < self.history.latest.saturating_sub(HOUR);
        if is_behind && !self.is_reported {
            let today = format_time(now);
            let known = format_time(self.history.latest);
            tracing::warn!("this host's clock says {today}, before the last known time, {known}: check it");
        }
        self.is_reported = is_behind;
    }
}

impl History {
    fn jump(&mut self, to: i64) {
        if self.jumps.len() >= JUMPS_MAX {
            self.jumps.remove(0);
        }
        let from = self.latest;
        self.jumps.push(Jump { from, to });
    }

    fn rewind(&mut self, now: i64) {
        self.latest = now;
        for jump in &mut self.jumps {
            jump.to = jump.to.min(now);
        }
        self.jumps.retain(|jump| jump.from < jump.to);
    }
}

fn format_time(seconds: i64) -> String {
    let time = jiff::Timestamp::from_second(seconds).unwrap_or_default();
    time.strftime("%Y-%m-%d %H:%M UTC").to_string()
}
