//! Metrics of received changes and of the programmed state, under kube-proxy's names where they exist.

use k8s_openapi::jiff::Timestamp;
use svcnet_runtime::Change;

use crate::engine::Engine;
use crate::inspect::Facts;

/// Updates kube-proxy's metrics for received and pending changes.
pub(super) fn count_changes<K>(kind: &'static str, change: &Change<K>) {
    let count = match change {
        Change::Reset(all) => all.len(),
        Change::Apply(_) | Change::Delete(_) => 1,
    };
    metrics::counter!(format!("kubeproxy_sync_proxy_rules_{kind}_changes_total")).increment(count as u64);
    metrics::gauge!(format!("kubeproxy_sync_proxy_rules_{kind}_changes_pending")).increment(gauge(count));
    metrics::gauge!("kubeproxy_sync_proxy_rules_last_queued_timestamp_seconds")
        .set(seconds(Timestamp::now()));
}

/// Records the state after a sync that completed at `now`.
pub(super) fn record_state(engine: &mut Engine, facts: &Facts, now: Timestamp) {
    metrics::gauge!("kubeproxy_sync_proxy_rules_last_timestamp_seconds").set(seconds(now));

    // Created even without a trigger, so that it shows a count of 0 as in kube-proxy.
    let programming = metrics::histogram!("kubeproxy_network_programming_duration_seconds");
    for trigger in engine.take_triggers() {
        // The clock of the other host may be ahead.
        programming.record(now.duration_since(trigger).as_secs_f64().max(0.0));
    }

    let ports = engine.ports_without_local_endpoints();
    for (policy, count) in [("internal", ports.internal), ("external", ports.external)] {
        let name = "kubeproxy_sync_proxy_rules_no_local_endpoints_total";
        metrics::gauge!(name, "traffic_policy" => policy).set(gauge(count));
    }

    metrics::gauge!("svcnet_proxy_services").set(gauge(facts.services));
    metrics::gauge!("svcnet_proxy_frontends").set(gauge(facts.frontends));
}

#[expect(
    clippy::cast_precision_loss,
    reason = "a gauge is a float, and no cluster has 2^52 services"
)]
fn gauge(count: usize) -> f64 {
    count as f64
}

#[expect(clippy::cast_precision_loss, reason = "milliseconds fit for 285,000 years")]
fn seconds(at: Timestamp) -> f64 {
    at.as_millisecond() as f64 / 1000.0
}
