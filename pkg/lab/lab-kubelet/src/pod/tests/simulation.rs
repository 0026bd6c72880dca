//! Plans the operations of a pod, and simulates their results.

use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::pod::error::PodError;
use crate::pod::plan::{Operation, is_started, plan};
use crate::pod::state::{PodState, Run, StopSignal, saturating_add};
use crate::pod::status::status;
use crate::pod::transition::{ContainerExit, Observation, PodEvent, StartError, StartedContainer};
use crate::pod::view::tests::view;
use crate::pod::view::{ContainerKind, PodView};

pub(super) struct Simulation {
    pub(super) view: PodView,
    pub(super) state: PodState,
    pub(super) now: Timestamp,
    /// Operations that have started and not completed.
    pub(super) pending: Vec<Operation>,
    pub(super) events: Vec<PodEvent>,
    /// All operations that have started.
    pub(super) log: Vec<Operation>,
}

impl Simulation {
    pub(super) fn new(spec: Value) -> Self {
        let now = Timestamp::from_second(1_700_000_000).unwrap();
        let mut simulation = Self {
            view: view(spec),
            state: PodState::new(now),
            now,
            pending: Vec::new(),
            events: Vec::new(),
            log: Vec::new(),
        };
        simulation.settle();
        simulation
    }

    /// Creates a pod whose volumes and network are set up.
    pub(super) fn connected(spec: Value) -> Self {
        let mut simulation = Self::new(spec);
        simulation.complete_all();
        simulation
    }

    /// Starts all operations that are due.
    fn settle(&mut self) {
        for _ in 0..20 {
            let plan = plan(&self.view, &self.state, self.now);
            assert!(plan.requeue_at.is_none_or(|retry_at| retry_at > self.now));
            if plan.operations.is_empty() {
                return;
            }

            for operation in plan.operations {
                self.check(&operation);
                let event = self.state.begin(&operation, self.now);
                self.events.extend(event);
                self.log.push(operation.clone());
                if !matches!(operation, Operation::Stop { .. } | Operation::Fail(_)) {
                    self.pending.push(operation);
                }
            }
        }

        panic!("the plan does not become empty: {:?}", self.log);
    }

    fn check(&self, operation: &Operation) {
        assert!(!self.pending.contains(operation), "{operation:?} is repeated");
        let Operation::Start(name) = operation else { return };
        assert!(
            self.view.deletion.is_none(),
            "{name} starts in a pod that is being deleted"
        );

        let (kind, _) = self.view.spec.container(name).unwrap();
        let run = self.state.run(name);
        assert!(
            !matches!(run, Run::Starting | Run::Running(_)),
            "{name} runs already"
        );

        if kind != ContainerKind::Main || *run != Run::Created {
            return;
        }

        for (kind, container) in self.view.spec.all() {
            let is_up = match (kind, self.state.run(&container.name)) {
                (ContainerKind::Init, Run::Terminated(ended)) => ended.code == 0,
                (ContainerKind::Sidecar, Run::Running(running)) => is_started(container, running),
                (kind, _) => !matches!(kind, ContainerKind::Init | ContainerKind::Sidecar),
            };
            assert!(is_up, "{name} starts before {}", container.name);
        }
    }

    pub(super) fn observe(&mut self, observation: Observation) {
        let event = self.state.record(&self.view, observation, self.now);
        self.events.extend(event);
        self.settle();
    }

    pub(super) fn complete(&mut self, operation: &Operation, is_ok: bool) {
        self.pending.retain(|pending| pending != operation);
        let result = if is_ok {
            Ok(())
        } else {
            Err(PodError::new("refused"))
        };

        let observation = match operation.clone() {
            Operation::WriteVolumes => Observation::VolumesWritten(result.map(|()| None)),
            Operation::Connect => {
                Observation::Connected(result.map(|()| vec!["10.244.1.2".parse().unwrap()]))
            }
            Operation::Disconnect => Observation::Disconnected(result),
            Operation::Remove => Observation::Removed(result),
            Operation::Start(name) => {
                let started = StartedContainer {
                    id: "svcnet://1".to_string(),
                    image_id: "svcnet://stand-in/nginx".to_string(),
                };
                Observation::Started(
                    name,
                    result
                        .map(|()| started)
                        .map_err(|error| StartError::Failed(error.to_string())),
                )
            }
            Operation::PostStart(name) => Observation::PostStartCompleted(name, result),
            Operation::PreStop(name) => Observation::PreStopCompleted(name, result),
            Operation::Probe(name, kind) => Observation::Probed(name, kind, result),
            Operation::Signal(name, signal) => {
                if is_ok || signal == StopSignal::Kill {
                    return self.exit(&name, 137);
                }
                return;
            }
            Operation::Stop { .. } | Operation::Fail(_) => return,
        };

        self.observe(observation);
    }

    /// Lets everything succeed, except probes.
    pub(super) fn complete_all(&mut self) {
        for _ in 0..50 {
            let next = self
                .pending
                .iter()
                .find(|pending| !matches!(pending, Operation::Probe(..)));
            let Some(next) = next.cloned() else { return };
            self.complete(&next, true);
        }
    }

    /// Exits a container and cancels its pending operations.
    pub(super) fn exit(&mut self, name: &str, code: i32) {
        if self.state.running(name).is_some() {
            self.pending.retain(|pending| match pending {
                Operation::PostStart(of)
                | Operation::PreStop(of)
                | Operation::Probe(of, _)
                | Operation::Signal(of, _) => of != name,
                _ => true,
            });

            let exit = ContainerExit {
                code,
                ..ContainerExit::default()
            };
            self.observe(Observation::Exited(name.to_string(), exit));
        }
    }

    pub(super) fn wait(&mut self, seconds: i64) {
        self.now = saturating_add(self.now, SignedDuration::from_secs(seconds));
        self.settle();
    }

    /// Advances the clock to the next requeue time.
    pub(super) fn wait_until_due(&mut self) {
        if let Some(retry_at) = plan(&self.view, &self.state, self.now).requeue_at {
            self.now = retry_at;
            self.settle();
        }
    }

    pub(super) fn delete(&mut self, grace: u64) {
        self.view.deletion = Some(grace);
        self.settle();
    }

    /// Resumes from a stored state, with the `adopted` containers still running, and clears the log.
    pub(super) fn restart_agent(&mut self, stored: &str, adopted: &[&str], has_network: bool) {
        let ids = adopted
            .iter()
            .map(|name| (name.to_string(), "svcnet://1".to_string()))
            .collect();
        self.state = serde_json::from_str(stored).unwrap();
        self.state.resume(&self.view, &ids, has_network, self.now);

        self.log.clear();
        self.settle();
        self.complete_all();
    }

    /// The status, as the API server receives it.
    pub(super) fn status(&mut self) -> Value {
        let node_ips = ["172.30.0.11".parse().unwrap()];
        json!(status(&self.view, &mut self.state, &node_ips, self.now))
    }

    pub(super) fn summary(&mut self) -> Summary {
        let status = self.status();

        let conditions = status["conditions"].as_array().unwrap();
        let ready = conditions.iter().find(|condition| condition["type"] == "Ready");
        let is_ready = match ready.unwrap()["status"].as_str() {
            Some("True") => true,
            Some("False") => false,
            other => panic!("the Ready condition has the status {other:?}"),
        };

        let containers = ["initContainerStatuses", "containerStatuses"]
            .into_iter()
            .filter_map(|list| status[list].as_array())
            .flatten()
            .map(|container| ContainerSummary::deserialize(container).unwrap())
            .collect();

        Summary {
            phase: Phase::deserialize(&status["phase"]).unwrap(),
            is_ready,
            containers,
        }
    }
}

/// The parts of the status that `kubectl get pods` shows.
#[derive(Debug, PartialEq)]
pub(super) struct Summary {
    pub(super) phase: Phase,
    is_ready: bool,
    /// Init containers come first.
    containers: Vec<ContainerSummary>,
}

#[derive(Debug, PartialEq, Deserialize)]
pub(super) enum Phase {
    Pending,
    Running,
    Succeeded,
    Failed,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ContainerSummary {
    name: String,
    state: State,
    restart_count: u32,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
enum State {
    Waiting { reason: String },
    Running {},
    Terminated { reason: String },
}

impl Summary {
    /// A pod that is running and ready.
    pub(super) fn ready(containers: &[ContainerSummary]) -> Self {
        Self {
            phase: Phase::Running,
            is_ready: true,
            containers: containers.to_vec(),
        }
    }

    pub(super) fn not_ready(phase: Phase, containers: &[ContainerSummary]) -> Self {
        Self {
            phase,
            is_ready: false,
            containers: containers.to_vec(),
        }
    }
}

impl ContainerSummary {
    fn new(name: &str, state: State) -> Self {
        Self {
            name: name.to_string(),
            state,
            restart_count: 0,
        }
    }

    pub(super) fn restarted(self, restart_count: u32) -> Self {
        Self {
            restart_count,
            ..self
        }
    }
}

pub(super) fn waiting(name: &str, reason: &str) -> ContainerSummary {
    let reason = reason.to_string();
    ContainerSummary::new(name, State::Waiting { reason })
}

pub(super) fn running(name: &str) -> ContainerSummary {
    ContainerSummary::new(name, State::Running {})
}

pub(super) fn terminated(name: &str, reason: &str) -> ContainerSummary {
    let reason = reason.to_string();
    ContainerSummary::new(name, State::Terminated { reason })
}
