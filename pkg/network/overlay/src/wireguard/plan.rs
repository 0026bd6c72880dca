//! The changes that give a device its desired peers without dropping packets of other peers.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use svcnet_model::wireguard::PublicKey;
use svcnet_netlink::wireguard::{Change, Device, Key, Peer, PeerChange};

use super::desired::{DesiredDevice, DesiredPeer, Endpoint};
use super::peer_state::HandshakeAttempt;

/// A key with which no handshake succeeds. The kernel can remove individual allowed IPs only since Linux
/// 6.16, and replacing all of them drops packets in between. So obsolete networks are moved to this peer,
/// which is then removed.
const DISCARD: Key = [0; 32];

pub(super) fn plan(desired: &DesiredDevice, observed: &Device) -> Vec<Change> {
    let existing: BTreeMap<PublicKey, &Peer> = observed
        .peers
        .iter()
        .map(|peer| (PublicKey(peer.key), peer))
        .collect();
    let mut changes: Vec<Change> = desired
        .peers
        .iter()
        .filter_map(|(key, peer)| update(*key, peer, existing.get(key).copied()))
        .map(Change::Peer)
        .collect();

    let all: BTreeSet<&IpNet> = desired.peers.values().flat_map(|peer| &peer.allowed).collect();
    let obsolete: Vec<IpNet> = existing
        .iter()
        .filter(|(key, _)| desired.peers.contains_key(key))
        .flat_map(|(_, peer)| &peer.allowed)
        .filter(|net| !all.contains(net))
        .copied()
        .collect();
    if !obsolete.is_empty() {
        changes.push(Change::Peer(PeerChange {
            key: DISCARD,
            endpoint: None,
            keepalive_seconds: 0,
            allowed: obsolete,
        }));
        changes.push(Change::RemovePeer(DISCARD));
    }

    // Remove peers last, after their networks have moved to other peers.
    let removed = existing.keys().filter(|key| !desired.peers.contains_key(key));
    changes.extend(removed.map(|key| Change::RemovePeer(key.0)));
    changes
}

fn update(key: PublicKey, desired: &DesiredPeer, observed: Option<&Peer>) -> Option<PeerChange> {
    let current = observed.and_then(|peer| peer.endpoint);
    let present: BTreeSet<IpNet> = observed.iter().flat_map(|peer| &peer.allowed).copied().collect();
    let change = PeerChange {
        key: key.0,
        endpoint: match desired.endpoint {
            Endpoint::Initial(endpoint) if current.is_none() => endpoint,
            Endpoint::Fixed(endpoint) if current != Some(endpoint) => Some(endpoint),
            Endpoint::Initial(_) | Endpoint::Fixed(_) => None,
        },
        keepalive_seconds: desired.keepalive_seconds,
        allowed: desired.allowed.difference(&present).copied().collect(),
    };

    let has_keepalive = observed.is_some_and(|peer| peer.keepalive_seconds == desired.keepalive_seconds);
    if has_keepalive && change.endpoint.is_none() && change.allowed.is_empty() {
        return None;
    }
    Some(change)
}

/// The changes for another attempt at a handshake.
pub(super) fn attempt(key: PublicKey, desired: &DesiredPeer, attempt: HandshakeAttempt) -> Vec<Change> {
    let change = PeerChange {
        key: key.0,
        endpoint: match desired.endpoint {
            Endpoint::Initial(_) => attempt.endpoint,
            Endpoint::Fixed(endpoint) => Some(endpoint),
        },
        keepalive_seconds: desired.keepalive_seconds,
        allowed: desired.allowed.iter().copied().collect(),
    };

    if attempt.restarts {
        vec![Change::RemovePeer(key.0), Change::Peer(change)]
    } else {
        vec![Change::Peer(change)]
    }
}
