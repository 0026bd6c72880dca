//! The checks of the level `baseline`, which prevents known privilege escalations.

use serde_json::Value;
use svcnet_api::Fields as _;

use super::pod::{Pod, Violation, noun_phrase, plural, quote_list, sorted_unique, uses_phrase};

const APP_ARMOR_PREFIX: &str = "container.apparmor.security.beta.kubernetes.io/";
const SECCOMP_POD: &str = "seccomp.security.alpha.kubernetes.io/pod";
const SECCOMP_CONTAINER_PREFIX: &str = "container.seccomp.security.alpha.kubernetes.io/";

/// The capabilities that container runtimes grant by default, except `NET_RAW`.
const CAPABILITIES: [&str; 13] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

/// Allowed SELinux types, each with the first minor version that allows it.
const SE_LINUX_TYPES: [(&str, u64); 5] = [
    ("", 0),
    ("container_t", 0),
    ("container_init_t", 0),
    ("container_kvm_t", 0),
    ("container_engine_t", 31),
];

/// Allowed sysctls, each with the first minor version that allows it.
const SYSCTLS: [(&str, u64); 12] = [
    ("kernel.shm_rmid_forced", 0),
    ("net.ipv4.ip_local_port_range", 0),
    ("net.ipv4.ip_unprivileged_port_start", 0),
    ("net.ipv4.ping_group_range", 0),
    ("net.ipv4.tcp_syncookies", 0),
    ("net.ipv4.ip_local_reserved_ports", 27),
    ("net.ipv4.tcp_fin_timeout", 29),
    ("net.ipv4.tcp_keepalive_intvl", 29),
    ("net.ipv4.tcp_keepalive_probes", 29),
    ("net.ipv4.tcp_keepalive_time", 29),
    ("net.ipv4.tcp_rmem", 32),
    ("net.ipv4.tcp_wmem", 32),
];

fn allows(table: &[(&str, u64)], value: &str, minor: u64) -> bool {
    table
        .iter()
        .any(|(name, since)| *name == value && minor >= *since)
}

/// The type of a seccomp or AppArmor profile that is set and does not confine.
fn unconfined_type(profile: &Value) -> Option<&str> {
    let type_ = profile.text("type");
    if profile.is_null() || matches!(type_, "Localhost" | "RuntimeDefault") {
        return None;
    }
    Some(type_)
}

fn is_allowed_app_armor_annotation(value: &str) -> bool {
    matches!(value, "" | "runtime/default") || value.starts_with("localhost/")
}

pub(super) fn app_armor(pod: Pod<'_>) -> Option<Violation> {
    let mut owners = Vec::new();
    if let Some(contexts) = pod.owners_with(|context| unconfined_type(&context["appArmorProfile"]).is_some())
    {
        owners.push(contexts);
    }
    let mut values = sorted_unique(
        pod.contexts()
            .filter_map(|context| unconfined_type(&context["appArmorProfile"])),
    );

    let annotations = sorted_unique(
        pod.metadata
            .entries("annotations")
            .filter(|(key, value)| {
                key.starts_with(APP_ARMOR_PREFIX) && !is_allowed_app_armor_annotation(value)
            })
            .map(|(key, value)| format!("{key}={value:?}")),
    );
    if !annotations.is_empty() {
        owners.push(plural("annotation", annotations.len()));
        values.extend(annotations.iter().map(String::as_str));
    }

    let reason = match values.len() {
        0 => return None,
        1 => "forbidden AppArmor profile",
        _ => "forbidden AppArmor profiles",
    };

    let owners = owners.join(" and ");
    let values = quote_list(&values);
    let detail = format!("{owners} must not set AppArmor profile type to {values}");
    Some(Violation::new(reason, detail))
}

pub(super) fn capabilities(pod: Pod<'_>) -> Option<Violation> {
    let detail = pod.forbidden_capabilities(&CAPABILITIES)?;
    Some(Violation::new("non-default capabilities", detail))
}

pub(super) fn host_namespaces(pod: Pod<'_>) -> Option<Violation> {
    let set: Vec<String> = ["hostNetwork", "hostPID", "hostIPC"]
        .into_iter()
        .filter(|field| pod.spec.flag(field))
        .map(|field| format!("{field}=true"))
        .collect();
    if set.is_empty() {
        return None;
    }

    Some(Violation::new("host namespaces", set.join(", ")))
}

pub(super) fn host_path_volumes(pod: Pod<'_>) -> Option<Violation> {
    let names: Vec<&str> = pod
        .spec
        .list("volumes")
        .iter()
        .filter(|volume| volume.has("hostPath"))
        .map(|volume| volume.text("name"))
        .collect();
    if names.is_empty() {
        return None;
    }

    Some(Violation::new("hostPath volumes", noun_phrase("volume", &names)))
}

pub(super) fn host_ports(pod: Pod<'_>) -> Option<Violation> {
    fn ports_of(container: &Value) -> impl Iterator<Item = i64> {
        container
            .list("ports")
            .iter()
            .map(|port| port.number("hostPort"))
            .filter(|port| *port != 0)
    }

    let names = pod.container_names(|container| ports_of(container).next().is_some());
    if names.is_empty() {
        return None;
    }

    // Kubernetes sorts them as strings.
    let ports = sorted_unique(pod.containers().flat_map(ports_of).map(|port| port.to_string()));
    let uses_phrase = uses_phrase("container", &names);
    let noun = plural("hostPort", ports.len());
    Some(Violation::new(
        "hostPort",
        format!("{uses_phrase} {noun} {}", ports.join(", ")),
    ))
}

/// With `host`, the kubelet would connect to any address on the pod's behalf.
pub(super) fn probe_hosts(pod: Pod<'_>) -> Option<Violation> {
    fn hosts_of(container: &Value) -> impl Iterator<Item = &str> {
        let probes = ["livenessProbe", "readinessProbe", "startupProbe"].map(|name| &container[name]);
        let hooks = ["postStart", "preStop"].map(|name| &container["lifecycle"][name]);
        probes
            .into_iter()
            .chain(hooks)
            .flat_map(|handler| ["httpGet", "tcpSocket"].map(|action| handler[action].text("host")))
            .filter(|host| !host.is_empty())
    }

    let names = sorted_unique(pod.container_names(|container| hosts_of(container).next().is_some()));
    if names.is_empty() {
        return None;
    }

    let reason = "probe or lifecycle host";
    let hosts = noun_phrase(reason, &sorted_unique(pod.containers().flat_map(hosts_of)));
    Some(Violation::new(
        reason,
        format!("{} {hosts}", uses_phrase("container", &names)),
    ))
}

pub(super) fn privileged(pod: Pod<'_>) -> Option<Violation> {
    let containers = pod.containers_with(|context| context.flag("privileged"))?;
    let detail = format!("{containers} must not set securityContext.privileged=true");
    Some(Violation::new("privileged", detail))
}

pub(super) fn proc_mount(pod: Pod<'_>) -> Option<Violation> {
    fn forbidden_mount(context: &Value) -> Option<&str> {
        context["procMount"].as_str().filter(|mount| *mount != "Default")
    }

    let containers = pod.containers_with(|context| forbidden_mount(context).is_some())?;
    let values = quote_list(&sorted_unique(pod.contexts().filter_map(forbidden_mount)));
    let detail = format!("{containers} must not set securityContext.procMount to {values}");
    Some(Violation::new("procMount", detail))
}

pub(super) fn se_linux(pod: Pod<'_>, minor: u64) -> Option<Violation> {
    fn option<'a>(context: &'a Value, field: &str) -> &'a str {
        context["seLinuxOptions"].text(field)
    }

    let owners = pod.owners_with(|context| {
        !allows(&SE_LINUX_TYPES, option(context, "type"), minor)
            || !option(context, "user").is_empty()
            || !option(context, "role").is_empty()
    })?;

    let mut problems = Vec::new();
    let types = sorted_unique(
        pod.contexts()
            .map(|context| option(context, "type"))
            .filter(|type_| !allows(&SE_LINUX_TYPES, type_, minor)),
    );
    if !types.is_empty() {
        problems.push(noun_phrase("type", &types));
    }
    for field in ["user", "role"] {
        if pod.contexts().any(|context| !option(context, field).is_empty()) {
            problems.push(format!("{field} may not be set"));
        }
    }

    let problems = problems.join("; ");
    let detail = format!("{owners} set forbidden securityContext.seLinuxOptions: {problems}");
    Some(Violation::new("seLinuxOptions", detail))
}

/// Before v1.19, annotations selected seccomp profiles.
pub(super) fn seccomp_annotations(pod: Pod<'_>) -> Option<Violation> {
    let keys = pod
        .containers()
        .map(|container| format!("{SECCOMP_CONTAINER_PREFIX}{}", container.text("name")))
        .chain([SECCOMP_POD.to_string()]);

    let mut forbidden = Vec::new();
    for key in keys {
        if let Some(value) = pod.metadata["annotations"][&key].as_str()
            && !matches!(value, "runtime/default" | "docker/default")
            && !value.starts_with("localhost/")
        {
            forbidden.push(format!("{key}={value:?}"));
        }
    }
    if forbidden.is_empty() {
        return None;
    }

    let forbidden = sorted_unique(forbidden);
    let noun = plural("annotation", forbidden.len());
    let detail = format!("forbidden {noun} {}", forbidden.join(", "));
    Some(Violation::new("seccompProfile", detail))
}

pub(super) fn seccomp(pod: Pod<'_>) -> Option<Violation> {
    let owners = pod.owners_with(|context| unconfined_type(&context["seccompProfile"]).is_some())?;
    let types = pod
        .contexts()
        .filter_map(|context| unconfined_type(&context["seccompProfile"]));
    let types = quote_list(&sorted_unique(types));
    let detail = format!("{owners} must not set securityContext.seccompProfile.type to {types}");
    Some(Violation::new("seccompProfile", detail))
}

pub(super) fn sysctls(pod: Pod<'_>, minor: u64) -> Option<Violation> {
    let forbidden: Vec<&str> = pod.spec["securityContext"]
        .list("sysctls")
        .iter()
        .map(|sysctl| sysctl.text("name"))
        .filter(|name| !allows(&SYSCTLS, name, minor))
        .collect();
    if forbidden.is_empty() {
        return None;
    }

    Some(Violation::new("forbidden sysctls", forbidden.join(", ")))
}

pub(super) fn host_process(pod: Pod<'_>) -> Option<Violation> {
    let owners = pod.owners_with(|context| context["windowsOptions"].flag("hostProcess"))?;
    let detail = format!("{owners} must not set securityContext.windowsOptions.hostProcess=true");
    Some(Violation::new("hostProcess", detail))
}
