//! The addresses that no Service may get: those of the API, of servers and of nodes, and the cluster's
//! ranges.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use svcnet_model::metallb::ReservedRanges;
use svcnet_model::reserved_addresses::Reserved;
use svcnet_runtime::Index;

use super::configuration::ConfigError;
use super::pool::Pool;

/// The number of addresses that one node can withhold from the pools. Nodes report their addresses
/// themselves, so a faulty or compromised one could otherwise exhaust every pool.
pub(super) const POOLED_PER_NODE_MAX: usize = 8;

/// The holder of a reserved address.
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
    /// For each node that exceeds [`POOLED_PER_NODE_MAX`], the addresses that are not reserved.
    excess: BTreeMap<String, Vec<IpAddr>>,
    /// The Service and pod ranges.
    ranges: ReservedRanges,
    /// Why the servers' reservations are not known.
    unknown: Option<ConfigError>,
}

impl Reservations {
    pub(super) fn new(
        of_servers: Result<Reserved, ConfigError>,
        nodes: &Index<Vec<IpAddr>>,
        pools: &[&Pool],
    ) -> Self {
        let unknown = of_servers.as_ref().err().cloned();
        let reserved = of_servers.unwrap_or_default();

        // Later entries replace earlier ones: most servers are nodes too.
        let mut holders = BTreeMap::new();
        for address in reserved.servers {
            holders.insert(address, Holder::Server);
        }

        let mut excess = BTreeMap::new();
        for (node, addresses) in nodes.iter() {
            let mut pooled = addresses.iter().copied().filter(|address| {
                !reserved.api.contains(address) && pools.iter().any(|pool| pool.contains(*address))
            });
            for address in pooled.by_ref().take(POOLED_PER_NODE_MAX) {
                holders.insert(address, Holder::Node(node.name.clone()));
            }

            let rest: Vec<IpAddr> = pooled.collect();
            if !rest.is_empty() {
                excess.insert(node.name.clone(), rest);
            }
        }

        for address in reserved.api {
            holders.insert(address, Holder::Api);
        }

        let ranges = ReservedRanges {
            services: reserved.services.into_iter().collect(),
            pods: reserved.pods.into_iter().collect(),
            ..ReservedRanges::default()
        };
        Self {
            holders,
            excess,
            ranges,
            unknown,
        }
    }

    pub(super) fn holder(&self, address: IpAddr) -> Option<&Holder> {
        self.holders.get(&address)
    }

    /// The reserved addresses in a pool.
    pub(super) fn within(&self, pool: &Pool) -> impl Iterator<Item = (&IpAddr, &Holder)> {
        self.holders
            .iter()
            .filter(|(address, _)| pool.contains(**address))
    }

    /// The nodes that have more addresses in a pool than they may reserve, each with the first of those.
    pub(super) fn excess_within(&self, pool: &Pool) -> impl Iterator<Item = (&String, &IpAddr)> {
        self.excess.iter().filter_map(|(node, addresses)| {
            let first = addresses.iter().find(|address| pool.contains(**address))?;
            Some((node, first))
        })
    }

    /// Why a pool must assign no new address at all.
    pub(super) fn conflict(&self, pool: &Pool) -> Option<String> {
        if let Some(reason) = &self.unknown {
            return Some(format!("the reserved addresses are unknown: {reason}"));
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
