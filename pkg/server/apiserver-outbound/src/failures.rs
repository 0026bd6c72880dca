//! The callers whose last call failed.

use std::collections::BTreeMap;

use jiff::Timestamp;
use svcnet_join::extensions::WebhookCaller;
use svcnet_sync::Mutex;

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Failure {
    pub caller: WebhookCaller,
    /// The error of the last call.
    pub message: String,
    /// The time of the first of the consecutive failures.
    pub since: Timestamp,
}

#[derive(Debug, Default)]
pub(super) struct Failures(Mutex<BTreeMap<WebhookCaller, Failure>>);

impl Failures {
    pub(super) fn record(&self, caller: &WebhookCaller, error: Option<&str>) {
        let mut failures = self.0.lock();
        match (failures.get_mut(caller), error) {
            (None, None) => {}
            (Some(failure), Some(message)) => failure.message = message.to_string(),
            (Some(_), None) => {
                tracing::info!(caller = caller.to_string(), "webhook responds again");
                failures.remove(caller);
            }
            (None, Some(message)) => {
                tracing::warn!(
                    caller = caller.to_string(),
                    reason = message,
                    "cannot call webhook"
                );
                let failure = Failure {
                    caller: caller.clone(),
                    message: message.to_string(),
                    since: Timestamp::now(),
                };
                failures.insert(caller.clone(), failure);
            }
        }
    }

    pub(super) fn list(&self) -> Vec<Failure> {
        self.0.lock().values().cloned().collect()
    }

    pub(super) fn forget(&self, is_gone: &dyn Fn(&WebhookCaller) -> bool) {
        self.0.lock().retain(|caller, _| !is_gone(caller));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conversion(definition: &str) -> WebhookCaller {
        WebhookCaller::Conversion {
            definition: definition.to_string(),
        }
    }

    #[test]
    fn a_failure_lasts_until_a_call_succeeds_or_its_caller_is_gone() {
        let failures = Failures::default();
        failures.record(&conversion("a"), Some("refused"));
        let since = failures.list()[0].since;
        failures.record(&conversion("a"), Some("timed out"));
        failures.record(&conversion("b"), Some("refused"));
        let listed = failures.list();

        assert_eq!(listed[0].message.as_str(), "timed out");
        assert_eq!(listed[0].since, since);

        failures.record(&conversion("a"), None);
        assert_eq!(failures.list(), listed[1..]);

        failures.forget(&|caller| *caller == conversion("b"));
        assert_eq!(failures.list(), []);
    }
}
