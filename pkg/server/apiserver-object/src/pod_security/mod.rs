//! Pod Security admission: evaluates pods against the Pod Security Standards that the labels of their
//! namespace select. Rules and messages are those of k8s.io/pod-security-admission in the served version of
//! Kubernetes, without exemptions or cluster-wide defaults.

mod baseline;
mod pod;
mod policy;
mod restricted;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde_json::Value;
use svcnet_api::{Fields as _, Kind};

use self::pod::{Pod, Violation};
use self::policy::Level;
pub use self::policy::{PREFIX, Policy, Standard};

/// The outcome of the admission of a pod or a pod template.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Verdict {
    pub denial: Option<String>,
    pub warning: Option<String>,
    /// Annotations of the audit event, without [`PREFIX`].
    pub annotations: Vec<(&'static str, String)>,
}

/// Enforces, audits and warns about a pod.
pub fn admit_pod(policy: &Policy, pod: &Value) -> Verdict {
    let mut verdict = admit_template(policy, pod);
    let enforced = ("enforce-policy", policy.enforce.to_string());
    verdict.annotations.push(enforced);

    if let Some(violations) = describe(policy.enforce, pod) {
        verdict.denial = Some(format!("violates {violations}"));
        verdict.warning = None;
    }
    verdict
}

/// Audits and warns about a pod template. Its pods are subject to enforcement when a controller creates them.
pub fn admit_template(policy: &Policy, template: &Value) -> Verdict {
    let mut verdict = Verdict {
        warning: would_violate(policy.warn, template),
        ..Verdict::default()
    };

    if !policy.errors.is_empty() {
        let errors = svcnet_api::FieldError::list(&policy.errors);
        let error = ("error", format!("Failed to parse policy: {errors}"));
        verdict.annotations.push(error);
    }

    if let Some(violations) = would_violate(policy.audit, template) {
        verdict.annotations.push(("audit-violations", violations));
    }

    verdict
}

fn would_violate(standard: Standard, template: &Value) -> Option<String> {
    let violations = describe(standard, template)?;
    Some(format!("would violate {violations}"))
}

/// The JSON pointer of the pod template in the objects of a kind.
pub fn template_pointer(kind: &Kind) -> Option<&'static str> {
    match (kind.group, kind.plural) {
        ("", "podtemplates") => Some("/template"),
        ("", "replicationcontrollers")
        | ("apps", "daemonsets" | "deployments" | "replicasets" | "statefulsets")
        | ("batch", "jobs") => Some("/spec/template"),
        ("batch", "cronjobs") => Some("/spec/jobTemplate/spec/template"),
        _ => None,
    }
}

/// Whether an update of a pod can start a new process. Other updates are exempt, so that a pod that predates
/// the policy can still be labelled, scheduled and released from its finalizers.
pub fn starts_containers(old: &Value, new: &Value) -> bool {
    fn images(pod: &Value) -> impl Iterator<Item = (&str, &str)> {
        Pod::new(pod)
            .containers()
            .map(|container| (container.text("name"), container.text("image")))
    }

    !images(old).eq(images(new))
}

/// The existing pods of a namespace that violate a new enforced standard, grouped by their violations.
#[derive(Debug)]
pub struct Survey {
    standard: Standard,
    checked: usize,
    /// Keyed by the reasons of the violations.
    groups: BTreeMap<String, PodGroup>,
}

/// Pods with the same violations.
#[derive(Debug, Default)]
struct PodGroup {
    /// The name that sorts first.
    first: String,
    count: usize,
}

impl Survey {
    pub fn new(standard: Standard) -> Self {
        Self {
            standard,
            checked: 0,
            groups: BTreeMap::new(),
        }
    }

    pub fn add(&mut self, pod: &Value) {
        self.checked += 1;
        let violations = violations(self.standard, pod);
        if violations.is_empty() {
            return;
        }

        let reasons: Vec<&str> = violations.iter().map(|violation| violation.reason).collect();
        let name = pod["metadata"].text("name");
        let group = self.groups.entry(reasons.join(", ")).or_default();
        if group.count == 0 || name < group.first.as_str() {
            group.first = name.to_string();
        }
        group.count += 1;
    }

    /// `total` is the number of pods in the namespace, including those that were not checked.
    pub fn warnings(&self, namespace: &str, total: usize) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.checked < total {
            warnings.push(format!(
                "new PodSecurity enforce level only checked against the first {} of {total} existing pods",
                self.checked
            ));
        }

        if !self.groups.is_empty() {
            warnings.push(format!(
                "existing pods in namespace \"{namespace}\" violate the new PodSecurity enforce level \"{}\"",
                self.standard
            ));
        }

        let mut lines: Vec<String> = Vec::new();
        for (reasons, PodGroup { first, count }) in &self.groups {
            lines.push(match count - 1 {
                0 => format!("{first}: {reasons}"),
                1 => format!("{first} (and 1 other pod): {reasons}"),
                others => format!("{first} (and {others} other pods): {reasons}"),
            });
        }

        lines.sort();
        warnings.extend(lines);
        warnings
    }
}

/// `PodSecurity "baseline:latest": REASON (DETAIL), …`, or `None` if the pod meets the standard.
fn describe(standard: Standard, pod: &Value) -> Option<String> {
    let violations = violations(standard, pod);
    if violations.is_empty() {
        return None;
    }

    let texts: Vec<String> = violations.iter().map(ToString::to_string).collect();
    Some(format!("PodSecurity \"{standard}\": {}", texts.join(", ")))
}

/// The checks run in Kubernetes' order. A restricted check replaces the baseline check of the same field.
fn violations(standard: Standard, pod: &Value) -> Vec<Violation> {
    if standard.level == Level::Privileged {
        return Vec::new();
    }

    let pod = Pod::new(pod);
    let minor = standard.minor();
    // Validation refuses these fields on Windows pods.
    let is_windows = minor >= 25 && pod.spec["os"]["name"] == "windows";
    // Root in a user namespace has no privileges on the host.
    let has_user_namespace = minor >= 35 && pod.spec["hostUsers"] == false;

    let mut found = vec![baseline::app_armor(pod)];
    if !standard.is_restricted_since(22) {
        found.push(baseline::capabilities(pod));
    }

    found.push(baseline::host_namespaces(pod));
    if !standard.is_restricted_since(0) {
        found.push(baseline::host_path_volumes(pod));
    }

    found.push(baseline::host_ports(pod));
    if minor >= 34 {
        found.push(baseline::probe_hosts(pod));
    }

    found.push(baseline::privileged(pod));
    if !standard.is_restricted_since(35) && !has_user_namespace {
        found.push(baseline::proc_mount(pod));
    }

    found.push(baseline::se_linux(pod, minor));
    if minor < 19 {
        found.push(baseline::seccomp_annotations(pod));
    } else if !standard.is_restricted_since(19) {
        found.push(baseline::seccomp(pod));
    }

    found.push(baseline::sysctls(pod, minor));
    found.push(baseline::host_process(pod));

    if standard.is_restricted_since(8) && !is_windows {
        found.push(restricted::privilege_escalation(pod));
    }
    if standard.is_restricted_since(22) && !is_windows {
        found.push(restricted::capabilities(pod));
    }

    if standard.is_restricted_since(35) {
        found.push(baseline::proc_mount(pod));
    }
    if standard.is_restricted_since(0) {
        found.push(restricted::volume_types(pod));
    }

    if standard.is_restricted_since(0) && !has_user_namespace {
        found.push(restricted::run_as_non_root(pod));
    }
    if standard.is_restricted_since(23) && !has_user_namespace {
        found.push(restricted::run_as_user(pod));
    }
    if standard.is_restricted_since(19) && !is_windows {
        found.push(restricted::seccomp(pod));
    }

    found.into_iter().flatten().collect()
}
