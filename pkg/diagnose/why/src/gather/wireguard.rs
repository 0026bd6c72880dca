//! Reads the state of the WireGuard peers from the agent's status.

use std::collections::BTreeMap;
use std::net::IpAddr;

use svcnet_model::wellknown::{RELAYED_NAME, VXLAN_NAME, WIREGUARD_NAME, component};
use svcnet_netlink::Rtnl;
use svcnet_overlay::OverlayStatus;
use svcnet_overlay::wireguard::{Path, PeerStatus};
use svcnet_runtime::reported;

use super::LocalNode;

pub(super) fn peers(local_node: &LocalNode) -> BTreeMap<String, PeerStatus> {
    let status = local_node.agent.as_ref().ok();
    let overlay = status.and_then(|status| reported::<OverlayStatus>(status, component::OVERLAY));
    let wireguard = overlay.and_then(|overlay| overlay.wireguard);
    wireguard.map(|wireguard| wireguard.peers).unwrap_or_default()
}

/// The link that should carry traffic to a peer's pod. Either of WireGuard's links is valid at any time.
pub(super) fn expected_link(rtnl: &mut Rtnl, peer: Option<&PeerStatus>, pod: IpAddr) -> &'static str {
    if peer.is_none_or(|peer| peer.path == Path::Unencrypted) {
        return VXLAN_NAME;
    }
    let routed = rtnl.route_to(pod).ok().flatten().map(|route| route.link);
    match rtnl.link(RELAYED_NAME) {
        Ok(Some(relayed)) if Some(relayed.index) == routed => RELAYED_NAME,
        _ => WIREGUARD_NAME,
    }
}
