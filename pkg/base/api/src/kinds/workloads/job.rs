//! Job: pods that run until enough of them have succeeded.

use serde_json::{Map, Value, json};

use super::job_status::has_condition;
use super::{CONTAINERS, IMAGES, SELECTOR, job_policies, job_spec, job_status, validate_template_labels};
use crate::columns::{AGE, NAME, age_since, column};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::kinds::pod::template;
use crate::names;
use crate::rules::{Checks as _, Field, Fields, ensure_object, set_default};
use crate::selector::LabelSelector;

const LABEL_UID: &str = "batch.kubernetes.io/controller-uid";
const LABEL_NAME: &str = "batch.kubernetes.io/job-name";
/// The legacy names of the two labels, which Kubernetes also sets.
const LEGACY_LABEL_UID: &str = "controller-uid";
const LEGACY_LABEL_NAME: &str = "job-name";

pub(crate) const KIND: Kind = Kind {
    group: "batch",
    kind: "Job",
    plural: "jobs",
    singular: "job",
    selectable_fields: &["status.successful"],
    columns: &COLUMNS,
    default,
    validate,
    filled_in: &GENERATED_FIELDS,
    ..Kind::WORKLOAD
};

const GENERATED_FIELDS: [&[&str]; 11] = [
    &["spec", "selector"],
    &["metadata", "labels"],
    &["metadata", "labels", LABEL_UID],
    &["metadata", "labels", LABEL_NAME],
    &["metadata", "labels", LEGACY_LABEL_UID],
    &["metadata", "labels", LEGACY_LABEL_NAME],
    &["spec", "template", "metadata", "labels"],
    &["spec", "template", "metadata", "labels", LABEL_UID],
    &["spec", "template", "metadata", "labels", LABEL_NAME],
    &["spec", "template", "metadata", "labels", LEGACY_LABEL_UID],
    &["spec", "template", "metadata", "labels", LEGACY_LABEL_NAME],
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
    let status = &job["status"];
    if has_condition(status, "Complete", "True") {
        "Complete"
    } else if has_condition(status, "Failed", "True") {
        "Failed"
    } else if job["metadata"].has("deletionTimestamp") {
        "Terminating"
    } else {
        ["Suspended", "FailureTarget", "SuccessCriteriaMet"]
            .into_iter()
            .find(|type_| has_condition(status, type_, "True"))
            .unwrap_or("Running")
    }
}

fn completions(job: &Value) -> String {
    let succeeded = job["status"].number("succeeded");
    match (
        job["spec"]["completions"].as_i64(),
        job["spec"].number("parallelism"),
    ) {
        (Some(completions), _) => format!("{succeeded}/{completions}"),
        (None, parallelism) if parallelism > 1 => format!("{succeeded}/1 of {parallelism}"),
        _ => format!("{succeeded}/1"),
    }
}

fn duration(job: &Value, now: i64) -> String {
    let start = job["status"].text("startTime");
    let end = job["status"].text("completionTime");

    match (start, end.parse::<jiff::Timestamp>()) {
        ("", _) => String::new(),
        (start, Ok(end)) => age_since(start, end.as_second()),
        (start, Err(_)) => age_since(start, now),
    }
}

fn default(new: &mut Value, old: Option<&Value>) {
    let has_labels = new["metadata"].entries("labels").next().is_some();

    let spec = ensure_object(new, "spec");
    if !has_field(spec, "completions") && !has_field(spec, "parallelism") {
        spec.insert("completions".to_string(), 1.into());
    }
    set_default(spec, "parallelism", 1);

    let per_index = has_field(spec, "backoffLimitPerIndex");
    // With a limit per index, the limit for the whole Job is effectively disabled.
    set_default(spec, "backoffLimit", if per_index { i32::MAX } else { 6 });

    set_default(spec, "completionMode", "NonIndexed");
    set_default(spec, "suspend", false);
    set_default(spec, "manualSelector", false);
    let replacement = if has_field(spec, "podFailurePolicy") {
        "Failed"
    } else {
        "TerminatingOrFailed"
    };
    set_default(spec, "podReplacementPolicy", replacement);

    template::default(&mut new["spec"]);
    job_policies::default(&mut new["spec"]);
    ensure_object(new, "status");

    if old.is_none() && !new["spec"].flag("manualSelector") {
        generate_selector(new);
    }

    if !has_labels {
        let labels = new["spec"]["template"]["metadata"]["labels"].clone();
        if labels.is_object() {
            ensure_object(new, "metadata").insert("labels".to_string(), labels);
        }
    }
}

fn has_field(spec: &Map<String, Value>, name: &str) -> bool {
    spec.get(name).is_some_and(|value| !value.is_null())
}

/// Selects the Job's own pods by its uid, so that Jobs never share pods (`generateSelector`).
fn generate_selector(job: &mut Value) {
    let uid = job["metadata"].text("uid").to_string();
    let name = job["metadata"].text("name").to_string();

    let labels = ensure_object(&mut job["spec"]["template"]["metadata"], "labels");
    for (label, value) in [
        (LABEL_UID, &uid),
        (LEGACY_LABEL_UID, &uid),
        (LABEL_NAME, &name),
        (LEGACY_LABEL_NAME, &name),
    ] {
        labels.entry(label).or_insert_with(|| value.as_str().into());
    }

    let selector = ensure_object(&mut job["spec"], "selector");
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
        errors.extend(validate_generated_selector(&spec, &new["metadata"]));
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
        errors.extend(validate_change(&spec, old));
        errors.extend(job_status::validate(new, old));
    }

    errors
}

/// The pods of an Indexed Job have the hostname `NAME-INDEX`.
fn validate_hostnames(job: &Value) -> Option<FieldError> {
    let completions = job["spec"].number("completions");
    if !job_spec::is_indexed(&job["spec"]) || completions <= 0 {
        return None;
    }

    let name = Field::of(job, "metadata").get("name");
    let longest = format!("{}-{}", name.text(), completions - 1);
    if names::dns_label(&longest).is_empty() {
        return None;
    }

    Some(name.invalid(format!(
        "will not able to create pod with invalid DNS label: {longest}"
    )))
}

/// `ValidateGeneratedSelector`
fn validate_generated_selector(spec: &Field<'_>, metadata: &Value) -> Vec<FieldError> {
    let selector = spec.get("selector");
    let labels = spec.get("template").get("metadata").get("labels");
    let mut errors = Vec::new();
    let expected = [
        (LABEL_UID, "uid"),
        (LABEL_NAME, "name"),
        (LEGACY_LABEL_UID, "uid"),
        (LEGACY_LABEL_NAME, "name"),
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

    if let Ok(parsed) = LabelSelector::from_json(selector.value) {
        let matches = parsed.matches(|key| {
            let (_, field) = expected.iter().find(|(label, _)| *label == key)?;
            Some(metadata.text(field))
        });
        if !matches {
            errors.push(selector.invalid("`selector` not auto-generated"));
        }
    }

    errors
}

/// Whether a Job is suspended, and its controller has stopped its pods (`shouldAllowMutablePodTemplate`).
fn allows_template_change(job: &Value) -> bool {
    let status = &job["status"];
    let is_stopped = !status.has("startTime") || has_condition(status, "Suspended", "True");
    job["spec"].flag("suspend") && is_stopped && status.number("active") == 0
}

/// `ValidateJobSpecUpdate`
fn validate_change(spec: &Field<'_>, old_job: &Value) -> Vec<FieldError> {
    let old = &old_job["spec"];
    let immutable = [
        "selector",
        "completionMode",
        "podFailurePolicy",
        "backoffLimitPerIndex",
        "managedBy",
        "successPolicy",
    ];
    let mut errors: Vec<FieldError> = immutable
        .into_iter()
        .filter_map(|name| spec.get(name).check_unchanged(&old[name]))
        .collect();

    let completions = spec.get("completions");
    if !job_spec::is_indexed(spec.value) {
        errors.extend(completions.check_unchanged(&old["completions"]));
    } else if completions.is_set()
        && *completions.value != old["completions"]
        && *completions.value != spec.value["parallelism"]
    {
        errors.push(completions.invalid("can only be modified in tandem with spec.parallelism"));
    }

    // Queue controllers decide where a suspended Job runs, and with which resources.
    let template = spec.get("template");
    if !allows_template_change(old_job) {
        errors.extend(template.check_unchanged(&old["template"]));
    } else if immutable_fields(&template.value["spec"]) != immutable_fields(&old["template"]["spec"]) {
        errors.push(template.get("spec").invalid("field is immutable"));
    }
    errors
}

/// The spec of a pod without its scheduling constraints and the resources of its containers.
fn immutable_fields(spec: &Value) -> Value {
    let mut spec = spec.clone();
    ensure_object(&mut spec, "affinity").remove("nodeAffinity");
    for field in ["nodeSelector", "schedulingGates", "tolerations"] {
        spec[field] = Value::Null;
    }

    for list in ["containers", "initContainers"] {
        for container in spec.objects_mut(list) {
            container.remove("resources");
        }
    }

    spec
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_print_their_progress() {
        let mut job = json!({
            "metadata": {"creationTimestamp": "1970-01-01T00:00:00Z"},
            "spec": {"completions": 3, "parallelism": 1},
            "status": {"startTime": "1970-01-01T00:00:10Z", "succeeded": 2},
        });

        assert_eq!(status(&job), "Running");
        assert_eq!(completions(&job), "2/3");
        assert_eq!(duration(&job, 15), "5s");

        job["status"]["completionTime"] = json!("1970-01-01T00:00:13Z");
        job["status"]["conditions"] = json!([{"type": "Complete", "status": "True"}]);
        assert_eq!(status(&job), "Complete");
        assert_eq!(duration(&job, 15), "3s");

        job["spec"] = json!({"parallelism": 4});
        assert_eq!(completions(&job), "2/1 of 4");

        assert_eq!(status(&json!({})), "Running");
        assert_eq!(duration(&json!({}), 0), "");
    }

    #[test]
    fn resources_and_placement_change_only_while_a_job_is_suspended_and_idle() {
        let started = "2026-01-01T00:00:00Z";
        let suspended = json!([{"type": "Suspended", "status": "True"}]);

        for (suspend, status, is_mutable) in [
            (true, json!({}), true),
            (true, json!({"startTime": started, "conditions": suspended}), true),
            (
                true,
                json!({"startTime": started, "conditions": suspended, "active": 1}),
                false,
            ),
            (true, json!({"startTime": started}), false),
            (false, json!({}), false),
        ] {
            let pod = json!({"restartPolicy": "Never", "containers": [{"name": "a", "image": "i"}]});
            let mut old = json!({
                "metadata": {"name": "a", "namespace": "default", "uid": "u"},
                "spec": {"suspend": suspend, "template": {"spec": pod}},
                "status": status,
            });
            default(&mut old, None);

            let mut new = old.clone();
            let pod = &mut new["spec"]["template"]["spec"];
            pod["containers"][0]["resources"] = json!({"requests": {"cpu": "2"}});
            pod["nodeSelector"] = json!({"a": "b"});

            assert_eq!(KIND.messages(&new, Some(&old)).is_empty(), is_mutable, "{status}");

            new["spec"]["template"]["spec"]["containers"][0]["image"] = json!("other");
            assert_eq!(KIND.messages(&new, Some(&old)).len(), 1);
        }
    }
}
