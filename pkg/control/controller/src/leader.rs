//! Leader election: the process that holds a Lease runs the controllers. A single server needs this too,
//! because `svcnet controller` may run next to it.
//!
//! A holder that cannot renew its Lease suspends its writes, but keeps its caches until another process has
//! acquired the Lease.

use futures::future::BoxFuture;
use svcnet_model::types::ObjectKey;
use svcnet_runtime::Context;
use svcnet_runtime::leader::{Candidate, Timing};
use tokio_util::sync::CancellationToken;

use crate::config::{Config, Options};
use crate::controllers::{COMPONENT, Controllers};
use crate::lease_handover::LeaseHandover;

/// The Lease of all controllers, in `kube-system`. A selection of controllers has its own.
pub const LEASE: &str = svcnet_model::wellknown::LEASE_CONTROLLER;
const NAMESPACE: &str = "kube-system";

/// Subscribes to the watches of additional controllers, and returns their future. They share the watches and
/// the Lease of the others.
pub type Companion = fn(&Context) -> BoxFuture<'static, ()>;

/// Runs the controllers whenever this process holds the Lease, until shutdown. While the server is down, it
/// waits.
pub async fn lead(
    config: Config,
    companion: Option<Companion>,
    context: &Context,
    timing: Timing,
) -> anyhow::Result<()> {
    lead_with((config, Options::default()), companion, context, timing).await
}

/// Like [`lead`], with optional features.
pub async fn lead_with(
    settings: (Config, Options),
    companion: Option<Companion>,
    context: &Context,
    timing: Timing,
) -> anyhow::Result<()> {
    let (config, options) = settings;
    let lease = ObjectKey::new(NAMESPACE, config.selection.lease());
    let has_workloads = companion.is_some() || options.runs_workloads;
    let handover = LeaseHandover::new(context, &config.selection, has_workloads, timing);

    let mut candidate = Candidate::new(
        &handover.candidate_context(context),
        lease,
        ("the controllers", COMPONENT),
        timing,
    );

    let health = context.health.component("controller");
    let mut term = LeaderTerm::new(&config, &options, companion, context, &candidate)?;

    loop {
        health.not_ready("waiting for the controllers' Lease");
        // A standby is ready when it can take over.
        let acquiring = handover.request_while(candidate.acquire(|| health.ready()));
        if context.shutdown.run_until_cancelled(acquiring).await.is_none() {
            return Ok(());
        }

        let mut running = Box::pin(term.controllers.run());
        let mut hands_over = false;
        let result = tokio::select! {
            result = &mut running => Some(result),
            () = candidate.hold() => None,
            () = handover.wait_for_request() => {
                hands_over = true;
                None
            }
            () = context.shutdown.cancelled() => None,
        };

        term.stop.cancel();
        if let Some(result) = result {
            return result;
        }

        running.await?;

        if context.shutdown.is_cancelled() {
            candidate.release().await;
            return Ok(());
        }

        candidate.report("stopped leading");
        if hands_over {
            tracing::info!("releasing the controllers' Lease to a server with the workload controllers");
            candidate.release().await;
            health.ready();
            context.shutdown.run_until_cancelled(handover.pause()).await;
        } else {
            tracing::warn!("lost the controllers' Lease: waiting to acquire it again");
        }

        term = LeaderTerm::new(&config, &options, companion, context, &candidate)?;
    }
}

/// Controllers that run while the Lease is held.
struct LeaderTerm {
    controllers: Controllers,
    stop: CancellationToken,
}

impl LeaderTerm {
    /// The controllers do not share the process's watches, which replay the last known state until the server
    /// responds. That suits a data plane, but controllers must act on the current state.
    fn new(
        config: &Config,
        options: &Options,
        companion: Option<Companion>,
        context: &Context,
        candidate: &Candidate,
    ) -> anyhow::Result<Self> {
        let stop = context.shutdown.child_token();
        let context = Context {
            informers: context.informers.without_journal(stop.clone()),
            shutdown: stop.clone(),
            client: candidate.fenced(),
            ..context.clone()
        };

        let mut controllers =
            Controllers::with_renewals(config.clone(), options, &context, Some(candidate.renewals()))?;
        if let Some(companion) = companion {
            controllers.add_task(companion(&context));
        }
        for task in &options.tasks {
            controllers.add_task(task(&context));
        }

        Ok(Self { controllers, stop })
    }
}
