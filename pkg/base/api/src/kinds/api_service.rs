//! APIService: a group version that another server provides. Messages are those of kube-aggregator
//! (pkg/apis/apiregistration/validation).

use serde_json::{Value, json};

use crate::columns::{AGE, NAME, column};
use crate::field::FieldError;
use crate::kind::{Column, Kind, NameRule};
use crate::names;
use crate::rules::{Checks as _, Field, Fields};

pub(crate) const KIND: Kind = Kind {
    group: "apiregistration.k8s.io",
    kind: "APIService",
    plural: "apiservices",
    singular: "apiservice",
    categories: &["api-extensions"],
    namespaced: false,
    name_rule: NameRule::PathSegment,
    status: true,
    status_keeps: &["labels", "annotations", "finalizers", "ownerReferences"],
    revision_required: true,
    filled_in: &[&["status"]],
    columns: &COLUMNS,
    default,
    validate,
    ..Kind::BASE
};

const COLUMNS: [Column; 4] = [
    NAME,
    column(
        "Service",
        "The reference to the service that hosts this API endpoint.",
        |api, _| match &api["spec"]["service"] {
            Value::Null => "Local".into(),
            service => format!("{}/{}", service.text("namespace"), service.text("name")).into(),
        },
    ),
    column("Available", "Whether this service is available.", |api, _| {
        availability(api).into()
    }),
    AGE,
];

fn availability(api: &Value) -> String {
    let Some(available) = api["status"]
        .list("conditions")
        .iter()
        .find(|condition| condition["type"] == "Available")
    else {
        return "Unknown".to_string();
    };

    match (available.text("status"), available.text("reason")) {
        (status @ "True", _) | (status, "") => status.to_string(),
        (status, reason) => format!("{status} ({reason})"),
    }
}

fn default(new: &mut Value, old: Option<&Value>) {
    if let Some(Value::Object(service)) = new.pointer_mut("/spec/service") {
        if service.get("port").is_none_or(Value::is_null) {
            service.insert("port".to_string(), 443.into());
        }
    } else if old.is_none() && new.is_object() {
        new["status"] = json!({
            "conditions": [{
                "type": "Available",
                "status": "True",
                "lastTransitionTime": new["metadata"]["creationTimestamp"],
                "reason": "Local",
                "message": "Local APIServices are always available",
            }],
        });
    }
}

fn validate(new: &Value, _: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let group = spec.get("group");
    let version = spec.get("version");
    let mut errors = Vec::new();

    let name = Field::of(new, "metadata").get("name");
    let required = format!("{}.{}", version.text(), group.text());
    if !name.is_empty() && name.text() != required {
        errors.push(name.invalid(format!("must be `spec.version+\".\"+spec.group`: {required:?}")));
    }

    if group.is_empty() && version.text() != "v1" {
        errors.push(group.required("only v1 may have an empty group and it better be legacy kube"));
    }
    errors.extend(group.check_optional(names::dns_subdomain));
    errors.extend(version.check(names::dns_label_1035));

    for (name, max) in [("groupPriorityMinimum", 20_000), ("versionPriority", 1000)] {
        let priority = spec.get(name);
        if !(1..=max).contains(&priority.number()) {
            let detail = format!("must be positive and less than {max}");
            errors.push(FieldError::invalid(
                priority.path.clone(),
                priority.number(),
                detail,
            ));
        }
    }
    errors.extend(validate_backend(&spec));

    for condition in Field::of(new, "status").get("conditions").items() {
        let status = condition.get("status");
        errors.extend(status.check_one_of(&["True", "False", "Unknown"]));
    }

    errors
}

fn validate_backend(spec: &Field<'_>) -> Vec<FieldError> {
    let service = spec.get("service");
    let bundle = spec.get("caBundle");
    let insecure = spec.get("insecureSkipTLSVerify");
    let is_insecure = *insecure.value == true;
    let mut errors = Vec::new();

    if !service.is_set() {
        if !bundle.is_empty() {
            let size = format!("{} bytes", bundle.text().trim_end_matches('=').len() * 3 / 4);
            let detail = "local APIServices may not have a caBundle";
            errors.push(FieldError::invalid(bundle.path, size, detail));
        }
        if is_insecure {
            errors.push(insecure.invalid("local APIServices may not have insecureSkipTLSVerify"));
        }
        return errors;
    }

    for part in [service.get("namespace"), service.get("name")] {
        if part.is_empty() {
            errors.push(part.required(""));
        }
    }

    let port = service.get("port");
    if !(1..=65_535).contains(&port.number()) {
        errors.push(port.invalid("port is not valid: must be between 1 and 65535, inclusive"));
    }

    if is_insecure && !bundle.is_empty() {
        errors.push(insecure.invalid("may not be true if caBundle is present"));
    }

    errors
}
