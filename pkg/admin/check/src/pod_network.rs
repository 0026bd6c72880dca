//! Reports the local agent's findings about the pod network.

use svcnet_overlay::OverlayStatus;
use svcnet_overlay::wireguard::{Path, WireguardStatus};
use svcnet_readiness::Facts;
use svcnet_runtime::{Status, reported};

use crate::finding::{Finding, Verdict};

/// Whether an agent runs here whose roles are ready, and whose probes all pass.
pub(crate) fn passes(status: &Status) -> bool {
    let probes = reported::<Facts>(status, "probe");
    probes.is_some_and(|facts| facts.faults.is_empty()) && status.values().all(|role| role.reason.is_none())
}

/// Faults that the agent found.
pub fn pod_network(status: &Status) -> Vec<Finding> {
    let finding = |verdict, detail: String| Finding::new("pod network", verdict, detail);
    let facts = reported::<Facts>(status, "probe");
    let faults = facts.into_iter().flat_map(|facts| facts.faults);
    let faults = faults.map(|fault| {
        let verdict = match &fault.cause {
            Some(cause) if cause.is_here() => Verdict::Missing,
            _ => Verdict::Optional,
        };
        finding(verdict, fault.to_string())
    });
    let overlay = reported::<OverlayStatus>(status, "overlay");
    let wireguard = overlay.as_ref().and_then(|overlay| overlay.wireguard.as_ref());
    let paths: Vec<Finding> = wireguard.into_iter().flat_map(paths).collect();
    let unencrypted = overlay
        .as_ref()
        .and_then(|overlay| overlay.lacks_wireguard.clone());
    let unencrypted = unencrypted.map(|why| finding(Verdict::Optional, why));
    let unreachable = overlay.into_iter().flat_map(|overlay| overlay.unreachable);
    let unreachable = unreachable
        .map(|(node, why)| finding(Verdict::Optional, format!("no route to pods of {node}: {why}")));
    faults
        .chain(unreachable)
        .chain(unencrypted)
        .chain(paths)
        .collect()
}

fn paths(wireguard: &WireguardStatus) -> impl Iterator<Item = Finding> {
    wireguard.peers.iter().map(|(node, peer)| {
        let verdict = match peer.path {
            Path::None | Path::Unencrypted => Verdict::Optional,
            Path::Direct { .. } | Path::Relayed { .. } | Path::Connecting => Verdict::Fine,
        };
        let cause = peer.cause.as_ref().map(|cause| format!("; {cause}"));
        Finding::new(
            format!("path to {node}"),
            verdict,
            format!("{peer}{}", cause.unwrap_or_default()),
        )
    })
}
