//! Reports the local agent's findings about the pod network.

use svcnet_model::wellknown::component;
use svcnet_overlay::OverlayStatus;
use svcnet_overlay::wireguard::{Path, WireguardStatus};
use svcnet_readiness::Facts;
use svcnet_runtime::{Status, reported};

use crate::finding::{Finding, Verdict};

/// Whether an agent runs here whose roles are ready, and whose probes all pass.
pub(crate) fn is_healthy(status: &Status) -> bool {
    let probes = reported::<Facts>(status, component::PROBE);
    probes.is_some_and(|facts| facts.faults.is_empty()) && status.values().all(|role| role.reason.is_none())
}

/// Faults that the agent found.
pub fn pod_network(status: &Status) -> Vec<Finding> {
    const WHAT: &str = "pod network";
    let mut findings = Vec::new();

    if let Some(facts) = reported::<Facts>(status, component::PROBE) {
        for fault in facts.faults {
            let verdict = match &fault.cause {
                Some(cause) if cause.is_local() => Verdict::Missing,
                _ => Verdict::Optional,
            };
            findings.push(Finding::new(WHAT, verdict, fault.to_string()));
        }
    }

    let Some(overlay) = reported::<OverlayStatus>(status, component::OVERLAY) else {
        return findings;
    };
    for (node, reason) in overlay.unreachable {
        let detail = format!("no route to pods of {node}: {reason}");
        findings.push(Finding::new(WHAT, Verdict::Optional, detail));
    }
    if let Some(reason) = overlay.lacks_wireguard {
        findings.push(Finding::new(WHAT, Verdict::Optional, reason));
    }
    if let Some(wireguard) = &overlay.wireguard {
        findings.extend(path_findings(wireguard));
    }

    findings
}

fn path_findings(wireguard: &WireguardStatus) -> impl Iterator<Item = Finding> {
    wireguard.peers.iter().map(|(node, peer)| {
        let verdict = match peer.path {
            Path::None | Path::Unencrypted => Verdict::Optional,
            Path::Direct { .. } | Path::Relayed { .. } | Path::Connecting => Verdict::Fine,
        };
        let detail = match &peer.cause {
            Some(cause) => format!("{peer}; {cause}"),
            None => peer.to_string(),
        };
        Finding::new(format!("path to {node}"), verdict, detail)
    })
}
