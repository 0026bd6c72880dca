use serde_json::{Value, json};

use crate::kind::{Kind, POD};
use crate::simulation::Simulation;

const JOBS: Kind = Kind::Job;

fn cluster(spec: Value) -> Simulation {
    let mut job = json!({"metadata": {"name": "job"}, "spec": {
        "parallelism": 1, "completions": 1, "backoffLimit": 6, "selector": {"matchLabels": {"job": "job"}},
        "template": {"metadata": {"labels": {"job": "job"}}, "spec": {
            "restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}}}});
    job["spec"]
        .as_object_mut()
        .unwrap()
        .extend(spec.as_object().unwrap().clone());
    let mut cluster = Simulation::new();
    cluster.create(JOBS, job);
    cluster.run();
    cluster
}

fn running(cluster: &Simulation) -> Vec<String> {
    let pods = cluster.all(POD).into_iter().filter(|pod| {
        pod["metadata"]["deletionTimestamp"].is_null()
            && ["Pending", "Running"]
                .iter()
                .any(|phase| pod["status"]["phase"] == *phase)
    });
    pods.map(|pod| pod["metadata"]["name"].as_str().unwrap().to_string())
        .collect()
}

/// Succeeded, failed, and the types of the true conditions.
fn result(cluster: &Simulation) -> (i64, i64, Vec<String>) {
    let status = &cluster.get(JOBS, "job")["status"];
    let count = |field: &str| status[field].as_i64().unwrap_or_default();
    let conditions = status["conditions"].as_array().into_iter().flatten();
    let conditions = conditions.filter(|condition| condition["status"] == "True");
    let types = conditions.map(|condition| condition["type"].as_str().unwrap().to_string());
    (count("succeeded"), count("failed"), types.collect())
}

fn types(types: &[&str]) -> Vec<String> {
    types.iter().map(|type_| (*type_).to_string()).collect()
}

#[test]
fn a_job_is_complete_when_enough_pods_have_succeeded() {
    let mut cluster = cluster(json!({"parallelism": 2, "completions": 3}));
    assert_eq!(running(&cluster).len(), 2);
    assert_eq!(cluster.get(JOBS, "job")["status"]["ready"], 2);
    for _ in 0..3 {
        let pod = running(&cluster)[0].clone();
        cluster.end_pod(&pod, 0);
        cluster.run();
    }
    assert_eq!(
        result(&cluster),
        (3, 0, types(&["SuccessCriteriaMet", "Complete"]))
    );
    assert_eq!(cluster.all(POD).len(), 3);
    assert!(
        cluster
            .all(POD)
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
        let pod = running(&cluster)[0].clone();
        cluster.end_pod(&pod, 1);
        cluster.run();
        let mut waited = 0;
        while running(&cluster).is_empty() {
            cluster.wait(1);
            cluster.run();
            waited += 1;
        }
        waits.push(waited);
    }
    assert_eq!(waits, [10, 20]);
    let pod = running(&cluster)[0].clone();
    cluster.end_pod(&pod, 1);
    cluster.run();
    assert_eq!(result(&cluster), (0, 3, types(&["FailureTarget", "Failed"])));
    let failed = &cluster.get(JOBS, "job")["status"]["conditions"][1];
    assert_eq!(failed["reason"], "BackoffLimitExceeded");
}

#[test]
fn each_index_runs_once() {
    let mut cluster = cluster(json!({"parallelism": 3, "completions": 4, "completionMode": "Indexed"}));
    let pod = cluster.all(POD)[0];
    assert_eq!(
        pod["metadata"]["annotations"]["batch.kubernetes.io/job-completion-index"],
        "0"
    );
    assert_eq!(pod["spec"]["hostname"], "job-0");
    assert_eq!(
        pod["spec"]["containers"][0]["env"][0]["name"],
        "JOB_COMPLETION_INDEX"
    );
    while let Some(pod) = running(&cluster).first().cloned() {
        cluster.end_pod(&pod, 0);
        cluster.run();
    }
    assert_eq!(
        result(&cluster),
        (4, 0, types(&["SuccessCriteriaMet", "Complete"]))
    );
    assert_eq!(cluster.get(JOBS, "job")["status"]["completedIndexes"], "0-3");
}

#[test]
fn an_index_may_fail_alone() {
    let mut cluster = cluster(json!({
        "parallelism": 2, "completions": 2, "completionMode": "Indexed", "backoffLimit": i32::MAX, "backoffLimitPerIndex": 1}));
    while let Some(pod) = running(&cluster).first().cloned() {
        cluster.end_pod(&pod, i32::from(pod.starts_with("job-1-")));
        cluster.run();
        cluster.wait(600);
        cluster.run();
    }
    assert_eq!(result(&cluster), (1, 2, types(&["FailureTarget", "Failed"])));
    let status = &cluster.get(JOBS, "job")["status"];
    assert_eq!(
        (&status["completedIndexes"], &status["failedIndexes"]),
        (&json!("0"), &json!("1"))
    );
}

#[test]
fn a_failed_index_stays_failed_when_its_pod_reports_success_later() {
    let mut cluster = cluster(json!({
        "parallelism": 2, "completions": 2, "completionMode": "Indexed", "backoffLimit": i32::MAX, "backoffLimitPerIndex": 0}));
    let pod = running(&cluster)
        .into_iter()
        .find(|pod| pod.starts_with("job-0-"))
        .unwrap();
    for exit_code in [1, 0] {
        cluster.end_pod(&pod, exit_code);
        cluster.run();
    }

    let status = &cluster.get(JOBS, "job")["status"];
    assert_eq!(status["failedIndexes"], "0");
    assert_eq!(status["completedIndexes"].as_str().unwrap_or_default(), "");
}

#[test]
fn policies_decide_about_failures() {
    let rule = |action: &str, code: i32| json!({"action": action, "onExitCodes": {"operator": "In", "values": [code]}});
    let policy = json!({"rules": [rule("Ignore", 7), rule("FailJob", 42)]});
    let mut cluster = cluster(json!({"backoffLimit": 0, "podFailurePolicy": policy}));
    let pod = running(&cluster)[0].clone();
    cluster.end_pod(&pod, 7);
    cluster.run();
    cluster.wait(10);
    cluster.run();
    assert_eq!(result(&cluster), (0, 0, types(&[])));
    let pod = running(&cluster)[0].clone();
    cluster.end_pod(&pod, 42);
    cluster.run();
    assert_eq!(result(&cluster), (0, 1, types(&["FailureTarget", "Failed"])));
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
    cluster.wait(61);
    cluster.run();
    assert_eq!(result(&cluster), (0, 1, types(&["FailureTarget", "Failed"])));
    cluster.wait(31);
    cluster.run();
    assert!(cluster.all(JOBS.resource()).is_empty());
}

#[test]
fn a_suspended_job_has_no_pods() {
    let mut cluster = cluster(json!({"suspend": true}));
    assert_eq!(
        (cluster.all(POD).len(), result(&cluster)),
        (0, (0, 0, types(&["Suspended"])))
    );
    cluster.edit(JOBS.resource(), "job", |job| {
        job["spec"]["suspend"] = json!(false)
    });
    cluster.run();
    assert_eq!(
        (running(&cluster).len(), result(&cluster)),
        (1, (0, 0, types(&[])))
    );
    cluster.edit(JOBS.resource(), "job", |job| job["spec"]["suspend"] = json!(true));
    cluster.run();
    assert_eq!(
        (cluster.all(POD).len(), result(&cluster)),
        (0, (0, 0, types(&["Suspended"])))
    );
    assert_eq!(cluster.get(JOBS, "job")["status"]["startTime"], Value::Null);
}

#[test]
fn pods_outlive_no_job() {
    let mut cluster = cluster(json!({}));
    cluster.delete(JOBS.resource(), "job");
    let pod = running(&cluster)[0].clone();
    cluster.delete(POD, &pod);
    cluster.run();
    assert!(cluster.all(POD).is_empty());
}

/// Ends the running pods, in the order of their names, until none is left. `exit_code` depends on the index.
fn finish(cluster: &mut Simulation, exit_code: fn(usize) -> i32) {
    while let Some(pod) = running(cluster).first().cloned() {
        let index = pod.split('-').nth(1).unwrap().parse().unwrap();
        cluster.end_pod(&pod, exit_code(index));
        cluster.run();
        cluster.wait(600);
        cluster.run();
    }
}

#[test]
fn a_success_policy_ends_a_job_before_all_indexes_have_run() {
    let odd_fails = |index: usize| i32::from(index % 2 == 1);
    for (rule, completions, completed) in [
        (json!({"succeededCount": 2}), 2, "0,1"),
        (json!({"succeededIndexes": "0"}), 5, "0"),
        (json!({"succeededCount": 1}), 5, "0"),
        (json!({"succeededIndexes": "0-2", "succeededCount": 2}), 5, "0,2"),
    ] {
        let mut cluster = cluster(json!({
            "parallelism": 2, "completions": completions, "completionMode": "Indexed", "successPolicy": {"rules": [rule]}}));
        // Each round ends all pods that run, so that no index that keeps failing holds the others up.
        while let pods @ [_, ..] = running(&cluster).as_slice() {
            for pod in pods {
                let index = pod.split('-').nth(1).unwrap().parse().unwrap();
                let code = if completions == 2 { 0 } else { odd_fails(index) };
                cluster.end_pod(pod, code);
            }
            cluster.run();
            cluster.wait(600);
            cluster.run();
        }
        let status = &cluster.get(JOBS, "job")["status"];
        assert_eq!(
            result(&cluster).2,
            types(&["SuccessCriteriaMet", "Complete"]),
            "{rule}"
        );
        assert_eq!(status["conditions"][0]["reason"], "SuccessPolicy");
        assert_eq!(status["completedIndexes"], completed, "{rule}");
        let counts = [&status["active"], &status["ready"], &status["terminating"]];
        assert_eq!(counts, [&Value::Null, &json!(0), &json!(0)], "{rule}");
    }
}

#[test]
fn indexes_that_failed_end_a_job_as_asked() {
    let indexed = |more: Value| {
        let mut spec = json!({
            "parallelism": 1, "completions": 4, "completionMode": "Indexed", "backoffLimit": i32::MAX, "backoffLimitPerIndex": 1});
        spec.as_object_mut()
            .unwrap()
            .extend(more.as_object().unwrap().clone());
        let mut cluster = cluster(spec);
        finish(&mut cluster, |index| i32::from(index % 2 == 1));
        let status = &cluster.get(JOBS, "job")["status"];
        let text = |field: &str| status[field].as_str().unwrap().to_string();
        (
            text("completedIndexes"),
            text("failedIndexes"),
            result(&cluster).1,
        )
    };
    let expect = |completed: &str, failed: &str, pods: i64| (completed.to_string(), failed.to_string(), pods);
    assert_eq!(indexed(json!({})), expect("0,2", "1,3", 4));
    let at_once = json!({"backoffLimitPerIndex": 0, "maxFailedIndexes": 0});
    assert_eq!(indexed(at_once), expect("0", "1", 1));
    let exit = json!({"operator": "In", "values": [1]});
    let rule = json!({"rules": [{"action": "FailIndex", "onExitCodes": exit}]});
    assert_eq!(
        indexed(json!({"podFailurePolicy": rule})),
        expect("0,2", "1,3", 2)
    );
}

#[test]
fn disruptions_do_not_count_if_the_policy_ignores_them() {
    let condition = json!({"type": "DisruptionTarget", "status": "True"});
    let rule = json!({"action": "Ignore", "onPodConditions": [condition]});
    let mut cluster = cluster(json!({
        "backoffLimit": 0, "podReplacementPolicy": "Failed", "podFailurePolicy": {"rules": [rule]}}));
    let pod = running(&cluster)[0].clone();
    cluster.edit(POD, &pod, |pod| {
        pod["status"]["conditions"] = json!([condition]);
    });
    cluster.delete(POD, &pod);
    cluster.run();
    cluster.wait(600);
    cluster.run();
    let next = running(&cluster)[0].clone();
    assert_ne!(next, pod);
    cluster.end_pod(&next, 0);
    cluster.run();
    assert_eq!(
        result(&cluster),
        (1, 0, types(&["SuccessCriteriaMet", "Complete"]))
    );
}

#[test]
fn orphans_are_adopted_and_counted_and_others_released() {
    let mut cluster = cluster(json!({"parallelism": 2, "completions": 2}));
    let pods = running(&cluster);
    cluster.edit(POD, &pods[0], |pod| {
        pod["metadata"]["ownerReferences"] = Value::Null
    });
    cluster.run();
    let pod = |cluster: &Simulation, name: &str| {
        let mut all = cluster.all(POD).into_iter();
        all.find(|pod| pod["metadata"]["name"] == name).unwrap()["metadata"].clone()
    };
    assert_eq!(pod(&cluster, &pods[0])["ownerReferences"][0]["name"], "job");
    cluster.edit(POD, &pods[1], |pod| pod["metadata"]["labels"] = json!({}));
    cluster.run();
    let released = pod(&cluster, &pods[1]);
    assert_eq!(
        (&released["ownerReferences"], &released["finalizers"]),
        (&Value::Null, &json!([]))
    );
    cluster.end_pod(&pods[0], 0);
    cluster.run();
    assert_eq!(result(&cluster).0, 1);
}
