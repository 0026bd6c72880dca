//! Failing image pulls, by registry and reason.

use std::collections::{BTreeMap, BTreeSet};

use svcnet_host_kubelet::images::ImageName;
use svcnet_model::read::pod;
use svcnet_model::types::ObjectKey;
use svcnet_model::types::pod::ContainerStatus;
use svcnet_why::{Cluster, findings};

use super::nodes::ready_kubelets;
use crate::catalogue::FindingId as Id;
use crate::finding::{Detail, Finding, ObjectRef, PullFault};
use crate::{abbreviated_list, count};

/// The reasons of a container that waits after a failed pull (`k8s.io/kubernetes/pkg/kubelet/images`).
const WAITING_REASONS: [&str; 3] = ["ErrImagePull", "ImagePullBackOff", "RegistryUnavailable"];
/// The first phrase that a message contains decides. Each has a space, so no image name contains one.
const PHRASES: [(&str, PullFault); 18] = [
    ("no space left", PullFault::Disk),
    ("read-only file system", PullFault::Disk),
    ("dial unix", PullFault::Runtime),
    ("no such host", PullFault::UnknownHost),
    (": lookup ", PullFault::Lookup),
    ("expired or is not yet valid", PullFault::CertificateDate),
    ("x509: ", PullFault::Certificate),
    ("too many requests", PullFault::RateLimit),
    ("proxy authentication", PullFault::Proxy),
    ("access denied", PullFault::Access),
    ("401 unauthorized", PullFault::Access),
    ("403 forbidden", PullFault::Access),
    ("authorization failed", PullFault::Access),
    ("not found", PullFault::UnknownImage),
    ("manifest unknown", PullFault::UnknownImage),
    ("dial tcp", PullFault::Connection),
    (" timeout", PullFault::Connection),
    ("connection reset", PullFault::Connection),
];

#[derive(Default)]
struct Group<'a> {
    images: BTreeSet<&'a str>,
    nodes: BTreeSet<&'a str>,
    pods: BTreeSet<ObjectKey>,
    /// The message of one of the pods.
    message: &'a str,
}

pub(super) fn check(cluster: &Cluster) -> Vec<Finding> {
    let nodes = ready_kubelets(cluster);
    let mut groups: BTreeMap<(String, PullFault, Option<&str>), Group<'_>> = BTreeMap::new();
    for pod in &cluster.pods {
        let Some(node) = pod::node_name(pod).filter(|node| nodes.contains(node)) else {
            continue;
        };
        if pod::has_finished(pod) || pod.metadata.deletion_timestamp.is_some() {
            continue;
        }

        for (image, message) in pod::containers(pod).filter_map(failed_pull) {
            let Ok(name) = image.parse::<ImageName>() else {
                continue;
            };
            let registry = name.as_str().split('/').next().unwrap_or_default();
            let fault = classify(message);

            let key = (registry.to_string(), fault, may_be_local(fault).then_some(node));
            let group = groups.entry(key).or_default();
            group.images.insert(image);
            group.nodes.insert(node);
            group.pods.insert(ObjectKey::of(&pod.metadata));
            group.message = message;
        }
    }

    let groups = groups.into_iter();
    groups
        .map(|((registry, fault, _), group)| finding(&registry, fault, group))
        .collect()
}

/// Whether a finding is about pulls whose DNS queries fail. A sandbox needs an image too.
pub(super) fn is_lookup(finding: &Finding) -> bool {
    matches!(finding.detail, Detail::Pulls(PullFault::Lookup, _))
        || (finding.id == Id::PodSandboxFailed && classify(&finding.cause) == PullFault::Lookup)
}

/// The image and the kubelet's message.
fn failed_pull(container: &ContainerStatus) -> Option<(&str, &str)> {
    let waiting = container.state.as_ref()?.waiting.as_ref()?;
    if !WAITING_REASONS.contains(&waiting.reason.as_deref()?) {
        return None;
    }
    Some((
        container.image.as_deref()?,
        waiting.message.as_deref().unwrap_or_default(),
    ))
}

fn classify(message: &str) -> PullFault {
    let message = message.to_lowercase();
    let known = PHRASES.into_iter().find(|(phrase, _)| message.contains(phrase));
    match known.map_or(PullFault::Other, |(_, fault)| fault) {
        // A dead resolver also fails the lookup of a proxy.
        fault if fault != PullFault::Lookup && message.contains("proxyconnect ") => PullFault::Proxy,
        fault => fault,
    }
}

/// Whether the cause may be on the node, so that each node needs a finding of its own.
fn may_be_local(fault: PullFault) -> bool {
    matches!(
        fault,
        PullFault::Disk | PullFault::Runtime | PullFault::Lookup | PullFault::CertificateDate
    )
}

fn finding(registry: &str, fault: PullFault, group: Group<'_>) -> Finding {
    let remedy = match fault {
        PullFault::Disk => "check the node's disk",
        PullFault::Runtime => "check the node's container runtime",
        PullFault::Lookup => "check the node's resolver",
        PullFault::Proxy => "check the proxy, and its address and password in /etc/svcnet/proxy.env",
        PullFault::UnknownHost => "correct the registry's name, or add it to DNS",
        PullFault::CertificateDate => "check the node's clock and the registry's certificate",
        PullFault::Certificate => "correct the registry's certificate, or add its CA to registries.yaml",
        PullFault::RateLimit => "wait, or add credentials or a mirror to registries.yaml",
        PullFault::Access => {
            "correct the image's name, or the credentials in imagePullSecrets or registries.yaml"
        }
        PullFault::UnknownImage => "correct the image's name or tag, or put its archive in the images folder",
        PullFault::Connection | PullFault::Other => Id::ImagePullFailed.remedy(),
    };
    let why = match findings::pull_error(group.message) {
        "" => group.message,
        why => why,
    };

    let cause = format!(
        "{} on {} cannot pull {} from {registry}: {why:.400}",
        count(group.pods.len(), "pod"),
        abbreviated_list(&group.nodes),
        abbreviated_list(&group.images),
    );
    let only_node = group.nodes.first().filter(|_| group.nodes.len() == 1);
    Finding {
        node: only_node.map(ToString::to_string),
        ..Finding::new(Id::ImagePullFailed, ObjectRef::new("Registry", registry), cause)
    }
    .remedy(remedy)
    .detail(Detail::Pulls(fault, group.pods))
}
