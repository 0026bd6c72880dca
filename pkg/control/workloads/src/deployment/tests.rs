use proptest::prelude::*;
use serde_json::{Value, json};
use svcnet_model::Fields as _;

use crate::kind::{Kind, POD};
use crate::simulation::{self, Simulation};

const REVISION: &str = "deployment.kubernetes.io/revision";

fn deployment(replicas: i32, surge: Value, unavailable: Value) -> Value {
    json!({
        "metadata": {"name": "web", "annotations": {"kubernetes.io/change-cause": "first"}},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": "web"}},
            "progressDeadlineSeconds": 600,
            "revisionHistoryLimit": 2,
            "strategy": {
                "type": "RollingUpdate",
                "rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable},
            },
            "template": {
                "metadata": {"labels": {"app": "web"}},
                "spec": {"containers": [{"name": "c", "image": "v1"}]},
            },
        },
    })
}

fn set_image(cluster: &mut Simulation, image: &str) {
    let path = "/spec/template/spec/containers/0/image";
    cluster.edit(Kind::Deployment.resource(), "web", |web| {
        *web.pointer_mut(path).unwrap() = json!(image)
    });
}

fn set_spec(cluster: &mut Simulation, field: &str, value: Value) {
    cluster.edit(Kind::Deployment.resource(), "web", |web| {
        web["spec"][field] = value
    });
}

#[test]
fn terminating_pods_are_counted_until_they_are_gone() {
    let mut cluster = Simulation::new();
    cluster.create(Kind::Deployment, deployment(2, json!(1), json!(0)));
    cluster.run();

    let pod = cluster.pod_names().remove(0);
    cluster.delete(POD, &pod);
    cluster.settle();
    assert_eq!(
        cluster.get(Kind::Deployment, "web")["status"]["terminatingReplicas"],
        1
    );

    cluster.run();
    assert_eq!(
        cluster.get(Kind::Deployment, "web")["status"]["terminatingReplicas"],
        0
    );
}

#[derive(Debug, PartialEq)]
struct Set<'a> {
    image: &'a str,
    revision: i64,
    replicas: i64,
}

fn revision(revision: i64, image: &str, replicas: i64) -> Set<'_> {
    Set {
        image,
        revision,
        replicas,
    }
}

/// The ReplicaSets, ordered by revision.
fn sets(cluster: &Simulation) -> Vec<Set<'_>> {
    let mut sets = Vec::new();
    for set in cluster.list(Kind::ReplicaSet.resource()) {
        sets.push(Set {
            image: set["spec"]["template"]["spec"]["containers"][0].text("image"),
            revision: set["metadata"]["annotations"].text(REVISION).parse().unwrap(),
            replicas: set["spec"]["replicas"].as_i64().unwrap(),
        });
    }

    sets.sort_by_key(|set| set.revision);
    sets
}

fn condition<'a>(cluster: &'a Simulation, type_: &str) -> &'a Value {
    let conditions = cluster.get(Kind::Deployment, "web")["status"].list("conditions");
    conditions
        .iter()
        .find(|condition| condition["type"] == type_)
        .unwrap()
}

#[track_caller]
fn assert_condition(cluster: &Simulation, type_: &str, status: &str, reason: &str) {
    let condition = condition(cluster, type_);
    assert_eq!(condition["status"], status, "{condition}");
    assert_eq!(condition["reason"], reason, "{condition}");
}

#[test]
fn a_rollout_has_revisions_that_return() {
    let mut cluster = Simulation::new();
    cluster.create(Kind::Deployment, deployment(3, json!("25%"), json!("25%")));
    cluster.run();
    assert_eq!(sets(&cluster), [revision(1, "v1", 3)]);

    let status = &cluster.get(Kind::Deployment, "web")["status"];
    assert_eq!(status["replicas"], 3);
    assert_eq!(status["updatedReplicas"], 3);
    assert_eq!(status["readyReplicas"], 3);
    assert_eq!(status["availableReplicas"], 3);
    assert_eq!(status["observedGeneration"], 1);
    assert_condition(&cluster, "Available", "True", "MinimumReplicasAvailable");
    assert_condition(&cluster, "Progressing", "True", "NewReplicaSetAvailable");

    let set = cluster.list(Kind::ReplicaSet.resource())[0];
    let hash = set["metadata"]["labels"]["pod-template-hash"].as_str().unwrap();
    assert_eq!(set["metadata"]["name"], format!("web-{hash}"));
    assert_eq!(
        set["spec"]["selector"]["matchLabels"],
        json!({"app": "web", "pod-template-hash": hash})
    );
    assert_eq!(
        set["metadata"]["annotations"]["kubernetes.io/change-cause"],
        "first"
    );
    assert_eq!(
        cluster.list(POD)[0]["metadata"]["labels"]["pod-template-hash"],
        hash
    );

    set_image(&mut cluster, "v2");
    cluster.run();
    assert_eq!(sets(&cluster), [revision(1, "v1", 0), revision(2, "v2", 3)]);

    // `kubectl rollout undo` restores the template.
    set_image(&mut cluster, "v1");
    cluster.run();
    assert_eq!(sets(&cluster), [revision(2, "v2", 0), revision(3, "v1", 3)]);
    assert_eq!(
        cluster.get(Kind::Deployment, "web")["metadata"]["annotations"][REVISION],
        "3"
    );

    let restored = cluster
        .list(Kind::ReplicaSet.resource())
        .into_iter()
        .find(|set| set["spec"]["replicas"] == 3)
        .unwrap();
    assert_eq!(
        restored["metadata"]["annotations"]["deployment.kubernetes.io/revision-history"],
        "1"
    );

    for image in ["v3", "v4"] {
        set_image(&mut cluster, image);
        cluster.run();
    }
    assert_eq!(
        sets(&cluster),
        [revision(3, "v1", 0), revision(4, "v3", 0), revision(5, "v4", 3)],
        "two old revisions remain"
    );
}

#[test]
fn the_writes_of_a_rollout() {
    let mut cluster = Simulation::new();
    cluster.create(Kind::Deployment, deployment(2, json!(1), json!(0)));
    cluster.run();
    cluster.log.clear();

    set_image(&mut cluster, "v2");
    cluster.run();

    let sets = cluster.list(Kind::ReplicaSet.resource());
    let old_index = sets.iter().position(|set| set["spec"]["replicas"] == 0).unwrap();
    let old_name = sets[old_index]["metadata"]["name"].as_str().unwrap();
    let new_name = sets[1 - old_index]["metadata"]["name"].as_str().unwrap();

    let events: Vec<String> = cluster
        .events("ScalingReplicaSet")
        .into_iter()
        .map(|event| event.replace(old_name, "OLD").replace(new_name, "NEW"))
        .collect();
    assert_eq!(
        events,
        [
            "Scaled up replica set NEW from 0 to 1",
            "Scaled down replica set OLD from 2 to 1",
            "Scaled up replica set NEW from 1 to 2",
            "Scaled down replica set OLD from 1 to 0",
        ]
    );
}

#[test]
fn recreation_waits_for_the_end_of_the_old_pods() {
    let mut cluster = Simulation::new();
    let mut object = deployment(2, Value::Null, Value::Null);
    object["spec"]["strategy"] = json!({"type": "Recreate"});
    cluster.create(Kind::Deployment, object);
    cluster.run();

    set_image(&mut cluster, "v2");
    cluster.settle();
    assert_eq!(sets(&cluster), [revision(1, "v1", 0)]);

    let first = cluster.pod_names()[0].clone();
    cluster.advance_pod(&first);
    cluster.settle();
    assert_eq!(sets(&cluster), [revision(1, "v1", 0)]);

    cluster.run();
    assert_eq!(sets(&cluster), [revision(1, "v1", 0), revision(2, "v2", 2)]);
}

#[test]
fn a_paused_rollout_is_only_scaled() {
    let mut cluster = Simulation::new();
    cluster.create(Kind::Deployment, deployment(2, json!(1), json!(0)));
    cluster.run();

    set_spec(&mut cluster, "paused", json!(true));
    set_image(&mut cluster, "v2");
    set_spec(&mut cluster, "replicas", json!(4));
    cluster.run();
    assert_eq!(sets(&cluster), [revision(1, "v1", 4)]);
    assert_condition(&cluster, "Progressing", "Unknown", "DeploymentPaused");

    set_spec(&mut cluster, "paused", json!(false));
    cluster.run();
    assert_eq!(sets(&cluster), [revision(1, "v1", 0), revision(2, "v2", 4)]);
    assert_condition(&cluster, "Progressing", "True", "NewReplicaSetAvailable");
}

#[test]
fn a_pause_writes_no_new_surge() {
    let mut cluster = Simulation::new();
    cluster.create(Kind::Deployment, deployment(3, json!(2), json!(0)));
    cluster.run();

    let strategy = json!({"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 2}});
    set_spec(&mut cluster, "strategy", strategy);
    set_spec(&mut cluster, "paused", json!(true));
    cluster.run();

    let set = cluster.list(Kind::ReplicaSet.resource()).remove(0);
    let recorded = &set["metadata"]["annotations"]["deployment.kubernetes.io/max-replicas"];
    assert_eq!(recorded, "5");
}

#[test]
fn a_rollout_without_pods_names_its_replica_set() {
    let mut cluster = Simulation::new();
    cluster.create(Kind::Deployment, deployment(0, json!(1), json!(0)));
    cluster.run();

    let status = &cluster.get(Kind::Deployment, "web")["status"];
    let messages: Vec<_> = status
        .list("conditions")
        .iter()
        .filter_map(|condition| condition["message"].as_str())
        .collect();
    assert!(
        messages
            .iter()
            .any(|message| message.starts_with("ReplicaSet \"web-")),
        "{messages:?}"
    );
}

#[test]
fn a_rollout_without_progress_fails_after_its_deadline() {
    let mut cluster = Simulation::new();
    cluster.create(Kind::Deployment, deployment(2, json!(1), json!(0)));
    cluster.settle();
    assert_eq!(condition(&cluster, "Progressing")["status"], "True");
    assert_condition(&cluster, "Available", "False", "MinimumReplicasUnavailable");

    cluster.advance_clock(602);
    cluster.settle();
    assert_condition(&cluster, "Progressing", "False", "ProgressDeadlineExceeded");

    cluster.run();
    assert_condition(&cluster, "Progressing", "True", "NewReplicaSetAvailable");
}

#[test]
fn a_rollout_that_is_scaled_keeps_its_proportions() {
    let mut cluster = Simulation::new();
    cluster.create(Kind::Deployment, deployment(10, json!(3), json!(2)));
    cluster.run();

    set_image(&mut cluster, "v2");
    cluster.settle();
    assert_eq!(sets(&cluster), [revision(1, "v1", 8), revision(2, "v2", 5)]);

    set_spec(&mut cluster, "replicas", json!(15));
    cluster.settle();
    assert_eq!(sets(&cluster), [revision(1, "v1", 11), revision(2, "v2", 7)]);

    set_spec(&mut cluster, "replicas", json!(30));
    cluster.settle();
    assert_eq!(sets(&cluster), [revision(1, "v1", 20), revision(2, "v2", 13)]);

    cluster.run();
    assert_eq!(sets(&cluster), [revision(1, "v1", 0), revision(2, "v2", 30)]);
}

#[test]
fn a_rollout_that_is_stuck_can_be_overtaken() {
    let mut cluster = Simulation::new();
    cluster.create(Kind::Deployment, deployment(1, json!(1), json!(0)));
    cluster.run();

    set_image(&mut cluster, "bad");
    cluster.settle();
    assert_eq!(sets(&cluster), [revision(1, "v1", 1), revision(2, "bad", 1)]);

    set_image(&mut cluster, "v3");
    cluster.run();
    assert_eq!(
        sets(&cluster),
        [revision(1, "v1", 0), revision(2, "bad", 0), revision(3, "v3", 1)]
    );
}

#[test]
fn an_adopted_replica_set_is_an_old_revision() {
    let mut cluster = Simulation::new();
    let labels = json!({"app": "web", "own": "1"});
    let template = json!({
        "metadata": {"labels": labels},
        "spec": {"containers": [{"name": "c", "image": "v0"}]},
    });
    let revision = 3_546_343_826_724_305_832_i64;
    let set = json!({
        "metadata": {"name": "old", "labels": labels, "annotations": {REVISION: revision.to_string()}},
        "spec": {"replicas": 1, "selector": {"matchLabels": labels}, "template": template},
    });
    cluster.create(Kind::ReplicaSet, set);
    cluster.run();
    cluster.log.clear();

    let mut object = deployment(1, json!("25%"), json!("25%"));
    object["spec"]["revisionHistoryLimit"] = json!(0);
    cluster.create(Kind::Deployment, object);
    cluster.run();

    let next = (revision + 1).to_string();
    assert_eq!(
        cluster.get(Kind::Deployment, "web")["metadata"]["annotations"][REVISION],
        next
    );
    assert_eq!(cluster.list(Kind::ReplicaSet.resource()).len(), 1);
    assert_eq!(cluster.pod_creations(), 1);
}

#[test]
fn a_taken_name_gets_another_hash() {
    let mut cluster = Simulation::new();
    cluster.create(Kind::Deployment, deployment(1, json!(1), json!(0)));
    cluster.run();
    let name = cluster.list(Kind::ReplicaSet.resource())[0]["metadata"]["name"]
        .as_str()
        .unwrap()
        .to_string();

    let mut cluster = Simulation::new();
    let other = json!({
        "metadata": {"name": name, "labels": {}},
        "spec": {"replicas": 0, "template": {}},
    });
    cluster.create(Kind::ReplicaSet, other);
    cluster.create(Kind::Deployment, deployment(1, json!(1), json!(0)));
    cluster.run();

    assert_eq!(
        cluster.get(Kind::Deployment, "web")["status"]["collisionCount"],
        1
    );
    assert_eq!(cluster.get(Kind::Deployment, "web")["status"]["readyReplicas"], 1);
}

fn is_available(pod: &Value) -> bool {
    pod["metadata"]["deletionTimestamp"].is_null() && pod["status"]["conditions"][0]["status"] == "True"
}

#[derive(Debug, Clone)]
enum Action {
    SetImage(usize),
    DeliverEvents(usize),
    /// Advances the pod with this index, if there is one.
    AdvancePod(usize),
    Plan,
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        1 => (0..9_usize).prop_map(Action::SetImage),
        2 => (0..9_usize).prop_map(Action::DeliverEvents),
        2 => (0..9_usize).prop_map(Action::AdvancePod),
        3 => Just(Action::Plan),
    ]
}

fn perform(cluster: &mut Simulation, action: Action) {
    match action {
        Action::SetImage(version) => set_image(cluster, &format!("v{version}")),
        Action::DeliverEvents(count) => cluster.deliver(count),
        Action::AdvancePod(index) => {
            if let Some(pod) = cluster.pod_names().get(index) {
                cluster.advance_pod(pod);
            }
        }
        Action::Plan => _ = cluster.step(),
    }
}

fn pod_images(cluster: &Simulation) -> Vec<&str> {
    cluster
        .list(POD)
        .into_iter()
        .map(|pod| pod["spec"]["containers"][0].text("image"))
        .collect()
}

proptest! {
    #![proptest_config(simulation::proptest_config())]

    /// In any order of events, a rollout respects `maxSurge` and `maxUnavailable`.
    #[test]
    fn rollouts_stay_within_their_limits(
        replicas in 1..6_i32,
        surge in 0..3_i32,
        unavailable in 0..3_i32,
        actions in prop::collection::vec(action(), 1..60),
    ) {
        prop_assume!(surge + unavailable > 0);
        let pods_max = usize::try_from(replicas + surge).unwrap();
        let available_min = usize::try_from(replicas - unavailable).unwrap_or_default();

        let mut cluster = Simulation::new();
        cluster.create(Kind::Deployment, deployment(replicas, json!(surge), json!(unavailable)));
        cluster.run();

        for action in actions {
            perform(&mut cluster, action);

            let available = cluster.list(POD).into_iter().filter(|pod| is_available(pod)).count();
            let sets = cluster.list(Kind::ReplicaSet.resource());
            let size: u64 = sets.iter().map(|set| set["spec"]["replicas"].as_u64().unwrap()).sum();
            prop_assert!(size <= pods_max as u64, "the ReplicaSets are too large");
            prop_assert!(cluster.non_terminating_pod_count() <= pods_max, "too many pods");
            prop_assert!(available >= available_min, "too few pods");
        }

        set_image(&mut cluster, "last");
        cluster.run();
        prop_assert_eq!(pod_images(&cluster), vec!["last"; usize::try_from(replicas).unwrap()]);
    }
}

/// The number of pods if all ReplicaSets created their missing pods before any deleted its surplus.
fn possible_pods(cluster: &Simulation) -> u64 {
    let mut total = 0;
    for set in cluster.list(Kind::ReplicaSet.resource()) {
        let pods = cluster.list(POD).into_iter().filter(|pod| {
            pod["metadata"]["ownerReferences"][0]["uid"] == set["metadata"]["uid"]
                && pod["metadata"]["deletionTimestamp"].is_null()
        });
        total += set["spec"]["replicas"].as_u64().unwrap().max(pods.count() as u64);
    }
    total
}

/// Applies each queued plan, and returns the highest number of possible pods after any of them.
fn possible_pods_at_peak(cluster: &mut Simulation) -> u64 {
    let mut peak = 0;
    cluster.deliver(usize::MAX);
    while cluster.step() {
        peak = peak.max(possible_pods(cluster));
        cluster.deliver(usize::MAX);
    }
    peak
}

#[test]
fn a_new_pod_waits_until_a_shrunk_replica_set_has_deleted_its_own() {
    let mut cluster = Simulation::new();
    cluster.create(Kind::Deployment, deployment(2, json!(0), json!(1)));
    cluster.run();

    set_image(&mut cluster, "v2");
    assert_eq!(possible_pods_at_peak(&mut cluster), 2);
    assert_eq!(sets(&cluster), [revision(1, "v1", 1), revision(2, "v2", 1)]);
}

#[test]
fn a_rollout_also_waits_for_a_replica_set_whose_pod_was_refused() {
    let mut cluster = Simulation::new();
    cluster.create(Kind::Deployment, deployment(5, json!(0), json!(3)));
    cluster.run();

    cluster.refused = Some(POD);
    let pod = cluster.pod_names().remove(0);
    cluster.delete(POD, &pod);
    cluster.retry();

    set_image(&mut cluster, "v2");
    cluster.refused = None;
    assert_eq!(possible_pods_at_peak(&mut cluster), 5);
    assert_eq!(sets(&cluster), [revision(1, "v1", 2), revision(2, "v2", 3)]);
}

#[test]
fn a_rollout_continues_if_old_pods_cannot_be_deleted() {
    let mut cluster = Simulation::new();
    cluster.create(Kind::Deployment, deployment(2, json!(0), json!(1)));
    cluster.run();

    cluster.undeletable = Some(POD);
    set_image(&mut cluster, "v2");
    cluster.retry();
    assert_eq!(sets(&cluster), [revision(1, "v1", 1), revision(2, "v2", 1)]);

    cluster.undeletable = None;
    cluster.run();
    assert_eq!(pod_images(&cluster), ["v2", "v2"]);
    assert!(cluster.controller.view.blocked_sets.is_empty());
}

#[test]
fn a_rollout_continues_if_the_status_of_an_old_replica_set_is_refused() {
    let mut cluster = Simulation::new();
    cluster.create(Kind::Deployment, deployment(2, json!(0), json!(1)));
    cluster.run();

    let old = cluster.list(Kind::ReplicaSet.resource())[0]["metadata"]
        .text("name")
        .to_string();
    cluster.frozen_status = Some(old.clone());
    set_image(&mut cluster, "v2");
    cluster.retry();
    assert_eq!(sets(&cluster), [revision(1, "v1", 1), revision(2, "v2", 1)]);

    cluster.delete(Kind::ReplicaSet.resource(), &old);
    cluster.run();
    assert!(cluster.controller.view.blocked_sets.is_empty());
}

#[test]
fn a_rollout_does_not_wait_for_the_pods_of_a_terminating_replica_set() {
    let mut cluster = Simulation::new();
    cluster.create(Kind::Deployment, deployment(2, json!(0), json!(1)));
    cluster.run();

    let old = cluster.list(Kind::ReplicaSet.resource())[0]["metadata"]
        .text("name")
        .to_string();
    cluster.edit(Kind::ReplicaSet.resource(), &old, |set| {
        set["metadata"]["finalizers"] = json!(["example.com/keep"])
    });
    cluster.delete(Kind::ReplicaSet.resource(), &old);
    set_image(&mut cluster, "v2");
    cluster.run();
    assert_eq!(sets(&cluster), [revision(1, "v1", 0), revision(2, "v2", 2)]);
}

#[test]
fn a_refused_replica_set_is_in_the_status_until_it_can_be_created() {
    fn progress(cluster: &Simulation) -> &str {
        let conditions = cluster.get(Kind::Deployment, "web")["status"].list("conditions");
        let progressing = conditions
            .iter()
            .find(|condition| condition["type"] == "Progressing");
        progressing.unwrap().text("reason")
    }

    let mut cluster = Simulation::new();
    cluster.refused = Some(Kind::ReplicaSet.resource());
    cluster.create(Kind::Deployment, deployment(1, json!(1), json!(0)));
    cluster.retry();
    assert_eq!(progress(&cluster), "ReplicaSetCreateError");

    cluster.refused = None;
    cluster.run();
    assert_eq!(progress(&cluster), "NewReplicaSetAvailable");
}

#[test]
fn the_longest_name_leaves_room_for_the_hash() {
    let mut cluster = Simulation::new();
    let mut object = deployment(0, json!(1), json!(0));
    object["metadata"]["name"] = json!("a".repeat(253));
    cluster.create(Kind::Deployment, object);
    cluster.run();

    let metadata = &cluster.list(Kind::ReplicaSet.resource())[0]["metadata"];
    assert_eq!(metadata.text("name").len(), 253);
    assert!(
        metadata
            .text("name")
            .ends_with(metadata["labels"].text("pod-template-hash"))
    );
}
