//! The desired kernel parameters.

use std::collections::BTreeMap;

use svcnet_model::types::PodCidr;
use svcnet_model::wellknown::{BRIDGE_NAME, VXLAN_NAME};

use super::{Facts, IPV6_FORWARD, accept_ra, is_ipv6};
use crate::tunnels::Tunnels;

/// Enables forwarding and disables redirects: the node routes between its pods although they share a link,
/// and a redirect would make them try to connect directly. The kernel sends redirects if either `all` or the
/// link allows it.
pub(super) fn sysctls(
    pods: &[PodCidr],
    facts: &Facts,
    encapsulates: bool,
    tunnels: Option<&Tunnels>,
) -> BTreeMap<String, &'static str> {
    let has_bridge = !facts.gateways.is_empty();
    let mut sysctls = BTreeMap::new();

    if let Some(tunnels) = tunnels {
        // Two nodes choose their paths to each other independently, so replies may arrive on another link.
        let mut links: Vec<&str> = tunnels.ports.keys().map(|channel| channel.link()).collect();
        if encapsulates {
            links.push(VXLAN_NAME);
        }
        for link in links {
            sysctls.insert(format!("net/ipv4/conf/{link}/rp_filter"), "2");
            sysctls.insert(send_redirects(link), "0");
        }
    }

    // Relays forward IPv4 in every cluster.
    if tunnels.is_some() || pods.iter().any(|cidr| !is_ipv6(cidr)) {
        sysctls.insert("net/ipv4/ip_forward".to_string(), "1");
        sysctls.insert(send_redirects("all"), "0");
        if encapsulates {
            sysctls.insert(send_redirects(VXLAN_NAME), "0");
        }
        if has_bridge {
            sysctls.insert(send_redirects(BRIDGE_NAME), "0");
        }
    }

    if pods.iter().any(is_ipv6) {
        sysctls.insert(IPV6_FORWARD.to_string(), "1");
        sysctls.extend(facts.advertised.iter().map(|link| (accept_ra(link), "2")));
        if has_bridge {
            // Neighbour solicitations for pods come from the bridge's address. Duplicate address detection
            // would delay them, and the first packet of the first pod.
            sysctls.insert(format!("net/ipv6/conf/{BRIDGE_NAME}/accept_dad"), "0");
        }
    }

    sysctls
}

fn send_redirects(link: &str) -> String {
    format!("net/ipv4/conf/{link}/send_redirects")
}
