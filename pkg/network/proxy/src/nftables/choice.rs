//! The schedulers that nf_tables can implement.
//!
//! A rule chooses an index, and the map `endpoints` holds an endpoint for each index. A scheduler therefore
//! consists of a method to choose the index ([`Choice`], a part of the chain's code) and an assignment of
//! endpoints to indexes ([`table`]): one index per endpoint, as many as its weight, or the order of Maglev's
//! table.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use svcnet_fnv::{BASIS_64, fnv1a_64};
use svcnet_netlink::nft::ChosenBy;

use super::maglev;
use super::shared_chain::ENDPOINTS_MAX;
use crate::model::{Endpoint, FrontendKey};
use crate::scheduler::{Scheduler, mix};

/// Maximum number of indexes for a weighted frontend, unless it has more endpoints than that.
const SLOTS_MAX: u32 = 1024;
/// The number of round-robin counters. Frontends with the same chain share a rule and its counter, so they
/// are hashed into this many shards. Two frontends in the same shard still share a counter.
pub(crate) const COUNTER_SHARDS: u8 = 128;

/// The method to choose an index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Choice {
    Random,
    /// Round-robin. Released under this name, and a variant with fields cannot have an alias.
    #[doc(alias = "RoundRobin")]
    Turn {
        /// The counter shard, below [`COUNTER_SHARDS`].
        lane: u8,
    },
    /// By a hash of the source address.
    Source,
}

impl Choice {
    pub(crate) fn of(scheduler: Scheduler, key: FrontendKey) -> Self {
        match nearest(scheduler) {
            Scheduler::Rr | Scheduler::Wrr => Self::Turn {
                lane: counter_shard(key),
            },
            Scheduler::Sh | Scheduler::Mh => Self::Source,
            _ => Self::Random,
        }
    }

    pub(crate) fn chosen_by(self) -> ChosenBy {
        match self {
            Self::Random => ChosenBy::Random,
            Self::Turn { .. } => ChosenBy::Turn,
            Self::Source => ChosenBy::Source,
        }
    }
}

impl fmt::Display for Choice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Random => Ok(()),
            Self::Turn { lane: shard } => write!(f, "turn{shard}-"),
            Self::Source => f.write_str("source-"),
        }
    }
}

/// The closest scheduler that is supported here. Rules cannot count the connections of an endpoint, and the
/// destination is the same for all connections of a frontend.
pub(crate) fn nearest(scheduler: Scheduler) -> Scheduler {
    match scheduler {
        Scheduler::Random | Scheduler::Rr | Scheduler::Wrr | Scheduler::Sh | Scheduler::Mh => scheduler,
        Scheduler::Lc | Scheduler::Nq => Scheduler::Rr,
        Scheduler::Wlc | Scheduler::Sed | Scheduler::Lblc | Scheduler::Lblcr => Scheduler::Wrr,
        Scheduler::Dh => Scheduler::Sh,
    }
}

fn counter_shard(key: FrontendKey) -> u8 {
    let ip = match key {
        FrontendKey::Address { ip, .. } => ip,
        FrontendKey::NodePort { .. } => IpAddr::from([0; 4]),
    };
    let hash = hash(ip, key.port(), u64::from(key.protocol().number()));
    u8::try_from(hash % u64::from(COUNTER_SHARDS)).unwrap_or_default()
}

/// A hash that is the same on every node and in every build: FNV-1a with the finalizer of SplitMix64.
pub(crate) fn hash(ip: IpAddr, port: u16, salt: u64) -> u64 {
    let mut hash = BASIS_64 ^ salt;
    hash = match ip {
        IpAddr::V4(ip) => fnv1a_64(hash, &ip.octets()),
        IpAddr::V6(ip) => fnv1a_64(hash, &ip.octets()),
    };
    hash = fnv1a_64(hash, &port.to_be_bytes());
    mix(hash)
}

/// Whether each endpoint has exactly one index. Endpoints then keep their indexes, and a change moves few
/// elements.
pub(crate) fn is_unweighted(scheduler: Scheduler, endpoints: &[Endpoint]) -> bool {
    match nearest(scheduler) {
        Scheduler::Mh => false,
        Scheduler::Rr => true,
        _ => endpoints.windows(2).all(|pair| pair[0].weight == pair[1].weight),
    }
}

/// The length of [`table`].
pub(crate) fn table_len(scheduler: Scheduler, endpoints: &[Endpoint]) -> usize {
    if is_unweighted(scheduler, endpoints) {
        return endpoints.len();
    }

    let shares = shares(endpoints);
    match nearest(scheduler) {
        Scheduler::Mh => maglev::table_len(&shares),
        _ => shares.iter().map(|share| *share as usize).sum(),
    }
}

/// The endpoint at each index.
pub(crate) fn table(scheduler: Scheduler, endpoints: &[Endpoint]) -> Vec<SocketAddr> {
    if is_unweighted(scheduler, endpoints) {
        return endpoints.iter().map(|endpoint| endpoint.at).collect();
    }

    let mut sorted = endpoints.to_vec();
    sorted.sort_by_key(|endpoint| endpoint.at);
    let shares = shares(&sorted);
    let at: Vec<SocketAddr> = sorted.iter().map(|endpoint| endpoint.at).collect();

    let order = match nearest(scheduler) {
        Scheduler::Mh => maglev::table(&at, &shares),
        _ => interleave(&shares),
    };
    order
        .into_iter()
        .filter_map(|index| at.get(index).copied())
        .collect()
}

/// Weights as the smallest integers of the same proportion, approximated if those would be too large; at
/// least 1.
fn shares(endpoints: &[Endpoint]) -> Vec<u32> {
    let weights = endpoints.iter().map(|endpoint| u32::from(endpoint.weight.max(1)));
    let divisor = weights.clone().fold(0, gcd).max(1);
    let mut shares: Vec<u32> = weights.map(|weight| weight / divisor).collect();
    let sum: u64 = shares.iter().copied().map(u64::from).sum();

    let count = u32::try_from(endpoints.len()).unwrap_or(u32::MAX);
    let available = u32::try_from(ENDPOINTS_MAX)
        .unwrap_or(u32::MAX)
        .saturating_sub(count);
    let budget = u64::from(SLOTS_MAX.max(count).min(available));
    if sum > budget {
        for share in &mut shares {
            let scaled = u64::from(*share) * budget / sum;
            *share = u32::try_from(scaled).unwrap_or(u32::MAX).max(1);
        }
    }

    shares
}

fn gcd(a: u32, b: u32) -> u32 {
    if b == 0 { a } else { gcd(b, a % b) }
}

/// Gives each endpoint as many slots as its share, spread evenly: slot n of m is in the middle of the nth of
/// m parts.
fn interleave(shares: &[u32]) -> Vec<usize> {
    /// A slot at the relative position `numerator / (2 * share)`.
    struct Slot {
        numerator: u64,
        share: u64,
        endpoint: usize,
    }

    let mut slots = Vec::new();
    for (endpoint, &share) in shares.iter().enumerate() {
        let share = u64::from(share);
        for n in 0..share {
            slots.push(Slot {
                numerator: 2 * n + 1,
                share,
                endpoint,
            });
        }
    }

    // Cross-multiply to compare the fractions exactly.
    slots.sort_by(|a, b| {
        let by_position = (a.numerator * b.share).cmp(&(b.numerator * a.share));
        by_position.then(a.endpoint.cmp(&b.endpoint))
    });
    slots.into_iter().map(|slot| slot.endpoint).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn endpoints(weights: &[u16]) -> Vec<Endpoint> {
        (1u16..)
            .zip(weights)
            .map(|(number, &weight)| {
                let [high, low] = number.to_be_bytes();
                Endpoint {
                    at: SocketAddr::from(([10, 0, high, low], 80)),
                    local: false,
                    weight,
                }
            })
            .collect()
    }

    /// The table for endpoints with these weights, with each endpoint as its position in `weights`.
    fn order(scheduler: Scheduler, weights: &[u16]) -> Vec<usize> {
        let endpoints = endpoints(weights);
        table(scheduler, &endpoints)
            .into_iter()
            .map(|at| endpoints.iter().position(|endpoint| endpoint.at == at).unwrap())
            .collect()
    }

    #[test]
    fn weighted_round_robin_interleaves_endpoints() {
        assert_eq!(order(Scheduler::Wrr, &[5, 1, 1]), [0, 0, 0, 1, 2, 0, 0]);
        assert_eq!(order(Scheduler::Wrr, &[30, 10]), [0, 0, 1, 0]);
        assert_eq!(
            order(Scheduler::Wrr, &[7, 7, 7]),
            [0, 1, 2],
            "equal weights have no effect"
        );
        assert_eq!(order(Scheduler::Rr, &[5, 1, 1]), [0, 1, 2], "rr ignores weights");
        assert_eq!(order(Scheduler::Random, &[2, 1]).len(), 3);
    }

    const SUPPORTED: [Scheduler; 5] = [
        Scheduler::Random,
        Scheduler::Rr,
        Scheduler::Wrr,
        Scheduler::Sh,
        Scheduler::Mh,
    ];

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 32,
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn endpoints_are_chosen_in_proportion(weights in proptest::collection::vec(1u16..=u16::MAX, 1..80)) {
            let endpoints = endpoints(&weights);
            let all: BTreeSet<SocketAddr> = endpoints.iter().map(|endpoint| endpoint.at).collect();

            for scheduler in SUPPORTED {
                let table = table(scheduler, &endpoints);
                prop_assert_eq!(table.len(), table_len(scheduler, &endpoints));
                prop_assert!(table.len() <= ENDPOINTS_MAX);
                prop_assert_eq!(table.into_iter().collect::<BTreeSet<_>>(), all.clone(), "{}", scheduler);
            }

            let table = table(Scheduler::Wrr, &endpoints);
            let sum: f64 = weights.iter().map(|w| f64::from(*w)).sum();
            for endpoint in &endpoints {
                let count = table.iter().filter(|at| **at == endpoint.at).count() as f64;
                let expected = f64::from(endpoint.weight) / sum * table.len() as f64;
                prop_assert!((count - expected).abs() <= 1.0 + expected * 0.1, "{count} for {expected}");
            }
        }
    }

    #[test]
    fn weights_are_scaled_to_fit_many_endpoints() {
        let weights: Vec<u16> = (0..40_000u32)
            .map(|n| if n % 2 == 0 { 1 } else { 1000 })
            .collect();
        let many = &endpoints(&weights)[..ENDPOINTS_MAX];
        for scheduler in [Scheduler::Wrr, Scheduler::Mh] {
            assert!(table(scheduler, many).len() <= ENDPOINTS_MAX, "{scheduler}");
        }
    }

    /// Nodes of different versions must choose the same endpoint.
    #[test]
    fn the_hash_is_fixed() {
        assert_eq!(hash(IpAddr::from([10, 0, 0, 1]), 80, 6), 0x1178_d2e3_1486_570f);
    }
}
