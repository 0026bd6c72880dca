//! Whether the proxy keeps up with changes, shared between the worker and the health endpoints.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use svcnet_api::read::node;

/// A change is late after this time: twice the sync period, as in kube-proxy.
const LATE: SignedDuration = SignedDuration::from_secs(60);
/// The cluster autoscaler sets it on nodes that it is about to delete.
const TAINT_TO_BE_DELETED: &str = "ToBeDeletedByClusterAutoscaler";

#[derive(Debug, Clone, Default)]
pub(crate) struct ProxyHealth(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    updated: Option<Timestamp>,
    waiting_since: Option<Timestamp>,
    being_deleted: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HealthStatus {
    /// Whether no change is late.
    pub(crate) healthy: bool,
    /// Whether the node is not being deleted.
    pub(crate) eligible: bool,
    pub(crate) updated: Option<Timestamp>,
}

impl ProxyHealth {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A change was received.
    pub(crate) fn queued(&self, now: Timestamp) {
        self.lock().waiting_since.get_or_insert(now);
    }

    /// All changes received are programmed.
    pub(crate) fn updated(&self, now: Timestamp) {
        let mut state = self.lock();
        state.waiting_since = None;
        state.updated = Some(now);
    }

    pub(crate) fn set_node(&self, node: &Node) {
        let deleted = node.metadata.deletion_timestamp.is_some();
        let marked = node::taints(node)
            .iter()
            .any(|taint| taint.key == TAINT_TO_BE_DELETED);
        self.lock().being_deleted = deleted || marked;
    }

    pub(crate) fn status(&self, now: Timestamp) -> HealthStatus {
        let state = self.lock();
        // Nothing is late before the first update.
        let late = state.updated.is_some()
            && state
                .waiting_since
                .is_some_and(|since| now.duration_since(since) >= LATE);
        HealthStatus {
            healthy: !late,
            eligible: !state.being_deleted,
            updated: state.updated,
        }
    }
}
