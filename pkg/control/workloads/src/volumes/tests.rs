use serde_json::Value;
use svcnet_runtime::ResourceName;

use super::*;
use crate::kind::POD;
use crate::simulation::Simulation;

const CLAIMS: ResourceName = Kind::PersistentVolumeClaim.resource();
const VOLUMES: ResourceName = Kind::PersistentVolume.resource();

fn volume_phase(cluster: &Simulation) -> &Value {
    &cluster.list(Kind::PersistentVolume.resource())[0]["status"]["phase"]
}

/// Creates a claim for the node `n1`, and runs the controllers.
fn provision(cluster: &mut Simulation, name: &str) {
    let metadata = json!({
        "name": name,
        "annotations": {"volume.kubernetes.io/selected-node": "n1"},
    });
    let spec = json!({
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Gi"}},
    });
    cluster.create(
        Kind::PersistentVolumeClaim,
        json!({"metadata": metadata, "spec": spec}),
    );
    cluster.run();
}

/// The `hostPath` of a claim's volume.
fn host_path<'a>(cluster: &'a Simulation, claim: &str) -> &'a Value {
    let volume = cluster
        .list(Kind::PersistentVolume.resource())
        .into_iter()
        .find(|volume| volume["spec"]["claimRef"]["name"] == claim)
        .unwrap();
    &volume["spec"]["hostPath"]
}

#[test]
fn a_bound_claim_reports_the_attributes_class_of_its_volume() {
    let mut cluster = Simulation::new();
    let shared = json!({
        "accessModes": ["ReadWriteOnce"],
        "storageClassName": "",
        "volumeAttributesClassName": "gold",
    });
    let mut volume = json!({"metadata": {"name": "disk"}, "spec": shared});
    volume["spec"]["capacity"] = json!({"storage": "1Gi"});
    let mut claim = json!({"metadata": {"name": "data"}, "spec": shared});
    claim["spec"]["resources"] = json!({"requests": {"storage": "1Gi"}});

    cluster.create(Kind::PersistentVolume, volume);
    cluster.create(Kind::PersistentVolumeClaim, claim);
    cluster.run();

    let claim = cluster.get(Kind::PersistentVolumeClaim, "data");
    assert_eq!(claim["status"]["currentVolumeAttributesClassName"], "gold");
}

#[test]
fn the_directory_of_a_deleted_claim_stays_while_a_pod_uses_it() {
    let mut cluster = Simulation::new();
    cluster.set_node("n1", json!({}));
    let spec = json!({
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Gi"}},
    });
    cluster.create(
        Kind::PersistentVolumeClaim,
        json!({"metadata": {"name": "data"}, "spec": spec}),
    );

    let mount = json!([{"name": "d", "persistentVolumeClaim": {"claimName": "data"}}]);
    let pod = json!({
        "nodeName": "n1",
        "containers": [{"name": "c", "image": "i"}],
        "volumes": mount,
    });
    cluster.insert(POD, json!({"metadata": {"name": "db"}, "spec": pod}));
    cluster.run();
    assert_eq!(volume_phase(&cluster), "Bound");

    // A user overrides the protection.
    cluster.delete(CLAIMS, "data");
    cluster.edit(CLAIMS, "data", |claim| {
        claim["metadata"]["finalizers"] = json!([])
    });
    cluster.advance_clock(60);
    cluster.run();
    assert_eq!(volume_phase(&cluster), "Bound");

    cluster.exit_pod("db", 0);
    cluster.advance_clock(60);
    cluster.run();
    assert_eq!(volume_phase(&cluster), "Released");
}

#[test]
fn a_new_volume_follows_the_storage_path_and_waits_for_an_agent_that_creates_it() {
    let mut cluster = Simulation::new();
    cluster.set_node("n1", json!({}));
    provision(&mut cluster, "old");

    let view = &mut cluster.controller.view;
    let key = ObjectKey::new("", "n1");
    let mut node = view.nodes.get(&key).unwrap().clone();
    node.creates_volumes = true;
    view.nodes.set(key, Some(node));
    view.storage_path = Some("/mnt/disk".to_string());
    let long = "n".repeat(253);
    provision(&mut cluster, &long);

    let old = host_path(&cluster, "old");
    let path = old["path"].as_str().unwrap();
    assert!(path.starts_with("/var/lib/svcnet-volumes/pvc-"), "{path}");
    assert_eq!(old["type"], "DirectoryOrCreate");

    let new = host_path(&cluster, &long);
    let path = new["path"].as_str().unwrap();
    assert_eq!(path.strip_prefix("/mnt/disk/").map(str::len), Some(255), "{path}");
    assert_eq!(new["type"], "Directory");

    // The upgraded agent finds the directory.
    let name = cluster.get(Kind::PersistentVolumeClaim, "old")["spec"]["volumeName"].clone();
    cluster.edit(VOLUMES, name.as_str().unwrap(), |volume| {
        volume["metadata"]["annotations"]["svcnet.io/directory"] = json!("created")
    });
    cluster.run();
    assert_eq!(host_path(&cluster, "old")["type"], "Directory");
}

#[test]
fn an_exported_volume_is_not_released_and_binds_only_to_a_claim_that_names_it() {
    for (volume_name, phase) in [("pvc-1", "Bound"), ("", "Pending")] {
        let mut cluster = Simulation::new();
        let annotations = json!({
            "pv.kubernetes.io/provisioned-by": "svcnet.io/local-path",
            "volume.kubernetes.io/selected-node": "n1",
        });
        let spec = json!({
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "1Gi"},
            "persistentVolumeReclaimPolicy": "Delete",
            "claimRef": {"namespace": "default", "name": "db", "uid": "of-the-lost-cluster"},
        });
        let metadata = json!({"name": "pvc-1", "annotations": annotations});
        cluster.create(
            Kind::PersistentVolume,
            json!({"metadata": metadata, "spec": spec}),
        );
        cluster.run();
        cluster.advance_clock(3600);
        cluster.run();

        let mut spec = claim_spec(None);
        spec["volumeName"] = json!(volume_name);
        create_claim(&mut cluster, "db", spec);
        cluster.run();
        assert_eq!(volume_phase(&cluster).as_str().unwrap_or("Pending"), phase);
    }
}

fn claim_spec(class: Option<&str>) -> Value {
    json!({
        "storageClassName": class,
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Gi"}},
    })
}

fn create_claim(cluster: &mut Simulation, name: &str, spec: Value) {
    cluster.insert(CLAIMS, json!({"metadata": {"name": name}, "spec": spec}));
}

fn create_pod(cluster: &mut Simulation, name: &str, node: Option<&str>, volume: Value) {
    let spec = json!({
        "nodeName": node,
        "containers": [{"name": "c", "image": "i"}],
        "volumes": [volume],
    });
    cluster.insert(POD, json!({"metadata": {"name": name}, "spec": spec}));
}

fn named_volume(claim: &str) -> Value {
    json!({"name": "v", "persistentVolumeClaim": {"claimName": claim}})
}

fn ephemeral_volume() -> Value {
    let template = json!({"metadata": {"labels": {"tier": "scratch"}}, "spec": claim_spec(None)});
    json!({"name": "tmp", "ephemeral": {"volumeClaimTemplate": template}})
}

/// Creates the volume `disk` for the claim `data`, as an external provisioner does.
fn provision_externally(cluster: &mut Simulation) {
    let uid = &cluster.get(Kind::PersistentVolumeClaim, "data")["metadata"]["uid"];
    let volume = json!({
        "metadata": {"name": "disk", "annotations": {ANNOTATION_PROVISIONED_BY: "disk.example.com"}},
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "1Gi"},
            "persistentVolumeReclaimPolicy": "Delete",
            "claimRef": {"namespace": "default", "name": "data", "uid": uid},
        },
    });
    cluster.insert(VOLUMES, volume);
}

fn count(cluster: &Simulation, is_counted: impl Fn(&Operation) -> bool) -> usize {
    cluster
        .log
        .iter()
        .filter(|operation| is_counted(operation))
        .count()
}

fn unprotects_data(operation: &Operation) -> bool {
    let Operation::UnprotectClaims { claims, .. } = operation else {
        return false;
    };
    claims.iter().any(|claim| claim.name == "data")
}

fn verifies_deletion_of_data(operation: &Operation) -> bool {
    matches!(operation, Operation::VerifyClaimDeleted { key, .. } if key.name == "data")
}

fn changes_selected_node(operation: &Operation) -> bool {
    let Operation::Patch { patch, .. } = operation else {
        return false;
    };
    patch["metadata"]["annotations"]
        .get("volume.kubernetes.io/selected-node")
        .is_some()
}

fn data_claim(cluster: &Simulation) -> &Value {
    cluster.get(Kind::PersistentVolumeClaim, "data")
}

#[test]
fn stored_objects_get_their_protection_and_keep_it_while_in_use() {
    let mut cluster = Simulation::new();
    create_claim(&mut cluster, "data", claim_spec(Some("")));
    provision_externally(&mut cluster);
    create_pod(&mut cluster, "db", Some("n1"), named_volume("data"));
    cluster.run();

    cluster.delete(CLAIMS, "data");
    cluster.delete(VOLUMES, "disk");
    cluster.exit_pod("db", 0);
    cluster.run();
    assert_eq!(
        data_claim(&cluster)["metadata"]["finalizers"],
        json!(["kubernetes.io/pvc-protection"])
    );
    assert_eq!(volume_phase(&cluster), "Bound");

    cluster.delete(POD, "db");
    cluster.run();
    assert!(cluster.list(CLAIMS).is_empty());
    assert!(cluster.list(VOLUMES).is_empty());
}

#[test]
fn a_pod_that_the_watch_has_not_reported_protects_its_claim_unless_it_has_no_node() {
    for (node, remaining) in [(Some("n1"), 1), (None, 0)] {
        let mut cluster = Simulation::new();
        create_claim(&mut cluster, "data", claim_spec(Some("")));
        cluster.run();

        cluster.delete(CLAIMS, "data");
        create_pod(&mut cluster, "late", node, named_volume("data"));
        cluster.deliver(1);
        while cluster.step() {}

        assert_eq!(count(&cluster, unprotects_data), 1);
        assert_eq!(cluster.list(CLAIMS).len(), remaining, "{node:?}");
    }
}

#[test]
fn an_attributes_class_stays_until_no_claim_refers_to_it() {
    let classes = Kind::VolumeAttributesClass.resource();
    let mut cluster = Simulation::new();
    cluster.insert(classes, json!({"metadata": {"name": "gold"}}));
    create_claim(&mut cluster, "data", claim_spec(Some("")));
    cluster.edit(CLAIMS, "data", |claim| {
        claim["status"] = json!({"modifyVolumeStatus": {"targetVolumeAttributesClassName": "gold"}});
    });
    cluster.run();

    cluster.delete(classes, "gold");
    cluster.run();
    assert_eq!(cluster.list(classes).len(), 1);

    cluster.edit(CLAIMS, "data", |claim| claim["status"] = json!({}));
    cluster.run();
    assert!(cluster.list(classes).is_empty());
}

#[test]
fn a_volume_is_not_released_while_the_watch_of_its_claim_is_behind() {
    let mut cluster = Simulation::new();
    create_claim(&mut cluster, "data", claim_spec(Some("")));
    provision_externally(&mut cluster);
    cluster.skip_watch_event();
    cluster.run();

    assert_eq!(count(&cluster, verifies_deletion_of_data), 1);
    assert_eq!(volume_phase(&cluster), "Bound");
    assert_eq!(data_claim(&cluster)["status"]["phase"], "Bound");
}

#[test]
fn an_ephemeral_volume_gets_a_claim_that_its_pod_controls() {
    let mut cluster = Simulation::new();
    create_pod(&mut cluster, "web", Some("n1"), ephemeral_volume());
    cluster.run();

    let claim = cluster.get(Kind::PersistentVolumeClaim, "web-tmp");
    let owner = &claim["metadata"]["ownerReferences"][0];
    assert_eq!(owner["uid"], cluster.pod("web")["metadata"]["uid"]);
    assert_eq!(owner["controller"], true);
    assert_eq!(claim["metadata"]["labels"], json!({"tier": "scratch"}));
    assert_eq!(claim["status"]["phase"], "Bound");

    // A deletion in the foreground: the stopped pod waits for its claim.
    cluster.delete(CLAIMS, "web-tmp");
    cluster.settle();
    assert_eq!(cluster.list(CLAIMS).len(), 1);

    cluster.delete(POD, "web");
    cluster.edit(POD, "web", |pod| {
        pod["metadata"]["deletionGracePeriodSeconds"] = json!(0)
    });
    cluster.settle();
    assert!(cluster.list(CLAIMS).is_empty());
}

#[test]
fn an_ephemeral_volume_never_uses_the_claim_of_another_owner() {
    let mut cluster = Simulation::new();
    create_claim(&mut cluster, "web-tmp", claim_spec(None));
    create_pod(&mut cluster, "web", Some("n1"), ephemeral_volume());
    cluster.run();

    let conflict = "ephemeral volume tmp: PVC default/web-tmp was not created for pod default/web \
                    (pod is not owner)";
    assert!(cluster.events("FailedBinding").contains(&conflict));
    assert!(cluster.list(VOLUMES).is_empty(), "the pod is no consumer");

    cluster.delete(CLAIMS, "web-tmp");
    cluster.run();
    let claim = cluster.get(Kind::PersistentVolumeClaim, "web-tmp");
    assert_eq!(claim["metadata"]["ownerReferences"][0]["name"], "web");
}

#[test]
fn an_external_provisioner_gets_its_claim_and_keeps_the_released_volume() {
    let mut cluster = Simulation::new();
    let class = json!({
        "metadata": {"name": "csi"},
        "provisioner": "disk.example.com",
        "volumeBindingMode": "WaitForFirstConsumer",
    });
    cluster.create(Kind::StorageClass, class);
    create_claim(&mut cluster, "data", claim_spec(Some("csi")));
    create_pod(&mut cluster, "db", None, named_volume("data"));
    cluster.settle();
    let waiting = cluster.events("WaitForPodScheduled");
    assert!(waiting.contains(&"waiting for pod db to be scheduled"));

    cluster.run();
    let expected = json!({
        "volume.kubernetes.io/selected-node": "n1",
        "volume.kubernetes.io/storage-provisioner": "disk.example.com",
        "volume.beta.kubernetes.io/storage-provisioner": "disk.example.com",
    });
    assert_eq!(data_claim(&cluster)["metadata"]["annotations"], expected);
    assert!(!cluster.events("ExternalProvisioning").is_empty());

    // The provisioner rejects the node.
    cluster.edit(CLAIMS, "data", |claim| {
        let annotations = claim["metadata"]["annotations"].as_object_mut().unwrap();
        annotations.remove("volume.kubernetes.io/selected-node");
    });
    cluster.run();
    assert_eq!(count(&cluster, changes_selected_node), 1);

    provision_externally(&mut cluster);
    cluster.run();
    assert_eq!(data_claim(&cluster)["status"]["phase"], "Bound");

    cluster.delete(POD, "db");
    cluster.delete(CLAIMS, "data");
    cluster.run();
    cluster.advance_clock(3600);
    cluster.run();
    assert_eq!(volume_phase(&cluster), "Released");
}

#[test]
fn the_status_of_an_expansion_or_modification_is_left_to_the_resizer() {
    let mut cluster = Simulation::new();
    create_claim(&mut cluster, "data", claim_spec(Some("")));
    provision_externally(&mut cluster);
    cluster.run();

    cluster.edit(CLAIMS, "data", |claim| {
        claim["spec"]["resources"]["requests"]["storage"] = json!("2Gi")
    });
    cluster.run();
    assert!(!cluster.events("ExternalExpanding").is_empty());

    let status = json!({
        "phase": "Bound",
        "accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": "1Gi"},
        "allocatedResources": {"storage": "2Gi"},
        "currentVolumeAttributesClassName": "silver",
        "conditions": [{"type": "FileSystemResizePending", "status": "True"}],
    });
    cluster.edit(CLAIMS, "data", |claim| claim["status"] = status.clone());
    cluster.edit(VOLUMES, "disk", |volume| {
        volume["spec"]["capacity"]["storage"] = json!("2Gi");
        volume["spec"]["volumeAttributesClassName"] = json!("gold");
    });
    cluster.run();
    assert_eq!(data_claim(&cluster)["status"], status);
}

#[test]
fn a_restored_claim_has_the_size_of_its_file_system() {
    let mut cluster = Simulation::new();
    create_claim(&mut cluster, "data", claim_spec(Some("")));
    provision_externally(&mut cluster);
    cluster.edit(VOLUMES, "disk", |volume| {
        volume["metadata"]["annotations"]["volume.alpha.kubernetes.io/pre-resize-capacity"] = json!("512Mi");
    });
    cluster.deliver(3);
    cluster.run();

    assert_eq!(data_claim(&cluster)["status"]["capacity"]["storage"], "512Mi");
}

#[test]
fn a_local_path_claim_grows_at_once() {
    let mut cluster = Simulation::new();
    let class = json!({
        "metadata": {"name": "local-path"},
        "provisioner": "svcnet.io/local-path",
    });
    cluster.create(Kind::StorageClass, class);
    cluster.set_node("n1", json!({}));
    provision(&mut cluster, "data");
    assert_eq!(
        cluster.get(Kind::StorageClass, "local-path")["allowVolumeExpansion"],
        true
    );

    cluster.edit(CLAIMS, "data", |claim| {
        claim["spec"]["resources"]["requests"]["storage"] = json!("5Gi")
    });
    cluster.run();

    assert_eq!(data_claim(&cluster)["status"]["capacity"]["storage"], "5Gi");
    assert_eq!(cluster.list(VOLUMES)[0]["spec"]["capacity"]["storage"], "5Gi");
    assert_eq!(cluster.events("VolumeResizeSuccessful").len(), 1);
}
