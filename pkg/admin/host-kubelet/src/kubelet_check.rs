//! Checks the user's kubelet settings against this host.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use svcnet_netlink::listening_process::listening_processes;
use tokio::process::Command;

use crate::kubelet_fields::KUBELET_CONFIGURATION;
use crate::kubelet_values::{self, field, reserved};
use crate::schema::{Kind, duration_seconds};
use crate::{ROOT_DIR, cgroups, confinement, files, subprocess, supply};

const FILE_FIELDS: [&str; 4] = [
    "authentication.x509.clientCAFile",
    "resolvConf",
    "tlsCertFile",
    "tlsPrivateKeyFile",
];
const KUBELET_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a message for each setting with which the kubelet would exit, or start no pod. Swap is checked
/// separately.
pub(crate) fn problems(settings: &Value) -> Vec<String> {
    let mut problems = violations(settings, |kind| matches!(kind, Kind::WrongType { .. }));
    if problems.is_empty() {
        problems.extend(kubelet_values::problems(settings));
        problems.extend(host_conflicts(settings));
    }
    problems
}

/// Returns a message for each field that the kubelet ignores.
pub(crate) fn unknown_fields(settings: &Value) -> Vec<String> {
    violations(settings, |kind| matches!(kind, Kind::Unknown { .. }))
}

fn violations(settings: &Value, predicate: fn(&Kind) -> bool) -> Vec<String> {
    let violations = KUBELET_CONFIGURATION.check(settings);
    violations
        .iter()
        .filter(|violation| predicate(&violation.kind))
        .map(ToString::to_string)
        .collect()
}

/// Whether /proc/swaps lists more than its header.
pub(crate) fn has_swap(swaps: &str) -> bool {
    swaps.lines().count() > 1
}

fn host_conflicts(settings: &Value) -> Vec<String> {
    let mut problems = Vec::new();
    for name in FILE_FIELDS {
        // svcnet writes its own files only after this check.
        if let Some(path) = field(settings, name).as_str().map(Path::new)
            && path.is_absolute()
            && !path.ends_with("kubelet/ca.crt")
            && matches!(path.try_exists(), Ok(false))
        {
            problems.push(format!("{name}: {path:?} does not exist"));
        }
    }

    for (name, value) in [("failCgroupV1", true), ("singleProcessOOMKill", false)] {
        if settings[name] == value && !cgroups::is_v2(Path::new(cgroups::ROOT)) {
            problems.push(format!(
                "{name}: {value} needs cgroup v2, but this host has v1: remove it"
            ));
        }
    }
    if settings["protectKernelDefaults"] == true {
        for (name, value) in confinement::differing_parameters() {
            let name = name.replace('/', ".");
            problems.push(format!(
                "protectKernelDefaults needs the kernel parameter {name}={value}"
            ));
        }
    }

    if let Some(memory) = supply::memory()
        && reserved(settings, "memory") + memory.withheld(settings) as f64 > memory.capacity as f64
    {
        problems.push(format!(
            "the memory in kubeReserved, systemReserved and evictionHard exceeds this host's {}Mi",
            memory.capacity >> 20
        ));
    }

    let storage = reserved(settings, "ephemeral-storage");
    if (storage > 0.0 || !settings["evictionHard"]["nodefs.available"].is_null())
        && settings["localStorageCapacityIsolation"] != false
        && let Some([disk, _]) = supply::node_disk()
        && disk.capacity > 0
        && storage + disk.withheld(settings) as f64 > disk.capacity as f64
    {
        problems.push(format!(
            "evictionHard.nodefs.available and the ephemeral-storage in kubeReserved and systemReserved \
             exceed the {}Mi of the disk with {ROOT_DIR}",
            disk.capacity >> 20
        ));
    }

    let cpus = reserved(settings, "cpu");
    if cpus > 1.0
        && settings["reservedSystemCPUs"].is_null()
        && let Some(count) = cpu_count()
        && cpus > count as f64
    {
        problems.push(format!(
            "the cpu in kubeReserved and systemReserved exceeds this host's {count}; 500m is half a CPU"
        ));
    }
    problems
}

/// The field that enables the kubelet's own handling of a shutdown.
pub(crate) fn shutdown_field(settings: &Value) -> Option<&'static str> {
    const PERIOD: &str = "shutdownGracePeriod";
    const BY_PRIORITY: &str = "shutdownGracePeriodByPodPriority";
    if settings[PERIOD].as_str().and_then(duration_seconds) > Some(0.0) {
        return Some(PERIOD);
    }
    settings[BY_PRIORITY].get(0).map(|_| BY_PRIORITY)
}

pub(crate) fn cpu_count() -> Option<usize> {
    let stat = fs::read_to_string("/proc/stat").ok()?;
    // The first line is the sum.
    stat.lines()
        .filter(|line| line.starts_with("cpu"))
        .count()
        .checked_sub(1)
}

/// The address of a listener that two fields configure; `None` if it is disabled.
pub(crate) fn listener(
    settings: &Value,
    [address, port]: [&str; 2],
    default: SocketAddr,
) -> Option<SocketAddr> {
    let ip: Option<IpAddr> = settings[address].as_str().and_then(|text| text.parse().ok());
    let port = settings[port]
        .as_u64()
        .map_or(Ok(default.port()), u16::try_from)
        .ok()?;
    (port != 0).then(|| SocketAddr::new(ip.unwrap_or(default.ip()), port))
}

pub(crate) fn health_address(settings: &Value) -> Option<SocketAddr> {
    listener(
        settings,
        ["healthzBindAddress", "healthzPort"],
        (Ipv4Addr::LOCALHOST, 10248).into(),
    )
}

/// Reports another program at the address that the field `name` selects.
pub(crate) fn port_conflict(name: &str, address: SocketAddr) -> Option<String> {
    let other = listening_processes(address)
        .into_iter()
        .find(|process| process.is_tcp() && !process.pid.is_some_and(files::is_own_kubelet))?;
    Some(format!(
        "{other} uses the kubelet's {name}; remedy: stop it, or set another {name}"
    ))
}

/// Lets the kubelet judge the feature gates, which differ in each version. It applies that flag before it
/// reads its configuration, and then exits because the file cannot exist.
pub(crate) async fn rejected_gates(kubelet: &Path, settings: &Value) -> Option<String> {
    let gates: Vec<String> = settings["featureGates"]
        .as_object()?
        .iter()
        .filter_map(|(name, value)| Some(format!("{name}={}", value.as_bool()?)))
        .collect();

    let mut command = Command::new(kubelet);
    command
        .arg("--config=/dev/null/none")
        .arg(format!("--feature-gates={}", gates.join(",")));
    let error = subprocess::output(&mut command, KUBELET_TIMEOUT)
        .await
        .err()?
        .to_string();
    let (_, reason) = error.split_once("flags-based config: ")?;
    Some(format!("featureGates: {}", reason.trim_end_matches('"')))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn settings_must_fit_the_host() {
        assert_eq!(
            problems(&json!({"resolvConf": "", "kubeReserved": {"memory": "1Mi"}})),
            [""; 0]
        );

        for (settings, expected) in [
            (
                json!({"resolvConf": "/nonexistent/resolv.conf"}),
                "does not exist",
            ),
            (
                json!({"evictionHard": {"memory.available": "500Ti"}}),
                "the memory",
            ),
            (json!({"systemReserved": {"cpu": "500M"}}), "the cpu"),
            (json!({"evictionHard": {"nodefs.available": "9Pi"}}), "the disk"),
            (json!({"kubeReserved": {"ephemeral-storage": "9Pi"}}), "the disk"),
        ] {
            assert!(problems(&settings).concat().contains(expected), "{settings}");
        }
    }

    #[test]
    fn only_a_grace_period_enables_the_kubelets_shutdown() {
        let off = json!({"shutdownGracePeriod": "0s", "shutdownGracePeriodByPodPriority": []});
        assert_eq!(shutdown_field(&off), None);
        assert!(shutdown_field(&json!({"shutdownGracePeriod": "30s"})).is_some());
        assert!(shutdown_field(&json!({"shutdownGracePeriodByPodPriority": [{}]})).is_some());
    }

    #[test]
    fn a_port_in_use_is_reported() {
        let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = health_address(&json!({"healthzPort": other.local_addr().unwrap().port()}));
        assert!(port_conflict("healthzPort", address.unwrap()).is_some());
        assert_eq!(health_address(&json!({"healthzPort": 0})), None);
    }
}
