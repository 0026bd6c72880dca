//! Expires old revisions for lists, as etcd's compaction does in Kubernetes: continue tokens, and lists at an
//! exact revision.
//!
//! The store's history, which is bounded by size, stays available to watches. A watch of a kind that rarely
//! changes can therefore resume at any age, as it can from kube-apiserver's watch cache.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use svcnet_store::{Compacted, ListError, Range, Snapshot};
use tokio_util::sync::CancellationToken;

use super::{Place, Registry};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(60);
/// A superseded revision can be listed for at least this many intervals: five minutes, kube-apiserver's
/// default `--etcd-compaction-interval`.
const SAMPLES_KEPT: usize = 5;

/// Advances the oldest revision that can be listed, until shutdown.
pub(crate) async fn run(registry: Arc<Registry>, shutdown: CancellationToken) {
    let mut samples = VecDeque::new();
    while !shutdown.is_cancelled() {
        samples.push_back(registry.store.revision());
        if samples.len() > SAMPLES_KEPT
            && let Some(oldest) = samples.pop_front()
        {
            registry.oldest_listable.store(oldest, Ordering::Relaxed);
        }

        shutdown
            .run_until_cancelled(tokio::time::sleep(SAMPLE_INTERVAL))
            .await;
    }
}

impl Registry {
    /// Lists objects for a client, now or at a revision that has not expired.
    pub(crate) fn list_at(
        &self,
        place: &Place,
        range: &Range,
        at: Option<u64>,
    ) -> Result<Snapshot, ListError> {
        // The store's revision goes back if etcd is restored from a backup.
        let oldest = self
            .oldest_listable
            .load(Ordering::Relaxed)
            .min(self.store.revision());
        match at {
            Some(asked) if asked < oldest => Err(ListError::Compacted(Compacted { asked, oldest })),
            _ => place.list(&self.store, range, at),
        }
    }
}
