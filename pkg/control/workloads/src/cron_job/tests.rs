use serde_json::{Value, json};

use crate::kind::{Kind, POD};
use crate::simulation::Simulation;

fn cluster(spec: Value) -> Simulation {
    let mut cron = json!({
        "metadata": {"name": "cron"},
        "spec": {
            "schedule": "*/5 * * * *",
            "concurrencyPolicy": "Allow",
            "successfulJobsHistoryLimit": 2,
            "failedJobsHistoryLimit": 1,
            "jobTemplate": {
                "spec": {
                    "parallelism": 1,
                    "completions": 1,
                    "selector": {"matchLabels": {"a": "b"}},
                    "template": {
                        "metadata": {"labels": {"a": "b"}},
                        "spec": {"containers": [{"name": "c", "image": "i"}]},
                    },
                },
            },
        },
    });
    cron["spec"]
        .as_object_mut()
        .unwrap()
        .extend(spec.as_object().unwrap().clone());

    let mut cluster = Simulation::new();
    cluster.create(Kind::CronJob, cron);
    cluster.run();
    cluster
}

fn jobs(cluster: &Simulation) -> Vec<String> {
    cluster
        .list(Kind::Job.resource())
        .into_iter()
        .map(|job| job["metadata"]["name"].as_str().unwrap().to_string())
        .collect()
}

fn advance_minutes(cluster: &mut Simulation, minutes: i64) {
    cluster.advance_clock(minutes * 60);
    cluster.run();
}

#[test]
fn jobs_start_by_the_clock_and_old_ones_are_deleted() {
    let mut cluster = cluster(json!({}));
    assert!(jobs(&cluster).is_empty());

    for _ in 0..4 {
        advance_minutes(&mut cluster, 5);
        for pod in cluster.pod_names() {
            cluster.exit_pod(&pod, 0);
        }
        cluster.run();
    }

    // The suffix is the scheduled time, in minutes since the epoch.
    assert_eq!(jobs(&cluster), ["cron-29453775", "cron-29453780"]);
    let status = &cluster.get(Kind::CronJob, "cron")["status"];
    assert_eq!(status["lastScheduleTime"], "2026-01-01T00:20:00Z");
    assert_eq!(status["lastSuccessfulTime"], "2026-01-01T00:20:00Z");
    assert_eq!(status["active"], Value::Null);
}

#[test]
fn the_concurrency_policy_decides_about_running_jobs() {
    let mut forbid = cluster(json!({"concurrencyPolicy": "Forbid"}));
    let mut replace = cluster(json!({"concurrencyPolicy": "Replace"}));
    let mut allow = cluster(json!({}));

    for cluster in [&mut forbid, &mut replace, &mut allow] {
        advance_minutes(cluster, 5);
        advance_minutes(cluster, 5);
    }

    assert_eq!(jobs(&forbid), ["cron-29453765"]);
    assert_eq!(jobs(&replace), ["cron-29453770"]);
    assert_eq!(jobs(&allow), ["cron-29453765", "cron-29453770"]);
    let active = &allow.get(Kind::CronJob, "cron")["status"]["active"];
    assert_eq!(active.as_array().unwrap().len(), 2);
}

#[test]
fn missed_times_start_one_job_within_the_deadline() {
    let mut late = cluster(json!({}));
    advance_minutes(&mut late, 62);
    assert_eq!(jobs(&late), ["cron-29453820"]);

    let mut strict = cluster(json!({"startingDeadlineSeconds": 60}));
    advance_minutes(&mut strict, 62);
    assert!(jobs(&strict).is_empty());

    let mut suspended = cluster(json!({"suspend": true}));
    advance_minutes(&mut suspended, 62);
    assert!(jobs(&suspended).is_empty());
    assert!(suspended.list(POD).is_empty());
}

#[test]
fn the_concurrency_policy_ignores_a_manual_run() {
    for policy in ["Forbid", "Replace"] {
        let mut cluster = cluster(json!({"concurrencyPolicy": policy}));
        let cron = cluster.get(Kind::CronJob, "cron");
        let owner = json!({
            "apiVersion": "batch/v1",
            "kind": "CronJob",
            "name": "cron",
            "uid": cron["metadata"]["uid"],
            "controller": true,
        });
        let mut manual = cron["spec"]["jobTemplate"].clone();
        manual["metadata"] = json!({"name": "cron-1", "ownerReferences": [owner]});
        let manual = cluster.insert(Kind::Job.resource(), manual);

        // An earlier release has listed it as active.
        cluster.edit(Kind::CronJob.resource(), "cron", |cron| {
            cron["status"]["active"] = json!([{"name": "cron-1", "uid": manual["metadata"]["uid"]}]);
        });
        cluster.run();
        advance_minutes(&mut cluster, 5);

        assert_eq!(jobs(&cluster), ["cron-1", "cron-29453765"], "{policy}");
        let active = &cluster.get(Kind::CronJob, "cron")["status"]["active"];
        assert_eq!(active.as_array().unwrap().len(), 1);
        assert_eq!(active[0]["name"], "cron-29453765");
        assert!(cluster.events("MissingJob").is_empty());
    }
}

#[test]
fn the_status_stays_current_while_jobs_are_refused() {
    let mut cluster = cluster(json!({}));
    advance_minutes(&mut cluster, 5);

    cluster.refused = Some(Kind::Job.resource());
    cluster.delete(Kind::Job.resource(), "cron-29453765");
    cluster.advance_clock(300);
    cluster.retry();

    let status = &cluster.get(Kind::CronJob, "cron")["status"];
    assert_eq!(*status, json!({"lastScheduleTime": "2026-01-01T00:05:00Z"}));
}
