//! Addresses that a pool must not contain: those of other pools, nodes and the cluster's internal ranges.
//! Messages are those of MetalLB's webhook (internal/config/config.go) where it has the same check, but
//! identify both sides of the conflict.

use std::net::IpAddr;

use ipnet::IpNet;

use super::AddressRange;

/// The addresses that a pool must not contain.
#[derive(Debug, Clone, Default)]
pub struct ReservedRanges {
    /// The other pools, by name.
    pub pools: Vec<(String, Vec<AddressRange>)>,
    /// The nodes' internal addresses, by node.
    pub nodes: Vec<(String, IpAddr)>,
    /// The addresses of API servers.
    pub servers: Vec<IpAddr>,
    /// The ranges of ClusterIPs.
    pub services: Vec<IpNet>,
    /// The pod networks.
    pub pods: Vec<IpNet>,
}

/// Why a range cannot be in a pool.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Conflict {
    #[error(
        "CIDR \"{range}\" in pool {pool:?} overlaps with already defined CIDR \"{there}\" of pool {other:?}"
    )]
    Pool {
        range: AddressRange,
        pool: String,
        /// The other pool's range.
        there: AddressRange,
        /// The other pool.
        other: String,
    },
    #[error("pool cidr \"{range}\" contains nodeIp \"{address}\" of node {node:?}")]
    Node {
        range: AddressRange,
        address: IpAddr,
        node: String,
    },
    #[error("pool cidr \"{range}\" contains \"{address}\", the address of the API server")]
    Server { range: AddressRange, address: IpAddr },
    #[error("pool cidr \"{range}\" overlaps with the Service range {net}")]
    Services { range: AddressRange, net: IpNet },
    #[error("pool cidr \"{range}\" overlaps with the pod range {net}")]
    Pods { range: AddressRange, net: IpNet },
}

impl ReservedRanges {
    /// The first conflict of a range in the pool with this name.
    pub fn conflict(&self, pool: &str, range: AddressRange) -> Option<Conflict> {
        for (other, ranges) in &self.pools {
            if let Some(&there) = ranges.iter().find(|there| there.overlaps(range)) {
                return Some(Conflict::Pool {
                    range,
                    pool: pool.to_string(),
                    there,
                    other: other.clone(),
                });
            }
        }

        if let Some((node, address)) = self.nodes.iter().find(|(_, address)| range.contains(*address)) {
            return Some(Conflict::Node {
                range,
                address: *address,
                node: node.clone(),
            });
        }

        if let Some(&address) = self.servers.iter().find(|address| range.contains(**address)) {
            return Some(Conflict::Server { range, address });
        }

        if let Some(net) = first_overlapping(&self.services, range) {
            return Some(Conflict::Services { range, net });
        }

        first_overlapping(&self.pods, range).map(|net| Conflict::Pods { range, net })
    }
}

fn first_overlapping(nets: &[IpNet], range: AddressRange) -> Option<IpNet> {
    nets.iter()
        .copied()
        .find(|net| AddressRange::from(*net).overlaps(range))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The message about the first conflict of a range in the pool `second`.
    fn conflict(range: &str) -> Option<String> {
        let reserved = ReservedRanges {
            pools: vec![(
                "first".to_string(),
                vec!["172.30.0.220-172.30.0.229".parse().unwrap()],
            )],
            nodes: vec![("n1".to_string(), "172.30.0.11".parse().unwrap())],
            servers: vec!["172.30.0.9".parse().unwrap()],
            services: vec!["10.96.0.0/12".parse().unwrap()],
            pods: vec!["10.244.0.0/16".parse().unwrap()],
        };

        let conflict = reserved.conflict("second", range.parse().unwrap())?;
        Some(conflict.to_string())
    }

    #[test]
    fn conflicts_name_both_sides() {
        for (range, expected) in [
            (
                "172.30.0.225-172.30.0.240",
                "CIDR \"172.30.0.225-172.30.0.240\" in pool \"second\" overlaps with already defined CIDR \
                 \"172.30.0.220-172.30.0.229\" of pool \"first\"",
            ),
            (
                "172.30.0.11-172.30.0.20",
                "pool cidr \"172.30.0.11-172.30.0.20\" contains nodeIp \"172.30.0.11\" of node \"n1\"",
            ),
            (
                "172.30.0.8/31",
                "pool cidr \"172.30.0.8-172.30.0.9\" contains \"172.30.0.9\", the address of the API server",
            ),
            (
                "10.100.0.0/24",
                "pool cidr \"10.100.0.0-10.100.0.255\" overlaps with the Service range 10.96.0.0/12",
            ),
            (
                "10.244.3.0/24",
                "pool cidr \"10.244.3.0-10.244.3.255\" overlaps with the pod range 10.244.0.0/16",
            ),
        ] {
            assert_eq!(conflict(range).as_deref(), Some(expected));
        }

        // The range itself counts, not the smallest network around it.
        assert_eq!(conflict("172.30.0.12-172.30.0.219"), None);
    }
}
