//! Detects whether the address of a node at another site also exists on this host's link, as it may when two
//! sites use the same subnet. Pods reach the local machine if there is one, and the node otherwise.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use svcnet_netlink::neigh::Resolution;
use svcnet_netlink::rt::Shared;
use svcnet_netlink::{Rtnl, rt};

use super::ROUTING_TABLE;

/// Seconds between two solicitations of an address.
const INTERVAL_SECONDS: u32 = 30;
/// Seconds to wait before reading the neighbour state. The kernel gives up after three requests, a second
/// apart.
const REPLY_TIMEOUT_SECONDS: u32 = 4;

#[derive(Debug, Default)]
pub(super) struct LocalHosts {
    link: u32,
    addresses: BTreeMap<IpAddr, Probe>,
}

#[derive(Debug)]
struct Probe {
    is_absent: bool,
    seconds: u32,
}

impl LocalHosts {
    /// Sets the addresses to probe on a link, and returns those that no local machine has. Until an address
    /// is probed, it keeps its current route, so that a restart breaks no connection.
    pub(super) async fn update(
        &mut self,
        rt: &mut Rtnl<Shared>,
        link: u32,
        addresses: BTreeSet<IpAddr>,
    ) -> Result<BTreeSet<IpAddr>, rt::Error> {
        self.link = link;
        self.addresses.retain(|address, _| addresses.contains(address));
        if self.addresses.len() < addresses.len() {
            let routes = rt.routes_in(ROUTING_TABLE).await?;
            for address in addresses {
                self.addresses.entry(address).or_insert_with(|| Probe {
                    is_absent: routes.iter().any(|route| route.destination.addr() == address),
                    seconds: 0,
                });
            }
        }

        Ok(self
            .addresses
            .iter()
            .filter(|(_, probe)| probe.is_absent)
            .map(|(address, _)| *address)
            .collect())
    }

    /// Call once a second. Returns whether a machine has appeared or disappeared.
    pub(super) async fn tick(&mut self, rt: &mut Rtnl<Shared>) -> bool {
        let mut has_changed = false;
        for (address, probe) in &mut self.addresses {
            let was_absent = probe.is_absent;
            if let Err(error) = probe.advance(rt, self.link, *address).await {
                tracing::debug!(%error, "cannot probe an address on the local network");
            }
            has_changed |= probe.is_absent != was_absent;
        }

        has_changed
    }
}

impl Probe {
    async fn advance(&mut self, rt: &mut Rtnl<Shared>, link: u32, address: IpAddr) -> Result<(), rt::Error> {
        let seconds = self.seconds;
        self.seconds = (seconds + 1) % INTERVAL_SECONDS;
        if seconds != 0 && seconds != REPLY_TIMEOUT_SECONDS {
            return Ok(());
        }

        let resolution = rt.resolution(link, address).await?;
        if seconds == REPLY_TIMEOUT_SECONDS {
            // Other packets to the address may have restarted a resolution that failed.
            self.is_absent = matches!(resolution, None | Some(Resolution::Asking | Resolution::Failed));
        } else if !matches!(resolution, Some(Resolution::Permanent(_))) {
            rt.solicit_neighbour(link, address).await?;
        }
        Ok(())
    }
}
