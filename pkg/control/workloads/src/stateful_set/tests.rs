use serde_json::{Value, json};

use crate::kind::{Kind, POD};
use crate::simulation::Simulation;

const SETS: Kind = Kind::StatefulSet;
const IMAGE: &str = "/spec/template/spec/containers/0/image";

fn set(replicas: i32) -> Value {
    json!({
        "metadata": {"name": "db"},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": "db"}},
            "serviceName": "db",
            "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": 0}},
            "revisionHistoryLimit": 1,
            "volumeClaimTemplates": [{
                "metadata": {"name": "data"},
                "spec": {"resources": {"requests": {"storage": "1Gi"}}},
            }],
            "template": {
                "metadata": {"labels": {"app": "db"}},
                "spec": {"containers": [{"name": "c", "image": "v1"}]},
            },
        },
    })
}

fn edit(cluster: &mut Simulation, path: &str, value: Value) {
    cluster.edit(SETS.resource(), "db", |set| {
        *set.pointer_mut(path).unwrap() = value
    });
}

/// The name and the image of each pod.
fn pods(cluster: &Simulation) -> Vec<(&str, &str)> {
    let mut pods = Vec::new();
    for pod in cluster.list(POD) {
        let name = pod["metadata"]["name"].as_str().unwrap();
        let image = pod["spec"]["containers"][0]["image"].as_str().unwrap();
        pods.push((name, image));
    }
    pods
}

#[test]
fn pods_start_and_end_in_order() {
    let mut cluster = Simulation::new();
    cluster.create(SETS, set(2));
    cluster.settle();
    assert_eq!(pods(&cluster), [("db-0", "v1")]);

    cluster.run();
    assert_eq!(pods(&cluster), [("db-0", "v1"), ("db-1", "v1")]);

    let pod = cluster.list(POD)[1];
    let revision = cluster.list(Kind::ControllerRevision.resource())[0]["metadata"]["name"].clone();
    assert_eq!(
        pod["metadata"]["labels"],
        json!({
            "app": "db",
            "apps.kubernetes.io/pod-index": "1",
            "controller-revision-hash": revision,
            "statefulset.kubernetes.io/pod-name": "db-1",
        })
    );
    assert_eq!(pod["spec"]["hostname"], "db-1");
    assert_eq!(pod["spec"]["subdomain"], "db");
    let volume = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data-db-1"}}]);
    assert_eq!(pod["spec"]["volumes"], volume);

    let status = &cluster.get(SETS, "db")["status"];
    assert_eq!(
        *status,
        json!({
            "observedGeneration": 1,
            "replicas": 2,
            "readyReplicas": 2,
            "availableReplicas": 2,
            "currentReplicas": 2,
            "updatedReplicas": 2,
            "currentRevision": revision,
            "updateRevision": revision,
            "collisionCount": 0,
        })
    );

    edit(&mut cluster, "/spec/replicas", json!(0));
    cluster.settle();
    let terminating = cluster
        .list(POD)
        .into_iter()
        .filter(|pod| pod["metadata"]["deletionTimestamp"].is_string());
    assert_eq!(terminating.count(), 1);

    cluster.run();
    assert_eq!(pods(&cluster).len(), 0);
    assert_eq!(
        cluster.list(Kind::PersistentVolumeClaim.resource()).len(),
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
    assert_eq!(pods(&cluster), [("db-0", "v1"), ("db-1", "v2"), ("db-2", "v2")]);
    let status = &cluster.get(SETS, "db")["status"];
    assert_eq!(status["currentReplicas"], 1);
    assert_eq!(status["updatedReplicas"], 2);

    // A pod below the partition is recreated with the old template.
    cluster.delete(POD, "db-0");
    cluster.run();
    assert_eq!(pods(&cluster)[0], ("db-0", "v1"));

    edit(&mut cluster, IMAGE, json!("v1"));
    cluster.run();
    assert_eq!(pods(&cluster), [("db-0", "v1"), ("db-1", "v1"), ("db-2", "v1")]);

    let revisions = cluster.list(Kind::ControllerRevision.resource());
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
    assert_eq!(pods(&cluster), [("db-0", "v2"), ("db-1", "v2"), ("db-2", "v2")]);
}

#[test]
fn an_update_replaces_one_pod_at_a_time() {
    let mut cluster = Simulation::new();
    cluster.create(SETS, set(3));
    cluster.run();

    edit(&mut cluster, IMAGE, json!("v2"));
    loop {
        cluster.settle();
        assert!(cluster.running_pod_count() >= 2);
        if pods(&cluster) == [("db-0", "v2"), ("db-1", "v2"), ("db-2", "v2")] {
            return;
        }
        cluster.advance_pods();
    }
}

fn claim_owner<'a>(cluster: &'a Simulation, claim: &str) -> &'a Value {
    &cluster.get(Kind::PersistentVolumeClaim, claim)["metadata"]["ownerReferences"][0]["name"]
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

    assert!(claim_owner(&cluster, "data-db-0").is_null());
    assert_eq!(claim_owner(&cluster, "data-db-1"), "db-1");
}

fn set_ready(cluster: &mut Simulation, name: &str, is_ready: bool) {
    let status = if is_ready { "True" } else { "False" };
    cluster.edit(POD, name, |pod| {
        pod["status"]["conditions"][0]["status"] = json!(status)
    });
}

#[test]
fn scaling_halts_while_a_pod_is_not_ready_unless_the_set_is_parallel() {
    for (policy, is_parallel) in [("OrderedReady", false), ("Parallel", true)] {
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
        // Otherwise, the response to a status update shows the new size before the watch shows the pods.
        cluster.run();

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
    let uid = cluster.list(POD)[0]["metadata"]["uid"].clone();

    cluster.exit_pod("db-0", 1);
    cluster.run();

    let pod = cluster.list(POD)[0];
    assert_eq!(pod["metadata"]["name"], "db-0");
    assert_eq!(pod["status"]["phase"], "Running");
    assert_ne!(pod["metadata"]["uid"], uid);
}

#[test]
fn max_unavailable_applies_without_a_feature_gate() {
    let mut cluster = Simulation::new();
    cluster.create(SETS, set(3));
    cluster.run();

    edit(
        &mut cluster,
        "/spec/updateStrategy/rollingUpdate",
        json!({"maxUnavailable": 2}),
    );
    edit(&mut cluster, IMAGE, json!("v2"));
    cluster.settle();
    assert_eq!(cluster.running_pod_count(), 1);
}

#[test]
fn only_pods_with_the_name_of_a_member_are_adopted_and_labeled() {
    let mut cluster = Simulation::new();
    for name in ["db-0", "db-client"] {
        cluster.insert(POD, json!({"metadata": {"name": name, "labels": {"app": "db"}}}));
    }
    cluster.create(SETS, set(1));
    cluster.settle();

    assert!(cluster.pod("db-client")["metadata"]["ownerReferences"].is_null());
    let member = &cluster.pod("db-0")["metadata"];
    assert_eq!(member["ownerReferences"][0]["name"], "db");
    assert_eq!(member["labels"]["statefulset.kubernetes.io/pod-name"], "db-0");
}

#[test]
fn a_member_is_created_once_its_name_is_free() {
    let mut cluster = Simulation::new();
    cluster.insert(POD, json!({"metadata": {"name": "db-0"}}));
    cluster.create(SETS, set(1));
    cluster.run();
    assert!(cluster.events("SuccessfulCreate").is_empty());
    assert!(cluster.events("FailedCreate")[0].ends_with("already exists"));

    cluster.delete(POD, "db-0");
    cluster.run();
    assert_eq!(pods(&cluster), [("db-0", "v1")]);
    assert_eq!(cluster.pod("db-0")["metadata"]["generateName"], "db-");
}

#[test]
fn a_claim_that_is_being_deleted_is_reported() {
    let mut cluster = Simulation::new();
    let mut object = set(1);
    object["spec"]["volumeClaimTemplates"][0]["metadata"]["finalizers"] =
        json!(["example.com/keep", "kubernetes.io/pvc-protection"]);
    cluster.create(SETS, object);
    cluster.run();

    cluster.delete(Kind::PersistentVolumeClaim.resource(), "data-db-0");
    cluster.delete(POD, "db-0");
    cluster.run();
    assert!(cluster.pod_names().is_empty());
    assert!(cluster.events("FailedCreate")[0].ends_with("pvc data-db-0 is being deleted"));
}

#[test]
fn claims_have_the_owners_of_their_template() {
    let mut cluster = Simulation::new();
    let owner = json!({"apiVersion": "example.com/v1", "kind": "Database", "name": "main", "uid": "m"});
    let mut object = set(1);
    object["spec"]["volumeClaimTemplates"][0]["metadata"]["ownerReferences"] = json!([owner]);
    object["spec"]["persistentVolumeClaimRetentionPolicy"] = json!({"whenDeleted": "Delete"});
    cluster.create(SETS, object);
    cluster.run();

    let owners = &cluster.get(Kind::PersistentVolumeClaim, "data-db-0")["metadata"]["ownerReferences"];
    assert_eq!(owners[0], owner);
    assert_eq!(owners[1]["name"], "db");
}
