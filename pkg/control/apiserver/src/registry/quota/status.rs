//! Keeps the status of ResourceQuotas up to date, also after another client has overwritten it.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Map, Value, json};
use svcnet_api::quota::matches_kind;
use svcnet_api::registry::{by_resource, stored_kinds};
use svcnet_api::types::{Total, Usage};
use svcnet_api::{ApiError, Fields as _, Kind};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::object::{Subresource, Verb, meta_text};
use crate::registry::definitions::ignore_missing;
use crate::registry::{Registry, WriteRequest};

/// Interval of the passes over all quotas.
const PASS_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval while quotas change. It also bounds the writes if a client keeps overwriting a status.
const PASS_INTERVAL_MIN: Duration = Duration::from_millis(200);

/// Maintains the status of all quotas until shutdown.
pub(crate) async fn run(registry: Arc<Registry>, shutdown: CancellationToken) {
    let Some(kind) = by_resource("", "v1", "resourcequotas") else {
        return;
    };

    let mut is_failing = false;
    while !shutdown.is_cancelled() {
        let changes = registry
            .store
            .watch(registry.collection(kind), registry.store.revision());
        let quotas: Vec<Value> = registry.objects(Some(kind), None).collect();
        let uids = quotas.iter().map(|quota| meta_text(quota, "uid")).collect();
        registry.quotas.index.retain(&uids);

        let mut failure = None;
        for quota in &quotas {
            if let Err(error) = update_status(&registry, kind, quota).await {
                failure = Some(error);
            }
        }

        match (&failure, is_failing) {
            (Some(error), false) => {
                tracing::warn!(reason = %error, "cannot write the status of a ResourceQuota")
            }
            (None, true) => tracing::info!("the status of all ResourceQuotas is up to date again"),
            _ => {}
        }
        is_failing = failure.is_some();

        let changed = async {
            sleep(PASS_INTERVAL_MIN).await;
            if let Ok(mut changes) = changes {
                _ = changes.next().await;
            }
        };
        tokio::select! {
            () = changed => {}
            () = sleep(PASS_INTERVAL), if !quotas.is_empty() => {}
            () = shutdown.cancelled() => {}
        }
    }
}

async fn update_status(registry: &Registry, kind: &'static Kind, quota: &Value) -> Result<(), ApiError> {
    if corrected_status(registry, quota).is_none() {
        return Ok(());
    }

    let namespace = meta_text(quota, "namespace");
    let name = meta_text(quota, "name");
    let request = WriteRequest {
        subresource: Subresource::Status,
        ..WriteRequest::internal(Verb::Update, kind, namespace, name)
    };

    let result = registry
        .modify(request, |current| {
            let mut new = current.clone();
            if let Some(status) = corrected_status(registry, current) {
                new["status"] = status;
            }
            Ok(new)
        })
        .await;
    ignore_missing(result.map(drop))
}

/// The desired status of a quota, or `None` if it is up to date.
fn corrected_status(registry: &Registry, quota: &Value) -> Option<Value> {
    let now = Timestamp::now();
    let mut used = Usage::new();
    let custom = quota["spec"]
        .entries("hard")
        .filter_map(|(name, _)| name.strip_prefix("count/"))
        .filter_map(|resource| registry.catalog.last_stored(resource));
    for kind in stored_kinds()
        .chain(custom)
        .filter(|kind| matches_kind(quota, kind))
    {
        used.extend(registry.quotas.index.used(registry, quota, kind, now));
    }

    for (name, _) in quota["spec"].entries("hard") {
        if let Some(resource) = name.strip_prefix("count/")
            && let Some(count) = registry.aggregated.count(resource, meta_text(quota, "namespace"))
        {
            used.insert(name.clone(), Total::of(&count.to_string()));
        }
    }

    let spec = &quota["spec"];
    let status = &quota["status"];
    let mut is_correct = status.entries("used").count() == spec.entries("hard").count()
        && status.entries("hard").count() == spec.entries("hard").count();

    let mut hard = Map::new();
    let mut status_used = Map::new();
    for (name, limit) in spec.entries("hard") {
        let amount = used.get(name).copied().unwrap_or_default();
        // The notation of a sum depends on the order of its terms, so servers that share a store compare
        // values.
        let stored = status["used"][name].as_str().map(Total::of);
        is_correct &= status["hard"][name] == limit
            && stored.is_some_and(|stored| !stored.exceeds(amount) && !amount.exceeds(stored));
        hard.insert(name.clone(), limit.into());
        status_used.insert(name.clone(), amount.to_string().into());
    }

    if is_correct {
        return None;
    }
    Some(json!({"hard": hard, "used": status_used}))
}
