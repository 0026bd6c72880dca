use super::volumes::{bound_claim, bound_volume, store};
use super::*;

fn pending(name: &str, scheduler: &str, priority: i32, nominated_node: &str) -> Value {
    let container = json!({"name": "c", "resources": {"requests": {"cpu": "600m"}}});
    json!({
        "metadata": {"name": name, "namespace": "default", "uid": name, "labels": {"app": name}},
        "spec": {"schedulerName": scheduler, "priority": priority, "containers": [container]},
        "status": {"nominatedNodeName": nominated_node},
    })
}

fn watched(pod: Value) -> Arc<PodWithRequests> {
    Arc::new(serde_json::from_value(pod).unwrap())
}

/// Has one node with this much CPU, and a pod of another scheduler with priority 10 that is nominated for it.
fn with_nominee(cpu: &str) -> SchedulerController {
    let mut node = Node::clone(&node_with("n1", "v1.34.3", json!({"cpu": cpu})));
    node.metadata.labels = Some([("host".to_string(), "n1".to_string())].into());
    controller(
        &[Arc::new(node)],
        &[watched(pending("nominee", "other", 10, "n1"))],
    )
}

#[tokio::test(start_paused = true)]
async fn only_a_higher_priority_takes_the_room_of_a_nominated_pod() {
    let mut controller = with_nominee("1");
    add_pod(&mut controller, watched(pending("equal", "", 10, "")));
    add_pod(&mut controller, watched(pending("higher", "", 11, "")));
    tokio::time::advance(REPORT_DELAY).await;

    assert_eq!(plan(&mut controller, "nominee"), None);
    assert_eq!(
        plan(&mut controller, "equal").unwrap(),
        "mark pod default/equal unschedulable: 0/1 nodes are available: 1 Insufficient cpu."
    );
    assert_eq!(
        plan(&mut controller, "higher").unwrap(),
        "bind pod default/higher to n1"
    );
}

#[test]
fn the_end_of_a_nomination_frees_the_room() {
    let mut terminating = pending("nominee", "other", 10, "n1");
    terminating["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    let mut bound_elsewhere = pending("nominee", "other", 10, "n1");
    bound_elsewhere["spec"]["nodeName"] = json!("n2");

    for nominee in [pending("nominee", "other", 10, ""), terminating, bound_elsewhere] {
        let mut controller = with_nominee("1");
        add_pod(&mut controller, watched(pending("a", "", 0, "")));
        assert_eq!(plan(&mut controller, "a"), None);

        let changed = Event::Pod(Change::Apply(watched(nominee)));
        assert_eq!(marked_by(&mut controller, changed), ["a"]);
        assert_eq!(plan(&mut controller, "a").unwrap(), "bind pod default/a to n1");
    }
}

#[tokio::test(start_paused = true)]
async fn a_nominated_pod_repels_others_but_attracts_none() {
    let term = json!({
        "topologyKey": "host",
        "labelSelector": {"matchLabels": {"app": "nominee"}},
    });
    for (affinity, expected) in [
        (
            "podAntiAffinity",
            "1 node(s) didn't match pod anti-affinity rules.",
        ),
        ("podAffinity", "1 node(s) didn't match pod affinity rules."),
    ] {
        let mut pod = pending("a", "", 0, "");
        pod["spec"]["affinity"] =
            json!({affinity: {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
        let mut controller = with_nominee("8");
        add_pod(&mut controller, watched(pod));
        tokio::time::advance(REPORT_DELAY).await;

        let report = plan(&mut controller, "a").unwrap();
        assert!(report.ends_with(expected), "{report}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_exclusive_claim_of_a_nominated_pod_blocks_only_pods_with_an_inline_disk() {
    let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": "data"}});
    let disk = json!({"name": "d", "iscsi": {"iqn": "iqn.2026-01.com.example:a"}});
    for (volumes, expected) in [
        (json!([volume]), "n1"),
        (json!([volume, disk]), "already in-use by another pod."),
    ] {
        let mut nominee = pending("nominee", "other", 10, "n1");
        nominee["spec"]["volumes"] = json!([volume]);
        let mut pod = pending("a", "", 0, "");
        pod["spec"]["containers"] = json!([]);
        pod["spec"]["volumes"] = volumes;
        let mut controller = controller(&[node("n1", "v1.34.3")], &[watched(nominee), watched(pod)]);

        let mut claim = bound_claim("data");
        claim["spec"]["accessModes"] = json!(["ReadWriteOncePod"]);
        store(&mut controller, StorageKind::Claim, claim);
        store(&mut controller, StorageKind::Volume, bound_volume("data", "n1"));
        tokio::time::advance(REPORT_DELAY).await;

        let outcome = plan(&mut controller, "a").unwrap();
        assert!(outcome.ends_with(expected), "{outcome}");
    }
}
