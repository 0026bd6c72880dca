//! The state transitions of a pod, when an operation starts or completes. They return the pod's Events.

use std::net::IpAddr;

use jiff::Timestamp;

use super::error::PodError;
use super::plan::{Operation, StopReason, is_terminating};
use super::state::{
    ContainerState, Hook, PodFailure, PodState, RetriedAction, Run, Running, StartRejection, Stop,
    Termination, restarts, saturating_add, seconds,
};
use super::view::{Container, PodView, ProbeKind};

/// The reason of the Event for a delayed restart.
pub(super) const REASON_BACK_OFF: &str = "BackOff";
/// Minimum termination grace period, in seconds.
const GRACE_MIN: i64 = 2;
/// Delay before retrying a rejected container, in seconds. A change to its ConfigMaps or Secrets retries it
/// immediately.
const REJECTION_RETRY_SECONDS: i64 = 10;
/// The exit code of a container that did not start, as container runtimes report it.
const CODE_NOT_STARTED: i32 = 128;

/// The result of an operation, or an external event.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Observation {
    /// Contains the time at which the next token has to be renewed.
    VolumesWritten(Result<Option<Timestamp>, PodError>),
    Connected(Result<Vec<IpAddr>, PodError>),
    Started(String, Result<StartedContainer, StartError>),
    PostStartCompleted(String, Result<(), PodError>),
    PreStopCompleted(String, Result<(), PodError>),
    Probed(String, ProbeKind, Result<(), PodError>),
    Exited(String, ContainerExit),
    Disconnected(Result<(), PodError>),
    Removed(Result<(), PodError>),
    /// A ConfigMap or Secret that the pod uses has changed, or a label of the pod.
    SourceChanged,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct StartedContainer {
    pub(crate) id: String,
    /// Identifies what runs in place of the image.
    pub(crate) image_id: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StartError {
    /// The container cannot start with this configuration.
    Rejected(StartRejection),
    /// The start was attempted and failed.
    Failed(String),
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ContainerExit {
    pub(crate) code: i32,
    pub(crate) out_of_memory: bool,
    /// The container's termination message.
    pub(crate) message: String,
}

/// An Event of the pod, or of one of its containers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PodEvent {
    pub(crate) container: Option<String>,
    pub(crate) is_warning: bool,
    pub(crate) reason: &'static str,
    pub(crate) message: String,
}

impl PodEvent {
    pub(crate) fn normal(container: &str, reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            container: Some(container.to_string()),
            is_warning: false,
            reason,
            message: message.into(),
        }
    }

    pub(crate) fn warning(container: &str, reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            is_warning: true,
            ..Self::normal(container, reason, message)
        }
    }

    fn of_pod(reason: &'static str, message: String) -> Self {
        Self {
            container: None,
            is_warning: true,
            reason,
            message,
        }
    }
}

impl PodState {
    /// Records that an operation has started, so that the next plan does not repeat it.
    pub(crate) fn begin(&mut self, operation: &Operation, now: Timestamp) -> Option<PodEvent> {
        match operation {
            Operation::WriteVolumes => self.volumes.begin(),
            Operation::Connect => self.network.begin(),
            Operation::Disconnect => self.disconnection.begin(),
            Operation::Remove => self.removal.begin(),
            Operation::Start(name) => self.containers.entry(name.clone()).or_default().begin(),
            Operation::PostStart(name) => self.running_mut(name)?.post_start = Hook::Running,
            Operation::PreStop(name) => self.running_mut(name)?.stop.as_mut()?.pre_stop = Hook::Running,
            Operation::Probe(name, kind) => self.running_mut(name)?.probe_mut(*kind).is_running = true,
            Operation::Signal(name, signal) => {
                let stop = self.running_mut(name)?.stop.as_mut()?;
                stop.sent = Some(*signal);
                stop.deadline = stop.deadline.max(saturating_add(now, seconds(GRACE_MIN)));
            }
            Operation::Fail(failure) => {
                self.failure = Some(*failure);
                return Some(PodEvent::of_pod(failure.reason(), failure.message().to_string()));
            }
            Operation::Stop {
                container,
                grace,
                reason,
            } => return self.stop(container, *grace, *reason, now),
        }

        None
    }

    fn stop(&mut self, name: &str, grace: u64, reason: StopReason, now: Timestamp) -> Option<PodEvent> {
        let since = match reason {
            StopReason::PodTerminating => *self.terminating_since.get_or_insert(now),
            _ => now,
        };
        let deadline = saturating_add(since, seconds(i64::try_from(grace).unwrap_or(i64::MAX)))
            .max(saturating_add(now, seconds(GRACE_MIN)));

        let running = self.running_mut(name)?;
        if let Some(stop) = &mut running.stop {
            // The pod is deleted with a shorter grace period.
            stop.grace = grace;
            stop.deadline = stop.deadline.min(deadline);
            return None;
        }

        running.stop = Some(Stop {
            grace,
            deadline,
            pre_stop: Hook::Due,
            sent: None,
        });

        let message = match reason {
            StopReason::PodTerminating => format!("Stopping container {name}"),
            StopReason::FailedStartup => format!("Container {name} failed startup probe, will be restarted"),
            StopReason::FailedLiveness => {
                format!("Container {name} failed liveness probe, will be restarted")
            }
            StopReason::FailedPostStart => {
                format!("Container {name} failed its postStart hook, will be restarted")
            }
        };

        Some(PodEvent::normal(name, "Killing", message))
    }

    pub(crate) fn record(
        &mut self,
        view: &PodView,
        observation: Observation,
        now: Timestamp,
    ) -> Option<PodEvent> {
        match observation {
            Observation::VolumesWritten(written) => {
                let is_first = !self.is_mounted && written.is_ok();
                if let Ok(renewal) = &written {
                    self.is_mounted = true;
                    self.renewal = *renewal;
                }

                let failure = self.volumes.record(written.map(drop), now, "FailedMount");
                if failure.is_none() && is_first {
                    host_path_event(view)
                } else {
                    failure
                }
            }

            Observation::Connected(connected) => {
                if let Ok(addresses) = &connected {
                    self.addresses.clone_from(addresses);
                }
                self.network
                    .record(connected.map(drop), now, "FailedCreatePodSandBox")
            }

            Observation::Disconnected(result) => self.disconnection.record(result, now, "FailedKillPod"),
            Observation::Removed(result) => self.removal.record(result, now, "FailedKillPod"),

            Observation::Started(name, started) => {
                let (_, container) = view.spec.container(&name)?;
                let state = self.containers.entry(name).or_default();
                state.record_start(container, started, now)
            }

            Observation::Exited(name, exit) => self.record_exit(view, &name, exit, now),

            Observation::PostStartCompleted(name, result) => {
                let running = self.running_mut(&name)?;
                running.post_start = if result.is_ok() { Hook::Done } else { Hook::Failed };
                let message = result.err()?;
                Some(PodEvent::warning(
                    &name,
                    "FailedPostStartHook",
                    message.to_string(),
                ))
            }

            Observation::PreStopCompleted(name, result) => {
                self.running_mut(&name)?.stop.as_mut()?.pre_stop = Hook::Done;
                let message = result.err()?;
                Some(PodEvent::warning(&name, "FailedPreStopHook", message.to_string()))
            }

            Observation::Probed(name, kind, result) => {
                let (_, container) = view.spec.container(&name)?;
                let running = self.running_mut(&name)?;
                let probe = container.probe(kind)?;

                let since = running.since;
                let is_counted = running.probe_mut(kind).record(result.is_ok(), probe, since, now);
                if !is_counted {
                    return None;
                }

                let message = result.err()?;
                let message = format!("{kind} probe failed: {message}");
                Some(PodEvent::warning(&name, "Unhealthy", message))
            }

            Observation::SourceChanged => {
                self.volumes.invalidate();
                for container in self.containers.values_mut() {
                    if container.rejection.is_some() {
                        container.retry_at = now;
                    }
                }
                None
            }
        }
    }

    fn record_exit(
        &mut self,
        view: &PodView,
        name: &str,
        exit: ContainerExit,
        now: Timestamp,
    ) -> Option<PodEvent> {
        view.spec.container(name)?;
        let running = self.running(name)?;
        let reason = match exit.code {
            _ if exit.out_of_memory => "OOMKilled",
            0 => "Completed",
            _ => "Error",
        };

        let termination = Termination {
            id: running.id.clone(),
            code: exit.code,
            reason: reason.to_string(),
            message: exit.message,
            started: running.since,
            finished: now,
        };

        self.containers.get_mut(name)?.record_termination(termination);
        self.backoff_event(view, name, exit.code, now)
    }

    /// Returns the Event for a delayed restart.
    fn backoff_event(&self, view: &PodView, name: &str, code: i32, now: Timestamp) -> Option<PodEvent> {
        let is_delayed = self.containers.get(name)?.retry_at > now;
        if !is_delayed || is_terminating(view, self) || !restarts(view, name, code) {
            return None;
        }

        let message = format!(
            "Back-off restarting failed container {name} in pod {}",
            format_pod(view)
        );
        Some(PodEvent::warning(name, REASON_BACK_OFF, message))
    }
}

/// Returns an Event that explains what `hostPath` means in a lab.
fn host_path_event(view: &PodView) -> Option<PodEvent> {
    let paths: Vec<&str> = view
        .spec
        .volumes
        .iter()
        .filter_map(|volume| volume.host_path.as_ref())
        .map(|host| host.path.as_str())
        .collect();
    if paths.is_empty() {
        return None;
    }

    let message = format!(
        "{}: hostPath volumes of a lab are directories of its node, not of this machine",
        paths.join(", ")
    );
    Some(PodEvent {
        is_warning: false,
        ..PodEvent::of_pod("HostPath", message)
    })
}

/// Formats a pod's name as kubelets do in messages.
pub(crate) fn format_pod(view: &PodView) -> String {
    format!("{}_{}({})", view.key.name, view.key.namespace, view.uid)
}

impl RetriedAction {
    fn record(
        &mut self,
        result: Result<(), PodError>,
        now: Timestamp,
        reason: &'static str,
    ) -> Option<PodEvent> {
        self.complete(result.is_ok(), now);
        result
            .err()
            .map(|message| PodEvent::of_pod(reason, message.to_string()))
    }
}

impl ContainerState {
    fn begin(&mut self) {
        if let Run::Terminated(termination) = std::mem::replace(&mut self.run, Run::Starting) {
            self.last = Some(termination);
            self.restarts += 1;
        }
    }

    fn record_start(
        &mut self,
        container: &Container,
        started: Result<StartedContainer, StartError>,
        now: Timestamp,
    ) -> Option<PodEvent> {
        let name = &container.name;
        self.rejection = None;

        match started {
            Ok(started) => {
                let post_start = match container.lifecycle.post_start {
                    Some(_) => Hook::Due,
                    None => Hook::Done,
                };

                self.image_id = started.image_id;
                self.run = Run::Running(Running {
                    id: started.id,
                    since: now,
                    post_start,
                    ..Running::default()
                });

                Some(PodEvent::normal(
                    name,
                    "Started",
                    format!("Started container {name}"),
                ))
            }

            Err(StartError::Rejected(rejection)) => {
                let message = format!("Error: {}", rejection.message);
                self.run = Run::Created;
                self.rejection = Some(rejection);
                self.retry_at = saturating_add(now, seconds(REJECTION_RETRY_SECONDS));
                Some(PodEvent::warning(name, "Failed", message))
            }

            Err(StartError::Failed(message)) => {
                self.record_termination(Termination {
                    id: String::new(),
                    code: CODE_NOT_STARTED,
                    reason: "StartError".to_string(),
                    message: message.clone(),
                    started: now,
                    finished: now,
                });
                Some(PodEvent::warning(name, "Failed", format!("Error: {message}")))
            }
        }
    }
}

impl PodFailure {
    pub(crate) fn reason(self) -> &'static str {
        match self {
            Self::DeadlineExceeded => "DeadlineExceeded",
        }
    }

    pub(crate) fn message(self) -> &'static str {
        match self {
            Self::DeadlineExceeded => "Pod was active on the node longer than the specified deadline",
        }
    }
}
