//! Decides whether and when a failed request is repeated.

use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::HeaderMap;
use http::header::RETRY_AFTER;
use svcnet_runtime::backoff::Backoff;
use tokio::time::{Instant, sleep};

const FIRST_DELAY: Duration = Duration::from_millis(if cfg!(test) { 1 } else { 1000 });
const DELAY_MAX: Duration = Duration::from_secs(60);
/// The delays between this many attempts add up to a minute, in which a router or a server can restart.
const ATTEMPTS_MAX: u32 = 7;
/// A peer that has never responded suggests a wrong address, or a host without internet.
const FIRST_CONTACT_ATTEMPTS_MAX: u32 = 2;
/// Limits attempts that each take long to fail.
const FAILING_TIME_MAX: Duration = Duration::from_secs(150);

/// A failure that may pass.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub(crate) struct Interruption {
    reason: String,
    attempts_max: u32,
    /// The delay that the peer has requested.
    delay_min: Duration,
}

/// Whether a source has ever responded. Clones share the state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Contact(Arc<AtomicBool>);

/// The attempts since the last progress.
pub(super) struct Retry {
    backoff: Backoff,
    attempts: u32,
    started: Instant,
}

impl Interruption {
    pub(crate) fn new(reason: String) -> Self {
        Self {
            reason,
            attempts_max: ATTEMPTS_MAX,
            delay_min: Duration::ZERO,
        }
    }

    /// Honors a `Retry-After` in seconds. A date would depend on this host's clock.
    pub(crate) fn with_delay_of(mut self, headers: &HeaderMap) -> Self {
        let seconds = headers
            .get(RETRY_AFTER)
            .and_then(|value| value.to_str().ok()?.parse().ok());
        self.delay_min = Duration::from_secs(seconds.unwrap_or(0)).min(DELAY_MAX);
        self
    }
}

impl Contact {
    pub(crate) fn record(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// The error for a request without a response.
    pub(crate) fn unreachable(&self, reason: String) -> Interruption {
        let mut interruption = Interruption::new(reason);
        if !self.0.load(Ordering::Relaxed) {
            interruption.attempts_max = FIRST_CONTACT_ATTEMPTS_MAX;
        }
        interruption
    }
}

impl Retry {
    pub(super) fn new() -> Self {
        Self {
            backoff: Backoff::new(FIRST_DELAY, DELAY_MAX),
            attempts: 0,
            started: Instant::now(),
        }
    }

    /// Waits for the next attempt, or returns the error if there is none.
    pub(super) async fn wait(&mut self, error: anyhow::Error) -> anyhow::Result<()> {
        let Some(delay) = error.downcast_ref().and_then(|failure| self.next_delay(failure)) else {
            return Err(error);
        };

        let seconds = delay.as_secs_f32().ceil();
        _ = writeln!(
            svcnet_text::terminal::stderr(),
            "{error:#}; retrying in {seconds} s"
        );
        sleep(delay).await;
        Ok(())
    }

    fn next_delay(&mut self, failure: &Interruption) -> Option<Duration> {
        self.attempts += 1;
        if self.attempts >= failure.attempts_max || self.started.elapsed() > FAILING_TIME_MAX {
            return None;
        }
        Some(self.backoff.next_jittered_delay().max(failure.delay_min))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delays(failure: &Interruption) -> Vec<Duration> {
        let mut retry = Retry::new();
        std::iter::from_fn(|| retry.next_delay(failure)).collect()
    }

    #[test]
    fn a_peer_that_has_responded_gets_more_attempts() {
        let contact = Contact::default();
        assert_eq!(delays(&contact.unreachable(String::new())).len(), 1);

        contact.record();
        let delays = delays(&contact.unreachable(String::new()));
        assert_eq!(delays.len(), 6);
        assert!(delays.is_sorted_by(|a, b| a < b), "{delays:?}");
    }

    #[test]
    fn a_requested_delay_is_honored_up_to_a_limit() {
        for (requested, expected) in [(5, 5), (u64::MAX, 60)] {
            let headers = HeaderMap::from_iter([(RETRY_AFTER, requested.into())]);
            let failure = Interruption::new(String::new()).with_delay_of(&headers);
            assert_eq!(delays(&failure)[0], Duration::from_secs(expected));
        }
    }
}
