//! Security contexts of pods and containers.

use std::collections::HashSet;

use serde_json::Value;

use crate::field::FieldError;
use crate::kinds::pod::app_armor;
use crate::names;
use crate::rules::{Checks as _, Field, Fields};

/// The sysctls below `kernel` that belong to the IPC namespace.
const IPC_PARAMETERS: [&str; 10] = [
    "msg",
    "msgmax",
    "msgmnb",
    "msgmni",
    "sem",
    "shm",
    "shm_rmid_forced",
    "shmall",
    "shmmax",
    "shmmni",
];

pub(super) fn validate_pod(spec: &Field<'_>) -> Vec<FieldError> {
    let context = spec.get("securityContext");
    let mut errors = validate_ids(&context, &["runAsUser", "runAsGroup", "fsGroup"]);
    errors.extend(
        context
            .get("supplementalGroups")
            .items()
            .filter_map(|id| validate_id(&id)),
    );
    errors.extend(
        context
            .get("fsGroupChangePolicy")
            .check_optional_one_of(&["Always", "OnRootMismatch"]),
    );
    errors.extend(
        context
            .get("supplementalGroupsPolicy")
            .check_optional_one_of(&["Merge", "Strict"]),
    );

    if spec.value.flag("shareProcessNamespace") && spec.value.flag("hostPID") {
        let shared = context.get("shareProcessNamespace").path;
        let detail = "ShareProcessNamespace and HostPID cannot both be enabled";
        errors.push(FieldError::invalid(shared, true, detail));
    }

    errors.extend(validate_sysctls(spec));
    errors.extend(validate_seccomp(&context.get("seccompProfile")));
    errors
}

fn validate_sysctls(spec: &Field<'_>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut seen = HashSet::new();
    for sysctl in spec.get("securityContext").get("sysctls").items() {
        let name = sysctl.get("name");
        let malformed = name.check_required(names::sysctl);
        let is_duplicate = !seen.insert(name.text());
        if is_duplicate && malformed.is_empty() {
            errors.push(name.duplicate());
        }
        errors.extend(malformed);

        if let Some(field) = host_namespace_field(name.text())
            && spec.value.flag(field)
        {
            errors.push(name.invalid(format!("may not be specified when '{field}' is true")));
        }
    }

    errors
}

/// The pod's host-namespace field that would make this sysctl affect the host.
fn host_namespace_field(sysctl: &str) -> Option<&'static str> {
    let parts: Vec<&str> = sysctl.splitn(3, ['.', '/']).collect();
    match parts[..] {
        ["net", _, ..] => Some("hostNetwork"),
        ["fs", "mqueue", _] => Some("hostIPC"),
        ["kernel", name] if IPC_PARAMETERS.contains(&name) => Some("hostIPC"),
        _ => None,
    }
}

/// Rejects changes of AppArmor annotations. Kubelets still honour them, and Pod Security does not check
/// updates of annotations.
pub(super) fn validate_app_armor_change(new: &Value, old: &Value) -> Vec<FieldError> {
    let annotations = Field::of(new, "metadata").get("annotations");
    let old = &old["metadata"];
    let mut errors = Vec::new();

    for (key, value) in old.entries("annotations") {
        if key.starts_with(app_armor::ANNOTATION_PREFIX) && annotations.value[key] != value {
            let detail = "may not remove or update AppArmor annotations";
            errors.push(FieldError::forbidden(annotations.path.key(key), detail));
        }
    }

    for (key, _) in new["metadata"].entries("annotations") {
        if key.starts_with(app_armor::ANNOTATION_PREFIX) && !old["annotations"].has(key) {
            let detail = "may not add AppArmor annotations";
            errors.push(FieldError::forbidden(annotations.path.key(key), detail));
        }
    }

    errors
}

pub(super) fn validate_container(context: &Field<'_>) -> Vec<FieldError> {
    let mut errors = validate_ids(context, &["runAsUser", "runAsGroup"]);
    errors.extend(
        context
            .get("procMount")
            .check_optional_one_of(&["Default", "Unmasked"]),
    );
    errors.extend(validate_seccomp(&context.get("seccompProfile")));

    if context.value["allowPrivilegeEscalation"] == false {
        if context.value.flag("privileged") {
            errors.push(
                context.invalid("cannot set `allowPrivilegeEscalation` to false and `privileged` to true"),
            );
        }

        let added = context.value["capabilities"].list("add");
        if added.iter().any(|capability| capability == "CAP_SYS_ADMIN") {
            let detail =
                "cannot set `allowPrivilegeEscalation` to false and `capabilities.Add` CAP_SYS_ADMIN";
            errors.push(context.invalid(detail));
        }
    }

    errors
}

fn validate_ids(context: &Field<'_>, names: &[&str]) -> Vec<FieldError> {
    names
        .iter()
        .filter_map(|name| validate_id(&context.get(name)))
        .collect()
}

fn validate_id(id: &Field<'_>) -> Option<FieldError> {
    if (0..=i64::from(i32::MAX)).contains(&id.number()) {
        return None;
    }
    Some(id.invalid("must be between 0 and 2147483647, inclusive"))
}

fn validate_seccomp(profile: &Field<'_>) -> Vec<FieldError> {
    if !profile.is_set() {
        return Vec::new();
    }

    let type_ = profile.get("type");
    let mut errors: Vec<FieldError> = type_
        .check_required_one_of(&["Localhost", "RuntimeDefault", "Unconfined"])
        .into_iter()
        .collect();

    let file = profile.get("localhostProfile");
    match (type_.text(), file.is_set()) {
        ("Localhost", false) => errors.push(file.required("must be set when seccomp type is Localhost")),
        ("RuntimeDefault" | "Unconfined", true) => {
            errors.push(file.invalid("can only be set when seccomp type is Localhost"));
        }
        _ => {}
    }

    errors
}
