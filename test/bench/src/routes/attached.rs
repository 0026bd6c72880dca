//! How soon a Gateway's `attachedRoutes` is correct after many routes are created or deleted.

use std::pin::pin;
use std::time::Instant;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use futures::TryStreamExt as _;
use kube::runtime::{WatchStreamExt as _, watcher};
use serde_json::Value;

use super::Plan;
use super::cluster::Cluster;
use super::objects::{self, Route};
use super::traffic::TIMEOUT;
use crate::stats::row;

pub(super) fn measure(plan: &Plan) -> Result<()> {
    let cluster = Cluster::start(plan)?;
    let routes: Vec<Route> = (0..plan.attached).map(Route::with_own_backend).collect();
    cluster.apply(objects::namespaces(&routes))?;
    cluster.apply(routes.iter().map(Route::service))?;

    let total = u64::from(plan.attached);
    measure_phase(&cluster, "created", total, total, || {
        cluster.apply(routes.iter().map(Route::object))
    })?;
    measure_phase(&cluster, "deleted", 0, total, || cluster.delete(&routes))
}

fn measure_phase(
    cluster: &Cluster,
    verb: &str,
    expected: u64,
    total: u64,
    write: impl FnOnce() -> Result<()> + Send,
) -> Result<()> {
    cluster.wait_until_idle()?;
    let start = Instant::now();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| write().map(|()| start.elapsed()));
        let updates = cluster.block_on(async || {
            let watching = tokio::time::timeout(TIMEOUT, count_updates(cluster, expected, total));
            watching
                .await
                .with_context(|| format!("attachedRoutes does not reach {expected}"))?
        });
        let after_first = start.elapsed();
        let written = writer.join().map_err(|_| anyhow!("the writer panicked"))??;
        let after_last = after_first.saturating_sub(written);

        row(
            &format!(
                "attachedRoutes for {total} {verb} HTTPRoutes: after the last; after the first; updates"
            ),
            &format!(
                "{:.3} s; {:.2} s; {}",
                after_last.as_secs_f64(),
                after_first.as_secs_f64(),
                updates?
            ),
            "",
            "",
        );
        Ok(())
    })
}

/// Counts the Gateway's updates until it reports the expected number of routes.
async fn count_updates(cluster: &Cluster, expected: u64, total: u64) -> Result<u32> {
    let api = cluster.api(&objects::gateway());
    let mut versions = pin!(watcher(api, watcher::Config::default()).applied_objects());
    let mut updates = 0;
    while let Some(gateway) = versions.try_next().await? {
        let field = gateway.data.pointer("/status/listeners/0/attachedRoutes");
        let attached = field
            .and_then(Value::as_u64)
            .context("the listener has no status")?;
        ensure!(
            attached <= total,
            "the Gateway reports {attached} of {total} routes"
        );

        // The watch starts with the current version, which may already be an update.
        updates += u32::from(updates > 0 || attached != total - expected);
        if attached == expected {
            return Ok(updates);
        }
    }
    bail!("the watch of the Gateway was closed")
}
