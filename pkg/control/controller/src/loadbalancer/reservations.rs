//! The addresses that no Service may get: those of the API, of servers and of nodes, and the cluster's
//! ranges.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use svcnet_api::metallb::Neighbours;
use svcnet_api::reserved_addresses::Reserved;

use super::pool::Pool;

/// Who has a reserved address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Holder {
    /// `--api-address`.
    Api,
    Node(String),
    Server,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Reservations {
    holders: BTreeMap<IpAddr, Holder>,
    /// The Service and pod ranges.
    ranges: Neighbours,
    /// Why the servers' reservations are not known.
    unknown: Option<String>,
}

impl Reservations {
    pub(super) fn new(of_servers: Result<Reserved, String>, nodes: BTreeMap<IpAddr, String>) -> Self {
        let unknown = of_servers.as_ref().err().cloned();
        let reserved = of_servers.unwrap_or_default();

        // Later entries replace earlier ones: most servers are nodes too.
        let mut holders = BTreeMap::new();
        holders.extend(
            reserved
                .servers
                .into_iter()
                .map(|address| (address, Holder::Server)),
        );
        holders.extend(
            nodes
                .into_iter()
                .map(|(address, node)| (address, Holder::Node(node))),
        );
        holders.extend(reserved.api.into_iter().map(|address| (address, Holder::Api)));

        let ranges = Neighbours {
            services: reserved.services.into_iter().collect(),
            pods: reserved.pods.into_iter().collect(),
            ..Neighbours::default()
        };
        Self {
            holders,
            ranges,
            unknown,
        }
    }

    pub(super) fn holder(&self, address: IpAddr) -> Option<&Holder> {
        self.holders.get(&address)
    }

    /// The reserved addresses in a pool.
    pub(super) fn within(&self, pool: &Pool) -> impl Iterator<Item = (&IpAddr, &Holder)> {
        self.holders.iter().filter(|(address, _)| pool.holds(**address))
    }

    /// Why a pool must assign no new address at all.
    pub(super) fn conflict(&self, pool: &Pool) -> Option<String> {
        if let Some(why) = &self.unknown {
            return Some(format!("the reserved addresses are unknown: {why}"));
        }
        let overlap = pool
            .ranges
            .iter()
            .find_map(|range| self.ranges.conflict(pool.name(), *range))?;
        Some(overlap.to_string())
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Api => f.write_str("the API (--api-address)"),
            Self::Node(node) => write!(f, "node {node:?}"),
            Self::Server => f.write_str("an API server"),
        }
    }
}
