//! `svcnet status -o json`.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::Serialize;
use svcnet_overlay::OverlayStatus;
use svcnet_runtime::refusals::Refused;
use svcnet_runtime::undecodable::Undecodable;

use crate::api_failure::api_error_text;
use crate::cluster::ClusterStatus;
use crate::cluster_findings::{ClusterFindings, Sections};
use crate::finding::Finding;
use crate::host::HostStatus;
use crate::host::findings::fault_text;

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Report<'a> {
    /// Whether no finding is an error. This determines the exit status.
    healthy: bool,
    findings: &'a [Finding],
    /// Absent on a machine that is not a node.
    #[serde(skip_serializing_if = "Option::is_none")]
    host: Option<Host<'a>>,
    #[serde(flatten)]
    cluster: Option<Sections<'a>>,
    /// Why the cluster's status is missing.
    #[serde(skip_serializing_if = "Option::is_none")]
    api_error: Option<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Host<'a> {
    ready: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<&'a str>,
    roles: BTreeMap<&'a str, Role<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    overlay: Option<&'a OverlayStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pod_network: Option<PodNetwork>,
    #[serde(skip_serializing_if = "Option::is_none")]
    proxy: Option<Proxy>,
    /// Kinds that the agent may not watch, and why.
    #[serde(skip_serializing_if = "Option::is_none")]
    refused_watches: Option<&'a Refused>,
    /// Objects that the agent cannot decode, and why.
    #[serde(skip_serializing_if = "Option::is_none")]
    undecodable_objects: Option<&'a Undecodable>,
    /// A full disk, and pods without their network.
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    losses: &'a [String],
}

#[derive(Debug, Serialize)]
struct Role<'a> {
    ready: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'a str>,
}

/// Results of the probes from this host's pod network.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct PodNetwork {
    other_nodes: usize,
    faults: Vec<String>,
    other_software: Vec<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Proxy {
    mode: String,
    frontends: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_sync: Option<Timestamp>,
    /// The number of operations by which the kernel differs from the desired state; absent if they cannot be
    /// compared.
    #[serde(skip_serializing_if = "Option::is_none")]
    missing_operations: Option<usize>,
}

pub fn json(host: &HostStatus, cluster: &ClusterStatus) -> serde_json::Result<String> {
    let host = cluster.host(host);
    let report = Report {
        healthy: host.is_none_or(HostStatus::is_healthy) && cluster.is_healthy(),
        findings: cluster.findings(),
        host: host.map(|host| host_json(host, cluster)),
        cluster: cluster.cluster.as_ref().ok().map(ClusterFindings::sections),
        api_error: cluster.cluster.as_ref().err().map(api_error_text),
    };
    serde_json::to_string_pretty(&report)
}

fn host_json<'a>(host: &'a HostStatus, cluster: &'a ClusterStatus) -> Host<'a> {
    let roles = host.roles.iter().map(|(name, part)| {
        let role = Role {
            ready: part.ready,
            reason: part.reason.as_deref(),
        };
        (name.as_str(), role)
    });

    Host {
        ready: host.problem.is_none(),
        problem: host.problem.as_deref(),
        roles: roles.collect(),
        overlay: host.overlay.as_ref(),
        pod_network: host.probes.as_ref().map(|probes| PodNetwork {
            other_nodes: probes.peers,
            faults: probes.faults.iter().map(fault_text).collect(),
            other_software: probes.leftovers.iter().map(ToString::to_string).collect(),
        }),
        proxy: cluster.proxy.as_ref().map(|proxy| Proxy {
            mode: proxy.facts.mode.to_string(),
            frontends: proxy.facts.frontends,
            last_sync: proxy.facts.last_sync,
            missing_operations: proxy.missing_operations.as_ref().ok().copied(),
        }),
        refused_watches: host.refused_watches.as_ref(),
        undecodable_objects: if host.undecodable.0.is_empty() {
            None
        } else {
            Some(&host.undecodable)
        },
        losses: &cluster.missing_resources,
    }
}
