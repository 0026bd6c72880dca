//! The lifecycle of one pod: plans, starts the operations that are due, and waits for the next event.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use jiff::Timestamp;
use nix::sys::signal::Signal;
use svcnet_runtime::backoff::Backoff;
use tokio::sync::watch;
use tokio::time::Instant;

use super::driver::{Driver, LaunchedContainer, PodSnapshot};
use super::handler::Target;
use super::plan::{Operation, plan};
use super::sources::PodSources;
use super::state::{PodState, StopSignal};
use super::status::status;
use super::status_types::PodStatus;
use super::transition::{ContainerExit, Observation, PodEvent};
use super::view::{PodView, ProbeKind};
use crate::container::Container;

/// Containers that an earlier process of this program started, by name.
pub(crate) type AdoptedContainers = BTreeMap<String, Arc<dyn Container>>;

pub(crate) struct Worker {
    driver: Arc<dyn Driver>,
    views: watch::Receiver<Arc<PodView>>,
    view: Arc<PodView>,
    state: PodState,
    /// The last run of each container, which may have exited.
    containers: BTreeMap<String, Arc<dyn Container>>,
    sources: PodSources,
    tasks: FuturesUnordered<BoxFuture<'static, Outcome>>,
    status_writer: StatusWriter,
}

/// The result of an asynchronous operation.
enum Outcome {
    Observed(Observation),
    /// An observation of one run of a container, which may have exited meanwhile.
    ObservedInAttempt {
        name: String,
        attempt: u32,
        observation: Observation,
    },
    Started(String, LaunchedContainer),
    StatusWritten(Box<PodStatus>, Result<(), kube::Error>),
    NoChange,
}

#[derive(Clone, Copy)]
enum HookKind {
    PostStart,
    PreStop,
}

/// Tracks the status that the API server has accepted.
#[derive(Default)]
struct StatusWriter {
    accepted: Option<PodStatus>,
    is_running: bool,
    backoff: Backoff,
    retry_at: Option<Instant>,
}

impl Worker {
    pub(crate) fn new(
        driver: Arc<dyn Driver>,
        mut views: watch::Receiver<Arc<PodView>>,
        state: PodState,
        adopted: AdoptedContainers,
    ) -> Self {
        let view = views.borrow_and_update().clone();
        let sources = driver.watch_sources(&view);
        let mut worker = Self {
            driver,
            views,
            view,
            state,
            containers: BTreeMap::new(),
            sources,
            tasks: FuturesUnordered::new(),
            status_writer: StatusWriter::default(),
        };

        for (name, container) in adopted {
            if worker.state.running(&name).is_some() {
                worker.supervise(name, container);
            }
        }

        worker
    }

    /// Runs until the pod is gone.
    pub(crate) async fn run(mut self) {
        loop {
            let now = self.driver.now();
            let plan = plan(&self.view, &self.state, now);
            for operation in &plan.operations {
                let key = &self.view.key;
                tracing::debug!(object.ns = %key.namespace, object.name = %key.name, ?operation, "pod");

                let event = self.state.begin(operation, now);
                self.record_events(event);
                let task = self.execute(operation);
                self.tasks.push(task);
            }

            if !plan.operations.is_empty() {
                continue;
            }

            self.sync_status(now);
            if !self.state.removal.has_started() {
                self.driver.save(&self.state);
            }
            if self.state.removal.is_done() {
                return;
            }

            self.wait(plan.requeue_at).await;
        }
    }

    async fn wait(&mut self, requeue_at: Option<Timestamp>) {
        let planned = requeue_at.map(|time| {
            let delay = time.duration_since(self.driver.now());
            Instant::now() + Duration::try_from(delay).unwrap_or_default()
        });
        let deadline = match (planned, self.status_writer.retry_at) {
            (Some(planned), Some(retry)) => Some(planned.min(retry)),
            (planned, retry) => planned.or(retry),
        };

        let observation = tokio::select! {
            Some(outcome) = self.tasks.next() => return self.handle_outcome(outcome),
            Ok(()) = self.views.changed() => {
                let view = self.views.borrow_and_update().clone();
                return self.update(view);
            }
            () = self.sources.changed() => Observation::SourceChanged,
            () = self.driver.status_outdated() => {
                self.status_writer.accepted = None;
                return;
            }
            () = svcnet_runtime::await_or_pending(deadline.map(tokio::time::sleep_until)) => return,
        };

        self.observe(observation);
    }

    fn update(&mut self, view: Arc<PodView>) {
        let previous = std::mem::replace(&mut self.view, view);
        if previous.spec.sources() != self.view.spec.sources() {
            self.sources = self.driver.watch_sources(&self.view);
        }
        if previous.labels != self.view.labels || previous.annotations != self.view.annotations {
            self.observe(Observation::SourceChanged);
        }
    }

    fn observe(&mut self, observation: Observation) {
        let event = self.state.record(&self.view, observation, self.driver.now());
        self.record_events(event);
    }

    fn record_events(&self, events: impl IntoIterator<Item = PodEvent>) {
        for event in events {
            self.driver.record_event(&self.view, event);
        }
    }

    fn handle_outcome(&mut self, outcome: Outcome) {
        match outcome {
            Outcome::NoChange => {}
            Outcome::Observed(observation) => self.observe(observation),
            Outcome::ObservedInAttempt {
                name,
                attempt,
                observation,
            } => {
                if self.attempt(&name) == attempt {
                    self.observe(observation);
                }
            }
            Outcome::Started(name, launched) => {
                self.record_events(launched.events);
                self.observe(Observation::Started(name.clone(), Ok(launched.started)));
                self.supervise(name, launched.container);
            }
            Outcome::StatusWritten(status, result) => self.status_writer.complete(*status, result),
        }
    }

    /// Waits in the background for a container to exit.
    fn supervise(&mut self, name: String, container: Arc<dyn Container>) {
        self.driver.register(&name, &container);
        self.containers.insert(name.clone(), container.clone());

        let driver = self.driver.clone();
        let pod = self.snapshot();
        self.tasks.push(Box::pin(async move {
            let exit = container.wait().await;
            let message = driver.exited(pod, &name, exit.code).await;
            let exit = ContainerExit {
                code: exit.code,
                out_of_memory: exit.out_of_memory,
                message,
            };
            Outcome::Observed(Observation::Exited(name, exit))
        }));
    }

    fn snapshot(&self) -> PodSnapshot {
        PodSnapshot {
            view: self.view.clone(),
            sources: self.sources.clone(),
            addresses: self.state.addresses.clone(),
        }
    }

    fn execute(&mut self, operation: &Operation) -> BoxFuture<'static, Outcome> {
        let driver = self.driver.clone();
        let pod = self.snapshot();

        match operation.clone() {
            Operation::WriteVolumes => {
                self.sources.mark_seen();
                Box::pin(async move {
                    Outcome::Observed(Observation::VolumesWritten(driver.write_volumes(pod).await))
                })
            }

            Operation::Connect => {
                Box::pin(async move { Outcome::Observed(Observation::Connected(driver.connect(pod).await)) })
            }

            Operation::Disconnect => {
                Box::pin(
                    async move { Outcome::Observed(Observation::Disconnected(driver.disconnect(pod).await)) },
                )
            }

            Operation::Remove => {
                // The Job controller needs the pod's final status, and keeps its object until then.
                let final_status = self.unreported_status(self.driver.now());
                Box::pin(async move {
                    Outcome::Observed(Observation::Removed(driver.remove(pod, final_status).await))
                })
            }

            Operation::Start(name) => {
                let attempt = self.attempt(&name);
                Box::pin(async move {
                    match driver.start(pod, &name, attempt).await {
                        Ok(launched) => Outcome::Started(name, launched),
                        Err(error) => Outcome::Observed(Observation::Started(name, Err(error))),
                    }
                })
            }

            Operation::PostStart(name) => self.hook(name, HookKind::PostStart),
            Operation::PreStop(name) => self.hook(name, HookKind::PreStop),
            Operation::Probe(name, kind) => self.probe(name, kind),
            Operation::Signal(name, signal) => self.signal(&name, signal),
            Operation::Stop { .. } | Operation::Fail(_) => Box::pin(std::future::ready(Outcome::NoChange)),
        }
    }

    /// The restart count of a container.
    fn attempt(&self, name: &str) -> u32 {
        self.state.containers.get(name).map_or(0, |state| state.restarts)
    }

    fn target(&self, name: &str) -> Option<Target> {
        let (_, view) = self.view.spec.container(name)?;
        Some(Target {
            address: self.state.addresses.first().copied(),
            view: view.clone(),
            container: self.containers.get(name)?.clone(),
        })
    }

    fn hook(&self, name: String, kind: HookKind) -> BoxFuture<'static, Outcome> {
        let target = self.target(&name);
        let attempt = self.attempt(&name);
        let lifecycle = target.as_ref().map(|target| target.view.lifecycle.clone());
        let handler = lifecycle.and_then(|lifecycle| match kind {
            HookKind::PostStart => lifecycle.post_start,
            HookKind::PreStop => lifecycle.pre_stop,
        });

        Box::pin(async move {
            let result = match (&target, &handler) {
                (Some(target), Some(handler)) => target.handle(handler, None).await,
                _ => Ok(()),
            };

            let observation = match kind {
                HookKind::PostStart => Observation::PostStartCompleted(name.clone(), result),
                HookKind::PreStop => Observation::PreStopCompleted(name.clone(), result),
            };

            Outcome::ObservedInAttempt {
                name,
                attempt,
                observation,
            }
        })
    }

    fn probe(&self, name: String, kind: ProbeKind) -> BoxFuture<'static, Outcome> {
        let target = self.target(&name);
        let attempt = self.attempt(&name);
        let driver = self.driver.clone();

        Box::pin(async move {
            let Some(target) = target else {
                return Outcome::NoChange;
            };
            let Some(probe) = target.view.probe(kind) else {
                return Outcome::NoChange;
            };

            let result = driver.probe(&target, probe).await;
            let observation = Observation::Probed(name.clone(), kind, result);
            Outcome::ObservedInAttempt {
                name,
                attempt,
                observation,
            }
        })
    }

    fn signal(&self, name: &str, signal: StopSignal) -> BoxFuture<'static, Outcome> {
        let Some(target) = self.target(name) else {
            return Box::pin(std::future::ready(Outcome::NoChange));
        };

        let custom: Option<Signal> = target.view.lifecycle.stop_signal.parse().ok();
        let signal = match signal {
            StopSignal::Terminate => custom.unwrap_or(Signal::SIGTERM),
            StopSignal::Kill => Signal::SIGKILL,
        };

        Box::pin(async move {
            if let Err(error) = target.container.signal(signal).await {
                tracing::debug!(%error, "cannot signal a container, which may have exited");
            }
            Outcome::NoChange
        })
    }

    /// Returns the status to write, or `None` if the driver withholds it or the API server already has it.
    fn unreported_status(&mut self, now: Timestamp) -> Option<PodStatus> {
        let status = status(&self.view, &mut self.state, self.driver.node_ips(), now);
        self.driver
            .prepare_status(status)
            .filter(|status| self.status_writer.accepted.as_ref() != Some(status))
    }

    /// Writes the status, unless the API server has it.
    fn sync_status(&mut self, now: Timestamp) {
        if self.state.removal.has_started() {
            // The removal writes the last status. A stale deadline would wake the worker forever.
            self.status_writer.retry_at = None;
            return;
        }

        let Some(status) = self.unreported_status(now) else {
            self.status_writer.retry_at = None;
            return;
        };

        let retry_at = self.status_writer.retry_at;
        let is_backing_off = retry_at.is_some_and(|retry_at| retry_at > Instant::now());
        if self.status_writer.is_running || is_backing_off {
            return;
        }

        self.status_writer.is_running = true;
        self.status_writer.retry_at = None;

        let driver = self.driver.clone();
        let view = self.view.clone();
        self.tasks.push(Box::pin(async move {
            let result = driver.write_status(&view, &status).await;
            Outcome::StatusWritten(Box::new(status), result)
        }));
    }
}

impl StatusWriter {
    fn complete(&mut self, status: PodStatus, result: Result<(), kube::Error>) {
        self.is_running = false;

        match result {
            Ok(()) => {
                self.accepted = Some(status);
                self.backoff.reset();
            }
            // The pod is gone, or was replaced.
            Err(kube::Error::Api(error)) if matches!(error.code, 404 | 409) => self.accepted = Some(status),
            Err(error) => {
                let message = svcnet_runtime::reason(&error);
                let delay = self
                    .backoff
                    .failed("cannot write the status of a pod, retrying", &message);
                self.retry_at = Some(Instant::now() + delay);
            }
        }
    }
}
