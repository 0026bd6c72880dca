//! Finds the values of a KubeletConfiguration with which a kubelet exits on any host.
//!
//! The rules are those of Kubernetes 1.36 (`pkg/kubelet/apis/config/validation`, `pkg/kubelet/eviction` and
//! `cmd/kubelet/app`). Rules that depend on the default of a feature gate, and so on the version, are
//! omitted. The kubelet replaces most zeros and empty strings with defaults.

use std::net::IpAddr;

use serde_json::Value;
use svcnet_model::names;

use crate::eviction::{Limit, entries, quantity};
use crate::schema::duration_seconds;

const UNLIMITED: i64 = i64::MAX;
const RANGES: [(&str, i64, i64); 23] = [
    ("containerLogMaxFiles", 2, UNLIMITED),
    ("containerLogMaxWorkers", 1, UNLIMITED),
    ("eventBurst", 0, UNLIMITED),
    ("eventRecordQPS", 0, UNLIMITED),
    ("healthzPort", 0, 65535),
    ("imageGCHighThresholdPercent", 0, 100),
    ("imageGCLowThresholdPercent", 0, 100),
    ("iptablesDropBit", 0, 31),
    ("iptablesMasqueradeBit", 0, 31),
    ("kubeAPIBurst", 0, UNLIMITED),
    ("kubeAPIQPS", 0, UNLIMITED),
    ("logging.verbosity", 0, UNLIMITED),
    ("maxOpenFiles", 0, UNLIMITED),
    ("maxParallelImagePulls", 1, UNLIMITED),
    ("maxPods", 0, UNLIMITED),
    ("nodeLeaseDurationSeconds", 0, UNLIMITED),
    ("nodeStatusMaxImages", -1, UNLIMITED),
    ("oomScoreAdj", -1000, 1000),
    ("podsPerCore", 0, UNLIMITED),
    ("port", 0, 65535),
    ("readOnlyPort", 0, 65535),
    ("registryBurst", 0, UNLIMITED),
    ("registryPullQPS", 0, UNLIMITED),
];
/// The limits of durations, in seconds.
const DURATIONS: [(&str, f64, f64); 5] = [
    ("containerLogMonitorInterval", 3.0, f64::INFINITY),
    ("cpuCFSQuotaPeriod", 0.001, 1.0),
    ("crashLoopBackOff.maxContainerRestartPeriod", 1.0, 300.0),
    ("imageMaximumGCAge", 0.0, f64::INFINITY),
    ("imageMinimumGCAge", 0.0, f64::INFINITY),
];
const CHOICES: [(&str, &[&str]); 15] = [
    ("apiVersion", &["kubelet.config.k8s.io/v1beta1"]),
    ("authorization.mode", &["Webhook", "AlwaysAllow"]),
    ("cgroupDriver", &["systemd", "cgroupfs"]),
    (
        "configMapAndSecretChangeDetectionStrategy",
        &["Watch", "Cache", "Get"],
    ),
    ("cpuManagerPolicy", &["none", "static"]),
    ("hairpinMode", &["promiscuous-bridge", "hairpin-veth", "none"]),
    (
        "imagePullCredentialsVerificationPolicy",
        &[
            "NeverVerify",
            "NeverVerifyPreloadedImages",
            "NeverVerifyAllowlistedImages",
            "AlwaysVerify",
        ],
    ),
    ("kind", &["KubeletConfiguration"]),
    ("logging.format", &["text", "json"]),
    ("memoryManagerPolicy", &["None", "Static"]),
    ("memoryReservationPolicy", &["None", "TieredReservation"]),
    ("memorySwap.swapBehavior", &["NoSwap", "LimitedSwap"]),
    (
        "tlsMinVersion",
        &["VersionTLS10", "VersionTLS11", "VersionTLS12", "VersionTLS13"],
    ),
    (
        "topologyManagerPolicy",
        &["none", "best-effort", "restricted", "single-numa-node"],
    ),
    ("topologyManagerScope", &["container", "pod"]),
];
const SIGNALS: [&str; 9] = [
    "memory.available",
    "nodefs.available",
    "nodefs.inodesFree",
    "imagefs.available",
    "imagefs.inodesFree",
    "containerfs.available",
    "containerfs.inodesFree",
    "allocatableMemory.available",
    "pid.available",
];
const ENFORCEMENTS: [&str; 6] = [
    "pods",
    "none",
    "kube-reserved",
    "kube-reserved-compressible",
    "system-reserved",
    "system-reserved-compressible",
];
const RESERVATIONS: [&str; 2] = ["kubeReserved", "systemReserved"];
const THRESHOLD: &str = "a positive quantity such as 200Mi or 2G, or a percentage such as 5%";

/// Returns a message for each invalid value. Values of the wrong type are ignored.
pub(crate) fn problems(settings: &Value) -> Vec<String> {
    let mut check = Check {
        settings,
        problems: Vec::new(),
    };
    check.limits();
    check.formats();
    check.eviction();
    check.images();
    check.reservations();
    check.enforcement();
    check.shutdown();
    check.taints();
    check.problems
}

/// The value at a path such as `logging.format`; `null` if it is not set.
pub(crate) fn field<'a>(settings: &'a Value, path: &str) -> &'a Value {
    path.split('.').fold(settings, |value, key| &value[key])
}

struct Check<'a> {
    settings: &'a Value,
    problems: Vec<String>,
}

impl<'a> Check<'a> {
    fn limits(&mut self) {
        for (path, min, max) in RANGES {
            if self
                .integer(path)
                .is_some_and(|value| !(min..=max).contains(&value))
            {
                self.add(match max {
                    UNLIMITED => format!("{path} must be at least {min}"),
                    _ => format!("{path} must be between {min} and {max}"),
                });
            }
        }
        for (path, min, max) in DURATIONS {
            match self.seconds(path) {
                Some(seconds) if seconds < min => self.add(format!("{path} must be at least {min}s")),
                Some(seconds) if seconds > max => self.add(format!("{path} must be at most {max}s")),
                _ => {}
            }
        }

        if let Some(factor) = self.get("memoryThrottlingFactor").as_f64()
            && (factor <= 0.0 || factor > 1.0)
        {
            self.add("memoryThrottlingFactor must be above 0 and at most 1");
        }
        if let Some(ids) = self.integer("userNamespaces.idsPerPod")
            && (ids % 65536 != 0 || !(1..1 << 32).contains(&ids))
        {
            self.add("userNamespaces.idsPerPod must be a positive multiple of 65536, below 2^32");
        }
    }

    fn formats(&mut self) {
        for (path, choices) in CHOICES {
            if let Some(value) = self.text(path) {
                self.one_of(path, value, choices);
            }
        }

        if self
            .text("containerLogMaxSize")
            .is_some_and(|size| quantity(size).is_none())
        {
            self.add("containerLogMaxSize must be a quantity such as 10Mi");
        }
        if self
            .text("address")
            .is_some_and(|address| address.parse::<IpAddr>().is_err())
        {
            self.add("address must be an IP address");
        }
        if self.text("podLogsDir").is_some_and(|path| !is_clean_path(path)) {
            self.add("podLogsDir must be an absolute ASCII path, without `..` or a final slash");
        }
        if self.get("runOnce") == true {
            self.add("runOnce is no longer supported: remove it");
        }
        if self.get("enableSystemLogQuery") == true && self.get("enableSystemLogHandler") == false {
            self.add("enableSystemLogQuery needs enableSystemLogHandler: true");
        }
    }

    fn eviction(&mut self) {
        for path in ["evictionHard", "evictionSoft"] {
            self.mapping(path, &SIGNALS, THRESHOLD, |text| Limit::parse(text).is_some());
        }
        self.mapping(
            "evictionSoftGracePeriod",
            &SIGNALS,
            "a duration such as 1m30s",
            |text| duration_seconds(text).is_some_and(|seconds| seconds >= 0.0),
        );
        self.mapping("evictionMinimumReclaim", &SIGNALS, THRESHOLD, |text| {
            match text.strip_suffix('%') {
                Some(percent) => percent.parse().is_ok_and(|percent: f64| percent > 0.0),
                None => is_amount(text),
            }
        });

        for (signal, limit) in entries(self.get("evictionSoft")) {
            if Limit::parse(limit) != Some(Limit::Disabled)
                && self.get("evictionSoftGracePeriod")[signal].is_null()
            {
                self.add(format!(
                    "evictionSoft needs a grace period: add evictionSoftGracePeriod: {{{signal:?}: 1m}}"
                ));
            }
        }
    }

    fn images(&mut self) {
        let high = self.integer("imageGCHighThresholdPercent").unwrap_or(85);
        let low = self.integer("imageGCLowThresholdPercent").unwrap_or(80);
        if low >= high {
            self.add(format!(
                "imageGCHighThresholdPercent ({high}) must be above imageGCLowThresholdPercent ({low}): \
                 set both"
            ));
        }

        let age_min = self
            .seconds("imageMinimumGCAge")
            .filter(|age| *age != 0.0)
            .unwrap_or(120.0);
        if self
            .seconds("imageMaximumGCAge")
            .is_some_and(|age| age > 0.0 && age <= age_min)
        {
            self.add(format!(
                "imageMaximumGCAge must be above imageMinimumGCAge ({age_min}s)"
            ));
        }
        if self.get("serializeImagePulls") == true && self.integer("maxParallelImagePulls") > Some(1) {
            self.add("maxParallelImagePulls above 1 needs serializeImagePulls: false");
        }
        if !self.list("preloadedImagesVerificationAllowlist").is_empty()
            && self.text("imagePullCredentialsVerificationPolicy") != Some("NeverVerifyAllowlistedImages")
        {
            self.add(
                "preloadedImagesVerificationAllowlist needs imagePullCredentialsVerificationPolicy: \
                 NeverVerifyAllowlistedImages",
            );
        }
    }

    fn reservations(&mut self) {
        let resources = ["cpu", "memory", "ephemeral-storage", "pid"];
        for path in RESERVATIONS {
            self.mapping(path, &resources, "a quantity such as 500m or 200Mi", is_amount);
        }

        if let Some(cpus) = self.text("reservedSystemCPUs") {
            if !is_cpu_list(cpus) {
                self.add("reservedSystemCPUs must be a list of CPUs such as \"0-1,4\"");
            }
            if self
                .text("kubeReservedCgroup")
                .or(self.text("systemReservedCgroup"))
                .is_some()
            {
                self.add("reservedSystemCPUs excludes kubeReservedCgroup and systemReservedCgroup");
            }
        } else if self.text("cpuManagerPolicy") == Some("static") && reserved(self.settings, "cpu") <= 0.0 {
            self.add("cpuManagerPolicy: static needs reservedSystemCPUs, or cpu in systemReserved");
        }
        if self.text("memoryManagerPolicy") == Some("Static") && self.list("reservedMemory").is_empty() {
            self.add("memoryManagerPolicy: Static needs reservedMemory");
        }
        if self.text("systemCgroups").is_some() && self.text("cgroupRoot").is_none() {
            self.add("systemCgroups needs cgroupRoot, such as /");
        }
    }

    fn enforcement(&mut self) {
        const PATH: &str = "enforceNodeAllocatable";
        let mut levels: Vec<&str> = self.list(PATH).iter().filter_map(Value::as_str).collect();
        if self.get(PATH).is_null() {
            levels.push("pods");
        }

        let mut seen = Vec::new();
        for level in &levels {
            self.one_of(PATH, level, &ENFORCEMENTS);
            let level = level.trim_end_matches("-compressible");
            if seen.contains(&level) {
                self.add(format!("{PATH} must have {level:?} only once"));
            }
            seen.push(level);
        }

        for (level, cgroup) in [
            ("kube-reserved", "kubeReservedCgroup"),
            ("system-reserved", "systemReservedCgroup"),
        ] {
            if seen.contains(&level) && self.text(cgroup).is_none() {
                self.add(format!("{level} in {PATH} needs {cgroup}"));
            }
        }
        if levels.len() > 1 && levels.contains(&"none") {
            self.add(format!("none must be the only entry of {PATH}"));
        }
        if self.get("cgroupsPerQOS") == false && levels.iter().any(|level| *level != "none") {
            self.add(format!("cgroupsPerQOS: false needs {PATH}: []"));
        }
    }

    fn shutdown(&mut self) {
        let [total, critical] = ["shutdownGracePeriod", "shutdownGracePeriodCriticalPods"].map(|path| {
            let seconds = self.seconds(path).unwrap_or(0.0);
            if seconds != 0.0 && seconds < 1.0 {
                self.add(format!("{path} must be 0s, or at least 1s"));
            }
            seconds
        });

        if critical > total {
            self.add("shutdownGracePeriodCriticalPods must not exceed shutdownGracePeriod");
        }
        if total > 0.0 && !self.list("shutdownGracePeriodByPodPriority").is_empty() {
            self.add("shutdownGracePeriodByPodPriority excludes shutdownGracePeriod: remove one");
        }
    }

    /// Includes the rules of the API server, which would refuse the Node.
    fn taints(&mut self) {
        let mut seen = Vec::new();
        for (index, taint) in self.list("registerWithTaints").iter().enumerate() {
            let path = format!("registerWithTaints[{index}]");
            let [key, value, effect] =
                ["key", "value", "effect"].map(|name| taint[name].as_str().unwrap_or_default());

            if !names::qualified_name(key).is_empty() {
                self.add(format!("{path}.key must be a label key such as example.com/gpu"));
            }
            if !names::label_value(value).is_empty() {
                self.add(format!("{path}.value must be a label value such as team-a"));
            }
            self.one_of(
                &format!("{path}.effect"),
                effect,
                &["NoSchedule", "PreferNoSchedule", "NoExecute"],
            );
            if !taint["timeAdded"].is_null() {
                self.add(format!("{path}.timeAdded must not be set"));
            }
            if seen.contains(&(key, effect)) {
                self.add(format!("{path} repeats a key and its effect: remove it"));
            }
            seen.push((key, effect));
        }
    }

    fn mapping(&mut self, path: &str, keys: &[&str], expected: &str, is_valid: fn(&str) -> bool) {
        for (key, value) in entries(self.get(path)) {
            self.one_of(&format!("the key {key:?} of {path}"), key, keys);
            if !is_valid(value) {
                self.add(format!("{path}.{} must be {expected}", key.escape_debug()));
            }
        }
    }

    fn one_of(&mut self, subject: &str, value: &str, choices: &[&str]) {
        if !choices.contains(&value) {
            self.add(format!("{subject} must be one of {}", choices.join(", ")));
        }
    }

    fn add(&mut self, problem: impl Into<String>) {
        self.problems.push(problem.into());
    }

    fn get(&self, path: &str) -> &'a Value {
        field(self.settings, path)
    }

    fn integer(&self, path: &str) -> Option<i64> {
        self.get(path).as_i64()
    }

    fn text(&self, path: &str) -> Option<&'a str> {
        self.get(path).as_str().filter(|text| !text.is_empty())
    }

    fn seconds(&self, path: &str) -> Option<f64> {
        duration_seconds(self.text(path)?)
    }

    fn list(&self, path: &str) -> &'a [Value] {
        self.get(path).as_array().map_or(&[], Vec::as_slice)
    }
}

/// The amount of a resource that is withheld from pods.
pub(crate) fn reserved(settings: &Value, resource: &str) -> f64 {
    RESERVATIONS
        .iter()
        .filter_map(|path| quantity(settings[path][resource].as_str()?))
        .sum()
}

fn is_amount(text: &str) -> bool {
    quantity(text).is_some_and(|amount| amount >= 0.0)
}

fn is_clean_path(path: &str) -> bool {
    path.is_ascii()
        && path
            .strip_prefix('/')
            .is_some_and(|rest| rest.split('/').all(|name| !matches!(name, "" | "." | "..")))
}

fn is_cpu_list(text: &str) -> bool {
    text.split(',').all(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        matches!((first.parse::<u32>(), last.parse::<u32>()), (Ok(first), Ok(last)) if first <= last)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_that_stop_a_kubelet_are_reported_with_their_field() {
        for line in include_str!("cases.txt")
            .lines()
            .filter(|line| !line.starts_with('#'))
        {
            let (expected, fields) = line.split_once(" | ").unwrap();
            let settings: Value = serde_saphyr::from_str(&format!("{{{fields}}}")).unwrap();

            match &problems(&settings)[..] {
                [] => assert_eq!(expected, "ok", "{line}"),
                [problem] => assert!(problem.starts_with(expected), "{line}: {problem}"),
                several => panic!("{line}: {several:?}"),
            }
        }
    }
}
