//! Fields of Pods.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{PodCondition, Toleration};
use serde_json::Value;

use super::condition::ConditionStatus;
use crate::fields::Fields as _;
use crate::types::pod::{Container, ContainerStatus, PodSpec};
use crate::types::{Pod, Protocol, legacy};

/// A port that a container declares.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ContainerPort<'a> {
    pub name: Option<&'a str>,
    pub protocol: Protocol,
    pub number: u16,
}

pub fn phase(pod: &Pod) -> &str {
    pod.status
        .as_ref()
        .and_then(|status| status.phase.as_deref())
        .unwrap_or("Pending")
}

/// Whether all containers of a pod have terminated, and none will restart.
pub fn has_finished(pod: &Pod) -> bool {
    matches!(phase(pod), "Succeeded" | "Failed")
}

/// The addresses of a pod, primary first. Empty once the pod has finished, because they may have been reused.
pub fn addresses(pod: &Pod) -> Vec<IpAddr> {
    let Some(status) = &pod.status else {
        return Vec::new();
    };
    if has_finished(pod) {
        return Vec::new();
    }

    let mut seen = BTreeSet::new();
    status
        .pod_ips
        .iter()
        .flatten()
        .map(|ip| &ip.ip)
        .chain(&status.pod_ip)
        .filter_map(|text| legacy::address(text))
        .filter(|address| seen.insert(*address))
        .collect()
}

/// Whether a pod has the addresses of its node instead of its own.
pub fn is_on_host_network(pod: &Pod) -> bool {
    pod.spec.as_ref().and_then(|spec| spec.host_network) == Some(true)
}

/// The node that a pod is bound to.
pub fn node_name(pod: &Pod) -> Option<&str> {
    pod.spec
        .as_ref()?
        .node_name
        .as_deref()
        .filter(|name| !name.is_empty())
}

pub fn condition<'a>(pod: &'a Pod, type_: &str) -> Option<&'a PodCondition> {
    let conditions = pod.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|condition| condition.type_ == type_)
}

pub fn ready(pod: &Pod) -> Option<&PodCondition> {
    condition(pod, "Ready")
}

pub fn is_ready(pod: &Pod) -> bool {
    ready(pod).is_some_and(|ready| ConditionStatus::True.matches(&ready.status))
}

/// The ports of the containers that keep running, sidecars included.
pub fn ports(pod: &Pod) -> impl Iterator<Item = ContainerPort<'_>> {
    declared_ports(pod).filter_map(container_port)
}

/// The pod's host ports: `hostIP` (`None` for all addresses), `hostPort`, and the container port.
pub fn host_ports(pod: &Pod) -> impl Iterator<Item = (Option<IpAddr>, u16, ContainerPort<'_>)> {
    declared_ports(pod).filter_map(|port| {
        let number = port.host_port?;
        let number = u16::try_from(number).ok()?;
        if number == 0 {
            return None;
        }

        let target = container_port(port)?;
        let host_ip = port
            .host_ip
            .as_ref()
            .and_then(|text| text.parse::<IpAddr>().ok())
            .filter(|address| !address.is_unspecified());

        Some((host_ip, number, target))
    })
}

/// The regular containers, followed by the sidecars.
pub fn long_running_containers(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    let sidecars = spec
        .init_containers
        .iter()
        .flatten()
        .filter(|container| container.restart_policy.as_deref() == Some("Always"));
    spec.containers.iter().chain(sidecars)
}

fn declared_ports(pod: &Pod) -> impl Iterator<Item = &k8s_openapi::api::core::v1::ContainerPort> {
    pod.spec
        .iter()
        .flat_map(long_running_containers)
        .flat_map(|container| container.ports.iter().flatten())
}

fn container_port(port: &k8s_openapi::api::core::v1::ContainerPort) -> Option<ContainerPort<'_>> {
    Some(ContainerPort {
        name: port.name.as_deref().filter(|name| !name.is_empty()),
        protocol: Protocol::parse(port.protocol.as_deref())?,
        number: u16::try_from(port.container_port).ok()?,
    })
}

/// The containers that a kubelet has reported, in the order in which it starts them.
pub fn containers(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    pod.status.iter().flat_map(|status| {
        status
            .init_container_statuses
            .iter()
            .chain(&status.container_statuses)
            .flatten()
    })
}

/// Names of the PersistentVolumeClaims that a pod mounts, without its [`ephemeral_claims`].
pub fn claims(pod: &Pod) -> impl Iterator<Item = &str> {
    pod.spec.iter().flat_map(PodSpec::claims)
}

/// Names of the claims of a pod's generic ephemeral volumes. The pod may only use those that it controls,
/// because anyone can take such a name.
pub fn ephemeral_claims(pod: &Pod) -> impl Iterator<Item = String> {
    let pod_name = pod.metadata.name.as_deref().unwrap_or_default();
    pod.spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten())
        .filter(|volume| {
            let claim = volume.persistent_volume_claim.as_ref();
            claim.is_some_and(|claim| claim.claim_name.is_empty())
        })
        .map(move |volume| ephemeral_claim_name(pod_name, &volume.name))
}

pub fn ephemeral_claim_name(pod: &str, volume: &str) -> String {
    format!("{pod}-{volume}")
}

/// The `volumeClaimTemplate` of a generic ephemeral volume. [`Pod`] does not store it, so this takes JSON.
pub fn claim_template<'a>(pod: &'a Value, volume_name: &str) -> Option<&'a Value> {
    let volumes = pod["spec"].list("volumes");
    let volume = volumes.iter().find(|volume| volume.text("name") == volume_name)?;
    volume["ephemeral"].get("volumeClaimTemplate")
}

/// Whether a pod no longer needs its volumes: it has finished, or is being deleted and runs no container
/// (kubernetes, pkg/volume/util, `IsPodTerminated`). Unlike there, ephemeral containers do not count,
/// because [`Pod`] does not store their statuses.
pub fn is_terminated(pod: &Pod) -> bool {
    has_finished(pod) || (pod.metadata.deletion_timestamp.is_some() && !containers(pod).any(may_be_running))
}

fn may_be_running(container: &ContainerStatus) -> bool {
    container
        .state
        .as_ref()
        .is_none_or(|state| state.terminated.is_none() && state.waiting.is_none())
}

/// Whether only finalizers keep a pod: its kubelet has confirmed the deletion, or that was forced.
pub fn is_shut_down(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some() && pod.metadata.deletion_grace_period_seconds == Some(0)
}

/// `hostname` and `subdomain`: the pod's own name in the domain of a headless Service.
pub fn hostname_and_subdomain(pod: &Pod) -> Option<(&str, &str)> {
    let spec = pod.spec.as_ref()?;
    let hostname = spec.hostname.as_deref()?;
    let subdomain = spec.subdomain.as_deref()?;
    if hostname.is_empty() || subdomain.is_empty() {
        return None;
    }

    Some((hostname, subdomain))
}

pub fn tolerations(pod: &Pod) -> &[Toleration] {
    pod.spec
        .as_ref()
        .and_then(|spec| spec.tolerations.as_deref())
        .unwrap_or_default()
}
