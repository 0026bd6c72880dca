//! The pod lifecycle without processes: operations are planned, and their results simulated.

mod simulation;

use proptest::prelude::*;
use proptest::sample::Index;
use serde_json::{Value, json};

use self::simulation::{Phase, Simulation, Summary, running, terminated, waiting};
use super::plan::{Operation, StopReason, plan};
use super::state::{StartRejection, StopSignal};
use super::transition::{Observation, PodEvent, StartError};
use super::view::ProbeKind;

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

/// Stops a container of a terminating pod, with the default grace period.
fn stop(name: &str) -> Operation {
    Operation::Stop {
        container: name.to_string(),
        grace: 30,
        reason: StopReason::PodTerminating,
    }
}

#[test]
fn a_pod_starts_becomes_ready_and_is_deleted() {
    let get = json!({"httpGet": {"path": "/", "port": 80}});
    let mut pod = Simulation::new(web(json!({"readinessProbe": get})));
    assert_eq!(pod.pending, [Operation::WriteVolumes, Operation::Connect]);
    assert_eq!(
        pod.summary(),
        Summary::not_ready(Phase::Pending, &[waiting("web", "ContainerCreating")])
    );

    pod.complete_all();
    let probe = Operation::Probe("web".to_string(), ProbeKind::Readiness);
    assert_eq!(pod.pending, std::slice::from_ref(&probe));
    assert_eq!(
        pod.summary(),
        Summary::not_ready(Phase::Running, &[running("web")])
    );

    pod.complete(&probe, false);
    // It is tried again at once, and does not count.
    pod.wait_until_due();
    pod.complete(&probe, true);
    assert_eq!(pod.summary(), Summary::ready(&[running("web")]));
    assert_eq!(
        pod.events,
        [PodEvent::normal("web", "Started", "Started container web")]
    );

    let status = pod.status();
    assert_eq!(status["podIPs"], json!([{"ip": "10.244.1.2"}]));
    assert_eq!(status["containerStatuses"][0]["containerID"], "svcnet://1");

    pod.delete(30);
    pod.complete_all();
    assert!(pod.state.removal.is_done());
    let last_operations = [
        stop("web"),
        Operation::PreStop("web".to_string()),
        Operation::Signal("web".to_string(), StopSignal::Terminate),
        Operation::Disconnect,
        Operation::Remove,
    ];
    assert!(pod.log.ends_with(&last_operations), "{:?}", pod.log);
    assert_eq!(
        pod.summary(),
        Summary::not_ready(Phase::Failed, &[terminated("web", "Error")])
    );
}

#[test]
fn the_status_has_the_fields_that_a_kubelet_writes() {
    let time = "2023-11-14T22:13:20Z";
    let mut pod = Simulation::connected(web(json!({})));
    pod.exit("web", 1);
    pod.complete_all();

    let status = pod.status();

    assert_eq!(status["startTime"], time);
    assert_eq!(status["hostIP"], "172.30.0.11");
    assert_eq!(status["hostIPs"], json!([{"ip": "172.30.0.11"}]));
    assert_eq!(
        status["conditions"][2],
        json!({
            "type": "Ready",
            "status": "True",
            "reason": null,
            "message": null,
            "lastProbeTime": null,
            "lastTransitionTime": time,
        })
    );
    assert_eq!(
        status["containerStatuses"][0],
        json!({
            "name": "web",
            "image": "nginx",
            "imageID": "svcnet://stand-in/nginx",
            "containerID": "svcnet://1",
            "ready": true,
            "started": true,
            "restartCount": 1,
            "state": {"running": {"startedAt": time}},
            "lastState": {
                "terminated": {
                    "exitCode": 1,
                    "reason": "Error",
                    "startedAt": time,
                    "finishedAt": time,
                    "containerID": "svcnet://1",
                },
            },
        })
    );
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
    assert_eq!(
        pod.summary(),
        Summary::not_ready(Phase::Running, &[waiting("web", "CrashLoopBackOff").restarted(8)])
    );
    let state = &pod.status()["containerStatuses"][0];
    assert_eq!(
        state["state"]["waiting"]["message"],
        "back-off 300s restarting failed container=web pod=web_default(u-1)"
    );
    assert_eq!(state["lastState"]["terminated"]["exitCode"], 1);

    let message = "Back-off restarting failed container web in pod web_default(u-1)";
    assert!(pod.events.contains(&PodEvent::warning("web", "BackOff", message)));

    // After ten minutes it counts as stable.
    pod.wait(300);
    pod.complete_all();
    pod.wait(601);
    pod.exit("web", 1);
    assert_eq!(pod.pending, [Operation::Start("web".to_string())]);
}

#[test]
fn the_restart_policy_decides_how_a_pod_ends() {
    let succeeded = Summary::not_ready(Phase::Succeeded, &[terminated("web", "Completed")]);
    let failed = Summary::not_ready(Phase::Failed, &[terminated("web", "Error")]);
    let restarted = Summary::ready(&[running("web").restarted(1)]);

    for (policy, code, summary) in [
        ("Never", 0, &succeeded),
        ("Never", 3, &failed),
        ("OnFailure", 0, &succeeded),
        ("OnFailure", 3, &restarted),
        ("Always", 0, &restarted),
    ] {
        let mut spec = web(json!({}));
        spec["restartPolicy"] = json!(policy);
        let mut pod = Simulation::connected(spec);

        pod.exit("web", code);
        pod.complete_all();

        assert_eq!(pod.summary(), *summary, "{policy} {code}");
        let frees_address = pod.log.contains(&Operation::Disconnect);
        assert_eq!(frees_address, summary.phase != Phase::Running, "{policy} {code}");
    }
}

#[test]
fn a_containers_rules_and_policy_override_those_of_the_pod() {
    let restarted = Summary::ready(&[running("web").restarted(1)]);
    let failed = Summary::not_ready(Phase::Failed, &[terminated("web", "Error")]);

    for (operator, code, summary) in [
        ("In", 42, &restarted),
        ("In", 3, &failed),
        ("NotIn", 3, &restarted),
        ("NotIn", 42, &failed),
    ] {
        let rule = json!({
            "action": "Restart",
            "exitCodes": {"operator": operator, "values": [42]},
        });
        let mut pod = Simulation::connected(web(
            json!({"restartPolicy": "Never", "restartPolicyRules": [rule]}),
        ));

        pod.exit("web", code);
        pod.complete_all();

        assert_eq!(pod.summary(), *summary, "{operator} {code}");
    }
}

#[test]
fn init_containers_run_in_order_and_sidecars_go_on() {
    let spec = json!({
        "initContainers": [
            container("a", json!({})),
            container("side", json!({"restartPolicy": "Always"})),
            container("b", json!({})),
        ],
        "containers": [container("web", json!({}))],
        "restartPolicy": "Never",
    });
    let mut pod = Simulation::connected(spec);
    assert_eq!(
        pod.summary(),
        Summary::not_ready(
            Phase::Pending,
            &[
                running("a"),
                waiting("side", "PodInitializing"),
                waiting("b", "PodInitializing"),
                waiting("web", "PodInitializing")
            ]
        )
    );

    pod.exit("a", 0);
    pod.complete_all();
    pod.exit("b", 0);
    pod.complete_all();
    assert_eq!(
        pod.summary(),
        Summary::ready(&[
            terminated("a", "Completed"),
            running("side"),
            terminated("b", "Completed"),
            running("web")
        ])
    );

    pod.exit("web", 0);
    assert!(pod.log.contains(&stop("side")));
    assert_eq!(pod.summary().phase, Phase::Running);

    pod.complete_all();
    assert_eq!(pod.summary().phase, Phase::Succeeded);
}

#[test]
fn a_failed_liveness_probe_restarts_the_container() {
    let probe = json!({
        "tcpSocket": {"port": 80},
        "periodSeconds": 5,
        "failureThreshold": 2,
    });
    let mut pod = Simulation::connected(web(json!({"livenessProbe": probe})));
    let probe = Operation::Probe("web".to_string(), ProbeKind::Liveness);
    pod.complete(&probe, true);

    for _ in 0..2 {
        assert!(
            !pod.log
                .iter()
                .any(|operation| matches!(operation, Operation::Stop { .. }))
        );
        pod.wait(5);
        pod.complete(&probe, false);
    }
    pod.complete_all();

    assert_eq!(pod.summary(), Summary::ready(&[running("web").restarted(1)]));
    assert_eq!(
        pod.events[1..4],
        [
            PodEvent::warning("web", "Unhealthy", "Liveness probe failed: refused"),
            PodEvent::warning("web", "Unhealthy", "Liveness probe failed: refused"),
            PodEvent::normal(
                "web",
                "Killing",
                "Container web failed liveness probe, will be restarted"
            )
        ]
    );
}

#[test]
fn a_container_that_does_not_end_is_killed() {
    let mut pod = Simulation::connected(web(json!({
        "lifecycle": {"preStop": {"sleep": {"seconds": 60}}},
    })));
    pod.delete(30);
    assert_eq!(pod.pending, [Operation::PreStop("web".to_string())]);

    pod.wait(30);
    let terminate = Operation::Signal("web".to_string(), StopSignal::Terminate);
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
        Summary::not_ready(Phase::Pending, &[waiting("web", "CreateContainerConfigError")])
    );
    assert_eq!(
        pod.events,
        [PodEvent::warning(
            "web",
            "Failed",
            "Error: configmap \"conf\" not found"
        )]
    );
    assert!(pod.pending.is_empty());

    pod.observe(Observation::SourceChanged);
    pod.complete_all();
    assert_eq!(pod.summary(), Summary::ready(&[running("web")]));
}

#[test]
fn host_paths_are_those_of_the_lab() {
    let mut spec = web(json!({}));
    spec["volumes"] = json!([{"name": "v", "hostPath": {"path": "/mnt/data"}}]);

    let pod = Simulation::connected(spec);

    let event = &pod.events[0];
    assert_eq!(event.reason, "HostPath");
    assert!(event.message.starts_with("/mnt/data: "), "{event:?}");
}

#[test]
fn a_pod_has_a_deadline() {
    let mut spec = web(json!({}));
    spec["activeDeadlineSeconds"] = json!(60);
    let mut pod = Simulation::connected(spec);

    pod.wait(60);
    pod.complete_all();

    assert_eq!(
        pod.summary(),
        Summary::not_ready(Phase::Failed, &[terminated("web", "Error")])
    );
    assert_eq!(pod.status()["reason"], "DeadlineExceeded");
}

#[test]
fn a_restarted_agent_continues() {
    let spec = json!({
        "initContainers": [container("init", json!({}))],
        "containers": [container("web", json!({}))],
    });
    let mut pod = Simulation::connected(spec);
    pod.exit("init", 0);
    pod.complete_all();

    let stored = serde_json::to_string(&pod.state).unwrap();

    pod.restart_agent(&stored, &["init", "web"], true);
    assert_eq!(
        pod.summary(),
        Summary::ready(&[terminated("init", "Completed"), running("web")])
    );
    assert!(pod.log.is_empty(), "{:?}", pod.log);

    // The container exited while the agent was down, and its exit status is lost.
    pod.restart_agent(&stored, &[], true);
    assert_eq!(
        pod.summary(),
        Summary::ready(&[terminated("init", "Completed"), running("web").restarted(1)])
    );

    // The machine was restarted.
    pod.restart_agent(&stored, &[], false);
    assert_eq!(
        pod.summary(),
        Summary::not_ready(
            Phase::Pending,
            &[
                running("init").restarted(1),
                waiting("web", "PodInitializing").restarted(1)
            ]
        )
    );
}

fn tcp_probe() -> Value {
    json!({
        "tcpSocket": {"port": 1},
        "failureThreshold": 1,
        "periodSeconds": 1,
    })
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
            "initContainers": init.collect::<Vec<_>>(),
            "containers": main.collect::<Vec<_>>(),
            "restartPolicy": policy,
        })
    })
}

#[derive(Debug, Clone)]
enum Step {
    /// Completes one of the pending operations, or waits a second if there is none.
    Complete {
        operation: Index,
        is_ok: bool,
    },
    Exit {
        container: Index,
        code: i32,
    },
    WaitUntilDue,
    WaitOneSecond,
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        1 => any::<Index>().prop_map(|operation| Step::Complete { operation, is_ok: false }),
        2 => any::<Index>().prop_map(|operation| Step::Complete { operation, is_ok: true }),
        1 => (any::<Index>(), 0_i32..3).prop_map(|(container, code)| Step::Exit { container, code }),
        1 => Just(Step::WaitUntilDue),
        1 => Just(Step::WaitOneSecond),
    ]
}

proptest! {
    /// Whatever happens, plans become empty, containers start in order and once, and a deleted pod ends.
    #[test]
    fn every_pod_can_be_deleted(
        spec in any_pod(),
        steps in proptest::collection::vec(any_step(), 0..60),
    ) {
        let mut pod = Simulation::new(spec);
        let names: Vec<String> = pod.view.spec.all().map(|(_, container)| container.name.clone()).collect();

        for step in steps {
            match step {
                Step::Complete { operation, is_ok } if !pod.pending.is_empty() => {
                    let next = operation.get(&pod.pending).clone();
                    pod.complete(&next, is_ok);
                }
                Step::Exit { container, code } => pod.exit(container.get::<String>(&names), code),
                Step::WaitUntilDue => pod.wait_until_due(),
                Step::Complete { .. } | Step::WaitOneSecond => pod.wait(1),
            }

            let status = pod.status();
            prop_assert!(serde_json::from_value::<Phase>(status["phase"].clone()).is_ok());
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
