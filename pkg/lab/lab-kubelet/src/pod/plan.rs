//! Plans the next operations of a pod.

use jiff::Timestamp;

use super::state::{Hook, PodFailure, PodState, Run, Running, StopSignal, later, outcome, restarts, seconds};
use super::view::{Container, ContainerKind, PodView, ProbeKind};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Operation {
    /// Create the volumes, or update their files.
    WriteVolumes,
    Connect,
    Start(String),
    PostStart(String),
    Probe(String, ProbeKind),
    /// Begin to stop a container, with a grace period in seconds.
    Stop {
        container: String,
        grace: u64,
        reason: StopReason,
    },
    PreStop(String),
    Signal(String, StopSignal),
    Fail(PodFailure),
    Disconnect,
    /// Delete the pod's files, then its object.
    Remove,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopReason {
    PodEnds,
    FailedStartup,
    FailedLiveness,
    FailedPostStart,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) operations: Vec<Operation>,
    /// When to plan again, unless an event occurs earlier.
    pub(crate) again: Option<Timestamp>,
    now: Timestamp,
}

pub(crate) fn plan(view: &PodView, state: &PodState, now: Timestamp) -> Plan {
    let mut plan = Plan {
        operations: Vec::new(),
        again: None,
        now,
    };
    if is_terminating(view, state) {
        plan.end(view, state);
    } else {
        if let Some(limit) = view.spec.active_deadline_seconds {
            let deadline = later(state.since, seconds(limit));
            plan.at(deadline, Operation::Fail(PodFailure::DeadlineExceeded));
        }
        plan.run(view, state);
    }
    for (_, container) in view.spec.all() {
        if let Some(running) = state.running(&container.name) {
            plan.maintain(view, container, running);
        }
    }
    plan
}

/// Whether the pod is terminating, so that no container starts any more.
pub(crate) fn is_terminating(view: &PodView, state: &PodState) -> bool {
    view.deletion.is_some() || state.failure.is_some() || outcome(view, state).is_some()
}

impl Plan {
    fn at(&mut self, due: Timestamp, operation: Operation) {
        if due <= self.now {
            self.operations.push(operation);
        } else {
            self.again = Some(self.again.map_or(due, |again| again.min(due)));
        }
    }

    fn run(&mut self, view: &PodView, state: &PodState) {
        let renewal = state.renewal.filter(|_| state.volumes.is_done());
        let volumes = state.volumes.due().or(renewal);
        if let Some(due) = volumes {
            self.at(due, Operation::WriteVolumes);
        }
        if let Some(due) = state.network.due() {
            self.at(due, Operation::Connect);
        }
        if !state.is_mounted || !state.network.is_done() {
            return;
        }
        let mut main = view.spec.containers.iter();
        let is_initialized = main.all(|container| *state.run(&container.name) != Run::Created);
        for (kind, container) in view.spec.all() {
            let is_up = self.start(view, state, kind, container);
            let is_first = matches!(kind, ContainerKind::Init | ContainerKind::Sidecar);
            if is_first && !is_up && !is_initialized {
                return;
            }
        }
    }

    /// Starts a container if it is time to. Returns whether the next one may start.
    fn start(
        &mut self,
        view: &PodView,
        state: &PodState,
        kind: ContainerKind,
        container: &Container,
    ) -> bool {
        let name = &container.name;
        let again = state
            .containers
            .get(name)
            .map_or(Timestamp::UNIX_EPOCH, |state| state.again);
        match state.run(name) {
            Run::Created => {
                self.at(again, Operation::Start(name.clone()));
                false
            }
            Run::Starting => false,
            Run::Running(running) => kind != ContainerKind::Init && is_started(container, running),
            Run::Ended(ended) if restarts(view, name, ended.code) => {
                self.at(again, Operation::Start(name.clone()));
                false
            }
            Run::Ended(_) => true,
        }
    }

    /// Stops the containers, and then the pod. Sidecars stop after the others, in reverse order.
    fn end(&mut self, view: &PodView, state: &PodState) {
        let is_live = |name: &str| matches!(state.run(name), Run::Starting | Run::Running(_));
        let live = || {
            let all = view.spec.all().rev();
            all.filter(|(_, container)| is_live(&container.name))
        };
        let is_sidecar = |kind: ContainerKind| kind == ContainerKind::Sidecar;
        let mut next: Vec<&Container> = live()
            .filter(|(kind, _)| !is_sidecar(*kind))
            .map(|(_, container)| container)
            .collect();
        if next.is_empty() {
            next.extend(live().next().map(|(_, container)| container));
        }
        let grace = view.grace();
        for container in &next {
            let running = state.running(&container.name);
            let is_asked = |running: &Running| running.stop.as_ref().is_some_and(|stop| stop.grace <= grace);
            if running.is_some_and(|running| !is_asked(running)) {
                self.operations.push(Operation::Stop {
                    container: container.name.clone(),
                    grace,
                    reason: StopReason::PodEnds,
                });
            }
        }
        if next.is_empty() {
            self.finish(view, state);
        }
    }

    fn finish(&mut self, view: &PodView, state: &PodState) {
        if state.network.is_running() || state.volumes.is_running() {
            return;
        }
        if state.network.is_begun() && !state.disconnection.is_done() {
            if let Some(due) = state.disconnection.due() {
                self.at(due, Operation::Disconnect);
            }
            return;
        }
        if view.deletion.is_some()
            && let Some(due) = state.removal.due()
        {
            self.at(due, Operation::Remove);
        }
    }

    /// Plans the hooks, probes and signals of a running container.
    fn maintain(&mut self, view: &PodView, container: &Container, running: &Running) {
        let name = || container.name.clone();
        if let Some(stop) = &running.stop {
            match (stop.sent, stop.pre_stop) {
                (None, Hook::Due) => self.operations.push(Operation::PreStop(name())),
                (None, Hook::Running) => self.at(stop.deadline, Operation::Signal(name(), StopSignal::Ask)),
                (None, _) => self.operations.push(Operation::Signal(name(), StopSignal::Ask)),
                (Some(StopSignal::Ask), _) => {
                    self.at(stop.deadline, Operation::Signal(name(), StopSignal::Kill));
                }
                (Some(StopSignal::Kill), _) => return,
            }
            // Clients of a terminating pod still depend on its readiness.
            if is_started(container, running) {
                self.probe(container, running, ProbeKind::Readiness);
            }
            return;
        }
        match running.post_start {
            Hook::Due => return self.operations.push(Operation::PostStart(name())),
            Hook::Running => return,
            Hook::Done | Hook::Failed => {}
        }
        if let Some((reason, grace)) = failure(container, running) {
            self.operations.push(Operation::Stop {
                container: name(),
                grace: grace.unwrap_or_else(|| view.grace()),
                reason,
            });
        } else if is_started(container, running) {
            self.probe(container, running, ProbeKind::Liveness);
            self.probe(container, running, ProbeKind::Readiness);
        } else {
            self.probe(container, running, ProbeKind::Startup);
        }
    }

    fn probe(&mut self, container: &Container, running: &Running, kind: ProbeKind) {
        let state = running.probe(kind);
        if let Some(probe) = container.probe(kind).filter(|_| !state.is_running) {
            let due = state.due(probe, running.since);
            self.at(due, Operation::Probe(container.name.clone(), kind));
        }
    }
}

/// Why a container has to be restarted, and the grace period that its probe sets.
fn failure(container: &Container, running: &Running) -> Option<(StopReason, Option<u64>)> {
    if running.post_start == Hook::Failed {
        return Some((StopReason::FailedPostStart, None));
    }
    [
        (ProbeKind::Startup, StopReason::FailedStartup),
        (ProbeKind::Liveness, StopReason::FailedLiveness),
    ]
    .into_iter()
    .find_map(|(kind, reason)| {
        let probe = container.probe(kind)?;
        let has_failed = running.probe(kind).passes == Some(false);
        has_failed.then_some((reason, probe.termination_grace_period_seconds))
    })
}

/// Whether a container's start is complete: its hook and its startup probe have succeeded.
pub(crate) fn is_started(container: &Container, running: &Running) -> bool {
    running.post_start == Hook::Done
        && (container.startup_probe.is_none() || running.startup.passes == Some(true))
}

pub(crate) fn is_ready(container: &Container, running: &Running) -> bool {
    is_started(container, running)
        && (container.readiness_probe.is_none() || running.readiness.passes == Some(true))
}
