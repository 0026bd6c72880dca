//! Waits for changes of objects.

use futures::future::select_all;
use svcnet_api::Kind;

use crate::registry::Registry;

/// Completes once an object of these kinds has changed since this call.
pub(super) fn next_change(registry: &Registry, kinds: &[Option<&Kind>]) -> impl Future<Output = ()> + use<> {
    let store = &registry.store;
    let watch = |kind: &&Kind| store.watch(registry.collection(kind), store.revision()).ok();
    let mut watchers: Vec<_> = kinds.iter().flatten().filter_map(watch).collect();
    async move {
        if !watchers.is_empty() {
            _ = select_all(watchers.iter_mut().map(|watcher| Box::pin(watcher.changed()))).await;
        }
    }
}
