use jiff::SignedDuration;
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::kind::{Kind, POD};
use crate::simulation::{self, Simulation};

const SETS: Kind = Kind::ReplicaSet;

fn template(app: &str) -> Value {
    json!({
        "metadata": {"labels": {"app": app}},
        "spec": {"containers": [{"name": "c", "image": "i"}]},
    })
}

fn set(name: &str, replicas: i32) -> Value {
    json!({
        "metadata": {"name": name},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": name}},
            "template": template(name),
        },
    })
}

fn scale(cluster: &mut Simulation, name: &str, replicas: i32) {
    cluster.edit(SETS.resource(), name, |set| {
        set["spec"]["replicas"] = json!(replicas)
    });
}

fn first_pod_owners(cluster: &Simulation) -> Value {
    cluster.list(POD)[0]["metadata"]["ownerReferences"].clone()
}

#[test]
fn pods_are_created_counted_and_replaced() {
    let mut cluster = Simulation::new();
    cluster.create(SETS, set("web", 2));
    cluster.run();
    let status = json!({
        "replicas": 2,
        "fullyLabeledReplicas": 2,
        "readyReplicas": 2,
        "availableReplicas": 2,
        "terminatingReplicas": 0,
        "observedGeneration": 1,
    });
    assert_eq!(cluster.get(SETS, "web")["status"], status);

    let pods = cluster.pod_names();
    let pod = cluster.list(POD)[0];
    assert_eq!(pod["metadata"]["ownerReferences"][0]["name"], "web");
    assert_eq!(pod["metadata"]["ownerReferences"][0]["apiVersion"], "apps/v1");

    cluster.delete(POD, &pods[0]);
    cluster.run();
    assert_eq!(cluster.pod_names().len(), 2);
    assert!(!cluster.pod_names().contains(&pods[0]));

    scale(&mut cluster, "web", 0);
    cluster.run();
    assert_eq!(
        cluster.get(SETS, "web")["status"],
        json!({"replicas": 0, "terminatingReplicas": 0, "observedGeneration": 2})
    );
}

#[test]
fn replication_controllers_select_by_their_labels() {
    let mut cluster = Simulation::new();
    let controller = json!({
        "metadata": {"name": "old"},
        "spec": {"replicas": 3, "selector": {"app": "old"}, "template": template("old")},
    });
    cluster.create(Kind::ReplicationController, controller);
    cluster.run();

    assert_eq!(
        cluster.get(Kind::ReplicationController, "old")["status"]["readyReplicas"],
        3
    );
    assert_eq!(
        cluster.list(POD)[0]["metadata"]["ownerReferences"][0]["kind"],
        "ReplicationController"
    );
}

#[test]
fn orphans_are_adopted_and_others_released() {
    let mut cluster = Simulation::new();
    cluster.insert(
        POD,
        json!({"metadata": {"name": "orphan", "labels": {"app": "web"}}, "spec": {}}),
    );
    cluster.create(SETS, set("web", 1));
    cluster.run();
    assert_eq!(cluster.pod_names(), ["orphan"]);

    cluster.edit(POD, "orphan", |pod| {
        pod["metadata"]["labels"]["app"] = json!("other")
    });
    cluster.run();
    assert_eq!(cluster.pod_names().len(), 2);
    let orphan = cluster.pod("orphan");
    assert!(orphan["metadata"]["ownerReferences"].is_null(), "{orphan}");
}

#[test]
fn a_set_that_is_being_deleted_adopts_nothing() {
    let mut cluster = Simulation::new();
    cluster.create(SETS, set("web", 1));
    cluster.run();
    let pod = cluster.pod_names().remove(0);

    // `kubectl delete --cascade=orphan`, while the controller knows only of the pod's change.
    cluster.edit(POD, &pod, |pod| pod["metadata"]["ownerReferences"] = json!([]));
    cluster.edit(SETS.resource(), "web", |set| {
        set["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        set["metadata"]["finalizers"] = json!(["orphan"]);
    });
    cluster.deliver(1);
    cluster.step();
    assert_eq!(first_pod_owners(&cluster), json!([]));

    cluster.run();
    assert_eq!(first_pod_owners(&cluster), json!([]));
}

#[test]
fn a_refusal_is_in_the_status_until_pods_can_be_created() {
    let mut cluster = Simulation::new();
    cluster.refused = Some(POD);
    cluster.create(SETS, set("web", 1));
    cluster.retry();

    let condition = &cluster.get(SETS, "web")["status"]["conditions"][0];
    assert_eq!(condition["type"], "ReplicaFailure");
    assert_eq!(condition["message"], "no more pods");

    scale(&mut cluster, "web", 0);
    cluster.run();
    assert!(cluster.get(SETS, "web")["status"]["conditions"].is_null());

    cluster.refused = None;
    scale(&mut cluster, "web", 2);
    cluster.run();
    assert!(cluster.get(SETS, "web")["status"]["conditions"].is_null());
}

#[test]
fn pods_that_are_not_ready_are_deleted_first() {
    let mut cluster = Simulation::new();
    cluster.create(SETS, set("web", 3));
    cluster.run();
    let pods = cluster.pod_names();

    cluster.edit(POD, &pods[1], |pod| pod["status"]["conditions"] = json!([]));
    scale(&mut cluster, "web", 2);
    cluster.run();
    assert_eq!(cluster.pod_names(), [pods[0].clone(), pods[2].clone()]);

    let cost = "controller.kubernetes.io/pod-deletion-cost";
    cluster.edit(POD, &pods[2], |pod| {
        pod["metadata"]["annotations"] = json!({cost: "-1"})
    });
    scale(&mut cluster, "web", 1);
    cluster.run();
    assert_eq!(cluster.pod_names(), [pods[0].clone()]);
}

#[derive(Debug, Clone)]
enum Action {
    Scale(i32),
    DeliverEvents(usize),
    /// Advances the pod with this index, if there is one.
    AdvancePod(usize),
    Plan,
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        1 => (0..6_i32).prop_map(Action::Scale),
        1 => (0..6_usize).prop_map(Action::DeliverEvents),
        1 => (0..6_usize).prop_map(Action::AdvancePod),
        2 => Just(Action::Plan),
    ]
}

proptest! {
    #![proptest_config(simulation::proptest_config())]

    /// However much the watch lags, the number of pods never exceeds the highest `replicas` so far.
    #[test]
    fn a_slow_watch_creates_no_surplus(actions in prop::collection::vec(action(), 1..40)) {
        let mut cluster = Simulation::new();
        cluster.create(SETS, set("web", 0));
        let mut replicas_max = 0;
        let mut replicas = 0;

        for action in actions {
            match action {
                Action::Scale(number) => {
                    replicas = number;
                    replicas_max = replicas_max.max(number);
                    scale(&mut cluster, "web", number);
                }
                Action::DeliverEvents(count) => cluster.deliver(count),
                Action::AdvancePod(index) => {
                    if let Some(pod) = cluster.pod_names().get(index) {
                        cluster.advance_pod(pod);
                    }
                }
                Action::Plan => _ = cluster.step(),
            }

            prop_assert!(cluster.non_terminating_pod_count() <= usize::try_from(replicas_max).unwrap());
        }

        cluster.run();
        prop_assert_eq!(cluster.pod_names().len(), usize::try_from(replicas).unwrap());
    }
}

#[test]
fn a_pod_that_became_ready_in_the_future_is_available() {
    let mut cluster = Simulation::new();
    cluster.create(SETS, set("web", 1));
    cluster.run();

    let tomorrow = cluster.now + SignedDuration::from_hours(24);
    let name = cluster.pod_names().remove(0);
    cluster.edit(POD, &name, |pod| {
        pod["status"]["conditions"][0]["lastTransitionTime"] = json!(tomorrow.to_string());
    });
    cluster.run();

    assert_eq!(cluster.get(SETS, "web")["status"]["availableReplicas"], 1);
}

#[test]
fn a_clock_step_does_not_change_a_back_off() {
    for hours in [24, -24] {
        let mut cluster = Simulation::new();
        cluster.create(SETS, set("web", 1));
        cluster.settle();
        for _ in 0..2 {
            for name in cluster.pod_names() {
                cluster.exit_pod(&name, 1);
            }
            cluster.settle();
        }

        cluster.step_clock(SignedDuration::from_hours(hours));
        cluster.settle();
        assert_eq!(cluster.pod_creations(), 2);

        cluster.advance_clock(1);
        cluster.settle();
        assert_eq!(cluster.pod_creations(), 3);
    }
}

#[test]
fn min_ready_seconds_elapse_whatever_the_node_is_ahead() {
    for step_hours in [0, 5, 24, -24] {
        let mut cluster = Simulation::new();
        let mut object = set("web", 1);
        object["spec"]["minReadySeconds"] = json!(30);
        cluster.create(SETS, object);
        cluster.run();

        let tomorrow = cluster.now + SignedDuration::from_hours(24);
        let name = cluster.pod_names().remove(0);
        cluster.edit(POD, &name, |pod| {
            pod["status"]["conditions"][0]["lastTransitionTime"] = json!(tomorrow.to_string());
        });
        cluster.run();

        // Neither a step of the server's clock nor another change of the pod restarts the wait.
        cluster.advance_clock(29);
        cluster.step_clock(SignedDuration::from_hours(step_hours));
        cluster.edit(POD, &name, |pod| pod["metadata"]["labels"]["a"] = json!("b"));
        cluster.run();
        assert!(cluster.get(SETS, "web")["status"]["availableReplicas"].is_null());

        cluster.advance_clock(1);
        cluster.run();
        assert_eq!(cluster.get(SETS, "web")["status"]["availableReplicas"], 1);
    }
}

#[test]
fn a_finished_orphan_is_not_adopted() {
    let mut cluster = Simulation::new();
    cluster.insert(
        POD,
        json!({"metadata": {"name": "done", "labels": {"app": "web"}}}),
    );
    cluster.exit_pod("done", 0);
    cluster.create(SETS, set("web", 1));
    cluster.run();

    assert!(cluster.pod("done")["metadata"]["ownerReferences"].is_null());
}

#[test]
fn a_terminating_namespace_is_no_failure() {
    let mut cluster = Simulation::new();
    cluster.is_namespace_terminating = true;
    cluster.create(SETS, set("web", 1));
    cluster.settle();

    assert!(cluster.pod_names().is_empty());
    assert!(cluster.get(SETS, "web")["status"]["conditions"].is_null());
}
