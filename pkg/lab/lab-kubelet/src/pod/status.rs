//! The status of a pod, as kubelets report it.

use std::net::IpAddr;

use jiff::Timestamp;
use serde_json::{Value, json};

use super::plan::{is_ready, is_started, is_terminating};
use super::state::{ContainerState, PodState, Run, Termination, outcome, restarts};
use super::transition::pod_text;
use super::view::{Container, ContainerKind, ObservedCondition, PodView, without_nulls};

/// The order in which a kubelet lists conditions.
pub(super) const CONDITION_ORDER: [&str; 5] = [
    "PodReadyToStartContainers",
    "Initialized",
    "Ready",
    "ContainersReady",
    "PodScheduled",
];

/// A condition without its transition time.
struct Condition {
    type_: &'static str,
    holds: bool,
    reason: Option<&'static str>,
    message: Option<String>,
}

/// The status of the pod on a node with these addresses.
pub(crate) fn status(view: &PodView, state: &mut PodState, node_ips: &[IpAddr], now: Timestamp) -> Value {
    let phase = phase(view, state);
    let conditions: Vec<Value> = conditions(view, state, phase)
        .into_iter()
        .map(|condition| state.timed(condition, now))
        .collect();
    let all = |kinds: &[ContainerKind]| -> Vec<Value> {
        let containers = view.spec.all().filter(|(kind, _)| kinds.contains(kind));
        containers
            .map(|(kind, container)| container_status(view, state, kind, container))
            .collect()
    };
    let ips = |addresses: &[IpAddr]| -> Vec<Value> { addresses.iter().map(|ip| json!({"ip": ip})).collect() };
    let mut status = json!({
        "phase": phase,
        "startTime": time(state.since),
        "conditions": conditions,
        "containerStatuses": all(&[ContainerKind::Main]),
        "hostIP": node_ips.first(),
        "hostIPs": ips(node_ips),
    });
    let optional = [
        (
            "initContainerStatuses",
            all(&[ContainerKind::Init, ContainerKind::Sidecar]),
        ),
        ("ephemeralContainerStatuses", all(&[ContainerKind::Ephemeral])),
    ];
    for (field, statuses) in optional {
        if !statuses.is_empty() {
            status[field] = statuses.into();
        }
    }
    if let Some(primary) = state.addresses.first() {
        status["podIP"] = json!(primary);
        status["podIPs"] = ips(&state.addresses).into();
    }
    if let Some(failure) = state.failure {
        status["reason"] = json!(failure.reason());
        status["message"] = json!(failure.message());
    }
    status
}

/// The API's format, with a precision of one second.
fn time(at: Timestamp) -> String {
    at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

fn is_live(run: &Run) -> bool {
    matches!(run, Run::Starting | Run::Running(_))
}

fn phase(view: &PodView, state: &PodState) -> &'static str {
    let ended = |has_succeeded| if has_succeeded { "Succeeded" } else { "Failed" };
    let mut main = view.spec.containers.iter().map(|container| {
        let run = state.run(&container.name);
        let has_run = state
            .containers
            .get(&container.name)
            .is_some_and(|state| state.last.is_some());
        (run, has_run)
    });
    if state.failure.is_some() {
        return "Failed";
    }
    let is_over = !view
        .spec
        .all()
        .any(|(_, container)| is_live(state.run(&container.name)));
    if let Some(has_succeeded) = outcome(view, state)
        && is_over
    {
        return ended(has_succeeded);
    }
    if view.deletion.is_some() && is_over {
        return ended(main.all(|(run, _)| matches!(run, Run::Ended(ended) if ended.code == 0)));
    }
    let is_initialized = view.spec.all().all(|(kind, container)| {
        let run = state.run(&container.name);
        kind != ContainerKind::Init || matches!(run, Run::Ended(ended) if ended.code == 0)
    });
    let waits = |(run, has_run): (&Run, bool)| match run {
        Run::Created | Run::Starting => !has_run,
        Run::Running(_) | Run::Ended(_) => false,
    };
    if !is_initialized || main.any(waits) {
        "Pending"
    } else {
        "Running"
    }
}

fn conditions(view: &PodView, state: &PodState, phase: &str) -> Vec<Condition> {
    let has_sandbox = state.is_mounted && state.network.is_done() && !state.disconnection.is_done();
    let mut all = vec![Condition::plain("PodReadyToStartContainers", has_sandbox)];
    let initializing = names(view, |kind, container| match (kind, state.run(&container.name)) {
        (ContainerKind::Init, Run::Ended(ended)) => ended.code != 0,
        (ContainerKind::Sidecar, Run::Running(running)) => !is_started(container, running),
        (kind, _) => matches!(kind, ContainerKind::Init | ContainerKind::Sidecar),
    });
    let unready = names(view, |kind, container| {
        let running = state.running(&container.name);
        let is_ready = running.is_some_and(|running| is_ready(container, running));
        matches!(kind, ContainerKind::Main | ContainerKind::Sidecar) && !is_ready
    });
    let initialized = Condition::unless(
        "Initialized",
        &initializing,
        "ContainersNotInitialized",
        "incomplete",
    );
    let over = |type_, holds, reason| Condition {
        reason: Some(reason),
        ..Condition::plain(type_, holds)
    };
    let ready = |type_| Condition::unless(type_, &unready, "ContainersNotReady", "unready");
    all.extend(match phase {
        "Succeeded" => [
            ("Initialized", true),
            ("Ready", false),
            ("ContainersReady", false),
        ]
        .map(|(type_, holds)| over(type_, holds, "PodCompleted")),
        "Failed" => [
            initialized,
            over("Ready", false, "PodFailed"),
            over("ContainersReady", false, "PodFailed"),
        ],
        _ => [initialized, gated(view, ready("Ready")), ready("ContainersReady")],
    });
    // The scheduler sets this condition, unless the pod specifies `nodeName` itself.
    let is_set = |condition: &ObservedCondition| condition.type_ == "PodScheduled";
    if state.conditions.contains_key("PodScheduled") || !view.observed.conditions.iter().any(is_set) {
        all.push(Condition::plain("PodScheduled", true));
    }
    all
}

/// The names of the containers that match a predicate.
fn names(view: &PodView, applies: impl Fn(ContainerKind, &Container) -> bool) -> Vec<String> {
    let all = view
        .spec
        .all()
        .filter(|(kind, container)| applies(*kind, container));
    all.map(|(_, container)| container.name.clone()).collect()
}

impl Condition {
    fn plain(type_: &'static str, holds: bool) -> Self {
        Self {
            type_,
            holds,
            reason: None,
            message: None,
        }
    }

    /// A condition that is true if `names` is empty.
    fn unless(type_: &'static str, names: &[String], reason: &'static str, what: &str) -> Self {
        if names.is_empty() {
            return Self::plain(type_, true);
        }
        Self {
            reason: Some(reason),
            message: Some(format!("containers with {what} status: [{}]", names.join(" "))),
            ..Self::plain(type_, false)
        }
    }
}

/// A pod is ready only if the conditions of its readiness gates are also true.
fn gated(view: &PodView, ready: Condition) -> Condition {
    let status = |type_: &str| {
        let mut conditions = view.observed.conditions.iter();
        let found = conditions.find(|condition| condition.type_ == type_);
        found.map(|condition| condition.status.as_str())
    };
    let closed: Vec<String> = view
        .spec
        .readiness_gates
        .iter()
        .filter_map(|gate| {
            let type_ = &gate.condition_type;
            match status(type_) {
                Some("True") => None,
                Some(status) => Some(format!(
                    "the status of pod readiness gate {type_:?} is not \"True\", but {status}"
                )),
                None => Some(format!(
                    "corresponding condition of pod readiness gate {type_:?} does not exist."
                )),
            }
        })
        .collect();
    if !ready.holds || closed.is_empty() {
        return ready;
    }
    Condition {
        holds: false,
        reason: Some("ReadinessGatesNotReady"),
        message: Some(closed.join(", ")),
        ..ready
    }
}

impl PodState {
    fn timed(&mut self, condition: Condition, now: Timestamp) -> Value {
        let Condition {
            type_, holds, reason, ..
        } = condition;
        let known = self.conditions.get(type_).copied();
        let (_, since) = known.filter(|(was, _)| *was == holds).unwrap_or((holds, now));
        self.conditions.insert(type_.to_string(), (holds, since));
        json!({
            "type": type_,
            "status": if holds { "True" } else { "False" },
            "reason": reason,
            "message": condition.message,
            "lastProbeTime": null,
            "lastTransitionTime": time(since),
        })
    }
}

fn container_status(view: &PodView, state: &PodState, kind: ContainerKind, container: &Container) -> Value {
    let new = ContainerState::default();
    let known = state.containers.get(&container.name).unwrap_or(&new);
    let running = state.running(&container.name);
    let is_done = matches!(&known.run, Run::Ended(ended) if ended.code == 0) && kind == ContainerKind::Init;
    let is_up = running.is_some_and(|running| is_ready(container, running));
    let (current, last) = states(view, state, container, known);
    let id = match &known.run {
        Run::Running(running) => Some(&running.id),
        Run::Ended(ended) => Some(&ended.id),
        _ => known.last.as_ref().map(|last| &last.id),
    };
    let mut status = json!({
        "name": container.name,
        "image": container.image,
        "imageID": known.image_id,
        "ready": is_up || is_done,
        "started": running.is_some_and(|running| is_started(container, running)),
        "restartCount": known.restarts,
        "state": current,
        "lastState": last.map_or(json!({}), |last| json!({"terminated": terminated(last)})),
    });
    if let Some(id) = id.filter(|id| !id.is_empty()) {
        status["containerID"] = json!(id);
    }
    without_nulls(status)
}

/// `state`, and the termination that `lastState` shows.
fn states<'a>(
    view: &PodView,
    state: &PodState,
    container: &Container,
    known: &'a ContainerState,
) -> (Value, Option<&'a Termination>) {
    let waiting =
        |reason: &str, message: Option<&str>| json!({"waiting": {"reason": reason, "message": message}});
    let last = known.last.as_ref();
    let starting = if view.spec.init_containers.is_empty() {
        "ContainerCreating"
    } else {
        "PodInitializing"
    };
    match &known.run {
        Run::Created | Run::Starting => match &known.refusal {
            Some(refusal) => (waiting(&refusal.reason, Some(&refusal.message)), last),
            None => (waiting(starting, None), last),
        },
        Run::Running(running) => (json!({"running": {"startedAt": time(running.since)}}), last),
        Run::Ended(ended) => {
            let is_back = !is_terminating(view, state) && restarts(view, &container.name, ended.code);
            if !is_back {
                return (json!({"terminated": terminated(ended)}), last);
            }
            let pause = known.again.duration_since(ended.finished).as_secs();
            let message = format!(
                "back-off {pause}s restarting failed container={} pod={}",
                container.name,
                pod_text(view)
            );
            (waiting("CrashLoopBackOff", Some(&message)), Some(ended))
        }
    }
}

fn terminated(ended: &Termination) -> Value {
    let text = |text: &str| Some(text.to_string()).filter(|text| !text.is_empty());
    json!({
        "exitCode": ended.code,
        "reason": ended.reason,
        "message": text(&ended.message),
        "startedAt": time(ended.started),
        "finishedAt": time(ended.finished),
        "containerID": text(&ended.id),
    })
}
