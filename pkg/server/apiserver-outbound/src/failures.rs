//! The callers whose last call failed.

use std::collections::BTreeMap;

use jiff::Timestamp;
use svcnet_sync::Mutex;

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Failure {
    /// As in `conversion webhook of widgets.example.com`.
    pub caller: String,
    /// The error of the last call.
    pub message: String,
    /// The time of the first of the consecutive failures.
    pub since: Timestamp,
}

#[derive(Debug, Default)]
pub(super) struct Failures(Mutex<BTreeMap<String, Failure>>);

impl Failures {
    pub(super) fn record(&self, caller: &str, error: Option<&str>) {
        let mut failures = self.0.lock();
        match (failures.get_mut(caller), error) {
            (None, None) => {}
            (Some(failure), Some(message)) => failure.message = message.to_string(),
            (Some(_), None) => {
                tracing::info!(caller, "webhook responds again");
                failures.remove(caller);
            }
            (None, Some(message)) => {
                tracing::warn!(caller, reason = message, "cannot call webhook");
                let failure = Failure {
                    caller: caller.to_string(),
                    message: message.to_string(),
                    since: Timestamp::now(),
                };
                failures.insert(caller.to_string(), failure);
            }
        }
    }

    pub(super) fn list(&self) -> Vec<Failure> {
        self.0.lock().values().cloned().collect()
    }

    pub(super) fn forget(&self, is_gone: &dyn Fn(&str) -> bool) {
        self.0.lock().retain(|caller, _| !is_gone(caller));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_lasts_until_a_call_succeeds_or_its_caller_is_gone() {
        let failures = Failures::default();
        failures.record("a", Some("refused"));
        let since = failures.list()[0].since;
        failures.record("a", Some("timed out"));
        failures.record("b", Some("refused"));
        let listed = failures.list();

        assert_eq!(listed[0].message.as_str(), "timed out");
        assert_eq!(listed[0].since, since);

        failures.record("a", None);
        assert_eq!(failures.list(), listed[1..]);

        failures.forget(&|caller| caller == "b");
        assert_eq!(failures.list(), []);
    }
}
