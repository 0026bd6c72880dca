//! When failed and deleted pods are replaced.

use jiff::SignedDuration;

use super::*;
use crate::simulation::merge;

fn indexed(overrides: Value) -> Simulation {
    let mut spec = json!({
        "parallelism": 2,
        "completions": 3,
        "completionMode": "Indexed",
        "backoffLimitPerIndex": 2,
    });
    merge(&mut spec, &overrides);
    cluster(spec)
}

fn pod_of(cluster: &Simulation, index: i32) -> Option<String> {
    active_pods(cluster)
        .into_iter()
        .find(|pod| pod.starts_with(&format!("job-{index}-")))
}

fn exit(cluster: &mut Simulation, index: i32, code: i32) {
    let pod = pod_of(cluster, index).unwrap();
    cluster.exit_pod(&pod, code);
    cluster.settle();
}

fn seconds_until_replaced(cluster: &mut Simulation, index: i32) -> Option<i32> {
    for seconds in 0..100 {
        cluster.settle();
        if pod_of(cluster, index).is_some() {
            return Some(seconds);
        }
        cluster.advance_clock(1);
    }
    None
}

#[test]
fn each_index_has_its_own_back_off() {
    let mut cluster = indexed(json!({}));
    exit(&mut cluster, 0, 1);
    assert_eq!(seconds_until_replaced(&mut cluster, 0), Some(10));

    exit(&mut cluster, 0, 1);
    exit(&mut cluster, 1, 1);
    assert_eq!(seconds_until_replaced(&mut cluster, 1), Some(10));

    exit(&mut cluster, 1, 0);
    assert_eq!(seconds_until_replaced(&mut cluster, 2), Some(0));
    assert_eq!(seconds_until_replaced(&mut cluster, 0), Some(10));
}

#[test]
fn deleted_pods_count_toward_the_limit_of_their_index() {
    let mut cluster = indexed(json!({}));
    for expected in [Some(10), Some(20), None] {
        cluster.advance_clock(600);
        let pod = pod_of(&cluster, 0).unwrap();
        cluster.delete(POD, &pod);
        cluster.advance_pod(&pod);
        assert_eq!(seconds_until_replaced(&mut cluster, 0), expected);
        assert!(!cluster.pod_names().contains(&pod));
    }

    assert_eq!(cluster.get(JOBS, "job")["status"]["failedIndexes"], "0");
    assert_eq!(result(&cluster).failed, 3);
}

#[test]
fn ignored_failures_only_prolong_the_back_off() {
    let mut cluster = indexed(json!({"podFailurePolicy": {"rules": [exit_code_rule("Ignore", 7)]}}));
    for (code, seconds) in [(1, 10), (7, 20), (7, 40)] {
        exit(&mut cluster, 0, code);
        assert_eq!(seconds_until_replaced(&mut cluster, 0), Some(seconds));
    }

    let annotations = &cluster.pod(&pod_of(&cluster, 0).unwrap())["metadata"]["annotations"];
    assert_eq!(annotations["batch.kubernetes.io/job-index-failure-count"], "1");
    assert_eq!(
        annotations["batch.kubernetes.io/job-index-ignored-failure-count"],
        "2"
    );
    assert_eq!(result(&cluster).failed, 1);
}

#[test]
fn a_suspension_neither_fails_nor_completes_an_index() {
    let mut cluster = indexed(json!({"backoffLimitPerIndex": 0}));
    let graceful = pod_of(&cluster, 0).unwrap();
    cluster.edit(JOBS.resource(), "job", |job| job["spec"]["suspend"] = json!(true));
    cluster.settle();
    cluster.exit_pod(&graceful, 0);
    cluster.run();

    cluster.edit(JOBS.resource(), "job", |job| {
        job["spec"]["suspend"] = json!(false)
    });
    cluster.run();
    assert_eq!(result(&cluster), JobResult::new(0, 0, &[]));
    assert!(pod_of(&cluster, 0).is_some() && pod_of(&cluster, 1).is_some());
}

#[test]
fn an_index_waits_for_its_terminating_pod_if_only_failed_pods_are_replaced() {
    let mut cluster = indexed(json!({"podReplacementPolicy": "Failed"}));
    let pod = pod_of(&cluster, 0).unwrap();
    cluster.delete(POD, &pod);
    exit(&mut cluster, 1, 0);

    assert_eq!(active_pods(&cluster), [pod_of(&cluster, 2).unwrap()]);
}

#[test]
fn the_back_off_does_not_wait_for_the_clock_of_a_node() {
    for limit in [json!(2), Value::Null] {
        let mut cluster = indexed(json!({"backoffLimitPerIndex": limit}));
        let pod = pod_of(&cluster, 0).unwrap();
        let offset = SignedDuration::from_hours(24);
        cluster.now += offset;
        cluster.exit_pod(&pod, 1);
        cluster.now -= offset;

        assert_eq!(seconds_until_replaced(&mut cluster, 0), Some(10));
    }
}

#[test]
fn evicted_pods_are_replaced_ever_later() {
    for policy in ["TerminatingOrFailed", "Failed"] {
        let mut cluster = indexed(json!({"backoffLimitPerIndex": null, "podReplacementPolicy": policy}));
        for seconds in [10, 20, 40] {
            let pod = pod_of(&cluster, 0).unwrap();
            cluster.delete(POD, &pod);
            cluster.run();
            assert_eq!(seconds_until_replaced(&mut cluster, 0), Some(seconds), "{policy}");
        }

        cluster.advance_clock(3600);
        cluster.settle();
        assert!(cluster.controller.view.deleted_job_pods.is_empty());
    }
}
