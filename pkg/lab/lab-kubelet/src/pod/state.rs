//! The state of a pod. It is stored, so that a restarted agent resumes where the previous one stopped.

use std::collections::BTreeMap;
use std::net::IpAddr;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::view::{ContainerKind, PodView, Probe, ProbeKind, RestartPolicy};

/// The kubelet's back-off: the first restart at once, then after 10 s, doubled up to 5 min, and reset after
/// 10 min of running.
const BACKOFF_FIRST: u32 = 10;
const BACKOFF_MAX: u32 = 300;
const BACKOFF_RESET: SignedDuration = SignedDuration::from_mins(10);
/// Back-off for retrying a failed operation, such as connecting the pod, in milliseconds.
const RETRY_FIRST_MS: u32 = 200;
const RETRY_MAX_MS: u32 = 30_000;
/// The delay after the first failed probe, in milliseconds, and how often it is doubled.
const PROBE_DELAY_FIRST_MS: i64 = 50;
const PROBE_DOUBLINGS: u32 = 8;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PodState {
    /// The pod's `status.startTime`.
    pub(crate) since: Timestamp,
    /// Writes the files of ConfigMaps, Secrets and tokens. Due again when these change.
    pub(crate) volumes: RetriedAction,
    /// Whether all volumes exist.
    pub(crate) is_mounted: bool,
    /// When a token has to be renewed.
    pub(crate) renewal: Option<Timestamp>,
    pub(crate) network: RetriedAction,
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) containers: BTreeMap<String, ContainerState>,
    /// Why the node has terminated the pod.
    pub(crate) failure: Option<PodFailure>,
    /// When the pod began to terminate.
    #[serde(rename = "ending")]
    pub(crate) terminating_since: Option<Timestamp>,
    pub(crate) disconnection: RetriedAction,
    pub(crate) removal: RetriedAction,
    /// The status and the last transition time of each condition, by type.
    pub(crate) conditions: BTreeMap<String, (bool, Timestamp)>,
}

/// An action that runs once, and is retried after a failure.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RetriedAction {
    phase: Phase,
    /// Whether the action was ever started.
    #[serde(rename = "is_begun")]
    has_started: bool,
    /// The time of the next attempt after a failure.
    #[serde(rename = "again")]
    retry_at: Timestamp,
    /// The delay before that attempt.
    #[serde(rename = "pause_ms")]
    backoff_ms: u32,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
enum Phase {
    #[default]
    Due,
    Running,
    /// Running, and due again afterwards.
    Outdated,
    Done,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PodFailure {
    /// `activeDeadlineSeconds` has expired.
    DeadlineExceeded,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ContainerState {
    pub(crate) run: Run,
    /// Why the container cannot start, for example because a ConfigMap is missing.
    #[serde(rename = "refusal")]
    pub(crate) rejection: Option<StartRejection>,
    /// Identifies what runs in place of the image.
    pub(crate) image_id: String,
    pub(crate) restarts: u32,
    /// The run before the current one.
    pub(crate) last: Option<Termination>,
    /// The earliest time of the next start.
    #[serde(rename = "again")]
    pub(crate) retry_at: Timestamp,
    /// The restart delay after the next exit.
    #[serde(rename = "pause")]
    pub(crate) backoff_seconds: u32,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) enum Run {
    #[default]
    Created,
    Starting,
    Running(Running),
    #[serde(rename = "Ended")]
    Terminated(Termination),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StartRejection {
    /// The waiting reason, as in `CreateContainerConfigError`.
    pub(crate) reason: String,
    pub(crate) message: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Running {
    pub(crate) id: String,
    pub(crate) since: Timestamp,
    pub(crate) post_start: Hook,
    pub(crate) startup: ProbeState,
    pub(crate) liveness: ProbeState,
    pub(crate) readiness: ProbeState,
    pub(crate) stop: Option<Stop>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Hook {
    #[default]
    Due,
    Running,
    Done,
    Failed,
}

/// The progress of stopping a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stop {
    /// The grace period, in seconds.
    pub(crate) grace: u64,
    /// When the container is killed.
    pub(crate) deadline: Timestamp,
    pub(crate) pre_stop: Hook,
    pub(crate) sent: Option<StopSignal>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum StopSignal {
    /// SIGTERM, or the container's `stopSignal`.
    #[serde(rename = "Ask")]
    Terminate,
    Kill,
}

/// The state of a probe. Only the result is stored: a restarted agent probes again.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ProbeState {
    /// `None` before the first result that counts.
    #[serde(rename = "passes")]
    pub(crate) is_passing: Option<bool>,
    #[serde(skip)]
    pub(crate) is_running: bool,
    /// The time of the next probe.
    #[serde(skip)]
    pub(crate) next: Timestamp,
    /// Failures count only from this time on.
    #[serde(skip)]
    counted_from: Timestamp,
    /// How many results in a row contradict `is_passing`.
    #[serde(skip)]
    consecutive_results: u32,
    #[serde(skip)]
    early_attempts: u32,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Termination {
    pub(crate) id: String,
    pub(crate) code: i32,
    pub(crate) reason: String,
    pub(crate) message: String,
    pub(crate) started: Timestamp,
    pub(crate) finished: Timestamp,
}

impl RetriedAction {
    /// When to start; `None` if the action is running or done.
    pub(crate) fn due(self) -> Option<Timestamp> {
        match self.phase {
            Phase::Due => Some(self.retry_at),
            Phase::Running | Phase::Outdated | Phase::Done => None,
        }
    }

    pub(crate) fn is_running(self) -> bool {
        matches!(self.phase, Phase::Running | Phase::Outdated)
    }

    pub(crate) fn is_done(self) -> bool {
        self.phase == Phase::Done
    }

    pub(crate) fn has_started(self) -> bool {
        self.has_started
    }

    pub(super) fn begin(&mut self) {
        self.phase = Phase::Running;
        self.has_started = true;
    }

    pub(super) fn complete(&mut self, has_succeeded: bool, now: Timestamp) {
        if has_succeeded {
            let is_outdated = self.phase == Phase::Outdated;
            self.phase = if is_outdated { Phase::Due } else { Phase::Done };
            self.retry_at = Timestamp::UNIX_EPOCH;
            self.backoff_ms = 0;
        } else {
            self.phase = Phase::Due;
            self.backoff_ms = (self.backoff_ms * 2).clamp(RETRY_FIRST_MS, RETRY_MAX_MS);
            self.retry_at = saturating_add(now, SignedDuration::from_millis(self.backoff_ms.into()));
        }
    }

    /// Makes the action due again, because its inputs have changed.
    pub(super) fn invalidate(&mut self) {
        self.retry_at = Timestamp::UNIX_EPOCH;
        self.phase = if self.is_running() {
            Phase::Outdated
        } else {
            Phase::Due
        };
    }

    fn resume(&mut self) {
        if self.is_running() {
            self.phase = Phase::Due;
        }
    }
}

/// Adds a duration, saturating at the maximum timestamp.
pub(crate) fn saturating_add(from: Timestamp, by: SignedDuration) -> Timestamp {
    from.checked_add(by).unwrap_or(Timestamp::MAX)
}

pub(crate) fn seconds(seconds: impl Into<i64>) -> SignedDuration {
    SignedDuration::from_secs(seconds.into())
}

impl PodState {
    pub(crate) fn new(now: Timestamp) -> Self {
        Self {
            since: now,
            ..Self::default()
        }
    }

    pub(crate) fn run(&self, name: &str) -> &Run {
        self.containers
            .get(name)
            .map_or(&Run::Created, |container| &container.run)
    }

    pub(crate) fn running(&self, name: &str) -> Option<&Running> {
        match self.run(name) {
            Run::Running(running) => Some(running),
            _ => None,
        }
    }

    pub(super) fn running_mut(&mut self, name: &str) -> Option<&mut Running> {
        match &mut self.containers.get_mut(name)?.run {
            Run::Running(running) => Some(running),
            _ => None,
        }
    }

    /// Resumes after a restart of the agent. `adopted` has the IDs of the containers that are still
    /// reachable, by name. If the network namespace is gone, the pod is restarted.
    pub(crate) fn resume(
        &mut self,
        view: &PodView,
        adopted: &BTreeMap<String, String>,
        has_network: bool,
        now: Timestamp,
    ) {
        for action in [
            &mut self.volumes,
            &mut self.network,
            &mut self.disconnection,
            &mut self.removal,
        ] {
            action.resume();
        }

        let has_finished = outcome(view, self).is_some();
        for (name, container) in &mut self.containers {
            container.resume(adopted.get(name), now);
        }
        if has_network || has_finished || self.terminating_since.is_some() {
            return;
        }

        self.network.invalidate();
        self.addresses.clear();
        for (kind, container) in view.spec.all() {
            let Some(state) = self.containers.get_mut(&container.name) else {
                continue;
            };
            let Run::Terminated(termination) = &state.run else {
                continue;
            };
            if kind == ContainerKind::Init || restarts(view, &container.name, termination.code) {
                state.last = Some(termination.clone());
                state.restarts += 1;
                state.run = Run::Created;
            }
        }
    }
}

impl Run {
    pub(crate) fn is_live(&self) -> bool {
        matches!(self, Self::Starting | Self::Running(_))
    }

    pub(crate) fn exit_code(&self) -> Option<i32> {
        match self {
            Self::Terminated(termination) => Some(termination.code),
            _ => None,
        }
    }
}

impl ContainerState {
    fn resume(&mut self, adopted_id: Option<&String>, now: Timestamp) {
        if self.run == Run::Starting
            && let Some(id) = adopted_id
        {
            self.run = Run::Running(Running {
                id: id.clone(),
                since: now,
                ..Running::default()
            });
        }

        match &mut self.run {
            Run::Running(running) if adopted_id.is_some() => {
                running.post_start.resume();
                if let Some(stop) = &mut running.stop {
                    stop.pre_stop.resume();
                }
            }
            Run::Running(running) => {
                let id = running.id.clone();
                let started = running.since;
                self.mark_lost(id, started, now);
            }
            Run::Starting => self.mark_lost(String::new(), now, now),
            Run::Created | Run::Terminated(_) => {}
        }
    }

    /// Records an exit whose status is unknown, as after a reboot.
    fn mark_lost(&mut self, id: String, started: Timestamp, now: Timestamp) {
        self.run = Run::Terminated(Termination {
            id,
            code: 255,
            reason: "Unknown".to_string(),
            message: String::new(),
            started,
            finished: now,
        });
    }

    pub(super) fn record_termination(&mut self, termination: Termination) {
        let run_time = termination.finished.duration_since(termination.started);
        if run_time >= BACKOFF_RESET {
            self.backoff_seconds = 0;
        }

        self.retry_at = saturating_add(termination.finished, seconds(self.backoff_seconds));
        self.backoff_seconds = (self.backoff_seconds * 2).clamp(BACKOFF_FIRST, BACKOFF_MAX);
        self.run = Run::Terminated(termination);
    }
}

impl Hook {
    fn resume(&mut self) {
        if *self == Self::Running {
            *self = Self::Due;
        }
    }
}

impl Running {
    pub(crate) fn probe(&self, kind: ProbeKind) -> &ProbeState {
        match kind {
            ProbeKind::Startup => &self.startup,
            ProbeKind::Liveness => &self.liveness,
            ProbeKind::Readiness => &self.readiness,
        }
    }

    pub(super) fn probe_mut(&mut self, kind: ProbeKind) -> &mut ProbeState {
        match kind {
            ProbeKind::Startup => &mut self.startup,
            ProbeKind::Liveness => &mut self.liveness,
            ProbeKind::Readiness => &mut self.readiness,
        }
    }
}

impl ProbeState {
    /// When to probe next.
    pub(crate) fn due(&self, probe: &Probe, since: Timestamp) -> Timestamp {
        self.next
            .max(saturating_add(since, seconds(probe.initial_delay_seconds)))
    }

    /// Records a result, and returns whether it counts.
    ///
    /// Until the first success, a container is probed more often than its period, so that it becomes ready as
    /// early as possible. These additional failures do not count.
    pub(super) fn record(
        &mut self,
        succeeded: bool,
        probe: &Probe,
        since: Timestamp,
        now: Timestamp,
    ) -> bool {
        self.is_running = false;
        let first = saturating_add(since, seconds(probe.initial_delay_seconds.max(1)));
        self.counted_from = self.counted_from.max(first);

        let is_counted = succeeded || now >= self.counted_from;
        if is_counted {
            self.counted_from = saturating_add(now, seconds(probe.period_seconds.max(1)));
        }

        self.next = self.counted_from;
        if self.is_passing.is_none() && !succeeded {
            let early_retry = saturating_add(
                now,
                SignedDuration::from_millis(PROBE_DELAY_FIRST_MS << self.early_attempts),
            );
            self.next = early_retry.min(self.counted_from);
            self.early_attempts = (self.early_attempts + 1).min(PROBE_DOUBLINGS);
        }

        if is_counted {
            self.count(succeeded, probe);
        }
        is_counted
    }

    fn count(&mut self, succeeded: bool, probe: &Probe) {
        if self.is_passing == Some(succeeded) {
            self.consecutive_results = 0;
            return;
        }

        self.consecutive_results += 1;
        let threshold = if succeeded {
            probe.success_threshold
        } else {
            probe.failure_threshold
        };

        if self.consecutive_results >= threshold {
            self.is_passing = Some(succeeded);
            self.consecutive_results = 0;
        }
    }
}

/// Whether a container that exited with this code is restarted.
pub(crate) fn restarts(view: &PodView, name: &str, code: i32) -> bool {
    let Some((kind, container)) = view.spec.container(name) else {
        return false;
    };
    if container
        .restart_policy_rules
        .iter()
        .any(|rule| rule.matches(code))
    {
        return true;
    }

    let policy = container.restart_policy().unwrap_or(view.spec.restart_policy);

    match (kind, policy) {
        (ContainerKind::Sidecar, _) | (ContainerKind::Main, RestartPolicy::Always) => true,
        (ContainerKind::Init, RestartPolicy::Always | RestartPolicy::OnFailure)
        | (ContainerKind::Main, RestartPolicy::OnFailure) => code != 0,
        (ContainerKind::Ephemeral, _) | (_, RestartPolicy::Never) => false,
    }
}

/// Whether a pod has succeeded. `None` until all containers have exited and none is restarted.
pub(crate) fn outcome(view: &PodView, state: &PodState) -> Option<bool> {
    let has_failed_init = view.spec.all().any(|(kind, container)| {
        kind == ContainerKind::Init
            && final_exit_code(view, state, &container.name).is_some_and(|code| code != 0)
    });

    if has_failed_init {
        return Some(false);
    }

    let mut has_succeeded = true;
    for container in &view.spec.containers {
        let code = final_exit_code(view, state, &container.name)?;
        if code != 0 {
            has_succeeded = false;
        }
    }

    Some(has_succeeded)
}

/// The exit code of a container that is not restarted.
fn final_exit_code(view: &PodView, state: &PodState, name: &str) -> Option<i32> {
    state
        .run(name)
        .exit_code()
        .filter(|code| !restarts(view, name, *code))
}
