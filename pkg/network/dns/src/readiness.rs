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
    pending_steps: Arc<Mutex<BTreeMap<String, String>>>,
}

impl Readiness {
    pub(crate) fn new(component: Component) -> Self {
        Self {
            component,
            pending_steps: Arc::default(),
        }
    }

    pub(crate) fn mark_pending(&self, step: String) {
        self.update(|pending_steps| {
            pending_steps.insert(step, "pending".to_string());
        });
    }

    /// Records that a step failed and is being retried.
    pub(crate) fn mark_failed(&self, step: &str, reason: String) {
        self.update(|pending_steps| {
            pending_steps.insert(step.to_string(), reason);
        });
    }

    pub(crate) fn mark_done(&self, step: &str) {
        self.update(|pending_steps| {
            pending_steps.remove(step);
        });
    }

    fn update(&self, change: impl FnOnce(&mut BTreeMap<String, String>)) {
        let mut pending_steps = self.pending_steps.lock();
        change(&mut pending_steps);

        if pending_steps.is_empty() {
            self.component.ready();
        } else {
            let reasons: Vec<String> = pending_steps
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

        readiness.mark_pending("listening on 10.96.0.10:53".to_string());
        readiness.mark_pending("the first lists".to_string());
        readiness.mark_failed(
            "listening on 10.96.0.10:53",
            "in use by dnsmasq (pid 7)".to_string(),
        );

        let (ready, text) = health.report();
        assert!(
            !ready && text.contains("10.96.0.10:53: in use by dnsmasq (pid 7); the first lists: pending"),
            "{text}"
        );

        readiness.mark_done("the first lists");
        readiness.mark_done("listening on 10.96.0.10:53");
        assert!(health.report().0);
    }
}
