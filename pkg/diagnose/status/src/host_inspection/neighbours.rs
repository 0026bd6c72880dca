//! Finds wrong permanent neighbor entries on the node and in its pods.

use std::collections::BTreeSet;
use std::net::IpAddr;

use svcnet_cni::ipam::Lease;
use svcnet_model::wellknown::BRIDGE_NAME;
use svcnet_netlink::fib::{Flow, Lookup};
use svcnet_netlink::link::Link;
use svcnet_netlink::{Rtnl, rt};
use svcnet_why::WrongNeighbour;

use super::{Certainty, Obstacle, ObstacleKind, PODS_MAX};

/// Checks the entries on the bridge and on the link towards the other nodes, whose addresses are `peers`.
pub(super) fn on_node(
    rtnl: &mut Rtnl,
    links: &[Link],
    uplink: &str,
    peers: &BTreeSet<IpAddr>,
) -> Result<Vec<Obstacle>, rt::Error> {
    let mut found = Vec::new();
    for link in links {
        if link.name != BRIDGE_NAME && link.name != uplink {
            continue;
        }

        // The other checks remain useful if the link cannot send.
        for entry in WrongNeighbour::on_link(rtnl, link).unwrap_or_default() {
            let address = entry.address();
            let (certainty, addresses) = if link.name == BRIDGE_NAME || peers.contains(&address) {
                (Certainty::Certain, BTreeSet::from([address]))
            } else {
                match peers_routed_via(rtnl, address, peers)? {
                    routed if routed.is_empty() => (Certainty::Harmless, BTreeSet::from([address])),
                    // A router may also accept addresses that it does not announce.
                    routed => (Certainty::Suspected, routed),
                }
            };

            found.push(Obstacle {
                kind: ObstacleKind::Neighbour,
                certainty,
                cause: format!("{entry}, and drops traffic to"),
                addresses,
                command: Some(entry.delete_command()),
            });
        }
    }
    Ok(found)
}

fn peers_routed_via(
    rtnl: &mut Rtnl,
    router: IpAddr,
    peers: &BTreeSet<IpAddr>,
) -> Result<BTreeSet<IpAddr>, rt::Error> {
    let mut routed = BTreeSet::new();
    for peer in peers {
        if let Lookup::Found(hop) = rtnl.fib_lookup(&Flow::to(*peer))?
            && hop.gateway == Some(router)
        {
            routed.insert(*peer);
        }
    }
    Ok(routed)
}

/// Checks the pods' entries for their gateway. They use no other entry, because all their traffic is routed.
pub(super) fn in_pods(rtnl: &mut Rtnl, leases: &[Lease]) -> Result<Vec<Obstacle>, rt::Error> {
    let links = rtnl.links()?;
    let Some(bridge) = links.iter().find(|link| link.name == BRIDGE_NAME) else {
        return Ok(Vec::new());
    };
    let gateways = rtnl.addresses(Some(bridge.index))?;

    let mut found = Vec::new();
    for lease in leases.iter().take(PODS_MAX) {
        // A pod that is being deleted has no network namespace.
        for entry in WrongNeighbour::in_pod(lease, &links).unwrap_or_default() {
            if gateways
                .iter()
                .any(|gateway| gateway.net.addr() == entry.address())
            {
                found.push(Obstacle {
                    kind: ObstacleKind::Neighbour,
                    certainty: Certainty::Certain,
                    cause: format!("{entry}, and drops the pod's traffic"),
                    addresses: BTreeSet::new(),
                    command: Some(entry.delete_command()),
                });
            }
        }
    }
    Ok(found)
}
