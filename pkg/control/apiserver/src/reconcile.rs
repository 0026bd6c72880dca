//! Retry and change detection for the loops that reconcile the server's own objects.

use std::time::Duration;

use futures::future::select_all;
use svcnet_api::{ApiError, Kind, Reason};

use crate::registry::Registry;

/// Bounds of the delay after a failed write.
pub(crate) const RETRY_MIN: Duration = Duration::from_secs(1);
pub(crate) const RETRY_MAX: Duration = Duration::from_secs(60);

/// Whether another server or a user has written the object meanwhile, which starts the next pass.
pub(crate) fn is_race(error: &ApiError) -> bool {
    matches!(
        error.reason,
        Reason::AlreadyExists | Reason::Conflict | Reason::NotFound
    )
}

/// Returns the first error that is not a race.
pub(crate) fn first_failure(results: Vec<Result<(), ApiError>>) -> Result<(), ApiError> {
    for result in results {
        if let Err(error) = result
            && !is_race(&error)
        {
            return Err(error);
        }
    }
    Ok(())
}

/// Completes once an object of these kinds has changed since this call.
pub(crate) fn next_change(registry: &Registry, kinds: &[Option<&Kind>]) -> impl Future<Output = ()> + use<> {
    let store = &registry.store;
    let mut watchers: Vec<_> = kinds
        .iter()
        .flatten()
        .filter_map(|kind| store.watch(registry.collection(kind), store.revision()).ok())
        .collect();

    async move {
        if !watchers.is_empty() {
            _ = select_all(watchers.iter_mut().map(|watcher| Box::pin(watcher.changed()))).await;
        }
    }
}
