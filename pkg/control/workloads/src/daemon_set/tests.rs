use serde_json::{Value, json};

use crate::kind::{Kind, POD};
use crate::simulation::{Simulation, target_node};

const SETS: Kind = Kind::DaemonSet;
const IMAGE: &str = "/spec/template/spec/containers/0/image";

fn set(update: Value) -> Value {
    json!({
        "metadata": {"name": "log"},
        "spec": {
            "selector": {"matchLabels": {"app": "log"}},
            "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": update},
            "template": {
                "metadata": {"labels": {"app": "log"}},
                "spec": {"containers": [{"name": "c", "image": "v1"}]},
            },
        },
    })
}

fn cluster(update: Value) -> Simulation {
    let mut cluster = Simulation::new();
    for name in ["n1", "n2", "n3"] {
        cluster.set_node(name, json!({}));
    }
    cluster.create(SETS, set(update));
    cluster.run();
    cluster
}

/// The node and the image of each pod.
fn pods(cluster: &Simulation) -> Vec<(&str, &str)> {
    let mut pods = Vec::new();
    for pod in cluster.list(POD) {
        let node = pod["spec"]["nodeName"].as_str().unwrap_or_default();
        let image = pod["spec"]["containers"][0]["image"].as_str().unwrap();
        pods.push((node, image));
    }

    pods.sort_unstable();
    pods
}

fn taint(effect: &str) -> Value {
    json!({"taints": [{"key": "own", "effect": effect}]})
}

fn set_image(cluster: &mut Simulation, image: &str) {
    cluster.edit(SETS.resource(), "log", |set| {
        *set.pointer_mut(IMAGE).unwrap() = json!(image)
    });
}

/// The name of the first pod whose node affinity selects `node`.
fn pod_for_node(cluster: &Simulation, node: &str) -> String {
    let pod = cluster
        .list(POD)
        .into_iter()
        .find(|pod| target_node(pod).as_deref() == Some(node))
        .unwrap();
    pod["metadata"]["name"].as_str().unwrap().to_string()
}

#[test]
fn each_suitable_node_has_a_pod() {
    let mut cluster = cluster(json!({}));
    assert_eq!(pods(&cluster), [("n1", "v1"), ("n2", "v1"), ("n3", "v1")]);

    cluster.set_node("n2", taint("NoSchedule"));
    cluster.set_node("n3", taint("NoExecute"));
    cluster.set_node("n4", taint("NoSchedule"));
    cluster.set_node(
        "n5",
        json!({"taints": [{"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule"}]}),
    );
    cluster.run();
    assert_eq!(pods(&cluster), [("n1", "v1"), ("n2", "v1"), ("n5", "v1")]);

    let status = &cluster.get(SETS, "log")["status"];
    assert_eq!(status["desiredNumberScheduled"], 2);
    assert_eq!(status["currentNumberScheduled"], 2);
    assert_eq!(status["numberMisscheduled"], 1);
    assert_eq!(status["numberReady"], 2);
}

#[test]
fn updates_replace_as_many_pods_as_may_be_unavailable() {
    let mut cluster = cluster(json!({"maxUnavailable": 1, "maxSurge": 0}));
    set_image(&mut cluster, "v2");

    for _ in 0..100 {
        cluster.settle();
        assert!(cluster.running_pod_count() >= 2);
        cluster.advance_pods();
    }

    assert_eq!(pods(&cluster), [("n1", "v2"), ("n2", "v2"), ("n3", "v2")]);
    assert_eq!(cluster.list(Kind::ControllerRevision.resource()).len(), 2);
}

#[test]
fn a_surge_keeps_all_nodes_served() {
    let mut cluster = cluster(json!({"maxUnavailable": 0, "maxSurge": 1}));
    set_image(&mut cluster, "v2");

    for _ in 0..100 {
        cluster.settle();
        assert!(cluster.running_pod_count() >= 3);
        cluster.advance_pods();
    }

    assert_eq!(pods(&cluster), [("n1", "v2"), ("n2", "v2"), ("n3", "v2")]);
}

#[test]
fn pods_that_keep_failing_are_replaced_ever_later() {
    let mut cluster = cluster(json!({}));
    let mut waits = Vec::new();

    for _ in 0..5 {
        let name = pod_for_node(&cluster, "n1");
        cluster.exit_pod(&name, 1);

        let mut waited = 0;
        loop {
            cluster.settle();
            let is_deleted = cluster.list(POD).into_iter().all(|pod| {
                pod["metadata"]["name"] != name.as_str() || pod["metadata"]["deletionTimestamp"].is_string()
            });
            if is_deleted {
                break;
            }
            cluster.advance_clock(1);
            waited += 1;
        }

        waits.push(waited);
        cluster.advance_pod(&name);
        cluster.settle();
    }

    assert_eq!(waits, [0, 1, 2, 4, 8]);
}

#[test]
fn pods_follow_the_labels_of_nodes() {
    let mut cluster = cluster(json!({}));
    cluster.edit(SETS.resource(), "log", |set| {
        set["spec"]["template"]["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": "n4"})
    });
    cluster.run();
    assert!(pods(&cluster).is_empty());

    cluster.set_node("n4", json!({}));
    cluster.run();
    assert_eq!(pods(&cluster), [("n4", "v1")]);
}

#[test]
fn a_rollback_restarts_no_pod_that_has_the_template() {
    let mut cluster = cluster(json!({"maxUnavailable": 1, "maxSurge": 0}));

    set_image(&mut cluster, "bad");
    // The first pod terminates, and its replacement does not start.
    cluster.settle();
    cluster.advance_pods();
    cluster.settle();

    let old: Vec<String> = cluster
        .list(POD)
        .into_iter()
        .filter(|pod| pod["spec"]["containers"][0]["image"] == "v1")
        .map(|pod| pod["metadata"]["name"].as_str().unwrap().to_string())
        .collect();
    assert_eq!(old.len(), 2);

    set_image(&mut cluster, "v1");
    cluster.run();
    assert_eq!(pods(&cluster), [("n1", "v1"), ("n2", "v1"), ("n3", "v1")]);
    assert!(old.iter().all(|name| cluster.pod_names().contains(name)));
}

#[test]
fn a_revision_that_a_user_adds_restarts_no_pod() {
    let mut cluster = cluster(json!({"maxUnavailable": 1, "maxSurge": 0}));
    let revisions = Kind::ControllerRevision;
    let first = cluster.list(revisions.resource())[0].clone();
    let names = cluster.pod_names();

    let mut copy = first.clone();
    copy["metadata"] = json!({
        "name": "log-copy",
        "ownerReferences": first["metadata"]["ownerReferences"],
        "labels": {"app": "log", "controller-revision-hash": "copy"},
    });
    copy["revision"] = json!(2);
    cluster.create(revisions, copy);
    cluster.run();
    assert_eq!(cluster.pod_names(), names);
    assert_eq!(cluster.list(revisions.resource()).len(), 2);

    // The next template gets the next number.
    cluster.delete(revisions.resource(), first["metadata"]["name"].as_str().unwrap());
    set_image(&mut cluster, "v2");
    cluster.run();

    let mut numbers: Vec<_> = cluster
        .list(revisions.resource())
        .into_iter()
        .map(|revision| revision["revision"].as_i64().unwrap())
        .collect();
    numbers.sort_unstable();
    assert_eq!(numbers, [2, 3]);
}

#[test]
fn a_deleted_pod_is_replaced_once_it_has_stopped_or_at_once_with_a_surge() {
    for (surge, while_stopping) in [(0, 2), (1, 3)] {
        let mut cluster = cluster(json!({"maxUnavailable": 1 - surge, "maxSurge": surge}));
        let name = pod_for_node(&cluster, "n1");
        cluster.edit(POD, &name, |pod| {
            pod["metadata"]["finalizers"] = json!(["example.com/keep"])
        });
        cluster.delete(POD, &name);
        cluster.settle();
        assert_eq!(cluster.non_terminating_pod_count(), while_stopping);

        cluster.advance_pod(&name);
        cluster.settle();
        assert_eq!(cluster.non_terminating_pod_count(), 3);
    }
}

#[test]
fn a_surge_removes_the_old_pod_of_a_node_that_accepts_no_new_one() {
    let mut cluster = cluster(json!({"maxUnavailable": 0, "maxSurge": 1}));
    cluster.set_node("n2", taint("NoSchedule"));
    set_image(&mut cluster, "v2");
    cluster.run();

    assert_eq!(pods(&cluster), [("n1", "v2"), ("n3", "v2")]);
}

#[test]
fn a_surge_does_not_keep_an_old_pod_that_is_not_ready() {
    let mut cluster = cluster(json!({"maxUnavailable": 0, "maxSurge": 1}));
    let name = pod_for_node(&cluster, "n3");
    cluster.edit(POD, &name, |pod| pod["status"]["conditions"] = json!([]));
    set_image(&mut cluster, "v2");
    cluster.settle();

    assert!(cluster.pod(&name)["metadata"]["deletionTimestamp"].is_string());
    assert_eq!(cluster.running_pod_count(), 2);
}

#[test]
fn pods_tolerate_an_unreachable_node_without_a_time_limit() {
    let mut cluster = cluster(json!({}));
    let unlimited =
        json!({"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute"});
    let mut limited = unlimited.clone();
    limited["tolerationSeconds"] = json!(30);
    cluster.edit(SETS.resource(), "log", |set| {
        set["spec"]["template"]["spec"]["tolerations"] = json!([limited])
    });
    cluster.run();

    let tolerations = cluster.list(POD)[0]["spec"]["tolerations"].as_array().unwrap();
    assert_eq!(tolerations[0], unlimited);
    assert_eq!(tolerations.len(), 6);
}
