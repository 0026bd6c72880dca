//! The status of a pod, as kubelets report it.

use std::net::IpAddr;

use jiff::Timestamp;
use svcnet_model::read::condition::ConditionStatus;

use super::plan::{is_ready, is_started, is_terminating};
use super::state::{ContainerState, PodFailure, PodState, Run, Termination, outcome, restarts};
use super::status_types::{
    ConditionReason, ConditionType, ContainerStatus, CurrentState, HostAddresses, IpEntry, LastState,
    PodCondition, PodPhase, PodStatus, Terminated, WaitingReason,
};
use super::transition::format_pod;
use super::view::{Container, ContainerKind, PodView};

impl PodPhase {
    fn finished(has_succeeded: bool) -> Self {
        if has_succeeded {
            Self::Succeeded
        } else {
            Self::Failed
        }
    }
}

/// A condition without its transition time.
struct Condition {
    type_: ConditionType,
    is_true: bool,
    reason: Option<ConditionReason>,
    message: Option<String>,
}

/// The status of the pod on a node with these addresses.
pub(crate) fn status(view: &PodView, state: &mut PodState, node_ips: &[IpAddr], now: Timestamp) -> PodStatus {
    let phase = phase(view, state);
    let conditions = conditions(view, state, phase)
        .into_iter()
        .map(|condition| state.render_condition(condition, now))
        .collect();

    PodStatus {
        phase,
        start_time: time(state.since),
        conditions,
        container_statuses: container_statuses(view, state, &[ContainerKind::Main]),
        host: Some(HostAddresses {
            primary: node_ips.first().copied(),
            all: ip_entries(node_ips),
        }),
        init_container_statuses: container_statuses(
            view,
            state,
            &[ContainerKind::Init, ContainerKind::Sidecar],
        ),
        ephemeral_container_statuses: container_statuses(view, state, &[ContainerKind::Ephemeral]),
        pod_ip: state.addresses.first().copied(),
        pod_ips: ip_entries(&state.addresses),
        reason: state.failure.map(PodFailure::reason),
        message: state.failure.map(PodFailure::message),
    }
}

fn container_statuses(view: &PodView, state: &PodState, kinds: &[ContainerKind]) -> Vec<ContainerStatus> {
    view.spec
        .all()
        .filter(|(kind, _)| kinds.contains(kind))
        .map(|(kind, container)| container_status(view, state, kind, container))
        .collect()
}

fn ip_entries(addresses: &[IpAddr]) -> Vec<IpEntry> {
    addresses.iter().map(|ip| IpEntry { ip: *ip }).collect()
}

/// The API's format, with a precision of one second.
fn time(at: Timestamp) -> String {
    at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

fn phase(view: &PodView, state: &PodState) -> PodPhase {
    if state.failure.is_some() {
        return PodPhase::Failed;
    }

    let main = &view.spec.containers;
    let is_stopped = !view
        .spec
        .all()
        .any(|(_, container)| state.run(&container.name).is_live());
    if is_stopped && let Some(has_succeeded) = outcome(view, state) {
        return PodPhase::finished(has_succeeded);
    }
    if is_stopped && view.deletion.is_some() {
        return PodPhase::finished(main.iter().all(|container| has_completed(state, container)));
    }

    let is_initialized = view
        .spec
        .all()
        .all(|(kind, container)| kind != ContainerKind::Init || has_completed(state, container));
    if is_initialized && main.iter().all(|container| has_ever_started(state, container)) {
        PodPhase::Running
    } else {
        PodPhase::Pending
    }
}

fn has_completed(state: &PodState, container: &Container) -> bool {
    state.run(&container.name).exit_code() == Some(0)
}

fn has_ever_started(state: &PodState, container: &Container) -> bool {
    state
        .containers
        .get(&container.name)
        .is_some_and(|state| match state.run {
            Run::Created | Run::Starting => state.last.is_some(),
            Run::Running(_) | Run::Terminated(_) => true,
        })
}

fn conditions(view: &PodView, state: &PodState, phase: PodPhase) -> Vec<Condition> {
    let has_sandbox = state.is_mounted && state.network.is_done() && !state.disconnection.is_done();
    let mut conditions = vec![Condition::new(
        ConditionType::PodReadyToStartContainers,
        has_sandbox,
    )];

    let initializing = container_names(view, |kind, container| match (kind, state.run(&container.name)) {
        (ContainerKind::Init, Run::Terminated(termination)) => termination.code != 0,
        (ContainerKind::Sidecar, Run::Running(running)) => !is_started(container, running),
        (kind, _) => matches!(kind, ContainerKind::Init | ContainerKind::Sidecar),
    });
    let unready = container_names(view, |kind, container| {
        let running = state.running(&container.name);
        let is_ready = running.is_some_and(|running| is_ready(container, running));
        matches!(kind, ContainerKind::Main | ContainerKind::Sidecar) && !is_ready
    });
    let initialized = Condition::for_containers(
        ConditionType::Initialized,
        &initializing,
        ConditionReason::ContainersNotInitialized,
        "incomplete",
    );

    conditions.extend(match phase {
        PodPhase::Succeeded => [
            Condition::with_reason(ConditionType::Initialized, true, ConditionReason::PodCompleted),
            Condition::with_reason(ConditionType::Ready, false, ConditionReason::PodCompleted),
            Condition::with_reason(
                ConditionType::ContainersReady,
                false,
                ConditionReason::PodCompleted,
            ),
        ],
        PodPhase::Failed => [
            initialized,
            Condition::with_reason(ConditionType::Ready, false, ConditionReason::PodFailed),
            Condition::with_reason(ConditionType::ContainersReady, false, ConditionReason::PodFailed),
        ],
        PodPhase::Pending | PodPhase::Running => [
            initialized,
            apply_readiness_gates(
                view,
                Condition::for_containers(
                    ConditionType::Ready,
                    &unready,
                    ConditionReason::ContainersNotReady,
                    "unready",
                ),
            ),
            Condition::for_containers(
                ConditionType::ContainersReady,
                &unready,
                ConditionReason::ContainersNotReady,
                "unready",
            ),
        ],
    });

    // The scheduler sets this condition, unless the pod specifies `nodeName` itself.
    let scheduled = ConditionType::PodScheduled.name();
    if state.conditions.contains_key(scheduled) || view.observed.condition(scheduled).is_none() {
        conditions.push(Condition::new(ConditionType::PodScheduled, true));
    }

    conditions
}

/// The names of the containers that match a predicate.
fn container_names(view: &PodView, applies: impl Fn(ContainerKind, &Container) -> bool) -> Vec<String> {
    view.spec
        .all()
        .filter(|(kind, container)| applies(*kind, container))
        .map(|(_, container)| container.name.clone())
        .collect()
}

impl Condition {
    fn new(type_: ConditionType, is_true: bool) -> Self {
        Self {
            type_,
            is_true,
            reason: None,
            message: None,
        }
    }

    fn with_reason(type_: ConditionType, is_true: bool, reason: ConditionReason) -> Self {
        Self {
            reason: Some(reason),
            ..Self::new(type_, is_true)
        }
    }

    /// A condition that is true if `container_names` is empty.
    fn for_containers(
        type_: ConditionType,
        container_names: &[String],
        reason: ConditionReason,
        what: &str,
    ) -> Self {
        if container_names.is_empty() {
            return Self::new(type_, true);
        }

        Self {
            reason: Some(reason),
            message: Some(format!(
                "containers with {what} status: [{}]",
                container_names.join(" ")
            )),
            ..Self::new(type_, false)
        }
    }
}

/// A pod is ready only if the conditions of its readiness gates are also true.
fn apply_readiness_gates(view: &PodView, ready: Condition) -> Condition {
    let unmet_gates: Vec<String> = view
        .spec
        .readiness_gates
        .iter()
        .filter_map(|gate| {
            let type_ = &gate.condition_type;
            match view.observed.condition(type_) {
                Some(status) if ConditionStatus::True.matches(status) => None,
                Some(status) => Some(format!(
                    "the status of pod readiness gate {type_:?} is not \"True\", but {status}"
                )),
                None => Some(format!(
                    "corresponding condition of pod readiness gate {type_:?} does not exist."
                )),
            }
        })
        .collect();

    if !ready.is_true || unmet_gates.is_empty() {
        return ready;
    }
    Condition {
        is_true: false,
        reason: Some(ConditionReason::ReadinessGatesNotReady),
        message: Some(unmet_gates.join(", ")),
        ..ready
    }
}

impl PodState {
    /// Renders a condition, and records the time of its last transition.
    fn render_condition(&mut self, condition: Condition, now: Timestamp) -> PodCondition {
        let Condition {
            type_,
            is_true,
            reason,
            message,
        } = condition;
        let since = match self.conditions.get(type_.name()) {
            Some(&(was_true, since)) if was_true == is_true => since,
            _ => now,
        };
        self.conditions.insert(type_.name().to_string(), (is_true, since));

        PodCondition {
            type_,
            status: ConditionStatus::from(is_true).as_str(),
            reason,
            message,
            last_probe_time: None,
            last_transition_time: time(since),
        }
    }
}

fn container_status(
    view: &PodView,
    state: &PodState,
    kind: ContainerKind,
    container: &Container,
) -> ContainerStatus {
    let initial = ContainerState::default();
    let container_state = state.containers.get(&container.name).unwrap_or(&initial);
    let running = state.running(&container.name);
    let is_done = kind == ContainerKind::Init && has_completed(state, container);
    let is_running_and_ready = running.is_some_and(|running| is_ready(container, running));
    let (current, last) = states(view, state, container, container_state);

    let id = match &container_state.run {
        Run::Running(running) => Some(&running.id),
        Run::Terminated(termination) => Some(&termination.id),
        _ => container_state.last.as_ref().map(|last| &last.id),
    };

    ContainerStatus {
        name: container.name.clone(),
        image: container.image.clone(),
        image_id: container_state.image_id.clone(),
        ready: is_running_and_ready || is_done,
        started: running.is_some_and(|running| is_started(container, running)),
        restart_count: container_state.restarts,
        state: current,
        last_state: LastState {
            terminated: last.map(terminated),
        },
        container_id: id.cloned().unwrap_or_default(),
    }
}

/// Returns a container's `state`, and the termination for its `lastState`.
fn states<'a>(
    view: &PodView,
    state: &PodState,
    container: &Container,
    container_state: &'a ContainerState,
) -> (CurrentState, Option<&'a Termination>) {
    let last = container_state.last.as_ref();
    let starting = if view.spec.init_containers.is_empty() {
        WaitingReason::ContainerCreating
    } else {
        WaitingReason::PodInitializing
    };

    match &container_state.run {
        Run::Created | Run::Starting => match &container_state.rejection {
            Some(rejection) => {
                let reason = WaitingReason::Rejected(rejection.reason.clone());
                (waiting(reason, Some(rejection.message.clone())), last)
            }
            None => (waiting(starting, None), last),
        },
        Run::Running(running) => {
            let started_at = time(running.since);
            (CurrentState::Running { started_at }, last)
        }
        Run::Terminated(termination) => {
            let will_restart =
                !is_terminating(view, state) && restarts(view, &container.name, termination.code);
            if !will_restart {
                return (CurrentState::Terminated(terminated(termination)), last);
            }

            let delay = container_state
                .retry_at
                .duration_since(termination.finished)
                .as_secs();
            let message = format!(
                "back-off {delay}s restarting failed container={} pod={}",
                container.name,
                format_pod(view)
            );
            let current = waiting(WaitingReason::CrashLoopBackOff, Some(message));
            (current, Some(termination))
        }
    }
}

fn waiting(reason: WaitingReason, message: Option<String>) -> CurrentState {
    CurrentState::Waiting { reason, message }
}

fn terminated(termination: &Termination) -> Terminated {
    Terminated {
        exit_code: termination.code,
        reason: termination.reason.clone(),
        message: termination.message.clone(),
        started_at: time(termination.started),
        finished_at: time(termination.finished),
        container_id: termination.id.clone(),
    }
}
