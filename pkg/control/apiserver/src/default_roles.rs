//! Maintains the default roles and bindings, and the rules of aggregated ClusterRoles.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use serde_json::{Value, json};
use svcnet_api::registry::{by_kind, by_resource};
use svcnet_api::{ApiError, Fields as _, Kind};
use svcnet_runtime::backoff::Backoff;
use tokio_util::sync::CancellationToken;

use crate::auth::rbac::{GROUP, PolicyRule, aggregation, defaults};
use crate::object::{self, Verb, meta_text};
use crate::reconcile::{RETRY_MAX, RETRY_MIN, first_failure, next_change};
use crate::registry::{Registry, WriteRequest};

/// Minimum interval between passes, each of which reads all ClusterRoles: a chart creates many at once.
const PASS_INTERVAL: Duration = Duration::from_millis(100);

/// Reconciles after each change of a role or of a binding, until shutdown.
pub(crate) async fn run(registry: Arc<Registry>, shutdown: CancellationToken) {
    let kinds = ["clusterroles", "clusterrolebindings", "roles", "rolebindings"]
        .map(|plural| by_resource(GROUP, "v1", plural));
    let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);

    let reconciling = async {
        loop {
            let changed = next_change(&registry, &kinds);
            if let Err(error) = reconcile(&registry).await {
                let delay = backoff.failed(
                    "cannot update the default and aggregated roles, retrying",
                    &error.message,
                );
                tokio::time::sleep(delay).await;
                continue;
            }
            backoff.reset();

            changed.await;
            tokio::time::sleep(PASS_INTERVAL).await;
        }
    };
    shutdown.run_until_cancelled(reconciling).await;
}

/// Attempts every write, and returns the first error. The writes of each step are concurrent, so that they
/// share one sync of the disk.
pub(crate) async fn reconcile(registry: &Registry) -> Result<(), ApiError> {
    let cluster_roles = by_resource(GROUP, "v1", "clusterroles");
    if let Some(view) = cluster_roles.and_then(|kind| registry.get(kind, "", "view")) {
        let view = object::parse(&view)?;
        for role in defaults::legacy_roles(&view) {
            restore(registry, &role).await?;
        }
    }

    let defaults = defaults::objects();
    let mut results = join_all(defaults.iter().map(|default| restore(registry, default))).await;

    if let Some(kind) = cluster_roles {
        let roles: Vec<Value> = registry.objects(Some(kind), None).collect();
        let writes = aggregation::plan(&roles)
            .into_iter()
            .map(|(name, rules)| set_aggregated_rules(registry, kind, name, rules));
        results.extend(join_all(writes).await);
    }

    first_failure(results)
}

async fn set_aggregated_rules(
    registry: &Registry,
    kind: &'static Kind,
    name: &str,
    rules: Vec<PolicyRule>,
) -> Result<(), ApiError> {
    let request = WriteRequest::internal(Verb::Update, kind, "", name);
    registry
        .modify(request, |old| {
            let mut new = old.clone();
            // The role may have lost its aggregationRule meanwhile.
            if old.has("aggregationRule") {
                new["rules"] = json!(rules);
            }
            Ok(new)
        })
        .await?;
    Ok(())
}

async fn restore(registry: &Registry, default: &Value) -> Result<(), ApiError> {
    let Some(kind) = by_kind(default.text("apiVersion"), default.text("kind")) else {
        return Ok(());
    };
    let namespace = meta_text(default, "namespace");
    let name = meta_text(default, "name");

    let Some(entry) = registry.get(kind, namespace, name) else {
        let request = WriteRequest::internal(Verb::Create, kind, namespace, name);
        return registry.create(request, default.clone()).await.map(drop);
    };

    let stored = object::parse(&entry)?;
    if object::is_terminating(&stored) || defaults::reconciled(&stored, default) == stored {
        return Ok(());
    }

    let request = WriteRequest::internal(Verb::Update, kind, namespace, name);
    registry
        .modify(request, |old| Ok(defaults::reconciled(old, default)))
        .await
        .map(drop)
}
