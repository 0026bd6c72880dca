//! The WireGuard path to an endpoint's node, as the agent reports it.

use svcnet_model::wellknown::WIREGUARD_LINKS;
use svcnet_overlay::wireguard::{Path, PeerStatus};

use crate::explain::Endpoint;
use crate::observations::{Hop, Observations};
use crate::reason::{Reason, reason};

fn peer<'a>(endpoint: &'a Endpoint, observed: &'a Observations) -> Option<(&'a String, &'a PeerStatus)> {
    observed.wireguard.get_key_value(endpoint.node.as_ref()?)
}

/// Fails if the agent has no WireGuard path to the endpoint's node.
pub(super) fn check(endpoint: &Endpoint, observed: &Observations) -> Result<(), Reason> {
    let Some((node, peer)) = peer(endpoint, observed) else {
        return Ok(());
    };
    if peer.path != Path::None {
        return Ok(());
    }

    let from = &observed.node;
    let cause = peer.cause.as_deref().unwrap_or_default();
    Err(reason!(NoWireguardPath, {node, cause}, "{from} has no WireGuard path to {node}: {cause}"))
}

/// Describes a hop into a tunnel, which has no neighbour to check.
pub(super) fn describe(endpoint: &Endpoint, hop: &Hop, observed: &Observations) -> Option<String> {
    if !WIREGUARD_LINKS.contains(&hop.link.name.as_str()) {
        return None;
    }

    Some(match peer(endpoint, observed) {
        Some((_, peer)) => format!("; in WireGuard, {peer}"),
        None => "; in WireGuard".to_string(),
    })
}
