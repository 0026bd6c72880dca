//! Decides whether an edit of kubelet.yaml would stop pods. Only changed fields count, so settings with
//! which a host already runs are never refused.

use serde_json::Value;

use crate::container_runtime::CgroupDriver;
use crate::supply::Supply;

const DEFAULT_MAX_PODS: u64 = 110;

#[derive(Debug)]
pub(super) struct Node {
    /// The configuration with which the kubelet last started.
    pub(super) configuration: Value,
    /// Whether the kubelet would use the same runtime without `containerRuntimeEndpoint`.
    pub(super) has_default_runtime: bool,
    /// The runtime's driver, if it is known.
    pub(super) cgroup_driver: Option<CgroupDriver>,
    /// `None` if the runtime does not respond.
    pub(super) running_pods: Option<usize>,
    /// The pods that run, or that will return after a shutdown.
    pub(super) pods: usize,
    pub(super) cpus: Option<usize>,
    pub(super) supplies: Vec<Supply>,
}

/// Whether the edit changes a field that [`problems`] reads.
pub(super) fn is_relevant(old: &Value, new: &Value) -> bool {
    const FIELDS: [&str; 9] = [
        "cgroupDriver",
        "cgroupRoot",
        "cgroupsPerQOS",
        "containerRuntimeEndpoint",
        "evictionHard",
        "evictionSoft",
        "maxPods",
        "mergeDefaultEvictionSettings",
        "podsPerCore",
    ];
    FIELDS.iter().any(|name| old[name] != new[name])
}

pub(super) fn problems(old: &Value, new: &Value, node: &Node) -> Vec<String> {
    let mut problems = Vec::new();
    if old["cgroupDriver"] != new["cgroupDriver"] {
        problems.extend(node.cgroup_driver.and_then(|driver| driver_mismatch(new, driver)));
    }
    for name in restarting_fields(old, new, node) {
        problems.push(format!(
            "another {name} would restart all pods, so it applies after `svcnet stop` and `svcnet start`"
        ));
    }

    // A kubelet admits all pods again when it starts, and those that it rejects fail for good.
    let (name, limit) = pod_limit(new, node.cpus);
    if limit < node.pods as u64 && limit < pod_limit(old, node.cpus).1 {
        problems.push(format!(
            "{name} allows only {limit} of this node's {} pods, so it applies once you have removed the others",
            node.pods
        ));
    }

    if node.pods > 0 {
        for supply in &node.supplies {
            if supply.crossed_threshold(old).is_none()
                && let Some(threshold) = supply.crossed_threshold(new)
            {
                problems.push(format!(
                    "{threshold} would evict pods now, so it applies once that much is free"
                ));
            }
        }
    }
    problems
}

pub(crate) fn driver_mismatch(settings: &Value, runtime: CgroupDriver) -> Option<String> {
    let own = text(settings, "cgroupDriver")?;
    let runtime = runtime.name();
    (own != runtime)
        .then(|| format!("cgroupDriver is {own}, but the container runtime uses {runtime}: remove the field"))
}

/// The changes after which the kubelet would not find the cgroups or the containers of running pods.
fn restarting_fields(old: &Value, new: &Value, node: &Node) -> Vec<&'static str> {
    let mut names = Vec::new();
    if node.running_pods == Some(0) {
        return names;
    }

    let replaces = |name| {
        old[name] != new[name] && text(new, name).is_some_and(|value| node.configuration[name] != value)
    };
    if node.cgroup_driver.is_none() && replaces("cgroupDriver") {
        names.push("cgroupDriver");
    }
    if text(old, "cgroupRoot").unwrap_or("/") != text(new, "cgroupRoot").unwrap_or("/") {
        names.push("cgroupRoot");
    }
    if (old["cgroupsPerQOS"] == false) != (new["cgroupsPerQOS"] == false) {
        names.push("cgroupsPerQOS");
    }
    let returns_to_default = !node.has_default_runtime
        && text(old, "containerRuntimeEndpoint").is_some()
        && text(new, "containerRuntimeEndpoint").is_none();
    // It must be possible to leave a runtime that no longer exists.
    if node.running_pods.is_some() && (replaces("containerRuntimeEndpoint") || returns_to_default) {
        names.push("containerRuntimeEndpoint");
    }
    names
}

/// The field that limits the number of pods, and that number. Zero selects a field's default.
fn pod_limit(settings: &Value, cpus: Option<usize>) -> (&'static str, u64) {
    let number = |name: &str| settings[name].as_u64().filter(|number| *number > 0);
    let max_pods = number("maxPods").unwrap_or(DEFAULT_MAX_PODS);
    match number("podsPerCore")
        .zip(cpus)
        .map(|(pods, cpus)| pods * cpus as u64)
    {
        Some(limit) if limit < max_pods => ("podsPerCore", limit),
        _ => ("maxPods", max_pods),
    }
}

fn text<'a>(settings: &'a Value, name: &str) -> Option<&'a str> {
    settings[name].as_str().filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node() -> Node {
        Node {
            configuration: json!({"cgroupDriver": "systemd", "containerRuntimeEndpoint": "unix:///a"}),
            has_default_runtime: true,
            cgroup_driver: Some(CgroupDriver::Systemd),
            running_pods: Some(4),
            pods: 4,
            cpus: Some(2),
            supplies: vec![Supply {
                signal: "nodefs.available",
                path: None,
                capacity: 1000,
                free: 200,
            }],
        }
    }

    fn edit(node: &Node, old: &str, new: &str) -> String {
        let [old, new]: [Value; 2] =
            [old, new].map(|text| serde_saphyr::from_str(&format!("{{{text}}}")).unwrap());
        let problems = problems(&old, &new, node);
        assert!(problems.is_empty() || is_relevant(&old, &new), "{new}");
        problems.concat()
    }

    #[test]
    fn a_setting_that_stops_pods_is_refused_unless_it_is_in_effect() {
        for (new, expected) in [
            ("cgroupDriver: cgroupfs", "the container runtime uses systemd"),
            ("cgroupRoot: /pods", "another cgroupRoot"),
            ("cgroupsPerQOS: false", "another cgroupsPerQOS"),
            ("containerRuntimeEndpoint: /b", "another containerRuntimeEndpoint"),
            ("maxPods: 3", "maxPods allows only 3 of this node's 4 pods"),
            ("podsPerCore: 1", "podsPerCore allows only 2"),
            ("evictionHard: {nodefs.available: 21%}", "would evict"),
            ("evictionSoft: {nodefs.available: 1k}", "would evict"),
        ] {
            assert!(edit(&node(), "", new).contains(expected), "{new}");
            assert_eq!(edit(&node(), new, new), "");
        }
    }

    #[test]
    fn harmless_edits_and_improvements_apply() {
        for (old, new) in [
            ("", "cgroupDriver: systemd, cgroupRoot: /, cgroupsPerQOS: true"),
            ("", "containerRuntimeEndpoint: 'unix:///a'"),
            ("", "maxPods: 4, podsPerCore: 2"),
            ("", "maxPods: 0, podsPerCore: 0"),
            ("", "evictionHard: {nodefs.available: 20%}"),
            ("", "evictionHard: {nodefs.available: 100%}"),
            ("cgroupDriver: cgroupfs", ""),
            ("maxPods: 2", "maxPods: 3"),
            (
                "evictionHard: {nodefs.available: 40%}",
                "evictionHard: {nodefs.available: 30%}",
            ),
        ] {
            assert_eq!(edit(&node(), old, new), "", "{new}");
        }
    }

    #[test]
    fn removing_the_endpoint_waits_if_that_selects_another_runtime() {
        let old = "containerRuntimeEndpoint: 'unix:///a'";
        assert_eq!(edit(&node(), old, ""), "");

        let node = Node {
            has_default_runtime: false,
            ..node()
        };
        assert!(edit(&node, old, "").contains("another containerRuntimeEndpoint"));
    }

    #[test]
    fn stopped_pods_may_change_their_cgroups_but_must_still_fit() {
        let node = Node {
            running_pods: Some(0),
            ..node()
        };
        assert_eq!(edit(&node, "", "cgroupRoot: /pods"), "");
        assert_ne!(edit(&node, "", "maxPods: 3"), "");
        assert_ne!(edit(&node, "", "cgroupDriver: cgroupfs"), "");
    }

    #[test]
    fn a_silent_runtime_may_have_pods_but_can_be_replaced() {
        let node = Node {
            running_pods: None,
            cgroup_driver: None,
            ..node()
        };
        assert_ne!(edit(&node, "", "cgroupDriver: cgroupfs"), "");
        assert_eq!(edit(&node, "", "containerRuntimeEndpoint: /b, maxPods: 50"), "");
    }
}
