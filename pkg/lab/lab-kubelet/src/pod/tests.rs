//! The pod lifecycle without processes: operations are planned, and their results simulated.

use std::collections::BTreeSet;

use jiff::{SignedDuration, Timestamp};
use proptest::prelude::*;
use serde_json::{Value, json};

use super::error::PodError;
use super::plan::{Operation, is_started, plan};
use super::state::{PodState, Run, StartRejection, StopSignal, saturating_add};
use super::status::status;
use super::transition::{ContainerExit, Observation, PodEvent, StartError, StartedContainer};
use super::view::tests::view;
use super::view::{ContainerKind, PodView, ProbeKind};

struct Simulation {
    view: PodView,
    state: PodState,
    now: Timestamp,
    /// Operations that have started and not completed.
    pending: Vec<Operation>,
    events: Vec<String>,
    log: Vec<String>,
}

impl Simulation {
    fn new(spec: Value) -> Self {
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
    fn connected(spec: Value) -> Self {
        let mut simulation = Self::new(spec);
        simulation.complete_all();
        simulation
    }

    fn record_event(&mut self, event: Option<PodEvent>) {
        self.events
            .extend(event.map(|event| format!("{}: {}", event.reason, event.message)));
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
                self.record_event(event);
                self.log.push(format!("{operation:?}"));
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

    fn observe(&mut self, observation: Observation) {
        let event = self.state.record(&self.view, observation, self.now);
        self.record_event(event);
        self.settle();
    }

    fn complete(&mut self, operation: &Operation, is_ok: bool) {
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
    fn complete_all(&mut self) {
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
    fn exit(&mut self, name: &str, code: i32) {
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

    fn wait(&mut self, seconds: i64) {
        self.now = saturating_add(self.now, SignedDuration::from_secs(seconds));
        self.settle();
    }

    /// Advances the clock to the next requeue time.
    fn wait_until_due(&mut self) {
        if let Some(retry_at) = plan(&self.view, &self.state, self.now).requeue_at {
            self.now = retry_at;
            self.settle();
        }
    }

    fn delete(&mut self, grace: u64) {
        self.view.deletion = Some(grace);
        self.settle();
    }

    fn status(&mut self) -> Value {
        status(
            &self.view,
            &mut self.state,
            &["172.30.0.11".parse().unwrap()],
            self.now,
        )
    }

    /// `PHASE`, and what `kubectl get pods` shows of the containers.
    fn summary(&mut self) -> String {
        let status = self.status();
        let lists = ["initContainerStatuses", "containerStatuses"];
        let all = lists
            .iter()
            .flat_map(|list| status[list].as_array().into_iter().flatten());
        let states: String = all.map(container_summary).collect();

        let ready = status["conditions"].as_array().unwrap().iter();
        let ready: Vec<&Value> = ready.filter(|condition| condition["type"] == "Ready").collect();
        format!(
            "{} ready={}{states}",
            status["phase"].as_str().unwrap(),
            ready[0]["status"].as_str().unwrap()
        )
    }
}

fn container_summary(status: &Value) -> String {
    let name = &status["name"];
    let state = status["state"].as_object().unwrap();
    let (kind, detail) = state.iter().next().unwrap();
    let reason = detail["reason"].as_str().unwrap_or(kind);
    format!(" {}={reason}/{}", name.as_str().unwrap(), status["restartCount"])
}

fn container(name: &str, overrides: Value) -> Value {
    let mut container = json!({"name": name, "image": "nginx"});
    container
        .as_object_mut()
        .unwrap()
        .extend(overrides.as_object().unwrap().clone());
    container
}

fn web(overrides: Value) -> Value {
    json!({"containers": [container("web", overrides)]})
}

#[test]
fn a_pod_starts_becomes_ready_and_is_deleted() {
    let get = json!({"httpGet": {"path": "/", "port": 80}});
    let mut pod = Simulation::new(web(json!({"readinessProbe": get})));
    assert_eq!(pod.pending, [Operation::WriteVolumes, Operation::Connect]);
    assert_eq!(pod.summary(), "Pending ready=False web=ContainerCreating/0");

    pod.complete_all();
    let probe = Operation::Probe("web".to_string(), ProbeKind::Readiness);
    assert_eq!(pod.pending, std::slice::from_ref(&probe));
    assert_eq!(pod.summary(), "Running ready=False web=running/0");

    pod.complete(&probe, false);
    // It is tried again at once, and does not count.
    pod.wait_until_due();
    pod.complete(&probe, true);
    assert_eq!(pod.summary(), "Running ready=True web=running/0");
    assert_eq!(pod.events, ["Started: Started container web"]);

    let status = pod.status();
    assert_eq!(status["podIPs"], json!([{"ip": "10.244.1.2"}]));
    assert_eq!(status["containerStatuses"][0]["containerID"], "svcnet://1");

    pod.delete(30);
    pod.complete_all();
    assert!(pod.state.removal.is_done());
    let last: Vec<&str> = pod.log.iter().rev().take(5).map(String::as_str).collect();
    assert_eq!(
        last,
        [
            "Remove",
            "Disconnect",
            "Signal(\"web\", Ask)",
            "PreStop(\"web\")",
            "Stop { container: \"web\", grace: 30, reason: PodEnds }"
        ]
    );
    assert_eq!(pod.summary(), "Failed ready=False web=Error/0");
}

#[test]
fn an_idle_pod_waits_for_nothing() {
    let pod = Simulation::connected(web(json!({})));
    assert_eq!(plan(&pod.view, &pod.state, pod.now).requeue_at, None);
}

#[test]
fn restarts_wait_longer_each_time() {
    let mut pod = Simulation::connected(web(json!({})));
    let mut delays = Vec::new();
    for _ in 0..8 {
        let ended = pod.now;
        pod.exit("web", 1);
        if pod.pending.is_empty() {
            pod.wait_until_due();
        }
        delays.push(pod.now.duration_since(ended).as_secs());
        pod.complete_all();
    }

    assert_eq!(delays, [0, 10, 20, 40, 80, 160, 300, 300]);

    pod.exit("web", 1);
    assert_eq!(pod.summary(), "Running ready=False web=CrashLoopBackOff/8");
    let state = &pod.status()["containerStatuses"][0];
    assert_eq!(
        state["state"]["waiting"]["message"],
        "back-off 300s restarting failed container=web pod=web_default(u-1)"
    );
    assert_eq!(state["lastState"]["terminated"]["exitCode"], 1);
    assert!(
        pod.events.contains(
            &"BackOff: Back-off restarting failed container web in pod web_default(u-1)".to_string()
        )
    );

    // After ten minutes it counts as stable.
    pod.wait(300);
    pod.complete_all();
    pod.wait(601);
    pod.exit("web", 1);
    assert_eq!(pod.pending, [Operation::Start("web".to_string())]);
}

#[test]
fn the_restart_policy_decides_how_a_pod_ends() {
    for (policy, code, summary) in [
        ("Never", 0, "Succeeded ready=False web=Completed/0"),
        ("Never", 3, "Failed ready=False web=Error/0"),
        ("OnFailure", 0, "Succeeded ready=False web=Completed/0"),
        ("OnFailure", 3, "Running ready=True web=running/1"),
        ("Always", 0, "Running ready=True web=running/1"),
    ] {
        let mut spec = web(json!({}));
        spec["restartPolicy"] = json!(policy);
        let mut pod = Simulation::connected(spec);
        pod.exit("web", code);
        pod.complete_all();
        assert_eq!(pod.summary(), summary, "{policy} {code}");
        let frees_address = pod.log.contains(&"Disconnect".to_string());
        assert_eq!(frees_address, !summary.starts_with("Running"), "{policy} {code}");
    }
}

#[test]
fn a_containers_rules_and_policy_override_those_of_the_pod() {
    let restarted = "Running ready=True web=running/1";
    let failed = "Failed ready=False web=Error/0";
    for (operator, code, summary) in [
        ("In", 42, restarted),
        ("In", 3, failed),
        ("NotIn", 3, restarted),
        ("NotIn", 42, failed),
    ] {
        let rule = json!({"action": "Restart", "exitCodes": {"operator": operator, "values": [42]}});
        let mut pod = Simulation::connected(web(
            json!({"restartPolicy": "Never", "restartPolicyRules": [rule]}),
        ));
        pod.exit("web", code);
        pod.complete_all();
        assert_eq!(pod.summary(), summary, "{operator} {code}");
    }
}

#[test]
fn init_containers_run_in_order_and_sidecars_go_on() {
    let spec = json!({
        "initContainers": [container("a", json!({})), container("side", json!({"restartPolicy": "Always"})), container("b", json!({}))],
        "containers": [container("web", json!({}))], "restartPolicy": "Never",
    });
    let mut pod = Simulation::connected(spec);
    assert_eq!(
        pod.summary(),
        "Pending ready=False a=running/0 side=PodInitializing/0 b=PodInitializing/0 web=PodInitializing/0"
    );

    pod.exit("a", 0);
    pod.complete_all();
    pod.exit("b", 0);
    pod.complete_all();
    assert_eq!(
        pod.summary(),
        "Running ready=True a=Completed/0 side=running/0 b=Completed/0 web=running/0"
    );

    pod.exit("web", 0);
    assert!(
        pod.log
            .contains(&"Stop { container: \"side\", grace: 30, reason: PodEnds }".to_string())
    );
    assert_eq!(&pod.summary()[..7], "Running");
    pod.complete_all();
    assert_eq!(&pod.summary()[..9], "Succeeded");
}

#[test]
fn a_failed_liveness_probe_restarts_the_container() {
    let probe = json!({"tcpSocket": {"port": 80}, "periodSeconds": 5, "failureThreshold": 2});
    let mut pod = Simulation::connected(web(json!({"livenessProbe": probe})));
    let probe = Operation::Probe("web".to_string(), ProbeKind::Liveness);
    pod.complete(&probe, true);

    for _ in 0..2 {
        assert!(!pod.log.iter().any(|line| line.starts_with("Stop")));
        pod.wait(5);
        pod.complete(&probe, false);
    }
    pod.complete_all();
    assert_eq!(pod.summary(), "Running ready=True web=running/1");
    assert_eq!(
        pod.events[1..4],
        [
            "Unhealthy: Liveness probe failed: refused",
            "Unhealthy: Liveness probe failed: refused",
            "Killing: Container web failed liveness probe, will be restarted"
        ]
    );
}

#[test]
fn a_container_that_does_not_end_is_killed() {
    let mut pod = Simulation::connected(web(json!({"lifecycle": {"preStop": {"sleep": {"seconds": 60}}}})));
    pod.delete(30);
    assert_eq!(pod.pending, [Operation::PreStop("web".to_string())]);

    pod.wait(30);
    let terminate = Operation::Signal("web".to_string(), StopSignal::Ask);
    pod.complete(&terminate, false);

    // A second deletion with less time changes nothing any more.
    pod.delete(5);
    pod.wait(2);
    pod.complete(&Operation::Signal("web".to_string(), StopSignal::Kill), true);
    pod.complete_all();
    assert!(pod.state.removal.is_done(), "{:?}", pod.log);
}

#[test]
fn a_missing_object_is_named_and_its_arrival_starts_the_container() {
    let mut pod = Simulation::new(web(json!({})));
    pod.complete(&Operation::WriteVolumes, true);
    pod.complete(&Operation::Connect, true);

    let rejection = StartRejection {
        reason: "CreateContainerConfigError".to_string(),
        message: "configmap \"conf\" not found".to_string(),
    };
    pod.pending.clear();
    pod.observe(Observation::Started(
        "web".to_string(),
        Err(StartError::Rejected(rejection)),
    ));
    assert_eq!(
        pod.summary(),
        "Pending ready=False web=CreateContainerConfigError/0"
    );
    assert_eq!(pod.events, ["Failed: Error: configmap \"conf\" not found"]);
    assert!(pod.pending.is_empty());

    pod.observe(Observation::SourceChanged);
    pod.complete_all();
    assert_eq!(pod.summary(), "Running ready=True web=running/0");
}

#[test]
fn host_paths_are_those_of_the_lab() {
    let mut spec = web(json!({}));
    spec["volumes"] = json!([{"name": "v", "hostPath": {"path": "/mnt/data"}}]);
    let pod = Simulation::connected(spec);
    assert!(
        pod.events[0].starts_with("HostPath: /mnt/data: "),
        "{:?}",
        pod.events
    );
}

#[test]
fn a_pod_has_a_deadline() {
    let mut spec = web(json!({}));
    spec["activeDeadlineSeconds"] = json!(60);
    let mut pod = Simulation::connected(spec);
    pod.wait(60);
    pod.complete_all();
    assert_eq!(pod.summary(), "Failed ready=False web=Error/0");
    assert_eq!(pod.status()["reason"], "DeadlineExceeded");
}

#[test]
fn a_restarted_agent_continues() {
    let spec = json!({"initContainers": [container("init", json!({}))], "containers": [container("web", json!({}))]});
    let mut pod = Simulation::connected(spec);
    pod.exit("init", 0);
    pod.complete_all();

    let stored = serde_json::to_string(&pod.state).unwrap();
    let restart = |pod: &mut Simulation, adopted: &[&str], has_network: bool| {
        pod.state = serde_json::from_str(&stored).unwrap();
        let ids = adopted
            .iter()
            .map(|name| (name.to_string(), "svcnet://1".to_string()));
        pod.state.resume(&pod.view, &ids.collect(), has_network, pod.now);
        pod.log.clear();
        pod.settle();
        pod.complete_all();
    };

    let running = "Running ready=True init=Completed/0 web=running/0";
    restart(&mut pod, &["init", "web"], true);
    assert_eq!((pod.summary().as_str(), pod.log.len()), (running, 0));

    // The container exited while the agent was down, and its exit status is lost.
    restart(&mut pod, &[], true);
    assert_eq!(pod.summary(), "Running ready=True init=Completed/0 web=running/1");

    // The machine was restarted.
    restart(&mut pod, &[], false);
    assert_eq!(
        pod.summary(),
        "Pending ready=False init=running/1 web=PodInitializing/1"
    );
}

fn tcp_probe() -> Value {
    json!({"tcpSocket": {"port": 1}, "failureThreshold": 1, "periodSeconds": 1})
}

fn sleep_hook() -> Value {
    json!({"sleep": {"seconds": 1}})
}

fn any_pod() -> impl Strategy<Value = Value> {
    let policy = prop_oneof![Just("Always"), Just("OnFailure"), Just("Never")];
    let main = (any::<[bool; 5]>()).prop_map(move |[startup, liveness, readiness, start, stop]| {
        let mut overrides = json!({"lifecycle": {}});
        for (is_set, name) in [
            (startup, "startupProbe"),
            (liveness, "livenessProbe"),
            (readiness, "readinessProbe"),
        ] {
            if is_set {
                overrides[name] = tcp_probe();
            }
        }
        for (is_set, name) in [(start, "postStart"), (stop, "preStop")] {
            if is_set {
                overrides["lifecycle"][name] = sleep_hook();
            }
        }
        overrides
    });

    let init = proptest::collection::vec(any::<bool>(), 0..3);
    (policy, init, proptest::collection::vec(main, 1..3)).prop_map(|(policy, init, main)| {
        let init = init.iter().enumerate().map(|(number, is_sidecar)| {
            let overrides = if *is_sidecar {
                json!({"restartPolicy": "Always"})
            } else {
                json!({})
            };
            container(&format!("i{number}"), overrides)
        });
        let main = main
            .into_iter()
            .enumerate()
            .map(|(number, overrides)| container(&format!("c{number}"), overrides));
        json!({
            "initContainers": init.collect::<Vec<_>>(), "containers": main.collect::<Vec<_>>(), "restartPolicy": policy,
        })
    })
}

proptest! {
    /// Whatever happens, plans become empty, containers start in order and once, and a deleted pod ends.
    #[test]
    fn every_pod_can_be_deleted(
        spec in any_pod(),
        steps in proptest::collection::vec((0_u8..6, any::<prop::sample::Index>(), 0_i32..3), 0..60),
    ) {
        let mut pod = Simulation::new(spec);
        let names: Vec<String> = pod.view.spec.all().map(|(_, container)| container.name.clone()).collect();

        for (action, index, code) in steps {
            match action {
                0..=2 if !pod.pending.is_empty() => {
                    let next = index.get(&pod.pending).clone();
                    pod.complete(&next, action > 0);
                }
                3 => pod.exit(index.get::<String>(&names), code),
                4 => pod.wait_until_due(),
                _ => pod.wait(1),
            }
            let status = pod.status();
            let known: BTreeSet<&str> = ["Pending", "Running", "Succeeded", "Failed"].into();
            prop_assert!(known.contains(status["phase"].as_str().unwrap()));
        }

        pod.delete(30);
        for _ in 0..40 {
            while let Some(next) = pod.pending.first().cloned() {
                pod.complete(&next, true);
            }
            pod.wait_until_due();
        }

        prop_assert!(pod.state.removal.is_done(), "{:?}", pod.log);
        prop_assert!(plan(&pod.view, &pod.state, pod.now).operations.is_empty());
    }
}
