//! What causes another attempt for a pending pod.

use super::choice::{affinity, spread_over};
use super::volumes::consumer;
use super::*;
use crate::scheduler::pending::RETRY_INTERVAL;

fn app(name: &str, app: &str, spec: Value) -> Arc<PodWithRequests> {
    let metadata = json!({"name": name, "namespace": "default", "uid": name, "labels": {"app": app}});
    Arc::new(serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap())
}

fn host(name: &str) -> Arc<Node> {
    let mut node = Node::clone(&node(name, "v1.34.3"));
    node.metadata.labels = Some([("host".to_string(), name.to_string())].into());
    Arc::new(node)
}

fn marked_by_pod(controller: &mut SchedulerController, pod: Arc<PodWithRequests>) -> Vec<String> {
    marked_by(controller, Event::Pod(Change::Apply(pod)))
}

#[test]
fn a_pod_with_a_node_name_marks_only_the_pods_that_it_may_unblock() {
    let pending = [
        app("joins", "web", affinity("host", "db")),
        app("spreads", "web", spread_over("host")),
        consumer("shares", "", &["data"]),
    ];
    let mut controller = controller(&[host("n1"), host("n2")], &pending);
    let pinned = |name: &str| app(name, name, json!({"nodeName": "n2"}));

    assert!(marked_by_pod(&mut controller, pinned("cache")).is_empty());
    assert_eq!(marked_by_pod(&mut controller, pinned("web")), ["spreads"]);
    assert_eq!(
        marked_by_pod(&mut controller, consumer("user", "n2", &["data"])),
        ["shares"]
    );
    assert_eq!(marked_by_pod(&mut controller, pinned("db")), ["joins"]);
    assert_eq!(
        plan(&mut controller, "joins").unwrap(),
        "bind pod default/joins to n2"
    );
}

#[tokio::test(start_paused = true)]
async fn the_start_of_a_termination_unblocks_a_spread() {
    let mut spec = spread_over("host");
    spec["topologySpreadConstraints"][0]["minDomains"] = json!(2);
    let old = app("old", "web", json!({"nodeName": "n1"}));
    let mut controller = controller(&[host("n1")], &[old.clone(), app("new", "web", spec)]);
    assert_eq!(plan(&mut controller, "new"), None);

    let mut old = PodWithRequests::clone(&old);
    old.pod.metadata.deletion_timestamp = serde_json::from_value(json!("2026-01-01T00:00:00Z")).unwrap();
    assert_eq!(marked_by_pod(&mut controller, Arc::new(old)), ["new"]);
    assert_eq!(
        plan(&mut controller, "new").unwrap(),
        "bind pod default/new to n1"
    );
}

/// Has the unschedulable pod `a`, whose report is planned.
async fn with_reported_pod() -> SchedulerController {
    let mut controller = controller(&[], &[pod("a", "", "Pending"), pod("b", "n1", "Running")]);
    tokio::time::advance(REPORT_DELAY).await;
    assert!(plan(&mut controller, "a").is_some());
    controller
}

#[tokio::test(start_paused = true)]
async fn an_unschedulable_pod_is_retried_periodically_without_a_write() {
    let mut controller = with_reported_pod().await;
    for _ in 0..2 {
        tokio::time::advance(RETRY_INTERVAL / 2).await;
        assert!(marked_by_tick(&mut controller).is_empty());

        tokio::time::advance(RETRY_INTERVAL / 2).await;
        assert_eq!(marked_by_tick(&mut controller), ["a"]);
        assert_eq!(plan(&mut controller, "a"), None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_report_is_repeated() {
    let mut controller = with_reported_pod().await;
    controller.observe(Event::ReportFailed(ObjectKey::new("default", "a")), &mut |_| {});

    assert!(plan(&mut controller, "a").is_some());
    assert_eq!(plan(&mut controller, "a"), None);
}

#[tokio::test(start_paused = true)]
async fn a_gated_pod_is_left_alone_and_then_follows_its_new_selector() {
    let gated = app("a", "web", json!({"schedulingGates": [{"name": "queue"}]}));
    let mut controller = controller(&[host("n1"), host("n2")], &[gated]);
    tokio::time::advance(RETRY_INTERVAL).await;
    assert!(marked_by_tick(&mut controller).is_empty());
    assert_eq!(plan(&mut controller, "a"), None);

    let released = app(
        "a",
        "web",
        json!({"schedulingGates": [], "nodeSelector": {"host": "n2"}}),
    );
    assert_eq!(marked_by_pod(&mut controller, released), ["a"]);
    assert_eq!(plan(&mut controller, "a").unwrap(), "bind pod default/a to n2");
}

#[tokio::test(start_paused = true)]
async fn each_generation_of_an_unschedulable_pod_is_reported_once() {
    let mut controller = with_reported_pod().await;
    let mut changed = PodWithRequests::clone(&pod("a", "", "Pending"));
    changed.pod.metadata.generation = Some(2);
    assert_eq!(marked_by_pod(&mut controller, Arc::new(changed)), ["a"]);

    let Some(Plan::Report { generation, .. }) = controller.plan(&ObjectKey::new("default", "a")) else {
        panic!("no report");
    };
    assert_eq!(generation, Some(2));
    assert_eq!(plan(&mut controller, "a"), None);
}
