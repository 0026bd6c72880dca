//! The workload controllers: Deployments, ReplicaSets, StatefulSets, DaemonSets, Jobs, CronJobs and
//! ReplicationControllers, with the disruption budgets, volume claims and attached volumes of their pods, and
//! the limits of HorizontalPodAutoscalers.
//!
//! They behave like those of kube-controller-manager. Each kind has a module with its fields and a pure
//! function `plan` from the [`view`] to [operations](operation). [`apply`] performs these, and the responses
//! are added to the view before the object is planned again, so a slow watch never causes a duplicate pod.

mod apply;
mod attach;
mod autoscaler;
mod budget;
mod claims;
mod clock;
mod controller;
mod cron_job;
mod daemon_set;
mod deployment;
mod disruption_target;
#[cfg(test)]
mod extreme_tests;
mod hash;
mod history;
mod job;
mod kind;
mod object;
mod operation;
mod replica_set;
mod scale;
#[cfg(test)]
mod simulation;
mod stateful_set;
mod storage_triggers;
mod triggers;
mod view;
mod volumes;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use svcnet_runtime::Context;
use svcnet_runtime::controller::{Controller, run};
use svcnet_runtime::events::Recorder;
use tokio::sync::mpsc;

use crate::controller::WorkloadController;
use crate::view::Event;

/// The source of the Events.
const COMPONENT: &str = "svcnet-workloads";

#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Settings {
    /// Replaces the default directory of new `local-path` volumes.
    pub storage_path: Option<String>,
    /// Leaves HorizontalPodAutoscalers to kube-controller-manager.
    pub disable_autoscaler: bool,
}

/// Subscribes to the controllers' watches, and returns a future that runs them until shutdown. While the
/// server is down, they wait for it.
pub fn start(context: &Context) -> BoxFuture<'static, ()> {
    start_with(context, Settings::default())
}

/// Like [`start`], with other settings than the defaults.
pub fn start_with(context: &Context, settings: Settings) -> BoxFuture<'static, ()> {
    let mut events = WorkloadController::watch(&context.informers);
    let (scale_reads, targets) = futures::channel::mpsc::unbounded();
    let read_scales = scale::read_scales(context.client.clone(), targets);
    events.push(
        read_scales
            .map(|(target, result)| Event::Scale(target, result))
            .boxed(),
    );

    let client = context.client.clone();
    let shutdown = context.shutdown.clone();
    let health = context.health.clone();
    Box::pin(async move {
        let health = health.component("workloads");
        health.not_ready("waiting for the initial lists");

        let (recorder, event_writer) = Recorder::new(COMPONENT);
        let write = shutdown
            .clone()
            .run_until_cancelled_owned(event_writer.write(client.clone(), None));

        let (synced, mut is_synced) = mpsc::channel(1);
        let mut controller = WorkloadController::new(scale_reads);
        controller.view.storage_path = settings.storage_path;
        controller.view.is_autoscaler_disabled = settings.disable_autoscaler;
        let work = run(controller, events, (client.clone(), recorder), synced, shutdown);

        let ready = async {
            if is_synced.recv().await.is_some() {
                health.ready();
                volumes::create_class(&client).await;
            }
        };

        tokio::join!(work, write, ready);
    })
}
