//! `spec.os`. Pod Security exempts Windows pods from checks of fields that only Linux has, and relies on
//! these rules to refuse them.

use crate::field::FieldError;
use crate::rules::Field;

const LINUX_POD_FIELDS: [&str; 11] = [
    "appArmorProfile",
    "seLinuxOptions",
    "seccompProfile",
    "fsGroup",
    "fsGroupChangePolicy",
    "sysctls",
    "runAsUser",
    "runAsGroup",
    "supplementalGroups",
    "supplementalGroupsPolicy",
    "seLinuxChangePolicy",
];
const LINUX_CONTAINER_FIELDS: [&str; 10] = [
    "appArmorProfile",
    "seLinuxOptions",
    "seccompProfile",
    "capabilities",
    "readOnlyRootFilesystem",
    "privileged",
    "allowPrivilegeEscalation",
    "procMount",
    "runAsUser",
    "runAsGroup",
];

pub(super) fn validate(spec: &Field<'_>) -> Vec<FieldError> {
    let os = spec.get("os");
    if !os.is_set() {
        return Vec::new();
    }

    let name = os.get("name");
    let (fields, detail) = match name.text() {
        "" => return vec![name.required("")],
        "linux" => (
            context_fields(spec, &["windowsOptions"], &["windowsOptions"]),
            "windows options cannot be set for a linux pod",
        ),
        "windows" => {
            let mut fields = context_fields(spec, &LINUX_POD_FIELDS, &LINUX_CONTAINER_FIELDS);
            fields.extend(["hostUsers", "shareProcessNamespace"].map(|name| spec.get(name)));
            let flags = ["hostPID", "hostIPC"].map(|name| spec.get(name));
            fields.extend(flags.into_iter().filter(|flag| *flag.value == true));
            (fields, "cannot be set for a windows pod")
        }
        other => return vec![FieldError::not_supported(os.path, other, &["linux", "windows"])],
    };

    fields
        .into_iter()
        .filter(|field| !field.is_empty())
        .map(|field| field.forbidden(detail))
        .collect()
}

/// Fields of the security contexts of the pod and of all its containers.
fn context_fields<'a>(spec: &Field<'a>, pod_fields: &[&str], container_fields: &[&str]) -> Vec<Field<'a>> {
    let context = spec.get("securityContext");
    let mut fields: Vec<Field<'a>> = pod_fields.iter().map(|name| context.get(name)).collect();
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for container in spec.get(list).items() {
            let context = container.get("securityContext");
            fields.extend(container_fields.iter().map(|name| context.get(name)));
        }
    }

    fields
}
