//! Reconciles a CronJob, by the rules of kube-controller-manager (pkg/controller/cronjob).

use std::cmp::Reverse;

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::json;
use svcnet_model::types::{CronSchedule, ObjectKey};

use crate::kind::{Kind, api_version};
use crate::object::cron_job::{ConcurrencyPolicy, CronJob, Reference, Status};
use crate::object::job::Job;
use crate::object::manifest::Manifest;
use crate::object::meta::controller_reference;
use crate::object::status::difference;
use crate::operation::{Operation, Outcome};
use crate::view::View;

const ANNOTATION_SCHEDULED: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";

pub(crate) fn plan(view: &View, cron: &CronJob, now: Timestamp) -> Outcome {
    let mut outcome = Outcome::default();
    let jobs: Vec<&Job> = view.jobs.owned_by(&cron.meta.uid).collect();
    if jobs.iter().any(|job| job.meta.undecodable.is_some()) {
        return outcome;
    }

    // The status is written first, so that it stays current while the API refuses new Jobs.
    let status = observed_status(cron, &jobs, &mut outcome);
    if let Some(patch) = difference(&cron.status, &status) {
        outcome.add(Operation::status(Kind::CronJob, &cron.meta, patch));
    }

    if !cron.meta.is_terminating {
        prune_history(cron, &jobs, &mut outcome);
        start_due_job(view, cron, &jobs, now, &mut outcome);
    }
    outcome
}

fn job_name(cron: &CronJob, due: Timestamp) -> String {
    format!("{}-{}", cron.meta.key.name, due.as_second() / 60)
}

/// Whether a Job was started by the schedule, and has not finished. The CronJob also owns the Jobs of
/// `kubectl create job --from`, but its concurrency policy does not apply to them.
///
/// Kubernetes relies on `status.active` instead, in which earlier releases also listed those Jobs.
fn is_active(cron: &CronJob, job: &Job) -> bool {
    let due = job
        .meta
        .annotation(ANNOTATION_SCHEDULED)
        .and_then(|due| due.parse().ok());
    job.result().is_none() && due.is_some_and(|due| job.meta.key.name == job_name(cron, due))
}

fn reference(job: &Job) -> Reference {
    let resource = Kind::Job.resource();
    Reference {
        kind: resource.kind.to_string(),
        namespace: job.meta.key.namespace.clone(),
        name: job.meta.key.name.clone(),
        uid: job.meta.uid.clone(),
        api_version: api_version(resource),
        resource_version: job.meta.revision.to_string(),
    }
}

/// The status with the currently active Jobs.
fn observed_status(cron: &CronJob, jobs: &[&Job], outcome: &mut Outcome) -> Status {
    let mut status = cron.status.clone();
    let finished = status.active.extract_if(.., |active| {
        !jobs
            .iter()
            .any(|job| job.meta.uid == active.uid && is_active(cron, job))
    });

    for active in finished {
        let job = jobs.iter().find(|job| job.meta.uid == active.uid);
        match job.map(|job| job.result()) {
            Some(None) => {}
            Some(Some(result)) => {
                let message = format!("Saw completed job: {}, condition: {result}", active.name);
                outcome.add(Operation::normal("SawCompletedJob", message));
            }
            None => {
                let message = format!("Active job went missing: {}", active.name);
                outcome.add(Operation::normal("MissingJob", message));
            }
        }
    }

    for job in jobs.iter().filter(|job| is_active(cron, job)) {
        if status.active.iter().all(|active| active.uid != job.meta.uid) {
            status.active.push(reference(job));
        }
    }

    let last = jobs
        .iter()
        .filter(|job| job.has_succeeded())
        .filter_map(|job| job.completed_at())
        .max()
        .map(Time);
    status.last_successful_time = status.last_successful_time.max(last);
    status
}

/// Deletes the oldest finished Jobs beyond the limits.
fn prune_history(cron: &CronJob, jobs: &[&Job], outcome: &mut Outcome) {
    let limits = [
        (true, cron.spec.successful_jobs_history_limit),
        (false, cron.spec.failed_jobs_history_limit),
    ];
    for (succeeded, limit) in limits {
        let Some(limit) = limit else { continue };
        let mut finished: Vec<_> = jobs
            .iter()
            .filter(|job| job.result().is_some() && job.has_succeeded() == succeeded)
            .filter(|job| !job.meta.is_terminating)
            .collect();
        finished.sort_by_key(|job| Reverse((job.started_at().unwrap_or(Timestamp::MAX), &job.meta.key.name)));

        for job in finished.into_iter().skip(limit) {
            delete(job, outcome);
        }
    }
}

fn delete(job: &Job, outcome: &mut Outcome) {
    outcome.add(Operation::Delete {
        resource: Kind::Job.resource(),
        key: job.meta.key.to_value(),
        uid: job.meta.uid.clone(),
        event: Some("Deleted job "),
    });
}

/// Starts the Job that is due, and requeues for the next scheduled time.
fn start_due_job(view: &View, cron: &CronJob, jobs: &[&Job], now: Timestamp, outcome: &mut Outcome) {
    let spec = &cron.spec;
    if spec.suspend {
        return;
    }

    let Some((schedule, zone)) = schedule(cron, outcome) else {
        return;
    };

    if let Some(next) = schedule.next(now, &zone) {
        outcome.requeue_at(next);
    }

    let last = cron
        .status
        .last_schedule_time
        .as_ref()
        .map_or(cron.meta.created, |time| time.0);
    let deadline = spec.starting_deadline_seconds.map(SignedDuration::from_secs);
    let earliest = deadline.and_then(|deadline| now.checked_sub(deadline).ok());
    let since = earliest.map_or(last, |earliest| earliest.max(last));

    let Some(due) = schedule.last(since, now, &zone) else {
        return;
    };

    let name = job_name(cron, due);
    let record_start = Operation::status(Kind::CronJob, &cron.meta, json!({"lastScheduleTime": Time(due)}));
    if jobs.iter().any(|job| job.meta.key.name == name) {
        return outcome.add(record_start);
    }
    if view
        .jobs
        .get(&ObjectKey::new(&cron.meta.key.namespace, &name))
        .is_some()
    {
        return;
    }

    let running: Vec<_> = jobs.iter().filter(|job| is_active(cron, job)).collect();
    match spec.concurrency_policy {
        ConcurrencyPolicy::Forbid if !running.is_empty() => {
            let message =
                "Not starting job because prior execution is running and concurrency policy is Forbid";
            outcome.add(Operation::normal("JobAlreadyActive", message.to_string()));
            return;
        }
        ConcurrencyPolicy::Replace => {
            for job in running {
                delete(job, outcome);
            }
        }
        ConcurrencyPolicy::Allow | ConcurrencyPolicy::Forbid => {}
    }

    outcome.add(create(cron, name, due, &zone));
    outcome.add(record_start);
}

fn schedule(cron: &CronJob, outcome: &mut Outcome) -> Option<(CronSchedule, TimeZone)> {
    let name = cron.spec.time_zone.as_deref().unwrap_or("UTC");
    let zone = svcnet_api::types::time_zone(name);
    if zone.is_none() {
        let message = format!("invalid timeZone: {name:?}: unknown time zone {name}");
        outcome.add(Operation::warning("UnknownTimeZone", message));
    }

    match cron.spec.schedule.parse::<CronSchedule>() {
        Ok(schedule) => zone.map(|zone| (schedule, zone)),
        Err(error) => {
            let message = format!("unparseable schedule: {:?}: {error}", cron.spec.schedule);
            outcome.add(Operation::warning("UnparseableSchedule", message));
            None
        }
    }
}

fn create(cron: &CronJob, name: String, due: Timestamp, zone: &TimeZone) -> Operation {
    let resource = Kind::CronJob.resource();
    let scheduled = due
        .to_zoned(zone.clone())
        .strftime("%Y-%m-%dT%H:%M:%S%:z")
        .to_string();

    let mut job = Manifest::new(cron.spec.job_template.clone(), &cron.meta.key.namespace);
    job.set_name(&name);
    job.set_owner(controller_reference(
        &api_version(resource),
        resource.kind,
        &cron.meta,
    ));
    job.set_annotation(ANNOTATION_SCHEDULED, &scheduled.replace("+00:00", "Z"));

    Operation::Create {
        resource: Kind::Job.resource(),
        object: job.into_value(),
        event: Some("Created job "),
    }
}
