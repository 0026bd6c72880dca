use std::sync::Arc;

use serde_json::{Value, json};

use super::*;

struct Fixture {
    controller: NodeNetworkController,
    marked: Vec<ObjectKey>,
}

impl Fixture {
    fn new(cluster: &str) -> Self {
        let controller = NodeNetworkController::new(&cluster.parse().unwrap()).unwrap();
        Self {
            controller,
            marked: Vec::new(),
        }
    }

    fn observe(&mut self, change: Change<Node>) -> Vec<String> {
        let marked = &mut self.marked;
        self.controller.observe(change, &mut |key| marked.push(key));

        let mut plans = Vec::new();
        for key in std::mem::take(&mut self.marked) {
            if let Some(plan) = self.controller.plan(&key) {
                plans.push(plan.to_string());
            }
        }
        plans
    }
}

fn node(name: &str, revision: u32, spec: Value, conditions: Value) -> Arc<Node> {
    let object = json!({
        "metadata": {"name": name, "uid": format!("uid-{name}"), "resourceVersion": revision.to_string()},
        "spec": spec,
        "status": {"conditions": conditions},
    });
    Arc::new(serde_json::from_value(object).unwrap())
}

#[test]
fn networks_in_use_are_known_before_any_is_assigned() {
    let mut fixture = Fixture::new("10.244.0.0/16");
    let plans = fixture.observe(Change::Reset(vec![
        node("n1", 1, json!({}), json!([])),
        node(
            "n2",
            2,
            json!({"podCIDR": "10.244.0.0/24", "podCIDRs": ["10.244.0.0/24"]}),
            json!([]),
        ),
    ]));
    assert_eq!(plans, ["assign pod network 10.244.1.0/24 to n1"]);

    // After a lost write, the node gets the same network again.
    assert_eq!(
        fixture.observe(Change::Apply(node("n1", 3, json!({}), json!([])))),
        ["assign pod network 10.244.1.0/24 to n1"]
    );

    let with_cidr = json!({"podCIDR": "10.244.1.0/24", "podCIDRs": ["10.244.1.0/24"]});
    assert!(
        fixture
            .observe(Change::Apply(node("n1", 4, with_cidr, json!([]))))
            .is_empty()
    );
}

#[test]
fn a_node_without_a_network_gets_one_when_another_node_is_deleted() {
    let mut fixture = Fixture::new("10.244.0.0/24");
    let with_cidr = json!({"podCIDR": "10.244.0.0/24", "podCIDRs": ["10.244.0.0/24"]});
    let first = node("n1", 1, with_cidr, json!([]));
    let plans = fixture.observe(Change::Reset(vec![
        first.clone(),
        node("n2", 2, json!({}), json!([])),
    ]));
    assert_eq!(plans, ["set condition NetworkUnavailable of n2"]);

    let unavailable = json!([{"type": "NetworkUnavailable", "status": "True", "reason": "CIDRNotAvailable"}]);
    assert!(
        fixture
            .observe(Change::Apply(node("n2", 3, json!({}), unavailable.clone())))
            .is_empty()
    );

    assert_eq!(
        fixture.observe(Change::Delete(first)),
        ["assign pod network 10.244.0.0/24 to n2"]
    );

    let with_cidr = json!({"podCIDRs": ["10.244.0.0/24"]});
    let plans = fixture.observe(Change::Apply(node("n2", 4, with_cidr, unavailable)));
    assert_eq!(plans, ["clear condition NetworkUnavailable of n2"]);
}

/// A new Node with the name of a deleted one, which requests the network of its pods.
fn register_again(name: &str, revision: u32) -> Change<Node> {
    let mut node = Node::clone(&node(name, revision, json!({}), json!([])));
    let annotation = (ANNOTATION_POD_NETWORKS.to_string(), "10.244.3.0/24".to_string());
    node.metadata.uid = Some(format!("another-{name}"));
    node.metadata.annotations = Some([annotation].into());
    Change::Apply(Arc::new(node))
}

#[test]
fn a_node_that_registers_again_gets_the_network_that_its_pods_have() {
    let mut fixture = Fixture::new("10.244.0.0/16");
    let first = node("n1", 1, json!({"podCIDRs": ["10.244.3.0/24"]}), json!([]));
    fixture.observe(Change::Reset(vec![first.clone()]));
    fixture.observe(Change::Delete(first));

    assert_eq!(
        fixture.observe(register_again("n1", 2)),
        ["assign pod network 10.244.3.0/24 to n1"]
    );
    assert_eq!(
        fixture.observe(register_again("n2", 3)),
        ["assign pod network 10.244.0.0/24 to n2"]
    );
}
