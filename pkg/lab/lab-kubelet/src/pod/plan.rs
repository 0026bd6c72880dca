//! Plans the next operations of a pod.

use jiff::Timestamp;

use super::state::{
    Hook, PodFailure, PodState, Run, Running, StopSignal, outcome, restarts, saturating_add, seconds,
};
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
    PodTerminating,
    FailedStartup,
    FailedLiveness,
    FailedPostStart,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) operations: Vec<Operation>,
    /// When to plan again, unless an event occurs earlier.
    pub(crate) requeue_at: Option<Timestamp>,
    now: Timestamp,
}

pub(crate) fn plan(view: &PodView, state: &PodState, now: Timestamp) -> Plan {
    let mut plan = Plan {
        operations: Vec::new(),
        requeue_at: None,
        now,
    };

    if is_terminating(view, state) {
        plan.terminate(view, state);
    } else {
        if let Some(limit) = view.spec.active_deadline_seconds {
            let deadline = saturating_add(state.since, seconds(limit));
            plan.schedule(deadline, Operation::Fail(PodFailure::DeadlineExceeded));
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
    fn schedule(&mut self, due: Timestamp, operation: Operation) {
        if due <= self.now {
            self.operations.push(operation);
        } else {
            self.requeue_at = Some(self.requeue_at.map_or(due, |earliest| earliest.min(due)));
        }
    }

    fn run(&mut self, view: &PodView, state: &PodState) {
        let volumes = if state.volumes.is_done() {
            state.renewal
        } else {
            state.volumes.due()
        };
        if let Some(due) = volumes {
            self.schedule(due, Operation::WriteVolumes);
        }
        if let Some(due) = state.network.due() {
            self.schedule(due, Operation::Connect);
        }

        if !state.is_mounted || !state.network.is_done() {
            return;
        }

        let is_initialized = view
            .spec
            .containers
            .iter()
            .all(|container| *state.run(&container.name) != Run::Created);
        for (kind, container) in view.spec.all() {
            let next_may_start = self.start(view, state, kind, container);
            let blocks_later_containers = matches!(kind, ContainerKind::Init | ContainerKind::Sidecar);
            if blocks_later_containers && !next_may_start && !is_initialized {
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
        let retry_at = state
            .containers
            .get(name)
            .map_or(Timestamp::UNIX_EPOCH, |state| state.retry_at);

        match state.run(name) {
            Run::Created => {
                self.schedule(retry_at, Operation::Start(name.clone()));
                false
            }
            Run::Starting => false,
            Run::Running(running) => kind != ContainerKind::Init && is_started(container, running),
            Run::Terminated(termination) if restarts(view, name, termination.code) => {
                self.schedule(retry_at, Operation::Start(name.clone()));
                false
            }
            Run::Terminated(_) => true,
        }
    }

    /// Stops the containers, and then the pod. Sidecars stop after the others, in reverse order.
    fn terminate(&mut self, view: &PodView, state: &PodState) {
        let (sidecars, others): (Vec<_>, Vec<_>) = view
            .spec
            .all()
            .rev()
            .filter(|(_, container)| state.run(&container.name).is_live())
            .partition(|(kind, _)| *kind == ContainerKind::Sidecar);
        let next = match (others.as_slice(), sidecars.as_slice()) {
            ([], []) => return self.finish(view, state),
            ([], sidecars) => &sidecars[..1],
            (others, _) => others,
        };

        let grace = view.grace();
        for (_, container) in next {
            let Some(running) = state.running(&container.name) else {
                continue;
            };
            let is_stopping = running.stop.as_ref().is_some_and(|stop| stop.grace <= grace);
            if !is_stopping {
                self.operations.push(Operation::Stop {
                    container: container.name.clone(),
                    grace,
                    reason: StopReason::PodTerminating,
                });
            }
        }
    }

    fn finish(&mut self, view: &PodView, state: &PodState) {
        if state.network.is_running() || state.volumes.is_running() {
            return;
        }

        if state.network.has_started() && !state.disconnection.is_done() {
            if let Some(due) = state.disconnection.due() {
                self.schedule(due, Operation::Disconnect);
            }
            return;
        }

        if view.deletion.is_some()
            && let Some(due) = state.removal.due()
        {
            self.schedule(due, Operation::Remove);
        }
    }

    /// Plans the hooks, probes and signals of a running container.
    fn maintain(&mut self, view: &PodView, container: &Container, running: &Running) {
        let name = &container.name;
        if let Some(stop) = &running.stop {
            match (stop.sent, stop.pre_stop) {
                (None, Hook::Due) => self.operations.push(Operation::PreStop(name.clone())),
                (None, Hook::Running) => self.schedule(
                    stop.deadline,
                    Operation::Signal(name.clone(), StopSignal::Terminate),
                ),
                (None, _) => self
                    .operations
                    .push(Operation::Signal(name.clone(), StopSignal::Terminate)),
                (Some(StopSignal::Terminate), _) => {
                    self.schedule(stop.deadline, Operation::Signal(name.clone(), StopSignal::Kill));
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
            Hook::Due => {
                self.operations.push(Operation::PostStart(name.clone()));
                return;
            }
            Hook::Running => return,
            Hook::Done | Hook::Failed => {}
        }

        if let Some((reason, grace)) = restart_reason(container, running) {
            self.operations.push(Operation::Stop {
                container: name.clone(),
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
        if !state.is_running
            && let Some(probe) = container.probe(kind)
        {
            let due = state.due(probe, running.since);
            self.schedule(due, Operation::Probe(container.name.clone(), kind));
        }
    }
}

/// Why a container has to be restarted, and the grace period that its probe sets.
fn restart_reason(container: &Container, running: &Running) -> Option<(StopReason, Option<u64>)> {
    if running.post_start == Hook::Failed {
        return Some((StopReason::FailedPostStart, None));
    }

    for (kind, reason) in [
        (ProbeKind::Startup, StopReason::FailedStartup),
        (ProbeKind::Liveness, StopReason::FailedLiveness),
    ] {
        if let Some(probe) = container.probe(kind)
            && running.probe(kind).is_passing == Some(false)
        {
            return Some((reason, probe.termination_grace_period_seconds));
        }
    }

    None
}

/// Whether a container's start is complete: its hook and its startup probe have succeeded.
pub(crate) fn is_started(container: &Container, running: &Running) -> bool {
    running.post_start == Hook::Done
        && (container.startup_probe.is_none() || running.startup.is_passing == Some(true))
}

pub(crate) fn is_ready(container: &Container, running: &Running) -> bool {
    is_started(container, running)
        && (container.readiness_probe.is_none() || running.readiness.is_passing == Some(true))
}
