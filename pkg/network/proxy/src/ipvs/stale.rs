//! Clears UDP and SCTP conntrack entries that point to the wrong endpoint ([`Protocol::outlives_endpoints`]).
//! Runs only after a change that can leave such entries, because the cost grows with the number of
//! connections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use svcnet_netlink::conntrack::{self, Entry};
use svcnet_netlink::ipvs::Virtual;
use svcnet_netlink::nft::{Error, Family, Socket};

use super::desired::DesiredService;
use super::plan::ObservedService;
use crate::model::Protocol;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct StaleConnections(BTreeMap<Virtual, StaleEndpoints>);

/// Which connections of a virtual service are stale.
#[derive(Debug, PartialEq, Eq)]
enum StaleEndpoints {
    /// Connections to any endpoint except these.
    NotTo(BTreeSet<SocketAddr>),
    /// Connections to these endpoints.
    To(BTreeSet<SocketAddr>),
}

impl StaleConnections {
    /// Adds the connections that the change of a virtual service may make stale.
    pub(super) fn add(
        &mut self,
        at: Virtual,
        before: Option<&ObservedService>,
        after: Option<&DesiredService>,
    ) {
        if !Protocol::from_number(at.protocol).is_some_and(Protocol::outlives_endpoints) {
            return;
        }

        let old: BTreeSet<SocketAddr> = before.map_or_else(BTreeSet::new, |observed| {
            observed.destinations.keys().copied().collect()
        });
        let new: BTreeSet<SocketAddr> = after.map_or_else(BTreeSet::new, |desired| {
            desired.destinations.keys().copied().collect()
        });

        if new.is_empty() {
            if !old.is_empty() {
                self.0.insert(at, StaleEndpoints::To(old));
            }
        } else if old.is_empty() || !old.is_subset(&new) {
            // This includes connections from before the first endpoint, which have no destination.
            self.0.insert(at, StaleEndpoints::NotTo(new));
        }
    }

    /// Deletes stale entries, and returns their number.
    pub(super) fn clear(&self, socket: &mut Socket) -> Result<usize, Error> {
        let mut cleared = 0;
        let tables: BTreeSet<(Family, u8)> =
            self.0.keys().map(|at| (Family::of(at.ip), at.protocol)).collect();
        for (family, protocol) in tables {
            let entries = conntrack::list(socket, family, protocol, |entry| self.is_stale(entry))?;
            for entry in entries {
                if conntrack::delete(socket, &entry)? {
                    cleared += 1;
                }
            }
        }

        Ok(cleared)
    }

    fn is_stale(&self, entry: &Entry) -> bool {
        let to = entry.original.destination;
        let at = Virtual {
            ip: to.ip(),
            protocol: entry.original.protocol,
            port: to.port(),
        };

        match self.0.get(&at) {
            Some(StaleEndpoints::NotTo(valid)) => !valid.contains(&entry.reply.source),
            Some(StaleEndpoints::To(removed)) => removed.contains(&entry.reply.source),
            None => false,
        }
    }
}
