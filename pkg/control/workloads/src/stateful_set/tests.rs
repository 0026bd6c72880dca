use serde_json::{Value, json};

use crate::kind::{Kind, POD};
use crate::simulation::Simulation;

const SETS: Kind = Kind::StatefulSet;

fn set(replicas: i32) -> Value {
    json!({"metadata": {"name": "db"}, "spec": {
        "replicas": replicas, "selector": {"matchLabels": {"app": "db"}}, "serviceName": "db",
        "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": 0}}, "revisionHistoryLimit": 1,
        "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {"resources": {"requests": {"storage": "1Gi"}}}}],
        "template": {"metadata": {"labels": {"app": "db"}}, "spec": {"containers": [{"name": "c", "image": "v1"}]}}}})
}

fn edit(cluster: &mut Simulation, path: &str, value: Value) {
    cluster.edit(SETS.resource(), "db", |set| {
        *set.pointer_mut(path).unwrap() = value
    });
}

/// `NAME:IMAGE` of each pod.
fn pods(cluster: &Simulation) -> Vec<String> {
    let text = |pod: &Value| {
        let image = pod["spec"]["containers"][0]["image"].as_str().unwrap();
        format!("{}:{image}", pod["metadata"]["name"].as_str().unwrap())
    };
    cluster.all(POD).into_iter().map(text).collect()
}

const IMAGE: &str = "/spec/template/spec/containers/0/image";

#[test]
fn pods_start_and_end_in_order() {
    let mut cluster = Simulation::new();
    cluster.create(SETS, set(2));
    cluster.settle();
    assert_eq!(pods(&cluster), ["db-0:v1"]);
    cluster.run();
    assert_eq!(pods(&cluster), ["db-0:v1", "db-1:v1"]);
    let pod = cluster.all(POD)[1];
    let revision = cluster.all(Kind::ControllerRevision.resource())[0]["metadata"]["name"].clone();
    assert_eq!(
        pod["metadata"]["labels"],
        json!({
        "app": "db", "apps.kubernetes.io/pod-index": "1", "controller-revision-hash": revision,
        "statefulset.kubernetes.io/pod-name": "db-1"})
    );
    assert_eq!(
        (&pod["spec"]["hostname"], &pod["spec"]["subdomain"]),
        (&json!("db-1"), &json!("db"))
    );
    let volume = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data-db-1"}}]);
    assert_eq!(pod["spec"]["volumes"], volume);
    let status = &cluster.get(SETS, "db")["status"];
    assert_eq!(
        *status,
        json!({
        "observedGeneration": 1, "replicas": 2, "readyReplicas": 2, "availableReplicas": 2, "currentReplicas": 2,
        "updatedReplicas": 2, "currentRevision": revision, "updateRevision": revision, "collisionCount": 0})
    );
    edit(&mut cluster, "/spec/replicas", json!(0));
    cluster.settle();
    let ending = |pod: &&&Value| pod["metadata"]["deletionTimestamp"].is_string();
    assert_eq!(cluster.all(POD).iter().filter(ending).count(), 1);
    cluster.run();
    assert_eq!(pods(&cluster).len(), 0);
    assert_eq!(
        cluster.all(Kind::PersistentVolumeClaim.resource()).len(),
        2,
        "claims stay"
    );
}

#[test]
fn updates_stop_at_the_partition_and_can_be_undone() {
    let mut cluster = Simulation::new();
    cluster.create(SETS, set(3));
    cluster.run();
    edit(
        &mut cluster,
        "/spec/updateStrategy/rollingUpdate/partition",
        json!(1),
    );
    edit(&mut cluster, IMAGE, json!("v2"));
    cluster.run();
    assert_eq!(pods(&cluster), ["db-0:v1", "db-1:v2", "db-2:v2"]);
    let status = &cluster.get(SETS, "db")["status"];
    assert_eq!(
        (&status["currentReplicas"], &status["updatedReplicas"]),
        (&json!(1), &json!(2))
    );
    // A pod below the partition comes back with its own template.
    cluster.delete(POD, "db-0");
    cluster.run();
    assert_eq!(pods(&cluster)[0], "db-0:v1");
    edit(&mut cluster, IMAGE, json!("v1"));
    cluster.run();
    assert_eq!(pods(&cluster), ["db-0:v1", "db-1:v1", "db-2:v1"]);
    let revisions = cluster.all(Kind::ControllerRevision.resource());
    let mut numbers: Vec<_> = revisions
        .iter()
        .map(|revision| revision["revision"].as_i64().unwrap())
        .collect();
    numbers.sort_unstable();
    assert_eq!(numbers, [2, 3]);
}

#[test]
fn parallel_sets_start_at_once() {
    let mut cluster = Simulation::new();
    let mut object = set(3);
    object["spec"]["podManagementPolicy"] = json!("Parallel");
    cluster.create(SETS, object);
    cluster.settle();
    assert_eq!(pods(&cluster).len(), 3);
    edit(&mut cluster, IMAGE, json!("v2"));
    cluster.run();
    assert_eq!(pods(&cluster), ["db-0:v2", "db-1:v2", "db-2:v2"]);
}

#[test]
fn an_update_replaces_one_pod_at_a_time() {
    let mut cluster = Simulation::new();
    cluster.create(SETS, set(3));
    cluster.run();
    edit(&mut cluster, IMAGE, json!("v2"));
    loop {
        cluster.settle();
        let names = cluster.pod_names();
        let before = pods(&cluster);
        let ready = cluster.all(POD).into_iter().filter(|pod| {
            pod["metadata"]["deletionTimestamp"].is_null() && pod["status"]["phase"] == "Running"
        });
        assert!(ready.count() >= 2);
        if before == ["db-0:v2", "db-1:v2", "db-2:v2"] {
            return;
        }
        names.iter().for_each(|name| cluster.advance_pod(name));
    }
}

#[test]
fn claims_follow_the_retention_policy() {
    let mut cluster = Simulation::new();
    let mut object = set(2);
    object["spec"]["persistentVolumeClaimRetentionPolicy"] =
        json!({"whenScaled": "Delete", "whenDeleted": "Retain"});
    cluster.create(SETS, object);
    cluster.run();
    edit(&mut cluster, "/spec/replicas", json!(1));
    cluster.run();
    let owner = |name: &str| {
        cluster.get(Kind::PersistentVolumeClaim, name)["metadata"]["ownerReferences"][0]["name"].clone()
    };
    assert_eq!(
        (owner("data-db-0"), owner("data-db-1")),
        (Value::Null, json!("db-1"))
    );
}

fn set_ready(cluster: &mut Simulation, name: &str, is_ready: bool) {
    let status = if is_ready { "True" } else { "False" };
    cluster.edit(POD, name, |pod| {
        pod["status"]["conditions"][0]["status"] = json!(status)
    });
}

#[test]
fn scaling_halts_while_a_pod_is_not_ready_unless_the_set_is_parallel() {
    for policy in ["OrderedReady", "Parallel"] {
        let is_parallel = policy == "Parallel";
        let mut cluster = Simulation::new();
        let mut object = set(1);
        object["spec"]["podManagementPolicy"] = json!(policy);
        cluster.create(SETS, object);
        cluster.run();
        set_ready(&mut cluster, "db-0", false);
        edit(&mut cluster, "/spec/replicas", json!(3));
        cluster.run();
        assert_eq!(pods(&cluster).len(), if is_parallel { 3 } else { 1 });
        set_ready(&mut cluster, "db-0", true);
        cluster.run();
        assert_eq!(pods(&cluster).len(), 3);

        for name in ["db-0", "db-1", "db-2"] {
            set_ready(&mut cluster, name, false);
        }
        edit(&mut cluster, "/spec/replicas", json!(0));
        cluster.run();
        assert_eq!(pods(&cluster).len(), if is_parallel { 0 } else { 3 });
        if !is_parallel {
            for name in ["db-0", "db-1", "db-2"] {
                set_ready(&mut cluster, name, true);
            }
            cluster.run();
            assert!(pods(&cluster).is_empty());
        }
    }
}

#[test]
fn a_failed_pod_is_replaced_under_its_name() {
    let mut cluster = Simulation::new();
    cluster.create(SETS, set(1));
    cluster.run();
    let uid = cluster.all(POD)[0]["metadata"]["uid"].clone();
    cluster.end_pod("db-0", 1);
    cluster.run();
    let pod = cluster.all(POD)[0];
    assert_eq!(
        (&pod["metadata"]["name"], &pod["status"]["phase"]),
        (&json!("db-0"), &json!("Running"))
    );
    assert_ne!(pod["metadata"]["uid"], uid);
}
