//! The task of one pod: plans, begins what is due, and waits for what happens next.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use jiff::Timestamp;
use nix::sys::signal::Signal;
use serde_json::Value;
use svcnet_runtime::backoff::Backoff;
use tokio::sync::watch;
use tokio::time::Instant;

use super::entry::PodEntry;
use super::executor::Executor;
use super::files::{read_json, replace};
use super::handler::Target;
use super::plan::{Operation, plan};
use super::shared::Shared;
use super::sources::PodSources;
use super::state::{PodState, StopSignal};
use super::status::status;
use super::transition::{ContainerExit, Notice, Observation, StartedContainer};
use super::view::{PodView, ProbeKind};
use crate::container::Container;

/// Containers that an earlier process of this program started, by name.
pub(crate) type Survivors = BTreeMap<String, Arc<dyn Container>>;

pub(crate) struct Worker {
    shared: Arc<Shared>,
    entry: Arc<PodEntry>,
    views: watch::Receiver<Arc<PodView>>,
    view: Arc<PodView>,
    state: PodState,
    /// Of the state on disk.
    saved: u64,
    sources: PodSources,
    work: FuturesUnordered<BoxFuture<'static, Outcome>>,
    report: Report,
}

/// What a piece of work leads to.
enum Outcome {
    Observed(Observation),
    /// Of a run of a container, which may have ended meanwhile: its name, and how often it was restarted before.
    ObservedOfRun(String, u32, Observation),
    Started(String, Arc<dyn Container>, StartedContainer, Vec<Notice>),
    Reported(Value, Result<(), kube::Error>),
    Nothing,
}

/// The status that the API server has.
#[derive(Default)]
struct Report {
    accepted: Option<Value>,
    is_running: bool,
    backoff: Backoff,
    again: Option<Instant>,
}

impl Worker {
    pub(crate) fn new(
        shared: Arc<Shared>,
        entry: Arc<PodEntry>,
        mut views: watch::Receiver<Arc<PodView>>,
        survivors: Survivors,
    ) -> Self {
        let view = views.borrow_and_update().clone();
        let now = Timestamp::now();
        let known: Option<PodState> = read_json(&entry.files.state());
        let state = match known {
            None => PodState::new(now),
            Some(mut state) => {
                let ids = survivors
                    .iter()
                    .map(|(name, container)| (name.clone(), container.id()));
                state.resume(&view, &ids.collect(), entry.has_network(), now);
                state
            }
        };
        let sources = shared.sources.of_pod(&view.key.namespace, view.spec.sources());
        let mut worker = Self {
            shared,
            entry,
            views,
            view,
            state,
            saved: 0,
            sources,
            work: FuturesUnordered::new(),
            report: Report::default(),
        };
        for (name, container) in survivors {
            if worker.state.running(&name).is_some() {
                worker.follow(name, container);
            }
        }
        worker
    }

    /// Runs until the pod is gone.
    pub(crate) async fn run(mut self) {
        loop {
            let now = Timestamp::now();
            let plan = plan(&self.view, &self.state, now);
            for operation in &plan.operations {
                tracing::debug!(object.ns = %self.view.key.namespace, object.name = %self.view.key.name, ?operation, "pod");
                let notice = self.state.begin(operation, now);
                self.tell(notice);
                let work = self.carry_out(operation);
                self.work.push(work);
            }
            if !plan.operations.is_empty() {
                continue;
            }
            self.report(now);
            self.save();
            if self.state.removal.is_done() {
                return;
            }
            self.wait(plan.again).await;
        }
    }

    async fn wait(&mut self, again: Option<Timestamp>) {
        let pause = again.map(|again| {
            let pause = again.duration_since(Timestamp::now());
            Instant::now() + Duration::try_from(pause).unwrap_or_default()
        });
        let pause = [pause, self.report.again].into_iter().flatten().min();
        let observation = tokio::select! {
            Some(outcome) = self.work.next() => return self.take(outcome),
            Ok(()) = self.views.changed() => {
                let view = self.views.borrow_and_update().clone();
                return self.update(view);
            }
            () = self.sources.changed() => Observation::SourceChanged,
            () = svcnet_runtime::if_any(pause.map(tokio::time::sleep_until)) => return,
        };
        self.observe(observation);
    }

    fn update(&mut self, view: Arc<PodView>) {
        let before = std::mem::replace(&mut self.view, view);
        if before.spec.sources() != self.view.spec.sources() {
            let (namespace, sources) = (&self.view.key.namespace, self.view.spec.sources());
            self.sources = self.shared.sources.of_pod(namespace, sources);
        }
        if (&before.labels, &before.annotations) != (&self.view.labels, &self.view.annotations) {
            self.observe(Observation::SourceChanged);
        }
    }

    fn observe(&mut self, observation: Observation) {
        let notice = self.state.take(&self.view, observation, Timestamp::now());
        self.tell(notice);
    }

    fn tell(&self, notices: impl IntoIterator<Item = Notice>) {
        for notice in notices {
            self.shared.report(&self.view, notice);
        }
    }

    fn take(&mut self, outcome: Outcome) {
        match outcome {
            Outcome::Nothing => {}
            Outcome::Observed(observation) => self.observe(observation),
            Outcome::ObservedOfRun(name, attempt, observation) => {
                if self.attempt(&name) == attempt {
                    self.observe(observation);
                }
            }
            Outcome::Started(name, container, started, notices) => {
                self.tell(notices);
                self.observe(Observation::Started(name.clone(), Ok(started)));
                self.follow(name, container);
            }
            Outcome::Reported(status, result) => self.report.take(status, result),
        }
    }

    /// Waits for the end of a container.
    fn follow(&mut self, name: String, container: Arc<dyn Container>) {
        self.entry.set_container(&name, container.clone());
        let executor = self.executor();
        self.work.push(Box::pin(async move {
            let exit = container.wait().await;
            let message = executor.termination_message(&name, exit.code).await;
            let exit = ContainerExit {
                code: exit.code,
                out_of_memory: exit.out_of_memory,
                message,
            };
            Outcome::Observed(Observation::Exited(name, exit))
        }));
    }

    fn executor(&self) -> Executor {
        Executor {
            shared: self.shared.clone(),
            view: self.view.clone(),
            files: self.entry.files.clone(),
            sources: self.sources.clone(),
            addresses: self.state.addresses.clone(),
        }
    }

    fn carry_out(&mut self, operation: &Operation) -> BoxFuture<'static, Outcome> {
        let executor = self.executor();
        let observed = Outcome::Observed;
        match operation.clone() {
            Operation::WriteVolumes => {
                self.sources.mark_seen();
                Box::pin(async move { observed(Observation::VolumesWritten(executor.write_volumes().await)) })
            }
            Operation::Connect => {
                Box::pin(async move { observed(Observation::Connected(executor.connect().await)) })
            }
            Operation::Disconnect => {
                Box::pin(async move { observed(Observation::Disconnected(executor.disconnect().await)) })
            }
            Operation::Remove => {
                // Controllers of Jobs read how the pod has ended, and keep its object until then.
                let last = self.status(Timestamp::now());
                let last = Some(last).filter(|last| self.report.accepted.as_ref() != Some(last));
                Box::pin(async move { observed(Observation::Removed(executor.remove(last).await)) })
            }
            Operation::Start(name) => {
                let attempt = self.attempt(&name);
                Box::pin(start(executor, name, attempt))
            }
            Operation::PostStart(name) => self.hook(name, true),
            Operation::PreStop(name) => self.hook(name, false),
            Operation::Probe(name, kind) => self.probe(name, kind),
            Operation::Signal(name, signal) => self.signal(&name, signal),
            Operation::Stop { .. } | Operation::Fail(_) => Box::pin(std::future::ready(Outcome::Nothing)),
        }
    }

    /// How often a container was restarted.
    fn attempt(&self, name: &str) -> u32 {
        self.state.containers.get(name).map_or(0, |state| state.restarts)
    }

    fn target(&self, name: &str) -> Option<Target> {
        let (_, view) = self.view.spec.container(name)?;
        Some(Target {
            address: self.state.addresses.first().copied(),
            view: view.clone(),
            container: self.entry.container(name)?,
        })
    }

    fn hook(&self, name: String, is_start: bool) -> BoxFuture<'static, Outcome> {
        let (target, attempt) = (self.target(&name), self.attempt(&name));
        let lifecycle = target.as_ref().map(|target| target.view.lifecycle.clone());
        let handler = lifecycle.and_then(|all| if is_start { all.post_start } else { all.pre_stop });
        Box::pin(async move {
            let result = match (&target, &handler) {
                (Some(target), Some(handler)) => target.handle(handler, None).await,
                _ => Ok(()),
            };
            let observation = if is_start {
                Observation::PostStartEnded(name.clone(), result)
            } else {
                Observation::PreStopEnded(name.clone(), result)
            };
            Outcome::ObservedOfRun(name, attempt, observation)
        })
    }

    fn probe(&self, name: String, kind: ProbeKind) -> BoxFuture<'static, Outcome> {
        let (target, attempt) = (self.target(&name), self.attempt(&name));
        Box::pin(async move {
            let Some(target) = target else {
                return Outcome::Nothing;
            };
            let Some(probe) = target.view.probe(kind) else {
                return Outcome::Nothing;
            };
            let limit = Duration::from_secs(probe.timeout_seconds.max(1).into());
            let result = target.handle(&probe.handler, Some(limit)).await;
            let observation = Observation::Probed(name.clone(), kind, result);
            Outcome::ObservedOfRun(name, attempt, observation)
        })
    }

    fn signal(&self, name: &str, signal: StopSignal) -> BoxFuture<'static, Outcome> {
        let Some(target) = self.target(name) else {
            return Box::pin(std::future::ready(Outcome::Nothing));
        };
        let own: Option<Signal> = target.view.lifecycle.stop_signal.parse().ok();
        let signal = match signal {
            StopSignal::Ask => own.unwrap_or(Signal::SIGTERM),
            StopSignal::Kill => Signal::SIGKILL,
        };
        Box::pin(async move {
            if let Err(error) = target.container.signal(signal).await {
                tracing::debug!(%error, "cannot signal a container, which may have ended");
            }
            Outcome::Nothing
        })
    }

    /// Stores the state, if it has changed.
    fn save(&mut self) {
        if self.state.removal.is_begun() {
            return;
        }
        let Ok(text) = serde_json::to_vec(&self.state) else {
            return;
        };
        let mut hasher = DefaultHasher::new();
        hasher.write(&text);
        let hash = hasher.finish();
        if std::mem::replace(&mut self.saved, hash) == hash {
            return;
        }
        if let Err(error) = replace(&self.entry.files.state(), &text) {
            tracing::warn!(%error, "cannot store the state of a pod: it starts again if the agent restarts");
        }
    }

    fn status(&mut self, now: Timestamp) -> Value {
        status(&self.view, &mut self.state, &self.shared.config.node_ips, now)
    }

    /// Writes the status, unless the API server has it.
    fn report(&mut self, now: Timestamp) {
        if self.state.removal.is_begun() {
            // The removal writes the last status. A deadline that stayed would wake the worker for ever.
            self.report.again = None;
            return;
        }
        let status = self.status(now);
        if self.report.accepted.as_ref() == Some(&status) {
            self.report.again = None;
            return;
        }
        if self.report.is_running || self.report.again.is_some_and(|again| again > Instant::now()) {
            return;
        }
        (self.report.is_running, self.report.again) = (true, None);
        let executor = self.executor();
        self.work.push(Box::pin(async move {
            let result = executor.write_status(&status).await;
            Outcome::Reported(status, result)
        }));
    }
}

async fn start(executor: Executor, name: String, attempt: u32) -> Outcome {
    match executor.start(name.clone(), attempt).await {
        Ok(program) => {
            let started = StartedContainer {
                id: program.container.id(),
                image_id: program.image_id,
            };
            let created = format!("Created container: {name}");
            let notices = [("Pulled", program.note), ("Created", created)];
            let notices = notices.map(|(reason, message)| Notice::normal(&name, reason, message));
            Outcome::Started(name, program.container, started, notices.into())
        }
        Err(error) => Outcome::Observed(Observation::Started(name, Err(error))),
    }
}

impl Report {
    fn take(&mut self, status: Value, result: Result<(), kube::Error>) {
        self.is_running = false;
        match result {
            Ok(()) => {
                self.accepted = Some(status);
                self.backoff.reset();
            }
            // The pod is gone, or was replaced.
            Err(kube::Error::Api(error)) if matches!(error.code, 404 | 409) => self.accepted = Some(status),
            Err(error) => {
                let why = svcnet_runtime::reason(&error);
                let pause = self
                    .backoff
                    .failed("cannot write the status of a pod, retrying", &why);
                self.again = Some(Instant::now() + pause);
            }
        }
    }
}
