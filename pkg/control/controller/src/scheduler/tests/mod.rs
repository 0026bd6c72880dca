use std::sync::Arc;

use serde_json::{Value, json};

use super::pending::REPORT_DELAY;
use super::*;

mod choice;
mod csi;
mod nominations;
mod retries;
mod topology;
mod volumes;

fn pod(name: &str, node: &str, phase: &str) -> Arc<PodWithRequests> {
    let pod = json!({
        "metadata": {"name": name, "namespace": "default", "uid": name},
        "spec": {"nodeName": node, "containers": []},
        "status": {"phase": phase},
    });
    Arc::new(serde_json::from_value(pod).unwrap())
}

fn node(name: &str, version: &str) -> Arc<Node> {
    node_with(name, version, json!({}))
}

fn node_with(name: &str, version: &str, allocatable: Value) -> Arc<Node> {
    let info = json!({
        "architecture": "",
        "bootID": "",
        "containerRuntimeVersion": "",
        "kernelVersion": "",
        "kubeProxyVersion": "",
        "kubeletVersion": version,
        "machineID": "",
        "operatingSystem": "",
        "osImage": "",
        "systemUUID": "",
    });
    let status = json!({
        "nodeInfo": info,
        "allocatable": allocatable,
        "conditions": [{"type": "Ready", "status": "True"}],
    });
    Arc::new(serde_json::from_value(json!({"metadata": {"name": name}, "status": status})).unwrap())
}

fn lease(spec: Value) -> Arc<Lease> {
    let metadata = json!({"name": KUBE_SCHEDULER, "namespace": NAMESPACE_SYSTEM});
    Arc::new(serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap())
}

fn controller(nodes: &[Arc<Node>], pods: &[Arc<PodWithRequests>]) -> SchedulerController {
    let mut controller = SchedulerController::default();
    controller.observe(Event::Node(Change::Reset(nodes.to_vec())), &mut |_| {});
    controller.observe(Event::Pod(Change::Reset(pods.to_vec())), &mut |_| {});
    controller
}

fn add_pod(controller: &mut SchedulerController, pod: Arc<PodWithRequests>) {
    controller.observe(Event::Pod(Change::Apply(pod)), &mut |_| {});
}

/// The names of the pods that an event marks.
fn marked_by(controller: &mut SchedulerController, event: Event) -> Vec<String> {
    let mut marked = Vec::new();
    controller.observe(event, &mut |key| marked.push(key.name));
    marked
}

fn marked_by_tick(controller: &mut SchedulerController) -> Vec<String> {
    let mut marked = Vec::new();
    controller.tick(Instant::now(), &mut |key| marked.push(key.name));
    marked
}

fn plan(controller: &mut SchedulerController, pod: &str) -> Option<String> {
    controller
        .plan(&ObjectKey::new("default", pod))
        .map(|plan| plan.to_string())
}

#[test]
fn pods_are_spread_while_their_bindings_are_on_the_way() {
    let nodes = [
        node("n1", "v1.34.3"),
        node("n2", "v1.34.3"),
        node("n3", "v1.33.0+svcnet"),
    ];
    let pods = [
        pod("done", "n1", "Succeeded"),
        pod("a", "n1", "Running"),
        pod("b", "", "Pending"),
        pod("c", "", "Pending"),
    ];
    let mut controller = controller(&nodes, &pods);

    assert_eq!(plan(&mut controller, "b").unwrap(), "bind pod default/b to n2");
    assert_eq!(plan(&mut controller, "c").unwrap(), "bind pod default/c to n1");

    controller.observe(Event::Pod(Change::Apply(pod("b", "n2", "Pending"))), &mut |_| {});
    assert_eq!(plan(&mut controller, "b"), None);

    controller.observe(Event::Pod(Change::Delete(pod("a", "n1", "Running"))), &mut |_| {});
    controller.observe(Event::Pod(Change::Apply(pod("d", "", "Pending"))), &mut |_| {});
    assert_eq!(plan(&mut controller, "d").unwrap(), "bind pod default/d to n1");
    assert_eq!(
        controller
            .view
            .usage
            .values()
            .map(|usage| usage.pods)
            .sum::<usize>(),
        3
    );
}

#[tokio::test(start_paused = true)]
async fn without_a_kubelet_a_pod_gets_one_event() {
    let mut controller = controller(&[node("n1", "v1.33.0+svcnet")], &[pod("a", "", "Pending")]);
    assert_eq!(plan(&mut controller, "a"), None);

    tokio::time::advance(REPORT_DELAY).await;
    let event = plan(&mut controller, "a").unwrap();
    assert!(event.contains("no kubelet has registered a node"), "{event}");
    assert_eq!(plan(&mut controller, "a"), None);

    let mut marked = Vec::new();
    controller.observe(Event::Node(Change::Apply(node("n2", "v1.34.3"))), &mut |key| {
        marked.push(key)
    });
    assert_eq!(marked, [ObjectKey::new("default", "a")]);
    assert_eq!(plan(&mut controller, "a").unwrap(), "bind pod default/a to n2");
}

#[tokio::test(start_paused = true)]
async fn pods_are_left_to_a_kube_scheduler_that_runs() {
    let mut controller = controller(&[node("n1", "v1.34.3")], &[pod("a", "", "Pending")]);
    controller.observe(
        Event::Lease(Change::Reset(vec![lease(json!({"holderIdentity": "s1"}))])),
        &mut |_| {},
    );

    assert_eq!(plan(&mut controller, "a"), None);

    tokio::time::advance(KUBE_SCHEDULER_LEASE_DURATION).await;
    assert!(plan(&mut controller, "a").is_some());

    controller.observe(
        Event::Lease(Change::Apply(lease(json!({"holderIdentity": "s1"})))),
        &mut |_| {},
    );
    assert_eq!(plan(&mut controller, "a"), None);

    // It has stopped and given up the Lease.
    controller.observe(
        Event::Lease(Change::Apply(lease(json!({"holderIdentity": ""})))),
        &mut |_| {},
    );
    assert!(plan(&mut controller, "a").is_some());
}

#[tokio::test(start_paused = true)]
async fn a_reported_pod_is_retried_after_kube_scheduler_has_stopped() {
    let mut controller = controller(&[], &[pod("a", "", "Pending")]);
    tokio::time::advance(REPORT_DELAY).await;
    assert!(plan(&mut controller, "a").is_some());

    let held = lease(json!({"holderIdentity": "s1"}));
    controller.observe(Event::Lease(Change::Apply(held)), &mut |_| {});
    controller.observe(Event::Node(Change::Apply(node("n1", "v1.34.3"))), &mut |_| {});
    assert_eq!(plan(&mut controller, "a"), None);

    tokio::time::advance(KUBE_SCHEDULER_LEASE_DURATION).await;
    assert_eq!(marked_by_tick(&mut controller), ["a"]);
    assert_eq!(plan(&mut controller, "a").unwrap(), "bind pod default/a to n1");
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_replaces_a_reported_one_is_reported_too() {
    let mut controller = controller(&[], &[pod("a", "", "Pending")]);
    tokio::time::advance(REPORT_DELAY).await;
    assert!(plan(&mut controller, "a").is_some());

    let mut successor = PodWithRequests::clone(&pod("a", "", "Pending"));
    successor.pod.metadata.uid = Some("successor".to_string());
    controller.observe(Event::Pod(Change::Reset(vec![Arc::new(successor)])), &mut |_| {});
    tokio::time::advance(REPORT_DELAY).await;
    assert!(plan(&mut controller, "a").is_some());
}

fn pod_with_cpu(name: &str, node: &str, cpu: &str) -> Arc<PodWithRequests> {
    let container = json!({"name": "c", "resources": {"requests": {"cpu": cpu}}});
    let pod = json!({
        "metadata": {"name": name, "namespace": "default", "uid": name},
        "spec": {"nodeName": node, "containers": [container]},
    });
    Arc::new(serde_json::from_value(pod).unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_fits_nowhere_is_placed_once_there_is_room() {
    let nodes = [node_with(
        "n1",
        "v1.34.3",
        json!({"cpu": "1", "memory": "1Gi", "pods": "110"}),
    )];
    let mut controller = controller(
        &nodes,
        &[pod_with_cpu("a", "n1", "800m"), pod_with_cpu("b", "", "300m")],
    );

    assert_eq!(plan(&mut controller, "b"), None);

    tokio::time::advance(REPORT_DELAY).await;
    assert_eq!(
        plan(&mut controller, "b").unwrap(),
        "mark pod default/b unschedulable: 0/1 nodes are available: 1 Insufficient cpu."
    );

    // The clock alone changes nothing.
    let mut marked = Vec::new();
    controller.tick(Instant::now(), &mut |key| marked.push(key));
    controller.observe(
        Event::Pod(Change::Apply(pod_with_cpu("c", "n1", "0"))),
        &mut |key| marked.push(key),
    );
    assert_eq!(marked, []);

    controller.observe(
        Event::Pod(Change::Delete(pod_with_cpu("a", "n1", "800m"))),
        &mut |key| marked.push(key),
    );
    assert_eq!(marked, [ObjectKey::new("default", "b")]);
    assert_eq!(plan(&mut controller, "b").unwrap(), "bind pod default/b to n1");

    // A binding that failed is repeated, and counted once.
    assert_eq!(plan(&mut controller, "b").unwrap(), "bind pod default/b to n1");
    assert_eq!(
        controller.view.usage[&node_key("n1")].requests.get("cpu"),
        Some(300)
    );
}

fn is_tracked(spec: Value) -> bool {
    let mut pod = json!({"metadata": {"name": "p", "uid": "p"}, "spec": spec});
    pod["spec"]["containers"] = json!([]);
    PodState::of(&serde_json::from_value(pod).unwrap()).is_some()
}

#[test]
fn pods_of_other_schedulers_are_left_to_them() {
    assert!(is_tracked(json!({})));
    assert!(is_tracked(json!({"schedulerName": "default-scheduler"})));
    assert!(!is_tracked(json!({"schedulerName": "volcano"})));
    assert!(!is_tracked(json!({"schedulingGates": [{"name": "later"}]})));
}

proptest::proptest! {
    /// Incremental accounting gives the same usage as a fresh controller.
    #[test]
    fn usage_follows_the_pods(
        steps in proptest::collection::vec(
            (0_usize..6, 0_usize..4, 0_u32..4, proptest::bool::weighted(0.2)),
            0..40,
        ),
    ) {
        let nodes = ["", "n1", "n2", "n3"];
        let mut incremental = controller(&[], &[]);
        let mut pods = BTreeMap::new();

        for (number, node, cpu, is_deletion) in steps {
            let pod = pod_with_cpu(&format!("p{number}"), nodes[node], &cpu.to_string());
            let change = if is_deletion {
                pods.remove(&number);
                Change::Delete(pod)
            } else {
                pods.insert(number, pod.clone());
                Change::Apply(pod)
            };
            incremental.observe(Event::Pod(change), &mut |_| {});
        }

        let all: Vec<Arc<PodWithRequests>> = pods.into_values().collect();
        let fresh = controller(&[], &all);
        proptest::prop_assert_eq!(incremental.view.usage, fresh.view.usage);
        proptest::prop_assert_eq!(incremental.view.assignments, fresh.view.assignments);
    }
}

fn bound(pod: &str, uid: &str, node: &str) -> Event {
    Event::Bound {
        pod: ObjectKey::new("default", pod),
        uid: uid.to_string(),
        node: node.to_string(),
    }
}

#[test]
fn a_pod_is_bound_once_although_the_watch_is_late() {
    let mut controller = controller(&[node("n1", "v1.34.3")], &[pod("a", "", "Pending")]);
    assert_eq!(plan(&mut controller, "a").unwrap(), "bind pod default/a to n1");

    controller.observe(bound("a", "a predecessor", "n1"), &mut |_| {});
    assert!(plan(&mut controller, "a").is_some());

    controller.observe(
        Event::Pod(Change::Apply(pod_with_cpu("a", "", "1m"))),
        &mut |_| {},
    );
    controller.observe(bound("a", "a", "n1"), &mut |_| {});
    assert_eq!(plan(&mut controller, "a"), None);
    assert_eq!(controller.view.usage[&node_key("n1")].pods, 1);
}
