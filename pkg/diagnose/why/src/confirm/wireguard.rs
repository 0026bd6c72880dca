//! The WireGuard path to an endpoint's node, as the agent reports it.

use svcnet_api::wellknown::WIREGUARD_LINKS;
use svcnet_overlay::wireguard::{Path, PeerStatus};

use crate::explain::Endpoint;
use crate::observations::{Hop, Observations};
use crate::reason::{Reason, reason};

fn peer<'a>(endpoint: &'a Endpoint, seen: &'a Observations) -> Option<(&'a String, &'a PeerStatus)> {
    seen.wireguard.get_key_value(endpoint.node.as_ref()?)
}

/// Fails if there is no path.
pub(super) fn check(endpoint: &Endpoint, seen: &Observations) -> Result<(), Reason> {
    let Some((node, peer)) = peer(endpoint, seen).filter(|(_, peer)| peer.path == Path::None) else {
        return Ok(());
    };
    let (from, cause) = (&seen.node, peer.cause.as_deref().unwrap_or_default());
    Err(reason!("NoWireguardPath", {node, cause}, "{from} has no WireGuard path to {node}: {cause}"))
}

/// Describes a hop into a tunnel, which has no neighbour to check.
pub(super) fn describe(endpoint: &Endpoint, hop: &Hop, seen: &Observations) -> Option<String> {
    let how = peer(endpoint, seen).map(|(_, peer)| format!(", {peer}"));
    let is_tunnel = WIREGUARD_LINKS.contains(&hop.link.name.as_str());
    is_tunnel.then(|| format!("; in WireGuard{}", how.unwrap_or_default()))
}
