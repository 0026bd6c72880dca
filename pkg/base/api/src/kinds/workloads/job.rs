//! Job: pods that run until enough of them have succeeded.

use serde_json::{Map, Value, json};

use super::{CONTAINERS, IMAGES, SELECTOR, job_policies, job_spec, job_status, validate_template_labels};
use crate::columns::{AGE, NAME, age_since, column};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::kinds::pod::template;
use crate::names;
use crate::rules::{Field, Fields, object_in, set_default};
use crate::selector::LabelSelector;

const LABEL_UID: &str = "batch.kubernetes.io/controller-uid";
const LABEL_NAME: &str = "batch.kubernetes.io/job-name";
/// The legacy names of the two labels, which Kubernetes also sets.
const FORMER_UID: &str = "controller-uid";
const FORMER_NAME: &str = "job-name";

pub(crate) const KIND: Kind = Kind {
    group: "batch",
    kind: "Job",
    plural: "jobs",
    singular: "job",
    selectable_fields: &["status.successful"],
    columns: &COLUMNS,
    default,
    validate,
    filled_in: &FILLED_IN,
    ..Kind::WORKLOAD
};

const FILLED_IN: [&[&str]; 11] = [
    &["spec", "selector"],
    &["metadata", "labels"],
    &["metadata", "labels", LABEL_UID],
    &["metadata", "labels", LABEL_NAME],
    &["metadata", "labels", FORMER_UID],
    &["metadata", "labels", FORMER_NAME],
    &["spec", "template", "metadata", "labels"],
    &["spec", "template", "metadata", "labels", LABEL_UID],
    &["spec", "template", "metadata", "labels", LABEL_NAME],
    &["spec", "template", "metadata", "labels", FORMER_UID],
    &["spec", "template", "metadata", "labels", FORMER_NAME],
];

const COLUMNS: [Column; 8] = [
    NAME,
    column("Status", "Status of the job.", |job, _| json!(status(job))),
    column(
        "Completions",
        "The number of pods which reached phase Succeeded.",
        |job, _| json!(completions(job)),
    ),
    column("Duration", "Time required to complete the job.", |job, now| {
        json!(duration(job, now))
    }),
    AGE,
    CONTAINERS,
    IMAGES,
    SELECTOR,
];

fn status(job: &Value) -> &'static str {
    let conditions = job["status"].list("conditions");
    let has = |type_: &str| {
        let mut found = conditions
            .iter()
            .filter(|condition| condition.text("type") == type_);
        found.any(|condition| condition.text("status") == "True")
    };
    match () {
        () if has("Complete") => "Complete",
        () if has("Failed") => "Failed",
        () if job["metadata"].has("deletionTimestamp") => "Terminating",
        () if has("Suspended") => "Suspended",
        () if has("FailureTarget") => "FailureTarget",
        () if has("SuccessCriteriaMet") => "SuccessCriteriaMet",
        () => "Running",
    }
}

fn completions(job: &Value) -> String {
    let succeeded = job["status"].number("succeeded");
    match (
        job["spec"]["completions"].as_i64(),
        job["spec"].number("parallelism"),
    ) {
        (Some(all), _) => format!("{succeeded}/{all}"),
        (None, parallel) if parallel > 1 => format!("{succeeded}/1 of {parallel}"),
        _ => format!("{succeeded}/1"),
    }
}

fn duration(job: &Value, now: i64) -> String {
    let [start, end] = ["startTime", "completionTime"].map(|field| job["status"].text(field));
    match (start, end.parse::<jiff::Timestamp>()) {
        ("", _) => String::new(),
        (start, Ok(end)) => age_since(start, end.as_second()),
        (start, Err(_)) => age_since(start, now),
    }
}

fn default(new: &mut Value, old: Option<&Value>) {
    let has_labels = new["metadata"].entries("labels").next().is_some();
    let spec = object_in(new, "spec");
    let is_unset = |spec: &Map<String, Value>, name: &str| spec.get(name).is_none_or(Value::is_null);
    if is_unset(spec, "completions") && is_unset(spec, "parallelism") {
        spec.insert("completions".to_string(), 1.into());
    }
    set_default(spec, "parallelism", 1);
    let per_index = !is_unset(spec, "backoffLimitPerIndex");
    // Each index has its own limit then.
    set_default(spec, "backoffLimit", if per_index { i32::MAX } else { 6 });
    set_default(spec, "completionMode", "NonIndexed");
    set_default(spec, "suspend", false);
    set_default(spec, "manualSelector", false);
    let has_policy = !is_unset(spec, "podFailurePolicy");
    let replacement = if has_policy {
        "Failed"
    } else {
        "TerminatingOrFailed"
    };
    set_default(spec, "podReplacementPolicy", replacement);
    template::default(&mut new["spec"]);
    job_policies::default(&mut new["spec"]);
    object_in(new, "status");
    if old.is_none() && !new["spec"].flag("manualSelector") {
        generate_selector(new);
    }
    if !has_labels {
        let labels = new["spec"]["template"]["metadata"]["labels"].clone();
        if labels.is_object() {
            object_in(new, "metadata").insert("labels".to_string(), labels);
        }
    }
}

/// Selects the Job's own pods by its uid, so that Jobs never share pods (`generateSelector`).
fn generate_selector(job: &mut Value) {
    let [uid, name] = ["uid", "name"].map(|field| job["metadata"].text(field).to_string());
    let labels = object_in(&mut job["spec"]["template"]["metadata"], "labels");
    for (label, value) in [
        (LABEL_UID, &uid),
        (FORMER_UID, &uid),
        (LABEL_NAME, &name),
        (FORMER_NAME, &name),
    ] {
        labels.entry(label).or_insert_with(|| value.as_str().into());
    }
    let selector = object_in(&mut job["spec"], "selector");
    let labels = selector.entry("matchLabels").or_insert_with(|| json!({}));
    if let Value::Object(labels) = labels {
        labels.entry(LABEL_UID).or_insert_with(|| uid.into());
    }
}

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let selector = spec.get("selector");
    let mut errors = Vec::new();
    if !spec.value.flag("manualSelector") && selector.is_set() {
        errors.extend(validate_generated(&spec, &new["metadata"]));
    }
    errors.extend(job_spec::validate(&spec));
    if selector.is_set() {
        errors.extend(selector.check_label_selector());
    } else {
        errors.push(selector.required(""));
    }
    errors.extend(validate_template_labels(&spec));
    errors.extend(validate_hostnames(new));
    if let Some(old) = old {
        errors.extend(validate_change(
            &spec,
            &old["spec"],
            old["status"].has("startTime"),
        ));
        errors.extend(job_status::validate(new, old));
    }
    errors
}

/// The pods of an Indexed Job have the hostname `NAME-INDEX`.
fn validate_hostnames(job: &Value) -> Option<FieldError> {
    let completions = job["spec"].number("completions");
    if job["spec"].text("completionMode") != "Indexed" || completions <= 0 {
        return None;
    }

    let name = Field::of(job, "metadata").get("name");
    let longest = format!("{}-{}", name.text(), completions - 1);
    let is_invalid = !names::dns_label(&longest).is_empty();
    is_invalid.then(|| {
        name.invalid(format!(
            "will not able to create pod with invalid DNS label: {longest}"
        ))
    })
}

/// `ValidateGeneratedSelector`
fn validate_generated(spec: &Field<'_>, metadata: &Value) -> Vec<FieldError> {
    let (selector, labels) = (
        spec.get("selector"),
        spec.get("template").get("metadata").get("labels"),
    );
    let mut errors = Vec::new();
    let expected = [
        (LABEL_UID, "uid"),
        (LABEL_NAME, "name"),
        (FORMER_UID, "uid"),
        (FORMER_NAME, "name"),
    ];
    for (label, field) in expected {
        let value = metadata.text(field);
        if labels.value[label] != value {
            let path = labels.path.key(label);
            errors.push(FieldError::invalid(
                path,
                labels.value.clone(),
                format!("must be '{value}'"),
            ));
        }
    }
    let generated = |key: &str| {
        let (_, field) = expected.iter().find(|(label, _)| *label == key)?;
        Some(metadata.text(field))
    };
    if LabelSelector::from_json(selector.value).is_ok_and(|parsed| !parsed.matches(generated)) {
        errors.push(selector.invalid("`selector` not auto-generated"));
    }
    errors
}

/// `ValidateJobSpecUpdate`
fn validate_change(spec: &Field<'_>, old: &Value, has_started: bool) -> Vec<FieldError> {
    let fixed = [
        "selector",
        "completionMode",
        "podFailurePolicy",
        "backoffLimitPerIndex",
        "managedBy",
        "successPolicy",
    ];
    let changed = fixed
        .into_iter()
        .filter_map(|name| spec.get(name).check_unchanged(&old[name]));
    let mut errors: Vec<FieldError> = changed.collect();

    let completions = spec.get("completions");
    if spec.value.text("completionMode") != "Indexed" {
        errors.extend(completions.check_unchanged(&old["completions"]));
    } else if completions.is_set()
        && ![&old["completions"], &spec.value["parallelism"]].contains(&completions.value)
    {
        errors.push(completions.invalid("can only be modified in tandem with spec.parallelism"));
    }

    // Queue controllers may change a Job's node placement before it starts.
    let is_waiting = old.flag("suspend") && !has_started;
    let template = spec.get("template");
    if !is_waiting || without_placement(template.value) != without_placement(&old["template"]) {
        errors.extend(template.check_unchanged(&old["template"]));
    }
    errors
}

/// A template without its labels, annotations and scheduling constraints.
fn without_placement(template: &Value) -> Value {
    let mut template = template.clone();
    for (part, fields) in [
        ("metadata", &["labels", "annotations"][..]),
        ("spec", &["nodeSelector", "schedulingGates", "tolerations"]),
    ] {
        let part = object_in(&mut template, part);
        fields.iter().for_each(|field| _ = part.remove(*field));
    }
    object_in(&mut template["spec"], "affinity").remove("nodeAffinity");
    template
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_print_their_progress() {
        let mut job = json!({
            "metadata": {"creationTimestamp": "1970-01-01T00:00:00Z"}, "spec": {"completions": 3, "parallelism": 1},
            "status": {"startTime": "1970-01-01T00:00:10Z", "succeeded": 2},
        });
        assert_eq!((status(&job), completions(&job).as_str()), ("Running", "2/3"));
        assert_eq!(duration(&job, 15), "5s");
        job["status"]["completionTime"] = json!("1970-01-01T00:00:13Z");
        job["status"]["conditions"] = json!([{"type": "Complete", "status": "True"}]);
        assert_eq!((status(&job), duration(&job, 15).as_str()), ("Complete", "3s"));
        job["spec"] = json!({"parallelism": 4});
        assert_eq!(completions(&job), "2/1 of 4");
        assert_eq!(
            (status(&json!({})), duration(&json!({}), 0).as_str()),
            ("Running", "")
        );
    }
}
