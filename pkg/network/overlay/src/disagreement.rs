//! Detects conflicts about pod networks between this node's flags, the cluster and other programs.

use ipnet::IpNet;

use crate::Config;
use crate::view::{NodeNet, View};

/// The first setting that differs between this node's flags and the cluster.
pub fn disagreement(config: &Config, view: &View) -> Option<String> {
    match (
        pod_cidr_mismatch(config, view),
        service_cidr_mismatch(config, view),
    ) {
        (Some(pods), Some(services)) => Some(format!("{pods}; {services}")),
        (pods, services) => pods.or(services),
    }
}

/// Reports a Service range that differs from the cluster's. The cluster's DNS address is usually in that
/// range, so `--cluster-dns` may be wrong too.
fn service_cidr_mismatch(config: &Config, view: &View) -> Option<String> {
    let mut known = view.service_cidrs.iter().flat_map(|(_, nets)| nets).peekable();
    let first = *known.peek()?;
    let configured = config.service_cidr.primary();
    if known.any(|net| net.contains(&configured)) {
        return None;
    }

    Some(format!(
        "--service-cluster-ip-range {configured} does not match the cluster's {first}; pods may not reach \
         the cluster DNS either (--cluster-dns)"
    ))
}

/// Reports pod CIDRs outside of `--cluster-cidr`. They are used anyway, because the flag may be wrong. This
/// node's own pod CIDR is always used.
fn pod_cidr_mismatch(config: &Config, view: &View) -> Option<String> {
    let mut nodes = Vec::new();
    if let Some(own) = view.own() {
        nodes.push((view.own_name.as_str(), own));
    }
    if !view.is_range_certain {
        nodes.extend(view.peers());
    }

    let mut outside = nodes.into_iter().filter_map(|(name, node)| {
        let cidr = node
            .pod_cidrs
            .iter()
            .find(|cidr| !config.cluster_cidr.covers(**cidr))?;
        Some((name, cidr))
    });

    let (name, cidr) = outside.next()?;
    let range = &config.cluster_cidr;
    Some(match outside.count() {
        0 => format!("the pod CIDR {cidr} of {name} is outside --cluster-cidr {range}"),
        more => format!(
            "the pod CIDRs of {} nodes are outside --cluster-cidr {range}, such as {cidr} of {name}",
            more + 1
        ),
    })
}

/// Why some pods of a node are unreachable: another program's route to them is more specific.
pub(crate) fn route_conflict(foreign: &[(IpNet, String)], node: &NodeNet) -> Option<String> {
    let (net, link) = foreign.iter().find(|(net, _)| {
        node.pod_cidrs
            .iter()
            .any(|pods| pods.net().contains(net) && pods.net() != *net)
    })?;
    Some(format!(
        "a conflicting route sends packets for {net} to {link}; remedy: ip route delete {net} dev {link}"
    ))
}
