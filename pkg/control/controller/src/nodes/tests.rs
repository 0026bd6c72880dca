use std::sync::Arc;

use serde_json::{Value, json};

use super::*;

struct World {
    controller: NodeNetworkController,
    marked: Vec<ObjectKey>,
}

impl World {
    fn new(cluster: &str) -> Self {
        let controller = NodeNetworkController::new(&cluster.parse().unwrap()).unwrap();
        Self {
            controller,
            marked: Vec::new(),
        }
    }

    fn hear(&mut self, change: Change<Node>) -> Vec<String> {
        let marked = &mut self.marked;
        self.controller.observe(change, &mut |key| marked.push(key));
        let mut plans = Vec::new();
        for key in std::mem::take(&mut self.marked) {
            plans.extend(self.controller.plan(&key).map(|plan| plan.to_string()));
        }
        plans
    }
}

fn node(name: &str, revision: u32, spec: Value, conditions: Value) -> Arc<Node> {
    let object = json!({
        "metadata": {"name": name, "uid": format!("uid-{name}"), "resourceVersion": revision.to_string()},
        "spec": spec, "status": {"conditions": conditions},
    });
    Arc::new(serde_json::from_value(object).unwrap())
}

#[test]
fn networks_in_use_are_known_before_any_is_assigned() {
    let mut world = World::new("10.244.0.0/16");
    let plans = world.hear(Change::Reset(vec![
        node("n1", 1, json!({}), json!([])),
        node(
            "n2",
            2,
            json!({"podCIDR": "10.244.0.0/24", "podCIDRs": ["10.244.0.0/24"]}),
            json!([]),
        ),
    ]));
    assert_eq!(plans, ["assign pod network 10.244.1.0/24 to n1"]);
    // The write was lost: the same network again.
    assert_eq!(
        world.hear(Change::Apply(node("n1", 3, json!({}), json!([])))),
        ["assign pod network 10.244.1.0/24 to n1"]
    );
    let given = json!({"podCIDR": "10.244.1.0/24", "podCIDRs": ["10.244.1.0/24"]});
    assert!(
        world
            .hear(Change::Apply(node("n1", 4, given, json!([]))))
            .is_empty()
    );
}

#[test]
fn a_node_without_a_network_gets_one_when_another_node_is_deleted() {
    let mut world = World::new("10.244.0.0/24");
    let given = json!({"podCIDR": "10.244.0.0/24", "podCIDRs": ["10.244.0.0/24"]});
    let first = node("n1", 1, given, json!([]));
    let plans = world.hear(Change::Reset(vec![
        first.clone(),
        node("n2", 2, json!({}), json!([])),
    ]));
    assert_eq!(plans, ["set condition NetworkUnavailable of n2"]);
    let told = json!([{"type": "NetworkUnavailable", "status": "True", "reason": "CIDRNotAvailable"}]);
    assert!(
        world
            .hear(Change::Apply(node("n2", 3, json!({}), told.clone())))
            .is_empty()
    );
    assert_eq!(
        world.hear(Change::Delete(first)),
        ["assign pod network 10.244.0.0/24 to n2"]
    );
    let given = json!({"podCIDRs": ["10.244.0.0/24"]});
    let plans = world.hear(Change::Apply(node("n2", 4, given, told)));
    assert_eq!(plans, ["clear condition NetworkUnavailable of n2"]);
}

#[test]
fn a_node_that_registers_again_gets_the_network_that_its_pods_have() {
    let mut world = World::new("10.244.0.0/16");
    let first = node("n1", 1, json!({"podCIDRs": ["10.244.3.0/24"]}), json!([]));
    world.hear(Change::Reset(vec![first.clone()]));
    world.hear(Change::Delete(first));
    let again = |name: &str, revision| {
        let mut again = (*node(name, revision, json!({}), json!([]))).clone();
        let asked = (ANNOTATION_POD_NETWORKS.to_string(), "10.244.3.0/24".to_string());
        again.metadata.uid = Some(format!("another-{name}"));
        again.metadata.annotations = Some([asked].into());
        Change::Apply(Arc::new(again))
    };
    assert_eq!(
        world.hear(again("n1", 2)),
        ["assign pod network 10.244.3.0/24 to n1"]
    );
    assert_eq!(
        world.hear(again("n2", 3)),
        ["assign pod network 10.244.0.0/24 to n2"]
    );
}
