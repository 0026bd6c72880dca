//! Readiness of the server, for `/readyz`.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use svcnet_runtime::Component;
use svcnet_sync::Mutex;

/// A part of the server's start.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Step {
    Listen(SocketAddr),
    /// Waiting for the first list of every watch.
    Sync,
    /// Adding the cluster DNS addresses to the link with this name.
    AssignAddresses(String),
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Listen(address) => write!(f, "listening on {address}"),
            Self::Sync => f.write_str("listing Services and endpoints"),
            Self::AssignAddresses(link) => write!(f, "the cluster DNS address on {link}"),
        }
    }
}

/// Unfinished steps, each with the reason for its last failure, if any.
type PendingSteps = BTreeMap<Step, Option<String>>;

/// The steps that remain before the server is ready. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Readiness {
    component: Component,
    pending_steps: Arc<Mutex<PendingSteps>>,
}

impl Readiness {
    pub(crate) fn new(component: Component) -> Self {
        Self {
            component,
            pending_steps: Arc::default(),
        }
    }

    pub(crate) fn mark_pending(&self, step: Step) {
        self.update(|pending_steps| {
            pending_steps.insert(step, None);
        });
    }

    /// Records that a step failed and is being retried.
    pub(crate) fn mark_failed(&self, step: Step, reason: String) {
        self.update(|pending_steps| {
            pending_steps.insert(step, Some(reason));
        });
    }

    pub(crate) fn mark_done(&self, step: &Step) {
        self.update(|pending_steps| {
            pending_steps.remove(step);
        });
    }

    fn update(&self, change: impl FnOnce(&mut PendingSteps)) {
        let mut pending_steps = self.pending_steps.lock();
        change(&mut pending_steps);

        if pending_steps.is_empty() {
            self.component.ready();
        } else {
            let reasons: Vec<String> = pending_steps
                .iter()
                .map(|(step, failure)| format!("{step}: {}", failure.as_deref().unwrap_or("pending")))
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
        let listen = Step::Listen("10.96.0.10:53".parse().unwrap());

        readiness.mark_pending(listen.clone());
        readiness.mark_pending(Step::Sync);
        readiness.mark_failed(listen.clone(), "in use by dnsmasq (pid 7)".to_string());
        assert_eq!(
            health.reason("dns").unwrap(),
            "listening on 10.96.0.10:53: in use by dnsmasq (pid 7); listing Services and endpoints: pending"
        );

        readiness.mark_done(&Step::Sync);
        readiness.mark_done(&listen);
        assert_eq!(health.reason("dns"), None);
    }
}
