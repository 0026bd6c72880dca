//! Suggests ranges that are free on a host.

use ipnet::IpNet;
use svcnet_model::types::CidrList;

use super::{Conflict, Host, RangeKind, Ranges, intersect};

/// Private networks (RFC 1918, 6598 and 4193) in the order of preference: those of Kubernetes and k3s first.
const POD_CANDIDATES: [&str; 9] = [
    "10.244.0.0/16",
    "10.42.0.0/16",
    "172.20.0.0/16",
    "172.28.0.0/16",
    "192.168.128.0/18",
    "100.72.0.0/16",
    "fd00:244::/56",
    "fd42:244::/56",
    "fd8c:244::/56",
];
const SERVICE_CANDIDATES: [&str; 9] = [
    "10.96.0.0/16",
    "10.43.0.0/16",
    "172.21.0.0/16",
    "172.29.0.0/16",
    "192.168.192.0/18",
    "100.73.0.0/16",
    "fd00:96::/112",
    "fd42:96::/112",
    "fd8c:96::/112",
];

/// Suggests flags that replace the conflicting ranges. Returns `None` if no candidate is free.
pub(super) fn suggest(ranges: &Ranges, conflicts: &[Conflict], host: &Host) -> Option<String> {
    let mut flags = Vec::new();
    for kind in [RangeKind::Pods, RangeKind::Services] {
        let (range, other) = match kind {
            RangeKind::Pods => (&ranges.pods, &ranges.services),
            RangeKind::Services => (&ranges.services, &ranges.pods),
        };
        if !range.iter().any(|net| is_in_conflict(conflicts, kind, net)) {
            continue;
        }

        let mut replaced = Vec::new();
        for net in range.iter() {
            let replacement = if is_in_conflict(conflicts, kind, net) {
                find_free_range(&net, candidates(kind), other, host)?
            } else {
                net
            };
            replaced.push(replacement.to_string());
        }
        flags.push(format!("--{} {}", kind.flag(), replaced.join(",")));
    }

    Some(flags.join(" "))
}

fn candidates(kind: RangeKind) -> &'static [&'static str] {
    match kind {
        RangeKind::Pods => &POD_CANDIDATES,
        RangeKind::Services => &SERVICE_CANDIDATES,
    }
}

fn is_in_conflict(conflicts: &[Conflict], kind: RangeKind, net: IpNet) -> bool {
    conflicts
        .iter()
        .any(|conflict| conflict.kind == kind && conflict.range == net)
}

fn find_free_range(conflicting: &IpNet, candidates: &[&str], other: &CidrList, host: &Host) -> Option<IpNet> {
    candidates
        .iter()
        .filter_map(|text| text.parse::<IpNet>().ok())
        .filter(|net| net.addr().is_ipv4() == conflicting.addr().is_ipv4())
        .find(|net| is_free(net, other, host))
}

fn is_free(net: &IpNet, other: &CidrList, host: &Host) -> bool {
    let is_routed = host
        .routes
        .iter()
        .any(|(destination, _)| destination.prefix_len() > 0 && intersect(destination, net));
    let is_needed = host.needed.iter().any(|(address, _)| net.contains(address));
    !is_routed && !is_needed && !other.iter().any(|range| intersect(&range, net))
}
