//! Reports the cached flows, for `svcnet why`.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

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

impl Inspector {
    /// Blocks while the cache is being renewed.
    pub fn flows(&self, query: &Query) -> Vec<CachedFlow> {
        let flows = self.0.with(|cache| {
            let selected = cache.flows().filter(|cached| {
                let original = &cached.connection.original;
                (query.clients.is_empty() || query.clients.contains(&original.source.ip()))
                    && query.to.is_none_or(|to| to == original.destination)
                    && query
                        .protocol
                        .is_none_or(|protocol| protocol == original.protocol)
            });
            let flows = selected.map(|cached| CachedFlow {
                client: cached.connection.original.source,
                to: cached.connection.original.destination,
                is_reply: cached.flow.tuple != cached.connection.original,
                packets: cache.usage(&cached.flow.tuple).packets,
            });
            flows.collect()
        });
        flows.unwrap_or_default()
    }
}
