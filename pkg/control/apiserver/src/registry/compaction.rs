//! Expires old revisions for lists, as etcd's compaction does in Kubernetes: continue tokens, and lists at an
//! exact revision.
//!
//! The store's history is separate from that. It is bounded by size, and by age only for kinds that change a
//! lot. A watch of a kind that rarely changes can therefore resume across its last hundred or so changes at
//! any age, as it can from kube-apiserver's watch cache.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use svcnet_store::{Compacted, ListError, Range, Snapshot};
use svcnet_sync::Mutex;
use tokio_util::sync::CancellationToken;

use super::{Location, Registry};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(60);
/// A superseded revision that is in the history can be listed for this many intervals: five minutes,
/// kube-apiserver's default `--etcd-compaction-interval`.
const SAMPLES_KEPT: usize = 5;
const TRIM_INTERVAL: Duration = Duration::from_secs(5);
/// The history of a busy kind stays for this many intervals: 75 s, as in kube-apiserver's watch cache. That
/// exceeds the timeout of a list, so a client can watch from the revision of its slowest one.
const TRIM_SAMPLES_KEPT: usize = 15;
/// Paginated lists at more than this many revisions do not protect the history from trimming.
const UNFINISHED_REVISIONS_MAX: usize = 1024;

/// The number of paginated lists that have further pages, by revision. They need the history since then.
#[derive(Debug, Default)]
pub(crate) struct UnfinishedLists(Mutex<BTreeMap<u64, usize>>);

impl UnfinishedLists {
    pub(crate) fn begin(&self, revision: u64) {
        let mut lists = self.0.lock();
        if lists.len() < UNFINISHED_REVISIONS_MAX || lists.contains_key(&revision) {
            *lists.entry(revision).or_default() += 1;
        }
    }

    pub(crate) fn finish(&self, revision: u64) {
        let mut lists = self.0.lock();
        if let Some(count) = lists.remove(&revision)
            && count > 1
        {
            lists.insert(revision, count - 1);
        }
    }

    /// The revision of the oldest unfinished list. Drops the lists that have expired.
    fn oldest(&self, oldest_listable: u64) -> Option<u64> {
        let mut lists = self.0.lock();
        lists.retain(|revision, _| *revision >= oldest_listable);
        lists.keys().next().copied()
    }
}

/// Expires old revisions until shutdown.
pub(crate) async fn run(registry: Arc<Registry>, shutdown: CancellationToken) {
    let both = futures::future::join(expire_lists(&registry), trim_history(&registry));
    shutdown.run_until_cancelled(both).await;
}

/// Periodically drops replaced and deleted objects from the history and from the authorizer's indexes.
async fn trim_history(registry: &Registry) {
    let mut samples = VecDeque::new();
    let mut ticks = svcnet_runtime::ticks::every(TRIM_INTERVAL);
    loop {
        ticks.tick().await;
        registry.authorizer.refresh();

        samples.push_back(registry.store.revision());
        if samples.len() > TRIM_SAMPLES_KEPT
            && let Some(old) = samples.pop_front()
        {
            let oldest_listable = registry.oldest_listable.load(Ordering::Relaxed);
            let needed = registry.unfinished_lists.oldest(oldest_listable);
            registry.store.trim_history(old.min(needed.unwrap_or(old)));
        }
    }
}

/// Advances the oldest revision that can be listed.
async fn expire_lists(registry: &Registry) {
    let mut samples = VecDeque::new();
    loop {
        samples.push_back(registry.store.revision());
        if samples.len() > SAMPLES_KEPT
            && let Some(oldest) = samples.pop_front()
        {
            registry.oldest_listable.store(oldest, Ordering::Relaxed);
        }

        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
}

impl Registry {
    /// Lists objects for a client, now or at a revision that has not expired.
    pub(crate) fn list_at(
        &self,
        location: &Location,
        range: &Range,
        at: Option<u64>,
    ) -> Result<Snapshot, ListError> {
        // The store's revision goes back if etcd is restored from a backup.
        let oldest = self
            .oldest_listable
            .load(Ordering::Relaxed)
            .min(self.store.revision());

        match at {
            Some(requested) if requested < oldest => Err(ListError::Compacted(Compacted {
                asked: requested,
                oldest,
            })),
            _ => location.list(&self.store, range, at),
        }
    }
}
