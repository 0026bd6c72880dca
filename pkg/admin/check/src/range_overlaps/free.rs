//! Suggests ranges that are free on a host.

use ipnet::IpNet;
use svcnet_api::types::CidrList;

use super::{Conflict, Host, RangeKind, Ranges};

/// Private networks (RFC 1918, 6598 and 4193) in the order of preference: those of Kubernetes and k3s first.
const PODS: [&str; 9] = [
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
const SERVICES: [&str; 9] = [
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
    for (kind, range, candidates, other) in [
        (RangeKind::Pods, &ranges.pods, PODS, &ranges.services),
        (RangeKind::Services, &ranges.services, SERVICES, &ranges.pods),
    ] {
        let in_conflict = |net: &IpNet| conflicts.iter().any(|c| c.kind == kind && c.range == *net);
        if !range.iter().any(|net| in_conflict(&net)) {
            continue;
        }
        let replaced: Option<Vec<String>> = range
            .iter()
            .map(|net| {
                if in_conflict(&net) {
                    free(&net, &candidates, other, host).map(|net| net.to_string())
                } else {
                    Some(net.to_string())
                }
            })
            .collect();
        flags.push(format!("--{} {}", kind.flag(), replaced?.join(",")));
    }
    Some(flags.join(" "))
}

fn free(instead_of: &IpNet, candidates: &[&str], other: &CidrList, host: &Host) -> Option<IpNet> {
    let candidates = candidates.iter().filter_map(|text| text.parse::<IpNet>().ok());
    let mut same_family = candidates.filter(|net| net.addr().is_ipv4() == instead_of.addr().is_ipv4());
    let meet = |a: &IpNet, b: &IpNet| a.contains(b) || b.contains(a);
    same_family.find(|net| {
        let routed = host
            .routes
            .iter()
            .any(|(to, _)| to.prefix_len() > 0 && meet(to, net));
        let needed = host.needed.iter().any(|(address, _)| net.contains(address));
        !routed && !needed && !other.iter().any(|range| meet(&range, net))
    })
}
