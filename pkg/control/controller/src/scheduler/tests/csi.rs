//! Claims of a CSI driver with an external provisioner.

use std::collections::BTreeSet;

use proptest::collection::{btree_set, vec};
use svcnet_model::wellknown::{ANNOTATION_SELECTED_NODE, LABEL_ZONE};

use super::volumes::{assert_reported, bound_claim, claim, consumer, store};
use super::*;
use crate::scheduler::pending::{BACKOFF_MAX, BINDING_REPORT_DELAY, BINDING_TIMEOUT};

const DRIVER: &str = "disk.example.com";
const NODES: [&str; 2] = ["n1", "n2"];

fn class() -> Value {
    json!({
        "metadata": {"name": "csi"},
        "provisioner": DRIVER,
        "volumeBindingMode": "WaitForFirstConsumer",
    })
}

/// Has the class `csi`, and two nodes whose zones are named after them.
fn cluster(pods: &[Arc<PodWithRequests>]) -> SchedulerController {
    let mut nodes = Vec::new();
    for name in NODES {
        let mut node = Node::clone(&node(name, "v1.34.3"));
        node.metadata.labels = Some([(LABEL_ZONE.to_string(), name.to_string())].into());
        nodes.push(Arc::new(node));
    }

    let mut controller = controller(&nodes, pods);
    store(&mut controller, StorageKind::Class, class());
    controller
}

fn unbound_claim(name: &str, version: u32, selected_node: Option<&str>) -> Value {
    let mut claim = claim(name);
    claim["metadata"]["resourceVersion"] = json!(version.to_string());
    claim["spec"] = json!({
        "storageClassName": "csi",
        "resources": {"requests": {"storage": "1Gi"}},
    });
    if let Some(node) = selected_node {
        claim["metadata"]["annotations"] = json!({ANNOTATION_SELECTED_NODE: node});
    }
    claim
}

fn csi_volume(name: &str, handle: &str) -> Value {
    let claim = json!({"namespace": "default", "name": name, "uid": name});
    json!({
        "metadata": {"name": name},
        "spec": {"claimRef": claim, "csi": {"driver": DRIVER, "volumeHandle": handle}},
    })
}

/// Stores a bound claim and its volume, which every node can reach.
fn provision(controller: &mut SchedulerController, name: &str, handle: &str) {
    store(controller, StorageKind::Volume, csi_volume(name, handle));
    store(controller, StorageKind::Claim, bound_claim(name));
}

fn csi_node(node: &str, limit: usize) -> Value {
    let other = json!({"name": "other.example.com", "allocatable": {"count": 0}});
    json!({
        "metadata": {"name": node},
        "spec": {"drivers": [other, {"name": DRIVER, "allocatable": {"count": limit}}]},
    })
}

/// Sets the limit of n1. No volume fits on n2.
fn set_limit(controller: &mut SchedulerController, limit: usize) {
    store(controller, StorageKind::CsiNode, csi_node("n1", limit));
    store(controller, StorageKind::CsiNode, csi_node("n2", 0));
}

fn attachment(volume: &str, node: &str) -> Value {
    let spec = json!({
        "attacher": DRIVER,
        "nodeName": node,
        "source": {"persistentVolumeName": volume},
    });
    json!({"metadata": {"name": format!("{volume}-{node}")}, "spec": spec})
}

fn capacity(node: &str, size: &str) -> Value {
    json!({
        "metadata": {"name": node, "namespace": "csi"},
        "storageClassName": "csi",
        "nodeTopology": {"matchLabels": {LABEL_ZONE: node}},
        "capacity": size,
    })
}

fn driver(publishes_capacity: bool) -> Value {
    json!({
        "metadata": {"name": DRIVER},
        "spec": {"storageCapacity": publishes_capacity},
    })
}

fn applied(kind: StorageKind, object: Value) -> Event {
    Event::Storage(
        kind,
        Change::Apply(Arc::new(serde_json::from_value(object).unwrap())),
    )
}

fn deleted(kind: StorageKind, object: Value) -> Event {
    Event::Storage(
        kind,
        Change::Delete(Arc::new(serde_json::from_value(object).unwrap())),
    )
}

/// A list whose only object is undecodable.
fn undecodable(kind: StorageKind, namespace: Option<&str>, name: &str) -> Event {
    let placeholder =
        json!({"metadata": {"namespace": namespace, "name": name, "resourceVersion": "undecodable"}});
    Event::Storage(
        kind,
        Change::Reset(vec![Arc::new(serde_json::from_value(placeholder).unwrap())]),
    )
}

fn assert_reserves(controller: &mut SchedulerController, pod: &str, node: &str) {
    let expected = format!("reserve the volumes of pod default/{pod} on {node}");
    assert_eq!(plan(controller, pod), Some(expected));
}

fn assert_binds(controller: &mut SchedulerController, pod: &str, node: &str) {
    assert_eq!(
        plan(controller, pod),
        Some(format!("bind pod default/{pod} to {node}"))
    );
}

#[test]
fn a_volume_is_provisioned_in_an_allowed_topology() {
    let mut controller = cluster(&[consumer("a", "", &["data"])]);
    let mut class = class();
    class["allowedTopologies"] = json!([{"matchLabelExpressions": [{"key": LABEL_ZONE, "values": ["n2"]}]}]);
    store(&mut controller, StorageKind::Class, class);
    store(
        &mut controller,
        StorageKind::Claim,
        unbound_claim("data", 1, None),
    );
    assert_reserves(&mut controller, "a", "n2");

    store(
        &mut controller,
        StorageKind::Claim,
        unbound_claim("data", 2, Some("n2")),
    );
    assert_eq!(plan(&mut controller, "a"), None);
    store(&mut controller, StorageKind::Volume, csi_volume("data", "1"));
    assert_eq!(plan(&mut controller, "a"), None, "the binder has not finished");

    store(&mut controller, StorageKind::Claim, bound_claim("data"));
    assert_binds(&mut controller, "a", "n2");
}

#[tokio::test(start_paused = true)]
async fn a_failed_provisioning_is_retried_on_the_other_node_after_a_delay() {
    let mut controller = cluster(&[consumer("a", "", &["data"])]);
    store(
        &mut controller,
        StorageKind::Claim,
        unbound_claim("data", 1, None),
    );

    for (version, node) in [(2, "n1"), (4, "n2"), (6, "n1")] {
        assert_reserves(&mut controller, "a", node);
        store(
            &mut controller,
            StorageKind::Claim,
            unbound_claim("data", version, Some(node)),
        );
        assert_eq!(plan(&mut controller, "a"), None);

        let removed = applied(StorageKind::Claim, unbound_claim("data", version + 1, None));
        assert_eq!(marked_by(&mut controller, removed), ["a"]);
        assert_reported(
            &mut controller,
            "binding volumes: provisioning failed for PVC \"data\"",
        );
        assert_eq!(plan(&mut controller, "a"), None);
        assert!(controller.view.usage.is_empty());
        assert!(marked_by_tick(&mut controller).is_empty());

        tokio::time::advance(BACKOFF_MAX).await;
        assert_eq!(marked_by_tick(&mut controller), ["a"]);
    }
}

#[tokio::test(start_paused = true)]
async fn pods_that_share_a_claim_do_not_wait_for_each_other_after_a_failure() {
    let mut controller = cluster(&[consumer("a", "", &["data"]), consumer("b", "", &["data"])]);
    store(
        &mut controller,
        StorageKind::Claim,
        unbound_claim("data", 1, Some("n1")),
    );
    assert_eq!(plan(&mut controller, "a"), None);
    assert_eq!(plan(&mut controller, "b"), None);
    assert_eq!(controller.view.usage[&node_key("n1")].pods, 2);

    store(
        &mut controller,
        StorageKind::Claim,
        unbound_claim("data", 2, None),
    );
    tokio::time::advance(BACKOFF_MAX).await;
    assert_eq!(plan(&mut controller, "a"), None);
    assert_reserves(&mut controller, "b", "n2");
}

#[tokio::test(start_paused = true)]
async fn a_pod_keeps_its_room_until_the_binding_times_out() {
    let mut controller = cluster(&[consumer("a", "", &["slow"]), consumer("b", "", &["ready"])]);
    set_limit(&mut controller, 1);
    provision(&mut controller, "ready", "1");
    store(
        &mut controller,
        StorageKind::Claim,
        unbound_claim("slow", 1, Some("n1")),
    );
    assert_eq!(plan(&mut controller, "a"), None);

    tokio::time::advance(BINDING_REPORT_DELAY).await;
    assert_reported(
        &mut controller,
        "persistentvolumeclaim \"slow\" is not bound yet, see its Events.",
    );
    let report = plan(&mut controller, "b").unwrap();
    assert!(report.ends_with("2 node(s) exceed max volume count."), "{report}");
    assert!(marked_by_tick(&mut controller).is_empty());

    // The periodic retries change nothing before the timeout.
    tokio::time::advance(BINDING_TIMEOUT.saturating_sub(2 * BINDING_REPORT_DELAY)).await;
    assert_eq!(plan(&mut controller, "a"), None);
    assert_eq!(plan(&mut controller, "b"), None);

    tokio::time::advance(BINDING_REPORT_DELAY).await;
    assert_eq!(marked_by_tick(&mut controller), ["a"]);
    assert_eq!(plan(&mut controller, "a"), None);
    assert!(controller.view.take_freed_capacity());

    // The pod does not take the room again, which would mark it again.
    assert_eq!(plan(&mut controller, "a"), None);
    assert!(!controller.view.take_freed_capacity());
    assert_binds(&mut controller, "b", "n1");
}

#[tokio::test(start_paused = true)]
async fn capacity_counts_only_for_a_driver_that_publishes_it() {
    let mut controller = cluster(&[consumer("a", "", &["data"])]);
    store(
        &mut controller,
        StorageKind::Claim,
        unbound_claim("data", 1, None),
    );
    store(&mut controller, StorageKind::Driver, driver(true));
    store(&mut controller, StorageKind::Capacity, capacity("n1", "1G"));
    tokio::time::advance(REPORT_DELAY).await;
    assert_reported(&mut controller, "2 node(s) did not have enough free storage.");

    let added = applied(StorageKind::Capacity, capacity("n2", "1Gi"));
    assert_eq!(marked_by(&mut controller, added), ["a"]);
    assert_reserves(&mut controller, "a", "n2");

    // The new volume itself uses up the capacity.
    store(
        &mut controller,
        StorageKind::Claim,
        unbound_claim("data", 2, Some("n2")),
    );
    store(&mut controller, StorageKind::Capacity, capacity("n2", "0"));
    assert_eq!(plan(&mut controller, "a"), None);
    assert_eq!(controller.view.usage[&node_key("n2")].pods, 1);

    add_pod(&mut controller, consumer("b", "", &["other"]));
    store(
        &mut controller,
        StorageKind::Claim,
        unbound_claim("other", 1, None),
    );
    assert_eq!(plan(&mut controller, "b"), None);

    let changed = applied(StorageKind::Driver, driver(false));
    assert_eq!(marked_by(&mut controller, changed), ["a", "b"]);
    assert_reserves(&mut controller, "b", "n1");
}

#[test]
fn a_volume_counts_once_toward_the_limit() {
    let mut controller = cluster(&[
        consumer("running", "n1", &["data"]),
        consumer("a", "", &["data", "alias"]),
        consumer("b", "", &["other"]),
    ]);
    set_limit(&mut controller, 1);
    provision(&mut controller, "data", "1");
    provision(&mut controller, "alias", "1");
    provision(&mut controller, "other", "2");
    store(&mut controller, StorageKind::Attachment, attachment("data", "n1"));

    assert_binds(&mut controller, "a", "n1");
    assert_eq!(plan(&mut controller, "b"), None);

    set_limit(&mut controller, 0);
    assert_binds(&mut controller, "a", "n1");

    let raised = applied(StorageKind::CsiNode, csi_node("n1", 2));
    assert_eq!(marked_by(&mut controller, raised), ["a", "b"]);
    assert_binds(&mut controller, "b", "n1");
}

#[test]
fn the_unbound_claims_of_assumed_pods_count_toward_the_limit() {
    let mut controller = cluster(&[consumer("a", "", &["x", "y"]), consumer("b", "", &["z"])]);
    set_limit(&mut controller, 2);
    for name in ["x", "y", "z"] {
        store(&mut controller, StorageKind::Claim, unbound_claim(name, 1, None));
    }

    assert_reserves(&mut controller, "a", "n1");
    assert_eq!(plan(&mut controller, "b"), None);
}

#[test]
fn a_volume_counts_until_it_is_detached() {
    let pods = [
        consumer("a", "", &["new"]),
        consumer("b", "", &["old"]),
        consumer("plain", "", &[]),
    ];
    let mut controller = cluster(&pods);
    set_limit(&mut controller, 1);
    provision(&mut controller, "old", "1");
    provision(&mut controller, "new", "2");
    store(&mut controller, StorageKind::Attachment, attachment("old", "n1"));
    assert_eq!(plan(&mut controller, "a"), None);

    // The volume needs no second slot for its next pod.
    assert_binds(&mut controller, "b", "n1");
    controller.observe(Event::Pod(Change::Delete(pods[1].clone())), &mut |_| {});

    let mut progress = attachment("old", "n1");
    progress["status"] = json!({"attached": false});
    assert!(marked_by(&mut controller, applied(StorageKind::Attachment, progress)).is_empty());

    let detached = deleted(StorageKind::Attachment, attachment("old", "n1"));
    assert_eq!(marked_by(&mut controller, detached), ["a"]);
    assert_binds(&mut controller, "a", "n1");
}

#[tokio::test(start_paused = true)]
async fn a_volume_with_a_zone_label_stays_in_its_zone() {
    let mut controller = cluster(&[consumer("a", "", &["data"])]);
    store(&mut controller, StorageKind::Claim, bound_claim("data"));
    tokio::time::advance(REPORT_DELAY).await;

    let mut volume = csi_volume("data", "1");
    volume["metadata"]["labels"] = json!({LABEL_ZONE: "n3"});
    store(&mut controller, StorageKind::Volume, volume.clone());
    assert_reported(&mut controller, "2 node(s) had no available volume zone.");

    volume["metadata"]["labels"] = json!({LABEL_ZONE: "n2__n3"});
    store(&mut controller, StorageKind::Volume, volume);
    assert_binds(&mut controller, "a", "n2");
}

struct UndecodableCase {
    kind: StorageKind,
    namespace: Option<&'static str>,
    name: &'static str,
    /// A claim that is stored before the undecodable object is listed.
    claim: Value,
    /// The kind as the message spells it.
    reported_kind: &'static str,
}

#[tokio::test(start_paused = true)]
async fn an_undecodable_object_of_a_claim_is_not_taken_for_absent() {
    let cases = [
        UndecodableCase {
            kind: StorageKind::Claim,
            namespace: Some("default"),
            name: "data",
            claim: claim("other"),
            reported_kind: "persistentvolumeclaim",
        },
        UndecodableCase {
            kind: StorageKind::Volume,
            namespace: None,
            name: "data",
            claim: bound_claim("data"),
            reported_kind: "persistentvolume",
        },
        UndecodableCase {
            kind: StorageKind::Class,
            namespace: None,
            name: "csi",
            claim: unbound_claim("data", 1, None),
            reported_kind: "storageclass",
        },
        UndecodableCase {
            kind: StorageKind::Driver,
            namespace: None,
            name: DRIVER,
            claim: unbound_claim("data", 1, None),
            reported_kind: "csidriver",
        },
    ];

    for case in cases {
        let UndecodableCase {
            kind,
            namespace,
            name,
            ..
        } = case;
        let mut controller = controller(&[node("n1", "v1.34.3")], &[consumer("a", "", &["data"])]);
        if kind != StorageKind::Class {
            store(&mut controller, StorageKind::Class, class());
        }
        store(&mut controller, StorageKind::Claim, case.claim);
        tokio::time::advance(REPORT_DELAY).await;

        assert_eq!(
            marked_by(&mut controller, undecodable(kind, namespace, name)),
            ["a"]
        );
        let message = format!(
            "{} {name:?} cannot be decoded, correct or recreate it.",
            case.reported_kind
        );
        assert_reported(&mut controller, &message);
    }
}

#[test]
fn undecodable_objects_on_a_node_count_toward_its_limit() {
    for (kind, namespace) in [
        (StorageKind::Attachment, None),
        (StorageKind::Claim, Some("default")),
    ] {
        let mut controller = cluster(&[
            consumer("running", "n1", &["broken"]),
            consumer("a", "", &["data"]),
        ]);
        controller.observe(undecodable(kind, namespace, "broken"), &mut |_| {});
        set_limit(&mut controller, 1);
        provision(&mut controller, "data", "1");
        assert_eq!(plan(&mut controller, "a"), None);

        let removed = deleted(
            kind,
            json!({"metadata": {"namespace": namespace, "name": "broken"}}),
        );
        assert_eq!(marked_by(&mut controller, removed), ["a"]);
        assert_binds(&mut controller, "a", "n1");
    }
}

#[test]
fn an_undecodable_csi_node_keeps_away_only_csi_volumes() {
    let mut controller = cluster(&[consumer("a", "", &["data"]), consumer("b", "", &["directory"])]);
    controller.observe(undecodable(StorageKind::CsiNode, None, "n1"), &mut |_| {});
    provision(&mut controller, "data", "1");
    store(&mut controller, StorageKind::Claim, claim("directory"));

    assert_binds(&mut controller, "a", "n2");
    assert_reserves(&mut controller, "b", "n1");
}

proptest::proptest! {
    /// A pod gets a node if and only if one has room for its volumes, and then they fit there.
    #[test]
    fn no_node_exceeds_its_volume_limit(
        limits in proptest::array::uniform2(0_usize..5),
        attached in vec((0_usize..2, 0_usize..6), 0..3),
        pods in vec(btree_set(0_usize..6, 1..3), 1..8),
    ) {
        let volumes = ["v0", "v1", "v2", "v3", "v4", "v5"];
        let mut controller = cluster(&[]);
        for volume in volumes {
            provision(&mut controller, volume, volume);
        }
        for (node, limit) in NODES.into_iter().zip(limits) {
            store(&mut controller, StorageKind::CsiNode, csi_node(node, limit));
        }

        let mut occupied: [BTreeSet<usize>; 2] = Default::default();
        for (node, volume) in attached {
            store(&mut controller, StorageKind::Attachment, attachment(volumes[volume], NODES[node]));
            occupied[node].insert(volume);
        }

        for (index, requested) in pods.into_iter().enumerate() {
            let name = format!("p{index}");
            let claims: Vec<&str> = requested.iter().map(|volume| volumes[*volume]).collect();
            add_pod(&mut controller, consumer(&name, "", &claims));

            let fits = [0, 1].map(|node| occupied[node].union(&requested).count() <= limits[node]);
            match controller.plan(&ObjectKey::new("default", name)) {
                Some(Plan::Bind { node, .. }) => {
                    let chosen = usize::from(node == NODES[1]);
                    proptest::prop_assert!(fits[chosen]);
                    occupied[chosen].extend(requested);
                }
                _ => proptest::prop_assert_eq!(fits, [false, false]),
            }
        }
    }
}
