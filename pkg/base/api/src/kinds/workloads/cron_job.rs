//! CronJob: creates Jobs on a schedule.

use serde_json::{Value, json};

use super::{CONTAINERS, IMAGES, SELECTOR, job_policies, job_spec, validate_not_negative};
use crate::columns::{AGE, NAME, age_since, column, integer, or_none};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::kinds::pod::template;
use crate::rules::{Checks as _, Field, Fields, ensure_object, set_default};
use crate::types::{CronSchedule, time_zone};

/// Job names are 11 characters longer, and must fit into a label value.
const NAME_LENGTH_MAX: usize = 52;

pub(crate) const KIND: Kind = Kind {
    group: "batch",
    kind: "CronJob",
    plural: "cronjobs",
    singular: "cronjob",
    short_names: &["cj"],
    columns: &COLUMNS,
    default,
    validate,
    ..Kind::WORKLOAD
};

const COLUMNS: [Column; 10] = [
    NAME,
    column("Schedule", "The schedule in Cron format.", |job, _| {
        job["spec"]["schedule"].clone()
    }),
    column(
        "Timezone",
        "The time zone name for the given schedule.",
        |job, _| or_none(job["spec"].text("timeZone")),
    ),
    Column {
        type_: "boolean",
        ..column(
            "Suspend",
            "This flag tells the controller to suspend subsequent executions.",
            |job, _| {
                if job["spec"].flag("suspend") {
                    json!("True")
                } else {
                    json!("False")
                }
            },
        )
    },
    integer(column(
        "Active",
        "A list of pointers to currently running jobs.",
        |job, _| json!(job["status"].list("active").len()),
    )),
    column(
        "Last Schedule",
        "Information when was the last time the job was successfully scheduled.",
        |job, now| match job["status"].text("lastScheduleTime") {
            "" => or_none(""),
            time => json!(age_since(time, now)),
        },
    ),
    AGE,
    CONTAINERS,
    IMAGES,
    SELECTOR,
];

fn default(new: &mut Value, _old: Option<&Value>) {
    let spec = ensure_object(new, "spec");
    set_default(spec, "concurrencyPolicy", "Allow");
    set_default(spec, "suspend", false);
    set_default(spec, "successfulJobsHistoryLimit", 3);
    set_default(spec, "failedJobsHistoryLimit", 1);

    let job = &mut new["spec"];
    ensure_object(job, "jobTemplate");
    ensure_object(&mut job["jobTemplate"], "metadata");
    ensure_object(&mut job["jobTemplate"], "spec");
    template::default(&mut job["jobTemplate"]["spec"]);
    job_policies::default(&mut job["jobTemplate"]["spec"]);

    ensure_object(new, "status");
}

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let mut errors = Vec::new();

    let name = Field::of(new, "metadata").get("name");
    if old.is_none() && name.text().len() > NAME_LENGTH_MAX {
        errors.push(name.invalid(format!("must be no more than {NAME_LENGTH_MAX} characters")));
    }

    let schedule = spec.get("schedule");
    errors.extend(validate_schedule(&schedule));
    errors.extend(validate_time_zone(&spec.get("timeZone")));
    errors.extend(
        spec.get("concurrencyPolicy")
            .check_required_one_of(&["Allow", "Forbid", "Replace"]),
    );

    let counts = [
        "startingDeadlineSeconds",
        "successfulJobsHistoryLimit",
        "failedJobsHistoryLimit",
    ];
    errors.extend(validate_not_negative(&spec, &counts));

    let job = spec.get("jobTemplate").get("spec");
    errors.extend(job_spec::validate(&job));

    let selector = job.get("selector");
    let is_manual = job.get("manualSelector");
    if selector.is_set() {
        errors.push(selector.invalid("`selector` will be auto-generated"));
    }
    if is_manual.value == &Value::Bool(true) {
        errors.push(FieldError::not_supported(is_manual.path, true, &["nil", "false"]));
    }

    errors
}

fn validate_schedule(schedule: &Field<'_>) -> Option<FieldError> {
    let text = schedule.text();
    if text.is_empty() {
        return Some(schedule.required(""));
    }
    if text.contains("TZ") {
        return Some(schedule.invalid("cannot use TZ or CRON_TZ in schedule, use timeZone field instead"));
    }

    let error = text.parse::<CronSchedule>().err()?;
    Some(schedule.invalid(error.to_string()))
}

fn validate_time_zone(zone: &Field<'_>) -> Option<FieldError> {
    if !zone.is_set() {
        return None;
    }

    let name = zone.text();
    let detail = if name.is_empty() {
        "timeZone must be nil or non-empty string".to_string()
    } else if name.eq_ignore_ascii_case("local") {
        "timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones".to_string()
    } else if time_zone(name).is_none() {
        format!("unknown time zone {name}")
    } else {
        return None;
    };

    Some(zone.invalid(detail))
}
