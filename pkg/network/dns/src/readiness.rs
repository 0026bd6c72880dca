//! Readiness of the server, for `/readyz`.

use std::collections::BTreeMap;
use std::sync::Arc;

use svcnet_runtime::Component;
use svcnet_sync::Mutex;

/// The steps that remain before the server is ready. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Readiness {
    component: Component,
    /// Steps and their state.
    missing: Arc<Mutex<BTreeMap<String, String>>>,
}

impl Readiness {
    pub(crate) fn new(component: Component) -> Self {
        Self {
            component,
            missing: Arc::default(),
        }
    }

    pub(crate) fn waiting(&self, step: String) {
        self.update(|missing| {
            missing.insert(step, "pending".to_string());
        });
    }

    /// Records that a step failed and is being retried.
    pub(crate) fn failed(&self, step: &str, reason: String) {
        self.update(|missing| {
            missing.insert(step.to_string(), reason);
        });
    }

    pub(crate) fn done(&self, step: &str) {
        self.update(|missing| {
            missing.remove(step);
        });
    }

    fn update(&self, change: impl FnOnce(&mut BTreeMap<String, String>)) {
        let mut missing = self.missing.lock();
        change(&mut missing);

        if missing.is_empty() {
            self.component.ready();
        } else {
            let reasons: Vec<String> = missing
                .iter()
                .map(|(step, state)| format!("{step}: {state}"))
                .collect();
            self.component.not_ready(reasons.join("; "));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_server_is_ready_after_the_last_step() {
        let health = svcnet_runtime::Health::default();
        let readiness = Readiness::new(health.component("dns"));
        readiness.waiting("listening on 10.96.0.10:53".to_string());
        readiness.waiting("the first lists".to_string());
        readiness.failed(
            "listening on 10.96.0.10:53",
            "in use by dnsmasq (pid 7)".to_string(),
        );
        let (ready, text) = health.report();
        assert!(
            !ready && text.contains("10.96.0.10:53: in use by dnsmasq (pid 7); the first lists: pending"),
            "{text}"
        );
        readiness.done("the first lists");
        readiness.done("listening on 10.96.0.10:53");
        assert!(health.report().0);
    }
}
