mod replacement;

use serde_json::{Value, json};

use crate::kind::{Kind, POD};
use crate::simulation::Simulation;

const JOBS: Kind = Kind::Job;

fn cluster(spec: Value) -> Simulation {
    let mut job = json!({
        "metadata": {"name": "job"},
        "spec": {
            "parallelism": 1,
            "completions": 1,
            "backoffLimit": 6,
            "selector": {"matchLabels": {"job": "job"}},
            "template": {
                "metadata": {"labels": {"job": "job"}},
                "spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]},
            },
        },
    });
    job["spec"]
        .as_object_mut()
        .unwrap()
        .extend(spec.as_object().unwrap().clone());

    let mut cluster = Simulation::new();
    cluster.create(JOBS, job);
    cluster.run();
    cluster
}

fn active_pods(cluster: &Simulation) -> Vec<String> {
    let pods = cluster.list(POD).into_iter().filter(|pod| {
        pod["metadata"]["deletionTimestamp"].is_null()
            && ["Pending", "Running"]
                .iter()
                .any(|phase| pod["status"]["phase"] == *phase)
    });
    pods.map(|pod| pod["metadata"]["name"].as_str().unwrap().to_string())
        .collect()
}

#[derive(Debug, PartialEq)]
struct JobResult {
    succeeded: i64,
    failed: i64,
    /// The types of the conditions that are true.
    conditions: Vec<String>,
}

impl JobResult {
    fn new(succeeded: i64, failed: i64, conditions: &[&str]) -> Self {
        Self {
            succeeded,
            failed,
            conditions: conditions.iter().map(ToString::to_string).collect(),
        }
    }
}

fn result(cluster: &Simulation) -> JobResult {
    let status = &cluster.get(JOBS, "job")["status"];
    let conditions = status["conditions"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|condition| condition["status"] == "True")
        .map(|condition| condition["type"].as_str().unwrap().to_string())
        .collect();

    JobResult {
        succeeded: status["succeeded"].as_i64().unwrap_or_default(),
        failed: status["failed"].as_i64().unwrap_or_default(),
        conditions,
    }
}

fn exit_code_rule(action: &str, code: i32) -> Value {
    json!({"action": action, "onExitCodes": {"operator": "In", "values": [code]}})
}

/// The exit code of a pod, such that odd indexes fail.
fn fail_odd_index(index: usize) -> i32 {
    i32::from(index % 2 == 1)
}

#[test]
fn a_job_is_complete_when_enough_pods_have_succeeded() {
    let mut cluster = cluster(json!({"parallelism": 2, "completions": 3}));
    assert_eq!(active_pods(&cluster).len(), 2);
    assert_eq!(cluster.get(JOBS, "job")["status"]["ready"], 2);

    for _ in 0..3 {
        let pod = active_pods(&cluster)[0].clone();
        cluster.exit_pod(&pod, 0);
        cluster.run();
    }

    assert_eq!(
        result(&cluster),
        JobResult::new(3, 0, &["SuccessCriteriaMet", "Complete"])
    );
    assert_eq!(cluster.list(POD).len(), 3);
    assert!(
        cluster
            .list(POD)
            .iter()
            .all(|pod| pod["metadata"]["finalizers"] == json!([]))
    );
    assert!(cluster.get(JOBS, "job")["status"]["completionTime"].is_string());
}

#[test]
fn failed_pods_are_replaced_ever_later_until_the_limit() {
    let mut cluster = cluster(json!({"backoffLimit": 2}));
    let mut waits = Vec::new();

    for _ in 0..2 {
        let pod = active_pods(&cluster)[0].clone();
        cluster.exit_pod(&pod, 1);
        cluster.run();
        let mut waited = 0;
        while active_pods(&cluster).is_empty() {
            cluster.advance_clock(1);
            cluster.run();
            waited += 1;
        }
        waits.push(waited);
    }
    assert_eq!(waits, [10, 20]);

    let pod = active_pods(&cluster)[0].clone();
    cluster.exit_pod(&pod, 1);
    cluster.run();
    assert_eq!(
        result(&cluster),
        JobResult::new(0, 3, &["FailureTarget", "Failed"])
    );
    let failed = &cluster.get(JOBS, "job")["status"]["conditions"][1];
    assert_eq!(failed["reason"], "BackoffLimitExceeded");
}

#[test]
fn each_index_runs_once() {
    let mut cluster = cluster(json!({"parallelism": 3, "completions": 4, "completionMode": "Indexed"}));
    let pod = cluster.list(POD)[0];

    assert_eq!(
        pod["metadata"]["annotations"]["batch.kubernetes.io/job-completion-index"],
        "0"
    );
    assert_eq!(pod["spec"]["hostname"], "job-0");
    assert_eq!(
        pod["spec"]["containers"][0]["env"][0]["name"],
        "JOB_COMPLETION_INDEX"
    );

    while let Some(pod) = active_pods(&cluster).first().cloned() {
        cluster.exit_pod(&pod, 0);
        cluster.run();
    }
    assert_eq!(
        result(&cluster),
        JobResult::new(4, 0, &["SuccessCriteriaMet", "Complete"])
    );
    assert_eq!(cluster.get(JOBS, "job")["status"]["completedIndexes"], "0-3");
}

#[test]
fn an_index_may_fail_alone() {
    let mut cluster = cluster(json!({
        "parallelism": 2,
        "completions": 2,
        "completionMode": "Indexed",
        "backoffLimit": i32::MAX,
        "backoffLimitPerIndex": 1,
    }));

    while let Some(pod) = active_pods(&cluster).first().cloned() {
        cluster.exit_pod(&pod, i32::from(pod.starts_with("job-1-")));
        cluster.run();
        cluster.advance_clock(600);
        cluster.run();
    }

    assert_eq!(
        result(&cluster),
        JobResult::new(1, 2, &["FailureTarget", "Failed"])
    );
    let status = &cluster.get(JOBS, "job")["status"];
    assert_eq!(status["completedIndexes"], "0");
    assert_eq!(status["failedIndexes"], "1");
}

#[test]
fn a_failed_index_stays_failed_when_its_pod_reports_success_later() {
    let mut cluster = cluster(json!({
        "parallelism": 2,
        "completions": 2,
        "completionMode": "Indexed",
        "backoffLimit": i32::MAX,
        "backoffLimitPerIndex": 0,
    }));
    let pod = active_pods(&cluster)
        .into_iter()
        .find(|pod| pod.starts_with("job-0-"))
        .unwrap();
    for exit_code in [1, 0] {
        cluster.exit_pod(&pod, exit_code);
        cluster.run();
    }

    let status = &cluster.get(JOBS, "job")["status"];
    assert_eq!(status["failedIndexes"], "0");
    assert_eq!(status["completedIndexes"].as_str().unwrap_or_default(), "");
}

#[test]
fn policies_decide_about_failures() {
    let policy = json!({"rules": [exit_code_rule("Ignore", 7), exit_code_rule("FailJob", 42)]});
    let mut cluster = cluster(json!({"backoffLimit": 0, "podFailurePolicy": policy}));

    let pod = active_pods(&cluster)[0].clone();
    cluster.exit_pod(&pod, 7);
    cluster.run();
    cluster.advance_clock(10);
    cluster.run();
    assert_eq!(result(&cluster), JobResult::new(0, 0, &[]));

    let pod = active_pods(&cluster)[0].clone();
    cluster.exit_pod(&pod, 42);
    cluster.run();
    assert_eq!(
        result(&cluster),
        JobResult::new(0, 1, &["FailureTarget", "Failed"])
    );
    let message = format!(
        "Container c for pod default/{pod} failed with exit code 42 matching FailJob rule at index 1"
    );
    assert_eq!(
        cluster.get(JOBS, "job")["status"]["conditions"][1]["message"],
        message
    );
}

#[test]
fn jobs_end_at_their_deadline_and_are_deleted_later() {
    let mut cluster = cluster(json!({"activeDeadlineSeconds": 60, "ttlSecondsAfterFinished": 30}));
    cluster.advance_clock(61);

    cluster.run();
    assert_eq!(
        result(&cluster),
        JobResult::new(0, 1, &["FailureTarget", "Failed"])
    );

    cluster.advance_clock(31);
    cluster.run();
    assert!(cluster.list(JOBS.resource()).is_empty());
}

#[test]
fn a_suspended_job_has_no_pods() {
    let mut cluster = cluster(json!({"suspend": true}));
    assert_eq!(cluster.list(POD).len(), 0);
    assert_eq!(result(&cluster), JobResult::new(0, 0, &["Suspended"]));

    cluster.edit(JOBS.resource(), "job", |job| {
        job["spec"]["suspend"] = json!(false)
    });
    cluster.run();
    assert_eq!(active_pods(&cluster).len(), 1);
    assert_eq!(result(&cluster), JobResult::new(0, 0, &[]));

    cluster.edit(JOBS.resource(), "job", |job| job["spec"]["suspend"] = json!(true));
    cluster.run();
    assert_eq!(cluster.list(POD).len(), 0);
    assert_eq!(result(&cluster), JobResult::new(0, 0, &["Suspended"]));
    assert_eq!(cluster.get(JOBS, "job")["status"]["startTime"], Value::Null);
}

#[test]
fn pods_outlive_no_job() {
    let mut cluster = cluster(json!({}));

    cluster.delete(JOBS.resource(), "job");
    let pod = active_pods(&cluster)[0].clone();
    cluster.delete(POD, &pod);

    cluster.run();
    assert!(cluster.list(POD).is_empty());
}

/// Runs a Job with four indexes and these additional fields until no pod is left. Odd indexes fail.
fn run_indexed_job(overrides: Value) -> Simulation {
    let mut spec = json!({
        "parallelism": 1,
        "completions": 4,
        "completionMode": "Indexed",
        "backoffLimit": i32::MAX,
        "backoffLimitPerIndex": 1,
    });
    spec.as_object_mut()
        .unwrap()
        .extend(overrides.as_object().unwrap().clone());
    let mut cluster = cluster(spec);

    while let Some(pod) = active_pods(&cluster).first().cloned() {
        let index = pod.split('-').nth(1).unwrap().parse().unwrap();
        cluster.exit_pod(&pod, fail_odd_index(index));
        cluster.run();
        cluster.advance_clock(600);
        cluster.run();
    }
    cluster
}

#[test]
fn a_success_policy_ends_a_job_before_all_indexes_have_run() {
    for (rule, completions, completed) in [
        (json!({"succeededCount": 2}), 2, "0,1"),
        (json!({"succeededIndexes": "0"}), 5, "0"),
        (json!({"succeededCount": 1}), 5, "0"),
        (json!({"succeededIndexes": "0-2", "succeededCount": 2}), 5, "0,2"),
    ] {
        let mut cluster = cluster(json!({
            "parallelism": 2,
            "completions": completions,
            "completionMode": "Indexed",
            "successPolicy": {"rules": [rule]},
        }));

        // Each round terminates all running pods, so that an index that keeps failing does not block the
        // others.
        while !active_pods(&cluster).is_empty() {
            for pod in &active_pods(&cluster) {
                let index = pod.split('-').nth(1).unwrap().parse().unwrap();
                let code = if completions == 2 {
                    0
                } else {
                    fail_odd_index(index)
                };
                cluster.exit_pod(pod, code);
            }
            cluster.run();
            cluster.advance_clock(600);
            cluster.run();
        }

        let status = &cluster.get(JOBS, "job")["status"];
        assert_eq!(
            result(&cluster).conditions,
            ["SuccessCriteriaMet", "Complete"],
            "{rule}"
        );
        assert_eq!(status["conditions"][0]["reason"], "SuccessPolicy");
        assert_eq!(status["completedIndexes"], completed, "{rule}");
        assert_eq!(status["active"], Value::Null, "{rule}");
        assert_eq!(status["ready"], 0, "{rule}");
        assert_eq!(status["terminating"], 0, "{rule}");
    }
}

#[test]
fn indexes_that_failed_end_a_job_as_asked() {
    let no_retries = json!({"backoffLimitPerIndex": 0, "maxFailedIndexes": 0});
    let fail_index = json!({"podFailurePolicy": {"rules": [exit_code_rule("FailIndex", 1)]}});

    for (overrides, completed, failed, failed_pods) in [
        (json!({}), "0,2", "1,3", 4),
        (no_retries, "0", "1", 1),
        (fail_index, "0,2", "1,3", 2),
    ] {
        let cluster = run_indexed_job(overrides);

        let status = &cluster.get(JOBS, "job")["status"];
        assert_eq!(status["completedIndexes"], completed);
        assert_eq!(status["failedIndexes"], failed);
        assert_eq!(result(&cluster).failed, failed_pods);
    }
}

#[test]
fn disruptions_do_not_count_if_the_policy_ignores_them() {
    let condition = json!({"type": "DisruptionTarget", "status": "True"});
    let rule = json!({"action": "Ignore", "onPodConditions": [condition]});
    let mut cluster = cluster(json!({
        "backoffLimit": 0,
        "podReplacementPolicy": "Failed",
        "podFailurePolicy": {"rules": [rule]},
    }));

    let pod = active_pods(&cluster)[0].clone();
    cluster.edit(POD, &pod, |pod| {
        pod["status"]["conditions"] = json!([condition]);
    });
    cluster.delete(POD, &pod);
    cluster.run();
    cluster.advance_clock(600);
    cluster.run();

    let next = active_pods(&cluster)[0].clone();
    assert_ne!(next, pod);
    cluster.exit_pod(&next, 0);
    cluster.run();
    assert_eq!(
        result(&cluster),
        JobResult::new(1, 0, &["SuccessCriteriaMet", "Complete"])
    );
}

#[test]
fn orphans_are_adopted_and_counted_and_others_released() {
    let mut cluster = cluster(json!({"parallelism": 2, "completions": 2}));
    let pods = active_pods(&cluster);

    cluster.edit(POD, &pods[0], |pod| {
        pod["metadata"]["ownerReferences"] = Value::Null
    });
    cluster.run();
    let adopted = &cluster.pod(&pods[0])["metadata"];
    assert_eq!(adopted["ownerReferences"][0]["name"], "job");

    cluster.edit(POD, &pods[1], |pod| pod["metadata"]["labels"] = json!({}));
    cluster.run();
    let released = &cluster.pod(&pods[1])["metadata"];
    assert_eq!(released["ownerReferences"], Value::Null);
    assert_eq!(released["finalizers"], json!([]));

    cluster.exit_pod(&pods[0], 0);
    cluster.run();
    assert_eq!(result(&cluster).succeeded, 1);
}

#[test]
fn the_ttl_applies_to_a_job_of_another_controller_unless_it_was_extended() {
    let mut cluster = cluster(json!({"managedBy": "example.com/queue", "ttlSecondsAfterFinished": 30}));
    let complete =
        json!({"type": "Complete", "status": "True", "lastTransitionTime": cluster.now.to_string()});
    cluster.edit(JOBS.resource(), "job", |job| {
        job["status"]["conditions"] = json!([complete])
    });
    cluster.run();
    assert!(cluster.pod_names().is_empty());

    // The watch reports the extension only after the first TTL has passed.
    cluster.edit(JOBS.resource(), "job", |job| {
        job["spec"]["ttlSecondsAfterFinished"] = json!(60)
    });
    cluster.advance_clock(30);
    cluster.step();
    cluster.run();
    assert_eq!(cluster.list(JOBS.resource()).len(), 1);

    cluster.advance_clock(30);
    cluster.run();
    assert!(cluster.list(JOBS.resource()).is_empty());
}

#[test]
fn pods_that_a_success_policy_stops_have_not_failed() {
    let mut cluster = cluster(json!({
        "parallelism": 3,
        "completions": 3,
        "completionMode": "Indexed",
        "successPolicy": {"rules": [{"succeededCount": 1}]},
    }));
    let pod = active_pods(&cluster).remove(0);
    cluster.exit_pod(&pod, 0);
    cluster.run();

    assert_eq!(
        result(&cluster),
        JobResult::new(1, 0, &["SuccessCriteriaMet", "Complete"])
    );
}

#[test]
fn the_longest_name_leaves_room_for_the_index() {
    let mut cluster = cluster(json!({"completionMode": "Indexed"}));
    let spec = cluster.get(JOBS, "job")["spec"].clone();
    cluster.create(JOBS, json!({"metadata": {"name": "a".repeat(61)}, "spec": spec}));
    cluster.run();

    assert_eq!(
        cluster.list(POD)[0]["metadata"]["generateName"],
        "a".repeat(55) + "-0-"
    );
}
