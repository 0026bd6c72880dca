//! The load balancing algorithms and their names.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// How to choose an endpoint for a new connection. The names are those of IPVS (`ipvsadm -s`), plus `random`.
/// A backend that lacks a scheduler uses the closest one and logs the substitution.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Scheduler {
    /// Random, by weight.
    #[default]
    Random,
    /// Round-robin.
    Rr,
    /// Weighted round-robin.
    Wrr,
    /// Least connections.
    Lc,
    /// Weighted least connections.
    Wlc,
    /// Destination hashing.
    Dh,
    /// Source hashing: a client keeps its endpoint until the endpoints change.
    Sh,
    /// Shortest expected delay.
    Sed,
    /// Never queue: an idle endpoint, or else the shortest expected delay.
    Nq,
    /// Locality-based least connections: least connections for each destination.
    Lblc,
    /// Locality-based least connections with replication: a set of endpoints for each destination.
    Lblcr,
    /// Maglev hashing of the source: identical on all nodes, and mostly stable when endpoints change.
    Mh,
}

impl Scheduler {
    pub const ALL: [Self; 12] = [
        Self::Random,
        Self::Rr,
        Self::Wrr,
        Self::Lc,
        Self::Wlc,
        Self::Dh,
        Self::Sh,
        Self::Sed,
        Self::Nq,
        Self::Lblc,
        Self::Lblcr,
        Self::Mh,
    ];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Random => "random",
            Self::Rr => "rr",
            Self::Wrr => "wrr",
            Self::Lc => "lc",
            Self::Wlc => "wlc",
            Self::Dh => "dh",
            Self::Sh => "sh",
            Self::Sed => "sed",
            Self::Nq => "nq",
            Self::Lblc => "lblc",
            Self::Lblcr => "lblcr",
            Self::Mh => "mh",
        }
    }
}

impl fmt::Display for Scheduler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a scheduler: use one of random, rr, wrr, lc, wlc, dh, sh, sed, nq, lblc, lblcr, mh")]
pub struct UnknownScheduler(String);

impl FromStr for Scheduler {
    type Err = UnknownScheduler;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::ALL
            .into_iter()
            .find(|scheduler| scheduler.name() == text)
            .ok_or_else(|| UnknownScheduler(text.into()))
    }
}

/// The finalizer of SplitMix64, for the hashing schedulers. The hash of the standard library may change
/// between versions, and all nodes must agree.
pub(crate) fn mix(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}
