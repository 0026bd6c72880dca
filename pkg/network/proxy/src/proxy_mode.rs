//! The proxy modes and their names.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The backend to use (`--proxy-mode`, and `mode` in the ConfigMap `kube-proxy`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Rules and maps of nf_tables.
    #[default]
    Nftables,
    /// The kernel's load balancer.
    Ipvs,
    /// Userspace relays, for hosts that support neither of the other modes.
    Userspace,
}

impl Mode {
    pub const ALL: [Self; 3] = [Self::Nftables, Self::Ipvs, Self::Userspace];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Nftables => "nftables",
            Self::Ipvs => "ipvs",
            Self::Userspace => "userspace",
        }
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a proxy mode: use nftables, ipvs or userspace")]
pub struct UnknownMode(String);

/// The kube-proxy mode that nftables mode replaces.
pub const IPTABLES: &str = "iptables";

impl FromStr for Mode {
    type Err = UnknownMode;

    /// Accepts `iptables` for nftables.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == IPTABLES {
            return Ok(Self::Nftables);
        }

        Self::ALL
            .into_iter()
            .find(|mode| mode.name() == text)
            .ok_or_else(|| UnknownMode(text.into()))
    }
}
