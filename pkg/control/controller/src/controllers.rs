//! All controllers of a process.

use std::collections::BTreeSet;

use anyhow::{Context as _, bail};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Service;
use svcnet_model::types::ObjectKey;
use svcnet_runtime::controller::{self, Controller};
use svcnet_runtime::events::{Notices, Recorder, reference};
use svcnet_runtime::{Component, Context, Informers};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::addresses::AddressController;
use crate::alloc::ServiceAllocator;
use crate::config::{Config, Options};
use crate::endpoints::EndpointsController;
use crate::lan_zone::LanZoneController;
use crate::loadbalancer::node_addresses::NodeAddressController;
use crate::loadbalancer::{LoadBalancerController, NodeDefault, UsageController};
use crate::names;
use crate::namespaces::NamespaceController;
use crate::node_lifecycle::NodeLifecycleController;
use crate::nodes::NodeNetworkController;
use crate::orphans::OrphanController;
use crate::scheduler::{DEFAULT_SCHEDULER, SchedulerController};
use crate::selection::Selection;
use crate::taints::TaintController;

/// The source of the Events.
pub(crate) const COMPONENT: &str = "svcnet-controller";

pub struct Controllers {
    selection: Selection,
    informers: Informers,
    client: kube::Client,
    recorder: Recorder,
    shutdown: CancellationToken,
    health: Component,
    controllers: Vec<BoxFuture<'static, ()>>,
    tasks: JoinSet<()>,
    unsynced: BTreeSet<&'static str>,
    synced_sender: mpsc::Sender<&'static str>,
    synced: mpsc::Receiver<&'static str>,
}

const CLUSTER_CIDR_CONTEXT: &str = "cannot assign pod CIDRs to nodes (--cluster-cidr)";

impl Controllers {
    /// Subscribes to the kinds that the controllers watch. The informers of the context must not have
    /// started, nor replay a journal.
    pub fn new(config: Config, context: &Context) -> anyhow::Result<Self> {
        Self::with_renewals(config, &Options::default(), context, None)
    }

    /// Like [`new`](Self::new), with the renewals of the controllers' Lease.
    pub(crate) fn with_renewals(
        config: Config,
        options: &Options,
        context: &Context,
        renewals: Option<watch::Receiver<Option<Instant>>>,
    ) -> anyhow::Result<Self> {
        let (recorder, event_writer) = Recorder::new(COMPONENT);
        let node_networks = NodeNetworkController::new(&config.cluster_cidr).context(CLUSTER_CIDR_CONTEXT)?;
        let (synced_sender, synced) = mpsc::channel(8);

        let mut all = Self {
            selection: config.selection.clone(),
            informers: context.informers.clone(),
            client: context.client.clone(),
            recorder: recorder.clone(),
            shutdown: context.shutdown.clone(),
            health: context.health.component("controller"),
            controllers: Vec::new(),
            tasks: JoinSet::new(),
            unsynced: BTreeSet::new(),
            synced_sender,
            synced,
        };

        all.write_events(event_writer);

        let warnings = config.allocator.as_ref().map(ServiceAllocator::take_warnings);
        for restored in warnings.unwrap_or_default() {
            let key = ObjectKey::new(restored.namespace, restored.name);
            let object_ref = reference::<Service>(&key, restored.uid);
            recorder.warning(
                object_ref,
                restored.warning.reason(),
                restored.warning.to_string(),
            );
        }

        all.add(EndpointsController::new(recorder.clone()));
        all.add(AddressController::default());
        all.add(node_networks);
        all.add(NodeLifecycleController::new(&context.node_name, renewals));
        all.add(OrphanController::default());
        all.add(TaintController::default());
        if !options.disable_scheduler && all.selection.runs(SchedulerController::NAME) {
            // Clients select the scheduler's Events by this source.
            let (recorder, notices) = Recorder::with_source(COMPONENT, DEFAULT_SCHEDULER);
            all.write_events(notices);
            all.add_with_recorder(SchedulerController::default(), recorder);
        }

        let class = config.load_balancer_class;
        let is_external_cluster = config.selection.is_external_cluster();
        let node_default = NodeDefault::new(options.node_load_balancer, is_external_cluster);
        if class.as_deref() != Some(crate::config::NO_LOAD_BALANCER) {
            let pools = LoadBalancerController::new(recorder, class.clone(), is_external_cluster);
            all.add(pools.with_node_default(node_default));
            all.add(UsageController::new(class));
        }

        all.add(NodeAddressController::new(node_default));
        all.add(LanZoneController::default());
        all.add(NamespaceController::default());

        if options.orders_certificates || all.selection.runs(names::NAME) {
            all.add_task(names::start(
                context,
                options.orders_certificates,
                is_external_cluster,
            ));
        }

        Ok(all)
    }

    /// Checks the configuration as [`new`](Self::new) does.
    pub fn check(config: &Config) -> anyhow::Result<()> {
        crate::nodes::check(&config.cluster_cidr).context(CLUSTER_CIDR_CONTEXT)
    }

    fn write_events(&mut self, notices: Notices) {
        let writer = notices.write(self.client.clone(), None);
        let shutdown = self.shutdown.clone();
        self.tasks
            .spawn(async move { _ = shutdown.run_until_cancelled(writer).await });
    }

    /// Adds a controller, if it is selected.
    fn add<C: Controller>(&mut self, controller: C) {
        self.add_with_recorder(controller, self.recorder.clone());
    }

    fn add_with_recorder<C: Controller>(&mut self, controller: C, recorder: Recorder) {
        if !self.selection.runs(C::NAME) {
            return;
        }

        self.unsynced.insert(C::NAME);
        self.controllers.push(Box::pin(controller::run(
            controller,
            C::watch(&self.informers),
            (self.client.clone(), recorder),
            self.synced_sender.clone(),
            self.shutdown.clone(),
        )));
    }

    /// Adds a task that is stopped with the controllers.
    pub(crate) fn add_task(&mut self, work: BoxFuture<'static, ()>) {
        self.controllers.push(work);
    }

    /// Runs until shutdown. While the server is down, the controllers wait for it.
    pub async fn run(mut self) -> anyhow::Result<()> {
        self.informers.start();

        for controller in std::mem::take(&mut self.controllers) {
            self.tasks.spawn(controller);
        }

        loop {
            if self.unsynced.is_empty() {
                self.health.ready();
            } else {
                let names: Vec<&str> = self.unsynced.iter().copied().collect();
                self.health
                    .not_ready(format!("waiting for the initial lists: {}", names.join(", ")));
            }
            tokio::select! {
                () = self.shutdown.cancelled() => break,
                Some(name) = self.synced.recv() => { self.unsynced.remove(name); }
                Some(joined) = self.tasks.join_next() => {
                    if !self.shutdown.is_cancelled() {
                        // This is a bug: controllers run until shutdown.
                        let reason = match joined {
                            Ok(()) => "early".to_string(),
                            Err(error) => error.to_string(),
                        };
                        bail!("a controller stopped: {reason}");
                    }
                }
            }
        }

        while self.tasks.join_next().await.is_some() {}
        Ok(())
    }
}
