use std::sync::Arc;

use serde_json::json;

use super::*;

mod kubelets;

const AGENT: &str = "v1.36.0+svcnet";

struct Fixture {
    controller: NodeLifecycleController,
    marked: Vec<Key>,
    revision: u64,
    /// These apply to the Nodes and Leases that follow.
    kubelet_version: &'static str,
    heartbeat_second: i64,
    lease_seconds: u32,
}

impl Fixture {
    fn new() -> Self {
        Self {
            controller: NodeLifecycleController::default(),
            marked: Vec::new(),
            revision: 0,
            kubelet_version: AGENT,
            heartbeat_second: 0,
            lease_seconds: 6,
        }
    }

    fn observe(&mut self, event: Event) {
        let marked = &mut self.marked;
        self.controller.observe(event, &mut |key| marked.push(key));
    }

    fn meta(&mut self, name: &str) -> serde_json::Value {
        self.revision += 1;
        json!({
            "name": name,
            "namespace": "ns",
            "uid": format!("uid-{name}"),
            "resourceVersion": self.revision.to_string(),
        })
    }

    fn node(&mut self, status: &str, reason: &str) {
        self.named_node("n1", status, reason);
    }

    fn named_node(&mut self, name: &str, status: &str, reason: &str) {
        let mut metadata = self.meta(name);
        metadata["namespace"].take();
        let time = jiff::Timestamp::from_second(self.heartbeat_second).unwrap();
        let object = json!({
            "metadata": metadata,
            "status": {
                "nodeInfo": {"kubeletVersion": self.kubelet_version},
                "conditions": [{"type": "Ready", "status": status, "reason": reason, "lastHeartbeatTime": time}],
            },
        });
        self.observe(Event::Node(Change::Apply(Arc::new(
            serde_json::from_value(object).unwrap(),
        ))));
    }

    fn pod(&mut self, name: &str, status: &str, reason: &str) {
        self.annotated_pod(name, status, reason, json!({}));
    }

    fn annotated_pod(&mut self, name: &str, status: &str, reason: &str, annotations: serde_json::Value) {
        let mut metadata = self.meta(name);
        metadata["annotations"] = annotations;
        let object = json!({
            "metadata": metadata,
            "spec": {"nodeName": "n1", "containers": []},
            "status": {"conditions": [{"type": "Ready", "status": status, "reason": reason}]},
        });
        self.observe(Event::Pod(Change::Apply(Arc::new(
            serde_json::from_value(object).unwrap(),
        ))));
    }

    fn lease(&mut self, second: i64) {
        self.lease_of("n1", second);
    }

    fn lease_of(&mut self, node: &str, second: i64) {
        let time = jiff::Timestamp::from_second(second).unwrap();
        let object = json!({
            "metadata": self.meta(node),
            "spec": {"leaseDurationSeconds": self.lease_seconds, "renewTime": time},
        });
        self.observe(Event::Lease(Change::Apply(Arc::new(
            serde_json::from_value(object).unwrap(),
        ))));
    }

    /// The plans for all keys marked after this time.
    async fn plans_after(&mut self, seconds: u64) -> Vec<String> {
        for _ in 0..seconds * 2 {
            tokio::time::advance(NodeLifecycleController::PERIOD).await;
            let marked = &mut self.marked;
            self.controller.tick(Instant::now(), &mut |key| marked.push(key));
        }

        let mut keys = std::mem::take(&mut self.marked);
        keys.sort();
        keys.dedup();
        keys.iter()
            .filter_map(|key| self.controller.plan(key))
            .map(|plan| plan.to_string())
            .collect()
    }
}

#[tokio::test(start_paused = true)]
async fn pods_of_a_dead_node_are_not_ready_until_it_is_back() {
    let mut fixture = Fixture::new();
    fixture.node("True", "KubeletReady");
    fixture.pod("a", "True", "");
    fixture.pod("b", "False", "ContainersNotReady");
    fixture.lease(100);
    assert!(fixture.plans_after(5).await.is_empty());

    assert_eq!(
        fixture.plans_after(3).await,
        ["mark node n1 unknown (LeaseExpired)"]
    );

    fixture.node("Unknown", "NodeStatusUnknown");
    assert_eq!(fixture.plans_after(1).await, ["mark pod ns/a not ready"]);

    fixture.pod("a", "False", "NodeNotReady");
    assert!(fixture.plans_after(5).await.is_empty());

    fixture.lease(120);
    assert_eq!(fixture.plans_after(1).await, ["mark node n1 ready"]);

    fixture.node("True", "KubeletReady");
    assert_eq!(fixture.plans_after(1).await, ["mark pod ns/a ready again"]);

    fixture.pod("a", "True", "");
    assert!(fixture.plans_after(1).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_appears_on_a_dead_node_is_not_ready() {
    let mut fixture = Fixture::new();
    fixture.node("Unknown", "NodeStatusUnknown");
    fixture.pod("late", "True", "");
    assert_eq!(fixture.plans_after(0).await, ["mark pod ns/late not ready"]);
}

#[tokio::test(start_paused = true)]
async fn the_first_lease_may_take_longer() {
    let mut fixture = Fixture::new();
    fixture.node("True", "KubeletReady");
    assert!(fixture.plans_after(19).await.is_empty());
    assert_eq!(
        fixture.plans_after(3).await,
        ["mark node n1 unknown (NeverRenewed)"]
    );
}

fn node_at_revision(revision: u64) -> Arc<Node> {
    let object =
        json!({"metadata": {"name": "n1", "uid": "uid-n1", "resourceVersion": revision.to_string()}});
    Arc::new(serde_json::from_value::<Node>(object).unwrap())
}

#[tokio::test(start_paused = true)]
async fn pods_of_a_deleted_node_are_not_ready_unless_it_registers_again() {
    let mut fixture = Fixture::new();
    fixture.node("True", "KubeletReady");
    fixture.pod("a", "True", "");
    fixture.lease(1);
    assert!(fixture.plans_after(1).await.is_empty());

    fixture.observe(Event::Node(Change::Delete(node_at_revision(90))));
    assert!(fixture.plans_after(1).await.is_empty());
    assert_eq!(fixture.plans_after(2).await, ["mark pod ns/a not ready"]);

    fixture.pod("a", "False", "NodeNotReady");
    assert!(fixture.plans_after(2).await.is_empty());

    let recreated = json!({
        "metadata": {"name": "n1", "uid": "another", "resourceVersion": "91"},
        "status": {
            "nodeInfo": {"kubeletVersion": AGENT},
            "conditions": [{"type": "Ready", "status": "True", "reason": "KubeletReady"}],
        },
    });
    let recreated = Arc::new(serde_json::from_value(recreated).unwrap());
    fixture.observe(Event::Node(Change::Apply(recreated)));
    assert!(
        fixture.plans_after(1).await.is_empty(),
        "nothing proves that it lives"
    );

    fixture.lease(9);
    assert_eq!(fixture.plans_after(1).await, ["mark pod ns/a ready again"]);
}

/// Ready nodes that have just renewed their Leases, and a controller on the node `server`.
fn fixture_with_nodes(nodes: &[&str], own_renewals: Option<watch::Receiver<Option<Instant>>>) -> Fixture {
    let mut fixture = Fixture::new();
    fixture.controller = NodeLifecycleController::new("server", own_renewals);
    fixture.controller.liveness = Liveness::default();
    for node in nodes {
        fixture.named_node(node, "True", "KubeletReady");
        fixture.lease_of(node, 1);
    }
    fixture
}

#[tokio::test(start_paused = true)]
async fn a_resumed_controller_marks_no_node_before_its_next_tick() {
    let mut fixture = fixture_with_nodes(&["n1"], None);
    assert!(fixture.plans_after(1).await.is_empty());

    tokio::time::advance(Duration::from_secs(60)).await;
    assert_eq!(fixture.controller.plan(&Key::Node(node_key("n1"))), None);
    assert!(fixture.plans_after(5).await.is_empty());
    assert_eq!(
        fixture.plans_after(2).await,
        ["mark node n1 unknown (LeaseExpired)"]
    );
}

#[tokio::test(start_paused = true)]
async fn no_node_is_marked_while_the_store_accepts_no_writes() {
    let own_renewals = watch::Sender::new(Some(Instant::now()));
    let mut fixture = fixture_with_nodes(&["n1"], Some(own_renewals.subscribe()));
    assert!(fixture.plans_after(120).await.is_empty());

    let mut plans = Vec::new();
    for _ in 0..4 {
        own_renewals.send_replace(Some(Instant::now()));
        plans.push(fixture.plans_after(2).await.len());
    }
    assert_eq!(plans, [0, 0, 0, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_chronically_slow_store_does_not_hide_a_dead_node() {
    let own_renewals = watch::Sender::new(None);
    let mut fixture = fixture_with_nodes(&["n1"], Some(own_renewals.subscribe()));
    for _ in 0..12 {
        own_renewals.send_replace(Some(Instant::now()));
        fixture.plans_after(5).await;
    }
    assert_eq!(
        fixture.plans_after(1).await,
        ["mark node n1 unknown (LeaseExpired)"]
    );
}

#[tokio::test(start_paused = true)]
async fn the_silence_of_all_other_nodes_is_tolerated_for_a_while() {
    let mut fixture = fixture_with_nodes(&["server", "n1", "n2"], None);

    let mut plans = Vec::new();
    for second in 1..=16 {
        fixture.lease_of("server", 2 * second);
        plans.push(fixture.plans_after(2).await.len());
    }

    assert_eq!(plans[..14], [0; 14]);
    assert_eq!(plans[15], 2);
}

#[tokio::test(start_paused = true)]
async fn a_server_that_receives_no_packets_waits_five_minutes() {
    let mut fixture = fixture_with_nodes(&["n1", "n2"], None);
    fixture.controller.liveness = Liveness::new(PartitionDetector::new(|| Some(7)));
    fixture.lease_of("n1", 2);
    fixture.lease_of("n2", 2);

    assert!(fixture.plans_after(305).await.is_empty());
    assert_eq!(fixture.plans_after(10).await.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn nodes_return_from_a_common_silence_one_after_another() {
    let mut fixture = fixture_with_nodes(&["n1", "n2"], None);
    assert!(fixture.plans_after(15).await.is_empty());

    for second in [16, 18] {
        fixture.lease_of("n1", second);
        assert!(fixture.plans_after(2).await.is_empty());
    }
    fixture.lease_of("n1", 20);
    assert_eq!(
        fixture.plans_after(3).await,
        ["mark node n2 unknown (LeaseExpired)"]
    );
}

#[tokio::test(start_paused = true)]
async fn the_only_other_node_is_marked_when_its_lease_expires() {
    let mut fixture = fixture_with_nodes(&["server", "n1"], None);
    assert!(fixture.plans_after(3).await.is_empty());

    fixture.lease_of("server", 4);
    assert_eq!(
        fixture.plans_after(4).await,
        ["mark node n1 unknown (LeaseExpired)"]
    );
}
