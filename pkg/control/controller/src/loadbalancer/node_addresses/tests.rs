use std::sync::Arc;

use super::*;

fn node(number: u8, ready: &str, grant: Value) -> Arc<Node> {
    let grants = json!({ "default/web": grant }).to_string();
    let addresses = [format!("10.0.0.{number}"), format!("fd00::{number}")];
    let object = json!({
        "metadata": {
            "name": format!("n{number}"),
            "annotations": {node_addresses::ANNOTATION_PORTS: grants},
        },
        "status": {
            "addresses": addresses.map(|address| json!({"type": "InternalIP", "address": address})),
            "conditions": [{"type": "Ready", "status": ready}],
        },
    });
    Arc::new(serde_json::from_value(object).unwrap())
}

#[test]
fn only_ready_nodes_that_forward_all_ports_are_published() {
    let mut controller = NodeAddressController::new(NodeDefault::default());
    let nodes = vec![
        node(1, "True", json!({"ports": ["80/TCP"]})),
        node(2, "Unknown", json!({"ports": ["80/TCP"]})),
        node(3, "True", json!({"ports": ["81/TCP"]})),
        node(4, "True", json!({"refusal": "in use"})),
    ];
    controller.observe(Event::Node(Change::Reset(nodes)), &mut |_| {});

    let request = Request {
        ports: [Port(80, svcnet_model::types::Protocol::Tcp)].into(),
        families: vec![Family::V4],
        placement: Placement::default(),
    };
    let status = controller
        .desired(&ObjectKey::new("default", "web"), &request)
        .into_status(None);
    assert_eq!(status.addresses, [IpAddr::from([10, 0, 0, 1])]);
    assert_eq!(status.message.unwrap(), "n4: in use");
}

#[test]
fn a_service_beyond_the_limit_of_a_node_gets_the_reason() {
    let grant = node_addresses::Grant::new(BTreeSet::new(), None);
    let mut controller = NodeAddressController::new(NodeDefault::default());
    let request = Request {
        ports: BTreeSet::new(),
        families: Vec::new(),
        placement: Placement::default(),
    };

    let full = "n1: a node forwards the ports of at most 400 Services";
    for (count, expected) in [(SERVICES_MAX - 1, MESSAGE_PENDING), (SERVICES_MAX, full)] {
        let node = NodeState {
            grants: (0..count)
                .map(|number| (format!("a/{number}"), grant.clone()))
                .collect(),
        };
        controller.nodes.set(ObjectKey::new("", "n1"), Some(node));
        controller
            .traits
            .set(ObjectKey::new("", "n1"), Some(NodeTraits::default()));

        let status = controller
            .desired(&ObjectKey::new("a", "late"), &request)
            .into_status(None);
        assert_eq!(status.message.as_deref(), Some(expected));
    }
}

/// A ready node that forwards the port of `default/web`, with a value of the label `enablelb`.
fn labeled_node(number: u8, value: Option<&str>) -> Arc<Node> {
    let mut object = Arc::unwrap_or_clone(node(number, "True", json!({"ports": ["80/TCP"]})));
    object.metadata.labels = value.map(|value| [(LABEL_ENABLE.to_string(), value.to_string())].into());
    Arc::new(object)
}

fn controller_with(
    nodes: Vec<Arc<Node>>,
    from_spec: Option<&str>,
    has_condition: bool,
) -> NodeAddressController {
    let conditions = if has_condition {
        vec![condition(
            CONDITION,
            ConditionStatus::True,
            Some("Assigned"),
            Some(""),
        )]
    } else {
        Vec::new()
    };
    let service = json!({
        "metadata": {"namespace": "default", "name": "web", "resourceVersion": "1"},
        "spec": {
            "type": "LoadBalancer",
            "clusterIPs": ["10.96.0.9"],
            "loadBalancerIP": from_spec,
            "ports": [{"port": 80}],
        },
        "status": {"conditions": conditions},
    });
    let service = Arc::new(serde_json::from_value(service).unwrap());

    let mut controller = NodeAddressController::new(NodeDefault::new(true, false));
    controller.observe(Event::Node(Change::Reset(nodes)), &mut |_| {});
    controller.observe(Event::Service(Change::Reset(vec![service])), &mut |_| {});
    controller
}

fn planned(controller: &mut NodeAddressController) -> Status {
    controller.plan(&ObjectKey::new("default", "web")).unwrap().status
}

fn address(number: u8) -> IpAddr {
    [10, 0, 0, number].into()
}

#[test]
fn labels_limit_new_services_and_old_ones_after_an_edit() {
    let nodes = vec![labeled_node(1, Some("true")), labeled_node(2, None)];
    let new = planned(&mut controller_with(nodes.clone(), None, false));
    assert_eq!(new.addresses, [address(1)]);
    assert_eq!(new.labels, Some(LabelEffect::Applied));

    let mut upgraded = controller_with(nodes, None, true);
    let old = planned(&mut upgraded);
    assert_eq!(old.addresses, [address(1), address(2)]);
    assert_eq!(old.labels, Some(LabelEffect::Ignored));

    upgraded.observe(
        Event::Node(Change::Apply(labeled_node(2, Some("false")))),
        &mut |_| {},
    );
    assert_eq!(planned(&mut upgraded).addresses, [address(1)]);
}

#[test]
fn a_service_learns_that_the_labels_exclude_all_nodes() {
    let nodes = vec![labeled_node(1, Some("false")), labeled_node(2, None)];
    let status = planned(&mut controller_with(nodes, None, false));

    assert!(status.addresses.is_empty());
    assert!(status.message.unwrap().contains(LABEL_ENABLE));
}

#[test]
fn a_requested_address_selects_its_node_and_returns_to_the_pools_without_one() {
    let nodes = vec![labeled_node(1, None), labeled_node(2, None)];
    let status = planned(&mut controller_with(nodes.clone(), Some("10.0.0.2"), true));
    assert_eq!(status.addresses, [address(2)]);

    assert_eq!(
        planned(&mut controller_with(nodes, Some("10.0.0.3"), true)),
        Status::default()
    );
}

#[test]
fn the_condition_tells_the_agents_that_a_service_is_confined() {
    let nodes = vec![labeled_node(1, None)];
    let confined = planned(&mut controller_with(nodes.clone(), Some("10.0.0.1"), true));
    let unconfined = planned(&mut controller_with(nodes, None, true));

    for (patch, reason) in [
        (pending_patch(), "RequestedAddress"),
        (status_patch(&confined), "RequestedAddress"),
        (status_patch(&unconfined), "Assigned"),
    ] {
        assert_eq!(patch["status"]["conditions"][0]["reason"], reason);
    }
}
