//! Pods that a kubelet rejects, or whose sandboxes keep failing. An Event outlasts its cause, so it counts
//! only while the state of the pods confirms it.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use svcnet_model::read::condition::ConditionStatus;
use svcnet_model::read::pod;
use svcnet_model::types::{ObjectKey, Pod};
use svcnet_why::Cluster;

use super::nodes::ready_kubelets;
use crate::catalogue::FindingId as Id;
use crate::finding::{Detail, Finding};
use crate::host_health::Hosts;
use crate::pod_warnings::{PodWarning, PodWarnings};
use crate::{abbreviated_list, count};

/// One or two attempts may fail while a host boots.
const ATTEMPTS_MIN: i64 = 3;
/// A kubelet retries a sandbox every 10 to 15 seconds, and a controller replaces a rejected pod at once.
const AGE_SECONDS_MAX: i64 = 45;
/// After 25 Events about a pod, some of which may be lost, a kubelet sends one every 5 minutes
/// (`client-go/tools/record`). An attempt that times out takes 4 minutes.
const THROTTLED_EVENTS_MIN: i64 = 20;
const SLOW_AGE_SECONDS_MAX: i64 = 360;

/// Starts the reason for a lack of any resource, as in `OutOfpods`.
const SHORTAGE_PREFIX: &str = "OutOf";
/// The other reasons of a kubelet's admission, except for pressure and shutdown.
const REJECTIONS: [&str; 16] = [
    "AppArmor",
    "InitContainerRestartPolicyForbidden",
    "InvalidNodeInfo",
    "NodeAffinity",
    "NodePorts",
    "PodFeatureUnsupported",
    "PodLevelResourcesNotSupported",
    "PodOSNotSupported",
    "PodOSSelectorNodeLabelDoesNotMatch",
    "SMTAlignmentError",
    "SupplementalGroupsPolicyNotSupported",
    "SysctlForbidden",
    "TaintToleration",
    "TopologyAffinityError",
    "UnexpectedAdmissionError",
    "VolumeAttachmentLimitExceeded",
];

/// The pods of a node that fail in the same way.
struct Group<'a> {
    example: &'a PodWarning,
    pods: BTreeSet<ObjectKey>,
    /// The replacements of rejected pods for which no node has room.
    waiting: BTreeSet<ObjectKey>,
}

pub(super) fn check(cluster: &Cluster, hosts: &Hosts<'_>, warnings: &PodWarnings) -> Vec<Finding> {
    let nodes = ready_kubelets(cluster);
    let pods = cluster.pods.iter();
    let pods = pods.filter(|pod| pod.metadata.deletion_timestamp.is_none());

    let mut by_controller: HashMap<&str, Vec<&Pod>> = HashMap::new();
    for pod in pods.clone().filter(|pod| pod::phase(pod) != "Failed") {
        if let Some(uid) = controller(pod) {
            by_controller.entry(uid).or_default().push(pod);
        }
    }

    let mut groups = BTreeMap::new();
    for pod in pods {
        let Some(node) = pod::node_name(pod).filter(|node| nodes.contains(node)) else {
            continue;
        };
        let clock_offset = hosts
            .get(node)
            .map_or(0, |host| host.time.duration_since(host.received_at).as_secs());
        let node_time = warnings.read_at.as_second() + clock_offset;

        let mut waiting = Vec::new();
        let (id, kind, example) = if let Some(failure) = sandbox_failure(pod, warnings.of(pod), node_time) {
            (
                Id::PodSandboxFailed,
                without_identifiers(runtime_error(failure)),
                failure,
            )
        } else if let Some(rejection) = rejection(pod, warnings.of(pod)) {
            // A pod without a controller stays down. Others are kept after they have been replaced.
            if let Some(uid) = controller(pod) {
                let siblings = by_controller.get(uid).map_or(&[][..], Vec::as_slice);
                waiting.extend(
                    siblings
                        .iter()
                        .copied()
                        .filter(|other| lacks_same_resource(other, rejection)),
                );
                let is_recent = (node_time - rejection.last.as_second()).abs() <= AGE_SECONDS_MAX;
                if waiting.is_empty() && (!is_recent || siblings.iter().any(|other| replaces(other, pod))) {
                    continue;
                }
            }
            (Id::PodsRejected, kind_of(rejection).to_string(), rejection)
        } else {
            continue;
        };

        let group = groups.entry((id, node, kind)).or_insert_with(|| Group {
            example,
            pods: BTreeSet::new(),
            waiting: BTreeSet::new(),
        });
        group.pods.insert(ObjectKey::of(&pod.metadata));
        group
            .waiting
            .extend(waiting.iter().map(|pod| ObjectKey::of(&pod.metadata)));
    }

    let groups = groups.into_iter();
    groups
        .map(|((id, node, _), group)| finding(id, node, group))
        .collect()
}

/// The last of several failures since the pod lost its sandbox. `node_time` is in Unix seconds.
fn sandbox_failure<'a>(pod: &Pod, warnings: &'a [PodWarning], node_time: i64) -> Option<&'a PodWarning> {
    let sandbox = pod::condition(pod, "PodReadyToStartContainers")?;
    if pod::has_finished(pod) || !ConditionStatus::False.matches(&sandbox.status) {
        return None;
    }

    let since = sandbox.last_transition_time.as_ref()?.0;
    let failures = warnings
        .iter()
        .filter(|warning| warning.reason == "FailedCreatePodSandBox" && warning.last >= since);
    let latest = failures.clone().max_by_key(|failure| failure.last)?;
    // The count of an older Event includes earlier outages, so only its duration shows repetition.
    let attempts: i64 = failures
        .filter(|failure| {
            failure.first >= since || failure.last.duration_since(since).as_secs() > AGE_SECONDS_MAX
        })
        .map(|failure| failure.count)
        .sum();

    let events: i64 = warnings.iter().map(|warning| warning.count).sum();
    let age_max = if events >= THROTTLED_EVENTS_MIN || latest.message.contains("DeadlineExceeded") {
        SLOW_AGE_SECONDS_MAX
    } else {
        AGE_SECONDS_MAX
    };
    (attempts >= ATTEMPTS_MIN && (node_time - latest.last.as_second()).abs() <= age_max).then_some(latest)
}

fn rejection<'a>(pod: &Pod, warnings: &'a [PodWarning]) -> Option<&'a PodWarning> {
    if pod::phase(pod) != "Failed" {
        return None;
    }
    warnings.iter().find(|warning| {
        warning.reason.starts_with(SHORTAGE_PREFIX) || REJECTIONS.contains(&warning.reason.as_str())
    })
}

/// Tenants choose the names of extended resources, so those share one finding.
fn kind_of(rejection: &PodWarning) -> &str {
    match rejection.reason.strip_prefix(SHORTAGE_PREFIX) {
        None | Some("pods" | "cpu" | "memory" | "ephemeral-storage") => &rejection.reason,
        Some(_) => SHORTAGE_PREFIX,
    }
}

/// The UID of the pod's controller.
fn controller(pod: &Pod) -> Option<&str> {
    let mut owners = pod.metadata.owner_references.iter().flatten();
    Some(&owners.find(|owner| owner.controller == Some(true))?.uid)
}

fn replaces(sibling: &Pod, rejected: &Pod) -> bool {
    // A kubelet reports the containers of a pod once it has admitted it.
    pod::containers(sibling).next().is_some()
        && sibling.metadata.creation_timestamp >= rejected.metadata.creation_timestamp
}

/// Whether the scheduler finds no node for a pod, for lack of the resource that caused the rejection.
fn lacks_same_resource(pod: &Pod, rejection: &PodWarning) -> bool {
    let Some(message) = pod::condition(pod, "PodScheduled").and_then(|found| found.message.as_deref()) else {
        return false;
    };
    match rejection.reason.strip_prefix(SHORTAGE_PREFIX) {
        Some("pods") => message.contains("Too many pods"),
        Some(resource) => message.contains(&format!("Insufficient {resource}")),
        None => false,
    }
}

/// The message without the prefixes of the kubelet, gRPC and containerd.
fn runtime_error(failure: &PodWarning) -> &str {
    let prefixes = ["OCI runtime create failed: ", " desc = ", "pod sandbox: "];
    let parts = prefixes
        .into_iter()
        .find_map(|prefix| failure.message.split_once(prefix));
    parts.map_or(failure.message.as_str(), |(_, error)| {
        error.trim_end_matches(": unknown")
    })
}

/// Removes the IDs, names and paths in which the messages for one cause differ.
fn without_identifiers(message: &str) -> String {
    message
        .split_whitespace()
        .filter(|word| !word.contains(|c: char| c.is_ascii_digit() || c == '"' || c == '/'))
        .collect()
}

fn finding(id: Id, node: &str, mut group: Group<'_>) -> Finding {
    let pods = format!(
        "{} ({})",
        count(group.pods.len(), "pod"),
        abbreviated_list(&group.pods)
    );
    let PodWarning { reason, message, .. } = group.example;
    let cause = if id == Id::PodsRejected {
        format!("the kubelet has rejected {pods}: {reason:.100}: {message:.400}")
    } else {
        format!(
            "creating a sandbox keeps failing for {pods}: {:.1000}",
            runtime_error(group.example)
        )
    };
    let remedy = match reason.as_str() {
        "OutOfpods" => {
            "raise maxPods in kubelet.yaml or run fewer pods, then recreate those without a controller"
        }
        _ => id.remedy(),
    };

    group.pods.append(&mut group.waiting);
    Finding::of_node(id, node, cause)
        .remedy(remedy)
        .detail(Detail::Pods(group.pods))
}
