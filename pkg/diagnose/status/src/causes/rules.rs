//! Which finding about a host explains which other one.

use std::collections::HashMap;

use crate::catalogue::FindingId as Id;
use crate::finding::{Detail, Finding, PullFault};
use crate::host_health::{DiskUse, Failure};

/// Returns the index of each finding's direct cause.
pub(super) fn direct_causes(findings: &[Finding], local_server: Option<&str>) -> Vec<Option<usize>> {
    let mut by_node: HashMap<&str, Vec<usize>> = HashMap::new();
    for (index, finding) in findings.iter().enumerate() {
        if let Some(node) = finding.node.as_deref().filter(|_| finding.is_error()) {
            by_node.entry(node).or_default().push(index);
        }
    }

    let lost_quorum = findings
        .iter()
        .position(|finding| finding.id == Id::EtcdQuorumLost);
    let direct_cause = |effect: &Finding| match effect.id {
        // Without the API, all findings are about this host or etcd.
        Id::ApiUnreachable => findings
            .iter()
            .position(|cause| stops_api(cause, effect, local_server.is_some())),
        // A server cannot update the admin kubeconfig, for example for a new CA, until it has its data.
        Id::ApiAccessDenied => findings.iter().position(|cause| {
            cause.id == Id::DataDirectoryMissing && mentions(effect, &["ca of another cluster"])
        }),
        Id::EtcdQuorumLost | Id::DatastoreUnchecked => findings.iter().position(|cause| {
            let mut failed = findings
                .iter()
                .filter(|finding| finding.id == Id::EtcdMemberFailed);
            cause.id == Id::EtcdDown && failed.all(|member| member.node == cause.node)
        }),
        Id::OverlayRouteMissing => findings.iter().position(|cause| is_awaited_peer(cause, effect)),
        _ => {
            // A server's own features, such as manifests, name no node.
            let node = effect
                .node
                .as_deref()
                .or(local_server.filter(|_| effect.id == Id::ManifestFailed))?;
            let mut candidates = by_node.get(node)?.iter().copied();
            candidates
                .find(|cause| explains(&findings[*cause], effect))
                .or_else(|| {
                    // Agents reconnect some seconds after the quorum has returned.
                    let is_disconnected = effect.id == Id::AgentDown && effect.detail == Detail::SilentHost;
                    // A server whose member has failed too is a cause of the lost quorum.
                    let is_failed_member = |other: &usize| findings[*other].id == Id::EtcdMemberFailed;
                    lost_quorum.filter(|_| is_disconnected && !by_node[node].iter().any(is_failed_member))
                })
        }
    };

    // This cause is on a server, and has the node that it cuts off as its object.
    let blocked_path = |effect: &Finding| {
        let is_unexplained = effect.id == Id::NodeNotReady && direct_cause(effect).is_none();
        if effect.detail != Detail::SilentHost && !is_unexplained {
            return None;
        }
        findings
            .iter()
            .position(|cause| cause.id == Id::ApiPathBlocked && cause.object == effect.object)
    };
    findings
        .iter()
        .map(|effect| blocked_path(effect).or_else(|| direct_cause(effect)))
        .collect()
}

/// Every node lacks a route to a new one until the controllers have assigned its pod CIDR.
fn is_awaited_peer(cause: &Finding, effect: &Finding) -> bool {
    cause.id == Id::RoleNotReady
        && mentions(cause, &["waiting for a pod cidr"])
        && cause
            .node
            .as_ref()
            .is_some_and(|peer| mentions(effect, &[&format!("pods of {peer}: its node has no pod cidr")]))
}

fn stops_api(cause: &Finding, effect: &Finding, is_on_server: bool) -> bool {
    match cause.id {
        Id::EtcdQuorumLost | Id::EtcdServerExcluded | Id::EtcdServerRestored => true,
        // An agent's kubeconfig is in the directory.
        Id::DataDirectoryMissing => true,
        Id::DiskUnavailable => cause.is_disk_of(DiskUse::Data),
        Id::AgentDown | Id::EtcdDown | Id::NodeAddressLost => is_on_server,
        Id::ConntrackFull => !mentions(effect, &["refused", "certificate"]),
        Id::RoleNotReady => is_on_server && mentions(cause, &["start: "]),
        _ => is_on_server && fails_writes(cause, DiskUse::Data, effect),
    }
}

/// Both findings are about the same node.
fn explains(cause: &Finding, effect: &Finding) -> bool {
    match (&effect.detail, effect.id) {
        _ if cause.id == Id::ConntrackFull => needs_new_connections(effect),
        (Detail::Service(failure), _) => stops_service(cause, effect, *failure),
        (Detail::Pulls(fault, _), _) => match fault {
            PullFault::Lookup => cause.detail == Detail::HostResolvers,
            PullFault::Disk => cause.is_disk_of(DiskUse::Pods),
            PullFault::Runtime => cause.id == Id::ContainerdDown,
            PullFault::CertificateDate => cause.id == Id::ClockWrong,
            _ => false,
        },
        (_, Id::PodSandboxFailed) => fails_sandboxes(cause, effect),
        (_, Id::NodeNotReady) => matches!(
            cause.id,
            Id::KubeletDown
                | Id::ContainerdDown
                | Id::AgentDown
                | Id::DataDirectoryMissing
                | Id::NodeAddressLost
        ),
        // An agent's report lists its volumes.
        (_, Id::AgentDown) => match cause.id {
            Id::DiskUnavailable => cause.is_disk_of(DiskUse::Data) || cause.is_disk_of(DiskUse::Volumes),
            id => matches!(id, Id::DataDirectoryMissing | Id::NodeAddressLost),
        },
        (_, Id::RoleNotReady) => match cause.id {
            Id::DataDirectoryMissing | Id::NodeAddressLost | Id::AgentDown => true,
            Id::EtcdDown => mentions(effect, &["etcd", "store"]),
            _ => fails_writes(cause, DiskUse::Data, effect),
        },
        (_, Id::EtcdMemberFailed) => match cause.id {
            Id::EtcdDown | Id::NodeAddressLost | Id::DataDirectoryMissing => true,
            // Such a server does not start its member.
            Id::EtcdServerExcluded | Id::EtcdServerRestored => true,
            // etcd exits if it cannot write. Its clients notice that before its service is reported as down.
            Id::DiskFull | Id::DiskReadOnly if has_exited(effect) => cause.is_disk_of(DiskUse::Data),
            _ => cause.detail == Detail::SilentHost || fails_writes(cause, DiskUse::Data, effect),
        },
        (_, Id::NodePathBroken | Id::ProbeFailed) => cause.id == Id::NodeAddressLost,
        (_, Id::HostUnchecked) => {
            let hides_files = matches!(cause.id, Id::DataDirectoryMissing | Id::DiskUnavailable);
            hides_files && mentions(effect, &["its files cannot be read"])
        }
        _ if mentions(effect, &["its heartbeats do not arrive"]) => {
            matches!(
                cause.id,
                Id::AgentDown | Id::NodeNotReady | Id::DataDirectoryMissing | Id::NodeAddressLost
            )
        }
        (_, Id::AnnouncerNotReady) => cause.id == Id::NodeNotReady,
        (_, Id::CacheUnavailable | Id::ManifestFailed) => fails_writes(cause, DiskUse::Data, effect),
        (_, Id::SnapshotFailed) => cause.id != Id::DiskPressure && cause.is_disk_of(DiskUse::Snapshots),
        (_, Id::ImageImportFailed) => match cause.id {
            Id::ContainerdDown => mentions(effect, &["sandbox image", ".sock"]),
            _ => fails_writes(cause, DiskUse::Pods, effect),
        },
        (_, Id::DiskNearlyFull) => {
            cause.id == Id::DiskPressure
                && effect.is_disk_of(DiskUse::Pods)
                && mentions(cause, &["kubelet reports"])
        }
        (_, Id::VolumeDiskMissing) => fails_writes(cause, DiskUse::Volumes, effect),
        // Its remedy is the message about the disk.
        (_, Id::ClaimDirectoryMissing) => {
            cause.id == Id::VolumeDiskMissing && cause.cause.ends_with(&effect.remedy)
        }
        _ => false,
    }
}

fn needs_new_connections(effect: &Finding) -> bool {
    match (&effect.detail, effect.id) {
        // The health checks of these services use TCP.
        (Detail::Service(failure), id) => *failure == Failure::Hung && id != Id::ContainerdDown,
        (Detail::Pulls(fault, _), _) => matches!(fault, PullFault::Lookup | PullFault::Connection),
        (_, Id::NodeNotReady) => mentions(effect, &["podnetworknotready"]),
        (_, Id::RoleNotReady) => effect.cause == "not ready: its pod network probes fail",
        (_, Id::AgentDown) => !mentions(effect, &["refused", "not running"]),
        (_, id) => matches!(
            id,
            Id::NodePathBroken
                | Id::ProbeFailed
                | Id::PodNetworkNotReady
                | Id::UpstreamDnsDown
                | Id::DnsResolverFailed
        ),
    }
}

fn fails_sandboxes(cause: &Finding, effect: &Finding) -> bool {
    match cause.id {
        // Without either, there is no further attempt.
        Id::ContainerdDown | Id::KubeletDown => true,
        Id::AgentDown | Id::RoleNotReady | Id::DataDirectoryMissing | Id::PodAddressesExhausted => {
            mentions(effect, &["setup network", "pod network"]) && !reports_failed_write(effect)
        }
        Id::DiskUnavailable => cause.is_disk_of(DiskUse::Pods),
        Id::ImageImportFailed => mentions(cause, &["sandbox image"]) && mentions(effect, &["sandbox image"]),
        Id::UpstreamDnsDown => cause.detail == Detail::HostResolvers && mentions(effect, &[": lookup "]),
        Id::MemoryPressure => mentions(effect, &["cannot allocate memory"]),
        Id::PidPressure => mentions(effect, &["resource temporarily unavailable"]),
        _ => fails_writes(cause, DiskUse::Pods, effect) || fails_writes(cause, DiskUse::Data, effect),
    }
}

fn stops_service(cause: &Finding, effect: &Finding, failure: Failure) -> bool {
    let uses_pod_disk = matches!(effect.id, Id::KubeletDown | Id::ContainerdDown);
    let is_its_disk = cause.is_disk_of(DiskUse::Data) || (uses_pod_disk && cause.is_disk_of(DiskUse::Pods));

    match (failure, cause.id) {
        // `svcnet stop` stops all of svcnet's services, and one command starts them.
        (Failure::Stopped, Id::AgentDown) => {
            effect.id != Id::AgentDown && cause.detail == effect.detail && cause.command == effect.command
        }
        // A service is ordered after the mount. No other repair starts a stopped one.
        (_, Id::DataDirectoryMissing) => failure != Failure::Hung,
        (Failure::Stopped, _) => false,
        (_, Id::DiskUnavailable) => is_its_disk,
        (Failure::Hung, _) => false,
        // A full disk may have no room for the log either.
        (_, Id::DiskFull | Id::DiskReadOnly) => {
            is_its_disk && (reports_failed_write(effect) || !mentions(effect, &["last error"]))
        }
        (_, Id::EtcdServerExcluded | Id::EtcdServerRestored) => {
            let refuses_to_start = mentions(effect, &["excluded from etcd", "restored from a backup"]);
            effect.id == Id::AgentDown && (refuses_to_start || !mentions(effect, &["last error"]))
        }
        (_, Id::ContainerdDown) => effect.id == Id::KubeletDown,
        // `svcnet kubelet` waits for the agent.
        (Failure::NotListening, Id::AgentDown) => effect.id == Id::KubeletDown,
        (Failure::NotListening, Id::RoleNotReady) => {
            effect.id == Id::KubeletDown && mentions(effect, &["agent"])
        }
        (_, Id::NodeAddressLost) => mentions(effect, &["address"]),
        _ => rejects_settings(cause, effect),
    }
}

fn rejects_settings(cause: &Finding, effect: &Finding) -> bool {
    let Detail::Settings { file, has_fallback } = &cause.detail else {
        return false;
    };
    let is_its_file = matches!(
        (cause.id, effect.id),
        (Id::ConfigInvalid, Id::AgentDown)
            | (Id::KubeletSettingsInvalid, Id::KubeletDown)
            | (Id::RegistriesInvalid, Id::ContainerdDown)
    );

    let prevents_start = is_its_file && effect.id == Id::AgentDown && !has_fallback;
    // Every service reads config.yaml, and starts a list of several errors with this phrase.
    let lists_errors = cause.id == Id::ConfigInvalid && mentions(effect, &["the configuration has"]);
    let names_its_settings = is_its_file && mentions(effect, &["config", "feature gate"]);
    prevents_start || effect.cause.contains(file) || lists_errors || names_its_settings
}

fn fails_writes(cause: &Finding, use_: DiskUse, effect: &Finding) -> bool {
    cause.is_disk_of(use_) && reports_failed_write(effect)
}

fn has_exited(member: &Finding) -> bool {
    mentions(
        member,
        &[
            "connection reset",
            "connection refused",
            "connection closed",
            "broken pipe",
        ],
    )
}

fn reports_failed_write(finding: &Finding) -> bool {
    mentions(
        finding,
        &["no space", "is full", "read-only", "input/output error"],
    )
}

fn mentions(finding: &Finding, phrases: &[&str]) -> bool {
    let text = finding.cause.to_lowercase();
    phrases.iter().any(|phrase| text.contains(phrase))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::ObjectRef;

    #[test]
    fn a_missing_data_directory_explains_only_an_outdated_ca() {
        let denied = |text: &str| Finding::new(Id::ApiAccessDenied, ObjectRef::cluster(), text.to_string());
        let findings = [
            denied("the server's certificate is signed by the CA of another cluster"),
            denied("the server's certificate has expired"),
            Finding::of_node(Id::DataDirectoryMissing, "this host", "/srv/data is missing"),
        ];

        assert_eq!(direct_causes(&findings, None), [Some(2), None, None]);
        assert_eq!(direct_causes(&findings[..2], None), [None, None]);
    }

    #[test]
    fn a_full_data_disk_explains_only_a_member_that_has_exited() {
        let cause_of = |use_: DiskUse, node: &str, reason: &str| {
            let disk = Finding {
                detail: Detail::Disk([use_].into()),
                ..Finding::of_node(Id::DiskFull, "s1", "the disk is full")
            };
            let text = format!("the etcd member {node} has failed: {reason}");
            direct_causes(&[disk, Finding::of_node(Id::EtcdMemberFailed, node, text)], None)[1]
        };

        for exited in [
            "192.168.1.11:2379: Connection reset by peer (os error 104)",
            "192.168.1.11:2379: Connection refused (os error 111)",
        ] {
            assert_eq!(cause_of(DiskUse::Data, "s1", exited), Some(0));
            assert_eq!(cause_of(DiskUse::Volumes, "s1", exited), None);
            assert_eq!(cause_of(DiskUse::Data, "s2", exited), None);
        }
        for cut_off in ["no connection within 3s", "it has no leader"] {
            assert_eq!(cause_of(DiskUse::Data, "s1", cut_off), None);
        }
    }

    #[test]
    fn only_the_routes_to_a_node_that_waits_for_its_pod_cidr_are_its_consequences() {
        let no_route = |text: &str| {
            Finding::of_node(
                Id::OverlayRouteMissing,
                "n1",
                format!("no route to pods of {text}"),
            )
        };
        let findings = [
            Finding::of_node(
                Id::RoleNotReady,
                "n2",
                "not ready: overlay: waiting for a pod CIDR for this node",
            ),
            Finding::of_node(Id::RoleNotReady, "n3", "not ready: proxy: starting"),
            no_route("n2: its Node has no pod CIDR"),
            no_route("n22: its Node has no pod CIDR"),
            no_route("n3: its Node has no pod CIDR"),
            no_route("n2: its pod CIDR 10.244.1.0/24 is also assigned to another Node"),
        ];

        assert_eq!(
            direct_causes(&findings, None),
            [None, None, Some(0), None, None, None]
        );
    }
}
