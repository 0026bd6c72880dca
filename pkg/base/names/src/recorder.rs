//! Stores the claims in their ConfigMap.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::api::{Patch, PatchParams};
use kube::core::Request;
use serde_json::{Value, json};
use svcnet_model::wellknown::{CONFIG_MAP_NAMES, NAMESPACE_SYSTEM};
use svcnet_model::{acme, ingress_names};
use svcnet_runtime::backoff::Backoff;
use svcnet_runtime::feature::{Feature, Problem, ProblemId};
use svcnet_runtime::{Context, Health, Reconciler, SyncError, Trigger, lenient, reason, reconcile};

use crate::order::KEY;
use crate::tracker::{Event, Holders, Tracker};

const MANAGER: &str = "svcnet-names";
const COMPONENT: &str = "names";
/// Bounds the rate of writes, each of which sends all claims to all nodes.
const WRITE_DELAY: Duration = Duration::from_secs(1);

struct Recorder {
    client: kube::Client,
    health: Health,
    events: BoxStream<'static, Event>,
    tracker: Tracker,
    is_changed: bool,
    holders: Holders,
}

/// Records the claims until shutdown. It starts its own watches, so it can be called at any time.
pub async fn record(context: &Context, orders_certificates: bool) {
    let mut tracker = Tracker::default();
    // In other Kubernetes clusters, svcnet orders no certificates, and may not read ACME's ConfigMap.
    if orders_certificates {
        let lookup = has_certificates(&context.client);
        let Some(has_certificates) = context.shutdown.run_until_cancelled(lookup).await else {
            return;
        };
        tracker.has_certificates = has_certificates;
    }

    let informers = context.informers.without_journal(context.shutdown.clone());
    let mut recorder = Recorder {
        client: context.client.clone(),
        health: context.health.clone(),
        events: Tracker::subscribe(&informers).boxed(),
        tracker,
        is_changed: false,
        holders: Holders::default(),
    };
    informers.start();

    // Failures are reported, but do not affect the readiness of this process.
    let component = Health::default().component(COMPONENT);
    reconcile(&mut recorder, &component, &context.shutdown).await;
}

/// Whether ACME has ever ordered a certificate. It checks for the ConfigMap that ACME creates with the first
/// order, and not for Secrets, which tenants can forge.
async fn has_certificates(client: &kube::Client) -> bool {
    let maps = Api::<ConfigMap>::namespaced(client.clone(), ingress_names::NAMESPACE);
    let mut backoff = Backoff::default();
    loop {
        match maps.get_opt(acme::CONFIG_MAP).await {
            Ok(map) => return map.is_some(),
            // ACME does not work without this permission.
            Err(kube::Error::Api(status)) if status.is_forbidden() => return false,
            Err(error) => {
                let delay =
                    backoff.failed_quietly("cannot start recording host names, retrying", &reason(&error));
                tokio::time::sleep(delay).await;
            }
        }
    }
}

impl Reconciler for Recorder {
    const CHECK_INTERVAL: Duration = Duration::from_secs(3600);

    async fn next(&mut self) -> Option<Trigger> {
        let event = self.events.next().await?;
        self.is_changed |= self.tracker.observe(event);
        Some(Trigger::Nothing)
    }

    /// Updates the decision. This also runs while writes fail, so that claims made meanwhile keep their
    /// order.
    async fn apply_pending(&mut self) -> Trigger {
        if !self.tracker.is_synced() || !self.is_changed {
            return Trigger::Nothing;
        }

        self.is_changed = false;
        self.holders = self.tracker.update();
        Trigger::SyncWithin(WRITE_DELAY)
    }

    fn is_listed(&self) -> bool {
        self.tracker.is_synced()
    }

    async fn sync(&mut self) -> Result<(), SyncError> {
        let result = self.write().await;
        let problems = match &result {
            Ok(()) => Vec::new(),
            Err(error) => vec![problem(error)],
        };
        Feature::new(Vec::new(), problems).report(&self.health, COMPONENT);
        Ok(result?)
    }

    fn check(&mut self) -> Trigger {
        Trigger::Nothing
    }
}

impl Recorder {
    async fn write(&mut self) -> Result<(), kube::Error> {
        let desired = &self.holders.decision.claims;
        let record = self.holders.record.as_ref();
        if record.is_some_and(|record| record.claims == *desired) {
            return Ok(());
        }

        let metadata = match record.and_then(|record| record.version.as_deref()) {
            Some(version) => json!({"name": CONFIG_MAP_NAMES, "resourceVersion": version}),
            None => json!({"name": CONFIG_MAP_NAMES}),
        };
        let map = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": metadata,
            "data": {KEY: desired.to_string()},
        });

        let request = Request::new(format!("/api/v1/namespaces/{NAMESPACE_SYSTEM}/configmaps")).patch(
            CONFIG_MAP_NAMES,
            &PatchParams::apply(MANAGER).force(),
            &Patch::Apply(&map),
        );

        match lenient::request::<Value>(&self.client, request).await {
            Ok(_) => Ok(()),
            // The watch will report the newer version, which triggers a new decision.
            Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// Clears the reported problem when this process loses the controllers' Lease.
impl Drop for Recorder {
    fn drop(&mut self) {
        Feature::default().report(&self.health, COMPONENT);
    }
}

fn problem(error: &kube::Error) -> Problem {
    let name = format!("{NAMESPACE_SYSTEM}/{CONFIG_MAP_NAMES}");
    let cause = format!(
        "new LAN names and certificates wait, because the ConfigMap {name} cannot be written: {}",
        reason(error)
    );
    let remedy = "allow svcnet's controllers to write it: check policies, quotas and RBAC";

    Problem::new(
        ProblemId::LanNamesUnavailable,
        ("ConfigMap", &name),
        cause,
        remedy,
    )
}
