//! The targets of probes.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

pub(crate) type Peers = Vec<PeerAddresses>;

/// A node to ping, and the addresses to ping it at.
#[derive(Debug)]
pub(crate) struct PeerAddresses {
    pub(crate) node: String,
    pub(crate) addresses: Vec<IpAddr>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "PascalCase")]
pub enum ProbeTarget {
    /// A Service, through the proxy.
    Service {
        address: SocketAddr,
    },
    Dns {
        server: IpAddr,
    },
    /// Another node, over the overlay.
    Peer {
        node: String,
    },
}

impl ProbeTarget {
    pub(crate) fn is_peer(&self) -> bool {
        matches!(self, Self::Peer { .. })
    }
}

impl fmt::Display for ProbeTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Service { address } => write!(f, "Services ({address})"),
            Self::Dns { server } => write!(f, "DNS ({server})"),
            Self::Peer { node } => f.write_str(node),
        }
    }
}
