use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;
use svcnet_runtime::Change;

use super::*;

/// The controller, and an API that stores its writes.
#[derive(Default)]
struct Cluster {
    controller: TaintController,
    nodes: BTreeMap<String, Value>,
    marked: Vec<Key>,
    evicted: Vec<String>,
    defaulted: Vec<String>,
}

impl Cluster {
    fn new(nodes: usize) -> Self {
        let mut cluster = Self::default();
        cluster.observe(Event::Node(Change::Reset(Vec::new())));
        cluster.observe(Event::Pod(Change::Reset(Vec::new())));
        for index in 1..=nodes {
            cluster.set_ready(&format!("n{index}"), "True");
        }
        cluster
    }

    fn observe(&mut self, event: Event) {
        self.controller.observe(event, &mut |key| self.marked.push(key));
    }

    fn edit_node(&mut self, name: &str, field: &str, value: Value) {
        let node = self.nodes.entry(name.to_string()).or_default();
        node["metadata"] = json!({"name": name});
        node[field] = value;
        let node = Arc::new(serde_json::from_value(node.clone()).unwrap());
        self.observe(Event::Node(Change::Apply(node)));
    }

    fn set_ready(&mut self, name: &str, status: &str) {
        let mut info = json!(k8s_openapi::api::core::v1::NodeSystemInfo::default());
        info["kubeletVersion"] = json!("v1.34.3");
        let status = json!({"nodeInfo": info, "conditions": [{"type": "Ready", "status": status}]});
        self.edit_node(name, "status", status);
    }

    /// A pod that tolerates every taint for that long, or has no toleration.
    fn add_pod(&mut self, name: &str, node: &str, seconds: Option<i64>, annotations: Value) {
        let tolerations =
            seconds.map(|seconds| json!([{"operator": "Exists", "tolerationSeconds": seconds}]));
        let pod = json!({
            "metadata": {"name": name, "uid": name, "annotations": annotations},
            "spec": {"nodeName": node, "tolerations": tolerations},
        });
        self.observe(Event::Pod(Change::Apply(Arc::new(
            serde_json::from_value(pod).unwrap(),
        ))));
    }

    /// Returns the pods that were evicted in that time.
    async fn run(&mut self, seconds: u64) -> Vec<String> {
        for _ in 0..seconds {
            self.controller
                .tick(Instant::now(), &mut |key| self.marked.push(key));
            while let Some(key) = self.marked.pop() {
                match self.controller.plan(&key) {
                    Some(Plan::Taint { node, taints, .. }) => {
                        self.edit_node(&node.name, "spec", json!({"taints": taints}))
                    }
                    Some(Plan::Evict { pod, .. }) => self.evicted.push(pod.name),
                    Some(Plan::AddDefaultTolerations { pod }) => self.defaulted.push(pod.name),
                    None => {}
                }
            }
            tokio::time::advance(TaintController::PERIOD).await;
        }
        std::mem::take(&mut self.evicted)
    }
}

fn taint(effect: &str) -> Value {
    json!({"taints": [{"key": "repair", "effect": effect}]})
}

#[tokio::test(start_paused = true)]
async fn every_no_execute_taint_evicts_when_its_toleration_expires() {
    let mut cluster = Cluster::new(1);
    cluster.add_pod("lone", "n1", None, json!({}));
    cluster.add_pod("patient", "n1", Some(30), json!({}));
    cluster.add_pod(
        "process",
        "n1",
        None,
        json!({"svcnet.io/not-for-kubelets": "true"}),
    );

    cluster.edit_node("n1", "spec", taint("NoExecute"));
    assert_eq!(cluster.run(20).await, ["lone"]);

    // Removing the taint cancels the timer.
    cluster.edit_node("n1", "spec", taint("NoSchedule"));
    assert_eq!(cluster.run(60).await, [""; 0]);
    cluster.edit_node("n1", "spec", taint("NoExecute"));
    assert_eq!(cluster.run(25).await, ["lone"]);
    assert_eq!(cluster.run(600).await, ["patient"]);
}

#[tokio::test(start_paused = true)]
async fn only_a_minority_of_failed_nodes_loses_its_pods() {
    let mut cluster = Cluster::new(4);
    for name in ["n2", "n3", "n4"] {
        cluster.add_pod(name, name, Some(0), json!({}));
        cluster.set_ready(name, "Unknown");
        assert_eq!(cluster.run(2).await, [""; 0]);
    }
    assert_eq!(cluster.run(600).await, [""; 0]);

    cluster.set_ready("n2", "True");
    cluster.set_ready("n3", "True");
    assert_eq!(cluster.run(10).await, ["n4"]);
}

#[tokio::test(start_paused = true)]
async fn the_out_of_service_taint_evicts_even_while_evictions_are_suspended() {
    let mut cluster = Cluster::new(4);
    for name in ["n2", "n3", "n4"] {
        cluster.add_pod(name, name, None, json!({}));
        cluster.set_ready(name, "Unknown");
    }
    assert_eq!(cluster.run(600).await, [""; 0]);

    let taint = json!({"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"});
    cluster.edit_node("n3", "spec", json!({"taints": [taint]}));
    assert_eq!(cluster.run(2).await, ["n3"]);
}

#[tokio::test(start_paused = true)]
async fn nothing_is_evicted_while_no_node_is_ready() {
    let mut cluster = Cluster::new(2);
    cluster.add_pod("a", "n1", None, json!({}));
    cluster.set_ready("n1", "False");
    cluster.set_ready("n2", "Unknown");
    assert_eq!(cluster.run(600).await, [""; 0]);

    cluster.set_ready("n2", "True");
    assert_eq!(cluster.run(290).await, [""; 0]);
    assert_eq!(cluster.run(20).await, ["a"]);
}

#[tokio::test(start_paused = true)]
async fn pods_of_earlier_releases_get_the_default_tolerations_when_their_node_fails() {
    let mut cluster = Cluster::new(2);
    cluster.add_pod("old", "n1", None, json!({}));
    cluster.add_pod("new", "n1", Some(300), json!({}));
    cluster.add_pod("elsewhere", "n2", None, json!({}));
    cluster.run(2).await;
    assert_eq!(cluster.defaulted, [""; 0]);

    cluster.set_ready("n1", "Unknown");
    cluster.run(20).await;
    cluster.add_pod("listed-later", "n1", None, json!({}));
    cluster.run(1).await;
    assert_eq!(cluster.defaulted, ["old", "listed-later"]);
}

#[tokio::test(start_paused = true)]
async fn a_terminating_pod_is_evicted_unless_a_taint_caused_its_deletion() {
    let mut cluster = Cluster::new(1);
    for (name, reason) in [
        ("drained", "EvictionByEvictionAPI"),
        ("evicted", "DeletionByTaintManager"),
    ] {
        let pod = json!({
            "metadata": {"name": name, "uid": name, "deletionTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"nodeName": "n1"},
            "status": {"conditions": [{"type": "DisruptionTarget", "status": "True", "reason": reason}]},
        });
        let pod = Arc::new(serde_json::from_value(pod).unwrap());
        cluster.observe(Event::Pod(Change::Apply(pod)));
    }

    cluster.edit_node("n1", "spec", taint("NoExecute"));
    assert_eq!(cluster.run(20).await, ["drained"]);
}
