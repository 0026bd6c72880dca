//! Maintains the default roles and bindings, and the rules of aggregated ClusterRoles.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, select_all};
use serde_json::{Value, json};
use svcnet_api::registry::{by_kind, by_resource};
use svcnet_api::{ApiError, Fields as _, Reason};
use svcnet_runtime::backoff::Backoff;
use tokio_util::sync::CancellationToken;

use crate::auth::rbac::{GROUP, aggregation, defaults};
use crate::object::{self, meta_text};
use crate::registry::{Registry, WriteRequest};

/// Bounds of the delay after a failed write.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// Minimum interval between passes, each of which reads all ClusterRoles: a chart creates many at once.
const PASS_INTERVAL: Duration = Duration::from_millis(100);

/// Reconciles after each change of a role or of a ClusterRoleBinding, until shutdown.
pub(crate) async fn run(registry: Arc<Registry>, shutdown: CancellationToken) {
    let mut backoff = Backoff::new(RETRY.0, RETRY.1);
    let keeping = async {
        loop {
            let watchers = ["clusterroles", "clusterrolebindings", "roles"].map(|plural| {
                let collection = registry.collection(by_resource(GROUP, "v1", plural)?);
                registry.store.watch(collection, registry.store.revision()).ok()
            });
            if let Err(error) = reconcile(&registry).await {
                let delay = backoff.failed(
                    "cannot update the default and aggregated roles, retrying",
                    &error.message,
                );
                tokio::time::sleep(delay).await;
                continue;
            }
            backoff.reset();

            let mut watchers: Vec<_> = watchers.into_iter().flatten().collect();
            if !watchers.is_empty() {
                _ = select_all(watchers.iter_mut().map(|watcher| Box::pin(watcher.changed()))).await;
            }
            tokio::time::sleep(PASS_INTERVAL).await;
        }
    };
    shutdown.run_until_cancelled(keeping).await;
}

/// Attempts every write, and returns the first error. The writes of each step are concurrent, so that they
/// share one sync of the disk.
pub(crate) async fn reconcile(registry: &Registry) -> Result<(), ApiError> {
    let cluster_roles = by_resource(GROUP, "v1", "clusterroles");
    if let Some(view) = cluster_roles.and_then(|kind| registry.get(kind, "", "view")) {
        for role in defaults::legacy_roles(&object::parse(&view)?) {
            restore(registry, &role).await?;
        }
    }

    let defaults = defaults::objects();
    let mut results = join_all(defaults.iter().map(|default| restore(registry, default))).await;

    if let Some(kind) = cluster_roles {
        let roles: Vec<Value> = registry.objects(Some(kind), None).collect();
        let writes = aggregation::plan(&roles)
            .into_iter()
            .map(|(name, rules)| async move {
                let aggregate = |old: &Value| {
                    let mut new = old.clone();
                    // The role may have lost its aggregationRule meanwhile.
                    if old.has("aggregationRule") {
                        new["rules"] = json!(rules);
                    }
                    Ok(new)
                };
                let request = WriteRequest::internal("update", kind, "", name);
                registry.modify(request, aggregate).await.map(drop)
            });
        results.extend(join_all(writes).await);
    }

    // Another server or a user has written the object meanwhile, which starts the next pass.
    let is_race = |error: &ApiError| {
        matches!(
            error.reason,
            Reason::AlreadyExists | Reason::Conflict | Reason::NotFound
        )
    };
    let mut errors = results.into_iter().filter_map(Result::err);
    errors.find(|error| !is_race(error)).map_or(Ok(()), Err)
}

async fn restore(registry: &Registry, default: &Value) -> Result<(), ApiError> {
    let Some(kind) = by_kind(default.text("apiVersion"), default.text("kind")) else {
        return Ok(());
    };
    let (namespace, name) = (meta_text(default, "namespace"), meta_text(default, "name"));
    let request = |verb| WriteRequest::internal(verb, kind, namespace, name);

    let Some(entry) = registry.get(kind, namespace, name) else {
        return registry
            .create(request("create"), default.clone())
            .await
            .map(drop);
    };
    let stored = object::parse(&entry)?;
    if object::is_terminating(&stored) || defaults::reconciled(&stored, default) == stored {
        return Ok(());
    }
    let reconciled = |old: &Value| Ok(defaults::reconciled(old, default));
    registry.modify(request("update"), reconciled).await.map(drop)
}
