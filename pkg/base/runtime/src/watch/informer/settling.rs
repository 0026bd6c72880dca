//! Delays changes that mark nodes and their endpoints as unhealthy, after this node was partitioned from the
//! API.
//!
//! While a node or a site is partitioned, the controllers mark its Nodes as unknown and its endpoints as not
//! ready. Its agents receive those changes when connectivity returns, seconds before their renewed Leases
//! undo them. Acting on them would interrupt Services that worked throughout the outage. So such a change is
//! deferred until a later one supersedes it, or for [`DEFER_MAX`].

use std::any::Any;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use svcnet_model::read::condition::ConditionStatus;
use svcnet_model::read::endpoint_slice::{self, Endpoint};
use svcnet_model::read::node;
use svcnet_sync::Mutex;
use tokio::time::Instant;

use super::Watched;
use super::task::{into_trimmed, key};
use crate::watch::journal::Journal;

/// After this time without a renewal, the node's Lease of 6 s may have expired.
const LEASE_OVERDUE: Duration = Duration::from_secs(5);
/// Watches resume within this time after the Lease is renewed again.
const RESUME_MAX: Duration = Duration::from_secs(15);
/// How long a change is deferred: enough for all nodes of a site to renew their Leases, and for the
/// controllers to restore their endpoints.
const DEFER_MAX: Duration = Duration::from_secs(10);

/// Receives the renewals of this node's Lease, from which the watches infer that the node was partitioned.
/// Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct LeaseRenewals(Arc<Mutex<Renewals>>);

#[derive(Debug, Default)]
struct Renewals {
    last: Option<Instant>,
    /// The first renewal after the last gap.
    resumed: Option<Instant>,
}

impl LeaseRenewals {
    pub fn renewed(&self) {
        let mut renewals = self.0.lock();
        if renewals.is_overdue() {
            renewals.resumed = Some(Instant::now());
        }
        renewals.last = Some(Instant::now());
    }

    /// Reports that a kubelet renews the Lease from now on.
    pub fn handed_over(&self) {
        *self.0.lock() = Renewals::default();
    }

    fn was_partitioned(&self) -> bool {
        let renewals = self.0.lock();
        renewals.is_overdue() || renewals.resumed.is_some_and(|at| at.elapsed() < RESUME_MAX)
    }
}

impl Renewals {
    fn is_overdue(&self) -> bool {
        self.last.is_some_and(|at| at.elapsed() > LEASE_OVERDUE)
    }
}

/// The changes of one kind that are deferred.
pub(super) struct DeferredChanges<K> {
    renewals: LeaseRenewals,
    period: Option<GracePeriod<K>>,
}

struct GracePeriod<K> {
    deadline: Instant,
    has_deferred: bool,
    /// The objects that the subscribers have.
    delivered: BTreeMap<String, Arc<K>>,
    deferred: BTreeMap<String, Arc<K>>,
}

impl<K: Watched> DeferredChanges<K> {
    pub(super) fn new(renewals: LeaseRenewals) -> Self {
        Self {
            renewals,
            period: None,
        }
    }

    /// When to call [`release`](Self::release).
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.period.as_ref().map(|period| period.deadline)
    }

    /// Defers an object if necessary, and then returns the version that the subscribers keep. Watches
    /// without a journal defer nothing: controllers need the present state.
    pub(super) fn defer(&mut self, object: &Arc<K>, journal: Option<&Journal>) -> Option<Arc<K>> {
        if self.period.is_none() && is_degraded(&**object) && self.renewals.was_partitioned() {
            let known = journal?.replay::<K>().ok().flatten().unwrap_or_default();
            self.period = Some(GracePeriod {
                deadline: Instant::now() + DEFER_MAX,
                has_deferred: false,
                delivered: known
                    .into_iter()
                    .map(|object| (key(&object), into_trimmed(object)))
                    .collect(),
                deferred: BTreeMap::new(),
            });
        }

        let period = self.period.as_mut()?;

        let key = key(&**object);
        let before = match period.delivered.get(&key) {
            Some(before) if has_degraded(&**before, &**object) => before.clone(),
            _ => {
                period.deferred.remove(&key);
                period.delivered.insert(key, object.clone());
                return None;
            }
        };

        if !period.has_deferred {
            period.has_deferred = true;
            period.deadline = Instant::now() + DEFER_MAX;
        }
        period.deferred.insert(key, object.clone());
        Some(before)
    }

    pub(super) fn on_delete(&mut self, key: &str) {
        if let Some(period) = &mut self.period {
            period.deferred.remove(key);
            period.delivered.remove(key);
        }
    }

    /// Forgets the deferred objects, because a new list supersedes them.
    pub(super) fn on_relist(&mut self) {
        if let Some(period) = &mut self.period {
            period.deferred.clear();
        }
    }

    pub(super) fn release(&mut self) -> Vec<Arc<K>> {
        match self.period.take() {
            Some(period) => period.deferred.into_values().collect(),
            None => Vec::new(),
        }
    }
}

/// Whether an object looks as it does after a node's Lease has expired.
fn is_degraded(object: &dyn Any) -> bool {
    if let Some(slice) = object.downcast_ref::<EndpointSlice>() {
        return endpoint_slice::endpoints(slice).any(|endpoint| is_unready(&endpoint));
    }
    object
        .downcast_ref::<Node>()
        .and_then(node::ready)
        .is_some_and(|ready| ConditionStatus::Unknown.matches(&ready.status))
}

/// Whether the expiry of a node's Lease could explain a change.
fn has_degraded(before: &dyn Any, after: &dyn Any) -> bool {
    if let Some(before) = before.downcast_ref()
        && let Some(after) = after.downcast_ref()
    {
        return has_lost_endpoint(before, after);
    }
    is_degraded(after) && !is_degraded(before)
}

/// Whether an endpoint that was ready is now unready.
fn has_lost_endpoint(before: &EndpointSlice, after: &EndpointSlice) -> bool {
    let ready: HashSet<_> = endpoint_slice::endpoints(before)
        .filter(|endpoint| endpoint.ready)
        .filter_map(|endpoint| endpoint.address())
        .collect();

    endpoint_slice::endpoints(after)
        .filter(is_unready)
        .filter_map(|endpoint| endpoint.address())
        .any(|address| ready.contains(&address))
}

fn is_unready(endpoint: &Endpoint<'_>) -> bool {
    !endpoint.ready && !endpoint.terminating && endpoint.node.is_some()
}
