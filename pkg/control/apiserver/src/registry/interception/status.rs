//! Type checks policies and writes their status. Also drops the failures of deleted webhooks.

use std::sync::Arc;
use std::time::Duration;

use futures::future::select_all;
use serde_json::{Value, json};
use svcnet_admission::{GROUP, Schemas, type_check};
use svcnet_api::registry::{by_resource, kinds};
use svcnet_api::{ApiError, Fields as _, Kind};
use svcnet_runtime::backoff::Backoff;
use svcnet_runtime::task::spawn_blocking;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::object::{Subresource, Verb, meta_text};
use crate::registry::definitions::ignore_missing;
use crate::registry::{Registry, WriteRequest};

/// Bounds of the delay after a failed write.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(60);
/// Minimum interval between passes, each of which reads all policies.
const PASS_INTERVAL: Duration = Duration::from_millis(100);

/// Reconciles after each change of a webhook configuration or policy, until shutdown.
pub(crate) async fn run(registry: Arc<Registry>, shutdown: CancellationToken) {
    let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
    let reconciling = async {
        loop {
            let watchers = registry.interceptors.watch();
            registry.interceptors.forget_failures(&registry.outbound);
            if let Err(error) = check_policies(&registry).await {
                sleep(backoff.failed("cannot update the status of a policy, retrying", &error.message)).await;
                continue;
            }
            backoff.reset();

            if let Some(mut watchers) = watchers {
                _ = select_all(watchers.iter_mut().map(|watcher| Box::pin(watcher.changed()))).await;
            }
            sleep(PASS_INTERVAL).await;
        }
    };
    shutdown.run_until_cancelled(reconciling).await;
}

/// Attempts every policy whose status is outdated, and returns the first error.
async fn check_policies(registry: &Arc<Registry>) -> Result<(), ApiError> {
    let Some(kind) = by_resource(GROUP, "v1", "validatingadmissionpolicies") else {
        return Ok(());
    };

    let mut result = Ok(());
    for policy in registry.objects(Some(kind), None) {
        if policy["status"].number("observedGeneration") < policy["metadata"].number("generation") {
            result = result.and(check(registry, kind, policy).await);
        }
    }

    result
}

async fn check(registry: &Arc<Registry>, kind: &'static Kind, policy: Value) -> Result<(), ApiError> {
    let schemas = registry.clone();
    let checked = spawn_blocking(move || (type_check(&policy, &*schemas), policy)).await;
    let (warnings, policy) = checked.map_err(ApiError::internal)?;
    let type_checking = if warnings.is_empty() {
        json!({})
    } else {
        json!({"expressionWarnings": warnings})
    };

    let request = WriteRequest {
        subresource: Subresource::Status,
        ..WriteRequest::internal(Verb::Update, kind, "", meta_text(&policy, "name"))
    };
    let result = registry
        .modify(request, |current| {
            let mut new = current.clone();
            // A policy that has changed meanwhile is checked by the next pass.
            if current["spec"] == policy["spec"] {
                new["status"]["observedGeneration"] = current["metadata"]["generation"].clone();
                new["status"]["typeChecking"] = type_checking.clone();
            }
            Ok(new)
        })
        .await;
    ignore_missing(result.map(drop))
}

impl Schemas for Registry {
    fn kinds(&self) -> Vec<&'static Kind> {
        kinds().iter().chain(self.catalog.custom_kinds()).collect()
    }

    fn custom_schema(&self, kind: &'static Kind) -> Option<Value> {
        self.catalog.schema_source(kind)
    }
}
