use svcnet_model::wellknown::ANNOTATION_SELECTED_NODE;

use super::*;

pub(super) fn consumer(name: &str, node: &str, claims: &[&str]) -> Arc<PodWithRequests> {
    let volumes: Vec<Value> = claims
        .iter()
        .map(|claim| json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}}))
        .collect();
    let spec = json!({"nodeName": node, "containers": [], "volumes": volumes});
    let metadata = json!({"name": name, "namespace": "default", "uid": name});
    Arc::new(serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap())
}

pub(super) fn claim(name: &str) -> Value {
    json!({
        "metadata": {"name": name, "namespace": "default", "uid": name, "resourceVersion": "1"},
        "spec": {},
    })
}

pub(super) fn bound_claim(name: &str) -> Value {
    let mut claim = claim(name);
    claim["metadata"]["resourceVersion"] = json!("3");
    claim["spec"]["volumeName"] = json!(name);
    claim["status"] = json!({"phase": "Bound"});
    claim
}

fn volume(name: &str, node: &str) -> Value {
    let term =
        json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]});
    let spec = json!({
        "storageClassName": "disks",
        "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
    });
    json!({
        "metadata": {"name": name, "uid": name, "resourceVersion": "1"},
        "spec": spec,
    })
}

pub(super) fn bound_volume(name: &str, node: &str) -> Value {
    let mut volume = volume(name, node);
    volume["spec"]["claimRef"] = json!({"namespace": "default", "name": name, "uid": name});
    volume
}

pub(super) fn store(controller: &mut SchedulerController, kind: StorageKind, object: Value) {
    let object = Arc::new(serde_json::from_value(object).unwrap());
    controller.observe(Event::Storage(kind, Change::Apply(object)), &mut |_| {});
}

fn two_nodes(pods: &[Arc<PodWithRequests>]) -> SchedulerController {
    controller(&[node("n1", "v1.34.3"), node("n2", "v1.34.3")], pods)
}

#[test]
fn the_node_of_a_claim_is_stored_before_any_pod_is_bound() {
    let pods = [consumer("a", "", &["data"]), consumer("b", "", &["data"])];
    let mut first = two_nodes(&pods);
    store(&mut first, StorageKind::Claim, claim("data"));

    let Some(Plan::Reserve { reservations, .. }) = first.plan(&ObjectKey::new("default", "a")) else {
        panic!("the claim has no node yet");
    };
    let metadata = json!({
        "uid": "data",
        "resourceVersion": "1",
        "annotations": {ANNOTATION_SELECTED_NODE: "n1"},
    });
    assert_eq!(reservations[0].conditional_patch(), json!({"metadata": metadata}));
    assert_eq!(plan(&mut first, "b"), None);

    // A new leader knows only what is stored.
    let mut second = two_nodes(&pods);
    let mut selected = claim("data");
    selected["metadata"] =
        json!({"name": "data", "namespace": "default", "annotations": metadata["annotations"]});
    store(&mut second, StorageKind::Claim, selected);
    assert_eq!(plan(&mut second, "b"), None);

    store(&mut second, StorageKind::Claim, bound_claim("data"));
    assert_eq!(plan(&mut second, "b"), None, "the volume is not known yet");
    store(&mut second, StorageKind::Volume, bound_volume("data", "n1"));
    assert_eq!(plan(&mut second, "b").unwrap(), "bind pod default/b to n1");
    assert_eq!(plan(&mut second, "a").unwrap(), "bind pod default/a to n1");
}

#[test]
fn pods_with_overlapping_claims_end_up_on_one_node() {
    let mut controller = two_nodes(&[consumer("a", "", &["x", "y"]), consumer("b", "", &["y", "z"])]);
    for name in ["x", "y", "z"] {
        store(&mut controller, StorageKind::Claim, claim(name));
    }

    assert_eq!(
        plan(&mut controller, "a").unwrap(),
        "reserve the volumes of pod default/a on n1"
    );
    assert_eq!(plan(&mut controller, "b"), None);

    store(&mut controller, StorageKind::Claim, bound_claim("y"));
    store(&mut controller, StorageKind::Volume, bound_volume("y", "n1"));
    assert_eq!(
        plan(&mut controller, "b").unwrap(),
        "reserve the volumes of pod default/b on n1"
    );
}

#[test]
fn a_pod_with_a_node_name_decides_where_its_claim_is() {
    let mut controller = two_nodes(&[consumer("pinned", "n2", &["data"]), consumer("a", "", &["data"])]);
    store(&mut controller, StorageKind::Claim, claim("data"));
    assert_eq!(plan(&mut controller, "a"), None);

    store(&mut controller, StorageKind::Claim, bound_claim("data"));
    store(&mut controller, StorageKind::Volume, bound_volume("data", "n2"));
    assert_eq!(plan(&mut controller, "a").unwrap(), "bind pod default/a to n2");
}

#[tokio::test(start_paused = true)]
async fn a_static_volume_is_reserved_for_one_claim() {
    let mut controller = two_nodes(&[consumer("a", "", &["x"]), consumer("b", "", &["y"])]);
    let class = json!({
        "metadata": {"name": "disks"},
        "provisioner": "kubernetes.io/no-provisioner",
        "volumeBindingMode": "WaitForFirstConsumer",
    });
    store(&mut controller, StorageKind::Class, class);
    store(&mut controller, StorageKind::Volume, volume("disk", "n2"));

    for name in ["x", "y"] {
        let mut claim = claim(name);
        claim["spec"]["storageClassName"] = json!("disks");
        store(&mut controller, StorageKind::Claim, claim);
    }

    tokio::time::advance(REPORT_DELAY).await;
    assert_eq!(
        plan(&mut controller, "a").unwrap(),
        "reserve the volumes of pod default/a on n2"
    );
    let report = plan(&mut controller, "b").unwrap();
    assert!(
        report.ends_with("2 node(s) didn't find available persistent volumes to bind."),
        "{report}"
    );
}

pub(super) fn assert_reported(controller: &mut SchedulerController, text: &str) {
    let report = plan(controller, "a").unwrap();
    assert!(report.ends_with(text), "{report}");
}

#[tokio::test(start_paused = true)]
async fn a_pod_reports_why_its_claim_is_unusable() {
    let mut controller = two_nodes(&[consumer("a", "", &["data"])]);
    tokio::time::advance(REPORT_DELAY).await;
    assert_reported(
        &mut controller,
        "0/2 nodes are available: persistentvolumeclaim \"data\" not found.",
    );

    let mut classless = claim("data");
    classless["spec"]["storageClassName"] = json!("");
    store(&mut controller, StorageKind::Claim, classless);
    assert_reported(
        &mut controller,
        "pod has unbound immediate PersistentVolumeClaims.",
    );

    let mut bound = bound_claim("data");
    bound["spec"]["accessModes"] = json!(["ReadWriteOncePod"]);
    store(&mut controller, StorageKind::Claim, bound);
    store(&mut controller, StorageKind::Volume, bound_volume("data", "n3"));
    assert_reported(
        &mut controller,
        "2 node(s) didn't match PersistentVolume's node affinity.",
    );

    controller.observe(
        Event::Pod(Change::Apply(consumer("b", "n3", &["data"]))),
        &mut |_| {},
    );
    assert_reported(
        &mut controller,
        "2 node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode already \
         in-use by another pod.",
    );

    let mut terminating = bound_claim("data");
    terminating["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    store(&mut controller, StorageKind::Claim, terminating);
    assert_reported(
        &mut controller,
        "persistentvolumeclaim \"data\" is being deleted.",
    );
}

#[test]
fn an_exclusive_claim_goes_to_one_of_two_pending_pods() {
    let mut controller = two_nodes(&[consumer("a", "", &["data"]), consumer("b", "", &["data"])]);
    let mut exclusive = bound_claim("data");
    exclusive["spec"]["accessModes"] = json!(["ReadWriteOncePod"]);
    store(&mut controller, StorageKind::Claim, exclusive);
    store(&mut controller, StorageKind::Volume, bound_volume("data", "n1"));

    assert_eq!(plan(&mut controller, "a").unwrap(), "bind pod default/a to n1");
    assert_eq!(plan(&mut controller, "b"), None);
    // A pod does not conflict with itself when its binding is repeated.
    assert_eq!(plan(&mut controller, "a").unwrap(), "bind pod default/a to n1");

    let deleted = Event::Pod(Change::Delete(consumer("a", "n1", &["data"])));
    assert_eq!(marked_by(&mut controller, deleted), ["b"]);
    assert_eq!(plan(&mut controller, "b").unwrap(), "bind pod default/b to n1");
}

fn claim_owned_by(name: &str, uid: &str) -> Value {
    let mut claim = bound_claim(name);
    let owner = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "name": "a",
        "uid": uid,
        "controller": true,
    });
    claim["metadata"]["ownerReferences"] = json!([owner]);
    claim
}

#[tokio::test(start_paused = true)]
async fn an_ephemeral_volume_needs_the_claim_of_its_own_pod() {
    let pod = json!({
        "metadata": {"name": "a", "namespace": "default", "uid": "a"},
        "spec": {"containers": [], "volumes": [{"name": "tmp", "ephemeral": {}}]},
    });
    let mut controller = two_nodes(&[Arc::new(serde_json::from_value(pod).unwrap())]);
    store(&mut controller, StorageKind::Volume, bound_volume("a-tmp", "n2"));
    tokio::time::advance(REPORT_DELAY).await;
    assert_reported(
        &mut controller,
        "waiting for ephemeral volume controller to create the persistentvolumeclaim \"a-tmp\".",
    );

    store(
        &mut controller,
        StorageKind::Claim,
        claim_owned_by("a-tmp", "predecessor"),
    );
    assert_reported(
        &mut controller,
        "PVC default/a-tmp was not created for pod default/a (pod is not owner).",
    );

    let own = Arc::new(serde_json::from_value(claim_owned_by("a-tmp", "a")).unwrap());
    let changed = Event::Storage(StorageKind::Claim, Change::Apply(own));
    assert_eq!(marked_by(&mut controller, changed), ["a"]);
    assert_eq!(plan(&mut controller, "a").unwrap(), "bind pod default/a to n2");
}

#[test]
fn the_smallest_claim_of_a_pod_gets_the_smallest_volume() {
    let mut controller = two_nodes(&[consumer("a", "", &["large", "small"])]);
    let class = json!({
        "metadata": {"name": "disks"},
        "provisioner": "kubernetes.io/no-provisioner",
        "volumeBindingMode": "WaitForFirstConsumer",
    });
    store(&mut controller, StorageKind::Class, class);

    for (name, requested, offered) in [("large", "2Gi", "9Gi"), ("small", "1Gi", "5Gi")] {
        let mut claim = claim(name);
        claim["spec"] = json!({
            "storageClassName": "disks",
            "resources": {"requests": {"storage": requested}},
        });
        store(&mut controller, StorageKind::Claim, claim);

        let mut volume = volume(name, "n1");
        volume["spec"]["capacity"] = json!({"storage": offered});
        // The binder would prefer the volume with fewer access modes.
        if name == "small" {
            volume["spec"]["accessModes"] = json!(["ReadWriteOnce", "ReadWriteMany"]);
        }
        store(&mut controller, StorageKind::Volume, volume);
    }

    let Some(Plan::Reserve { reservations, .. }) = controller.plan(&ObjectKey::new("default", "a")) else {
        panic!("both claims have a volume");
    };
    assert_eq!(reservations.len(), 2);
    for reservation in reservations {
        assert_eq!(
            reservation.conditional_patch()["spec"]["claimRef"]["name"],
            reservation.key.name
        );
    }
}
