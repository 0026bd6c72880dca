//! Reports the cached flows, for `svcnet why`.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use svcnet_netlink::conntrack::Tuple;

use crate::worker::SharedCache;

/// The agent's handler for [`Inspector::flows`]. It exists only with `--fast-path`.
pub const FLOWS: &str = "/inspect/fast-path";

/// Selects connections. Empty fields select all.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Query {
    pub clients: Vec<IpAddr>,
    /// The address that the clients connect to.
    pub to: Option<SocketAddr>,
    /// The IP protocol number.
    pub protocol: Option<u8>,
}

/// One direction of a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct CachedFlow {
    pub client: SocketAddr,
    pub to: SocketAddr,
    pub is_reply: bool,
    /// The packets that the cache has forwarded.
    pub packets: u64,
}

#[derive(Clone)]
pub struct Inspector(pub(crate) SharedCache);

impl Query {
    fn selects(&self, original: &Tuple) -> bool {
        (self.clients.is_empty() || self.clients.contains(&original.source.ip()))
            && self.to.is_none_or(|to| to == original.destination)
            && self.protocol.is_none_or(|protocol| protocol == original.protocol)
    }
}

impl Inspector {
    /// Blocks while the cache is being renewed.
    pub fn flows(&self, query: &Query) -> Vec<CachedFlow> {
        let flows = self.0.with(|cache| {
            cache
                .flows()
                .filter(|cached| query.selects(&cached.connection.original))
                .map(|cached| CachedFlow {
                    client: cached.connection.original.source,
                    to: cached.connection.original.destination,
                    is_reply: cached.flow.tuple != cached.connection.original,
                    packets: cache.usage(&cached.flow.tuple).packets,
                })
                .collect()
        });
        flows.unwrap_or_default()
    }
}
