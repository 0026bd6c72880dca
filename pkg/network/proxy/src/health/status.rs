//! Whether the proxy keeps up with changes, shared between the worker and the health endpoints.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use svcnet_model::read::node;
use svcnet_sync::Mutex;

/// A pending change is overdue after this time: twice the sync period, as in kube-proxy.
const SYNC_TIMEOUT: SignedDuration = SignedDuration::from_secs(60);
/// The taint that the cluster autoscaler sets on nodes that it is about to delete.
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
    /// Whether no pending change is overdue.
    pub(crate) healthy: bool,
    /// Whether the node is not being deleted.
    pub(crate) eligible: bool,
    pub(crate) updated: Option<Timestamp>,
}

impl ProxyHealth {
    /// Records that a change was received.
    pub(crate) fn queued(&self, now: Timestamp) {
        self.0.lock().waiting_since.get_or_insert(now);
    }

    /// Records that all received changes are programmed.
    pub(crate) fn updated(&self, now: Timestamp) {
        let mut state = self.0.lock();
        state.waiting_since = None;
        state.updated = Some(now);
    }

    pub(crate) fn set_node(&self, node: &Node) {
        let deleted = node.metadata.deletion_timestamp.is_some();
        let marked = node::taints(node)
            .iter()
            .any(|taint| taint.key == TAINT_TO_BE_DELETED);
        self.0.lock().being_deleted = deleted || marked;
    }

    pub(crate) fn status(&self, now: Timestamp) -> HealthStatus {
        let state = self.0.lock();
        // No change is overdue before the first update.
        let is_overdue = state.updated.is_some()
            && state
                .waiting_since
                .is_some_and(|since| now.duration_since(since) >= SYNC_TIMEOUT);

        HealthStatus {
            healthy: !is_overdue,
            eligible: !state.being_deleted,
            updated: state.updated,
        }
    }
}
