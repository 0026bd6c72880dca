use svcnet_model::wellknown::ANNOTATION_SELECTED_NODE;

use super::*;

fn consumer(name: &str, node: &str, claims: &[&str]) -> Arc<PodWithRequests> {
    let volumes: Vec<Value> = claims
        .iter()
        .map(|claim| json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}}))
        .collect();
    let spec = json!({"nodeName": node, "containers": [], "volumes": volumes});
    let metadata = json!({"name": name, "namespace": "default", "uid": name});
    Arc::new(serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap())
}

fn claim(name: &str) -> Value {
    json!({"metadata": {"name": name, "namespace": "default", "uid": name, "resourceVersion": "1"}, "spec": {}})
}

fn bound_claim(name: &str) -> Value {
    let mut claim = claim(name);
    claim["metadata"]["resourceVersion"] = json!("3");
    claim["spec"]["volumeName"] = json!(name);
    claim["status"] = json!({"phase": "Bound"});
    claim
}

fn volume(name: &str, node: &str) -> Value {
    let term =
        json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]});
    let spec =
        json!({"storageClassName": "disks", "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}});
    json!({"metadata": {"name": name, "uid": name, "resourceVersion": "1"}, "spec": spec})
}

fn bound_volume(name: &str, node: &str) -> Value {
    let mut volume = volume(name, node);
    volume["spec"]["claimRef"] = json!({"namespace": "default", "name": name, "uid": name});
    volume
}

fn store(controller: &mut SchedulerController, event: fn(Change<WholeObject>) -> Event, object: Value) {
    let object = Arc::new(serde_json::from_value(object).unwrap());
    controller.observe(event(Change::Apply(object)), &mut |_| {});
}

fn two_nodes(pods: &[Arc<PodWithRequests>]) -> SchedulerController {
    controller(&[node("n1", "v1.34.3"), node("n2", "v1.34.3")], pods)
}

#[test]
fn the_node_of_a_claim_is_stored_before_any_pod_is_bound() {
    let pods = [consumer("a", "", &["data"]), consumer("b", "", &["data"])];
    let mut first = two_nodes(&pods);
    store(&mut first, Event::Claim, claim("data"));

    let Some(Plan::Reserve { reservations, .. }) = first.plan(&ObjectKey::new("default", "a")) else {
        panic!("the claim has no node yet");
    };
    let metadata =
        json!({"uid": "data", "resourceVersion": "1", "annotations": {ANNOTATION_SELECTED_NODE: "n1"}});
    assert_eq!(reservations[0].conditional_patch(), json!({"metadata": metadata}));
    assert_eq!(plan(&mut first, "b"), None);

    // A new leader knows only what is stored.
    let mut second = two_nodes(&pods);
    let mut selected = claim("data");
    selected["metadata"] =
        json!({"name": "data", "namespace": "default", "annotations": metadata["annotations"]});
    store(&mut second, Event::Claim, selected);
    assert_eq!(plan(&mut second, "b"), None);

    store(&mut second, Event::Claim, bound_claim("data"));
    assert_eq!(plan(&mut second, "b"), None, "the volume is not known yet");
    store(&mut second, Event::Volume, bound_volume("data", "n1"));
    assert_eq!(plan(&mut second, "b").unwrap(), "bind pod default/b to n1");
    assert_eq!(plan(&mut second, "a").unwrap(), "bind pod default/a to n1");
}

#[test]
fn pods_with_overlapping_claims_end_up_on_one_node() {
    let mut controller = two_nodes(&[consumer("a", "", &["x", "y"]), consumer("b", "", &["y", "z"])]);
    for name in ["x", "y", "z"] {
        store(&mut controller, Event::Claim, claim(name));
    }

    assert_eq!(
        plan(&mut controller, "a").unwrap(),
        "reserve the volumes of pod default/a on n1"
    );
    assert_eq!(plan(&mut controller, "b"), None);

    store(&mut controller, Event::Claim, bound_claim("y"));
    store(&mut controller, Event::Volume, bound_volume("y", "n1"));
    assert_eq!(
        plan(&mut controller, "b").unwrap(),
        "reserve the volumes of pod default/b on n1"
    );
}

#[test]
fn a_pod_with_a_node_name_decides_where_its_claim_is() {
    let mut controller = two_nodes(&[consumer("pinned", "n2", &["data"]), consumer("a", "", &["data"])]);
    store(&mut controller, Event::Claim, claim("data"));
    assert_eq!(plan(&mut controller, "a"), None);

    store(&mut controller, Event::Claim, bound_claim("data"));
    store(&mut controller, Event::Volume, bound_volume("data", "n2"));
    assert_eq!(plan(&mut controller, "a").unwrap(), "bind pod default/a to n2");
}

#[tokio::test(start_paused = true)]
async fn a_static_volume_is_reserved_for_one_claim() {
    let mut controller = two_nodes(&[consumer("a", "", &["x"]), consumer("b", "", &["y"])]);
    let class = json!({
        "metadata": {"name": "disks"}, "provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer",
    });
    store(&mut controller, Event::Class, class);
    store(&mut controller, Event::Volume, volume("disk", "n2"));

    for name in ["x", "y"] {
        let mut claim = claim(name);
        claim["spec"]["storageClassName"] = json!("disks");
        store(&mut controller, Event::Claim, claim);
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

fn assert_reported(controller: &mut SchedulerController, text: &str) {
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
    store(&mut controller, Event::Claim, classless);
    assert_reported(
        &mut controller,
        "pod has unbound immediate PersistentVolumeClaims.",
    );

    let mut bound = bound_claim("data");
    bound["spec"]["accessModes"] = json!(["ReadWriteOncePod"]);
    store(&mut controller, Event::Claim, bound);
    store(&mut controller, Event::Volume, bound_volume("data", "n3"));
    assert_reported(
        &mut controller,
        "2 node(s) didn't match PersistentVolume's node affinity.",
    );

    controller.observe(
        Event::Pod(Change::Apply(consumer("b", "n3", &["data"]))),
        &mut |_| {},
    );
    assert_reported(&mut controller, "is in use by another pod.");
}
