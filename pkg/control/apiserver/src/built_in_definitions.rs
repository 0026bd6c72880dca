//! Publishes the CustomResourceDefinitions of built-in kinds, and restores them and the built-in
//! StorageClass after they are deleted with an upstream manifest.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, select_all};
use svcnet_api::{ApiError, Kind};
use svcnet_runtime::backoff::Backoff;

use crate::reconcile::{RETRY_MAX, RETRY_MIN};
use crate::registry::Registry;
use crate::registry::replaced::{self, definitions, storage_class};
use crate::server::Server;

/// How long a deleted object stays absent. `helm uninstall --wait` must observe that, and polls every two
/// seconds.
const RESTORE_DELAY: Duration = Duration::from_secs(5);

/// Publishes all definitions. After a failure, [`run`] creates the missing ones.
pub(crate) async fn publish(server: &Server) {
    if let Err(error) = publish_all(&server.registry, definitions::defined_kinds().collect()).await {
        tracing::warn!(reason = %error, "cannot publish the definitions of built-in kinds");
    }
}

/// Resumes the upstream implementations of disabled components, then restores objects until shutdown.
pub(crate) async fn run(server: Arc<Server>) {
    let registry = &server.registry;
    let resuming = async {
        let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
        while let Err(error) = replaced::resume(registry).await {
            let delay = backoff.failed(
                "cannot resume the workloads of a disabled component, retrying",
                &error.message,
            );
            tokio::time::sleep(delay).await;
        }
    };

    let all = futures::future::join(resuming, restore(registry));
    server.shutdown.run_until_cancelled(all).await;
}

async fn restore(registry: &Registry) {
    let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
    // The StorageClass is restored only if an upstream manifest had adopted it. If the user deletes just the
    // class, it stays deleted.
    let mut was_adopted = false;

    loop {
        let revision = registry.store.revision();
        let mut watchers = definitions::kind()
            .into_iter()
            .chain(storage_class::kind())
            .map(|kind| registry.store.watch(registry.collection(kind), revision))
            .collect::<Result<Vec<_>, _>>()
            .unwrap_or_default();

        let missing: Vec<_> = definitions::defined_kinds()
            .filter(|kind| !definitions::exists(registry, kind))
            .collect();
        let is_adopted = storage_class::is_adopted(registry);
        was_adopted = is_adopted.unwrap_or(was_adopted);
        let is_class_missing = was_adopted && is_adopted.is_none();

        if missing.is_empty() && !is_class_missing && !watchers.is_empty() {
            let changes = watchers.iter_mut().map(|watcher| Box::pin(watcher.changed()));
            let (changed, ..) = select_all(changes).await;
            if changed.is_err() {
                // The store is closed.
                return;
            }
            continue;
        }

        tokio::time::sleep(RESTORE_DELAY).await;
        let mut result = publish_all(registry, missing).await;
        if is_class_missing {
            result = result.and(replaced::ignore_race(storage_class::recreate(registry).await));
            was_adopted = result.is_err();
        }

        match result {
            Ok(()) => {
                backoff.reset();
            }
            Err(error) => {
                let delay = backoff.failed("cannot restore a built-in object, retrying", &error.message);
                tokio::time::sleep(delay).await;
            }
        }
    }
}

/// The writes are concurrent, so that they share one sync of the disk.
async fn publish_all(registry: &Registry, kinds: Vec<&'static Kind>) -> Result<(), ApiError> {
    let writes = kinds.into_iter().map(|kind| definitions::publish(registry, kind));
    join_all(writes).await.into_iter().collect()
}
