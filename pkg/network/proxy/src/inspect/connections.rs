//! Counts connections in conntrack.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use svcnet_netlink::Rtnl;
use svcnet_netlink::conntrack;
use svcnet_netlink::nft::{Error, Family, Socket};

use crate::model::{Frontend, FrontendKey, Protocol};
use crate::nftables;

/// The window for counting closed connections. The kernel has no per-Service counter, but it retains closed
/// connections for a while, which yields a rate.
pub const RECENT: Duration = Duration::from_secs(5);

/// Number of live connections by frontend and endpoint, without those that both sides have closed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Connections {
    by_endpoint: HashMap<(FrontendKey, SocketAddr), usize>,
    /// Connections that closed within [`RECENT`].
    recent: HashMap<(FrontendKey, SocketAddr), usize>,
}

/// The connections through one frontend of a node to one endpoint of a Service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EndpointConnections {
    /// `namespace/name`
    pub service: String,
    /// The name of the Service's port; may be empty.
    pub port: String,
    /// `None` for a node port.
    pub frontend_ip: Option<IpAddr>,
    pub frontend_port: u16,
    pub protocol: Protocol,
    pub endpoint: SocketAddr,
    pub live: usize,
    /// TCP connections that closed within [`RECENT`].
    pub recent: usize,
}

/// Identifies the connections through one frontend to one endpoint. Sorts by the name of the Service port.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Path<'a> {
    name: &'a str,
    key: FrontendKey,
    endpoint: SocketAddr,
}

#[derive(Default)]
struct Counts {
    live: usize,
    recent: usize,
}

impl Connections {
    pub fn to(&self, key: FrontendKey, endpoint: SocketAddr) -> usize {
        self.by_endpoint
            .get(&(key, endpoint))
            .copied()
            .unwrap_or_default()
    }

    /// The endpoints that have connections, for each frontend.
    pub(super) fn by_endpoint(&self, frontends: &[Frontend]) -> Vec<EndpointConnections> {
        let names: HashMap<FrontendKey, &str> = frontends.iter().map(|f| (f.key, &*f.name)).collect();

        let mut sums: BTreeMap<Path<'_>, Counts> = BTreeMap::new();
        for (&(key, endpoint), count) in &self.by_endpoint {
            if let Some(name) = names.get(&key) {
                sums.entry(Path { name, key, endpoint }).or_default().live += count;
            }
        }
        for (&(key, endpoint), count) in &self.recent {
            if let Some(name) = names.get(&key) {
                sums.entry(Path { name, key, endpoint }).or_default().recent += count;
            }
        }

        sums.into_iter()
            .map(|(Path { name, key, endpoint }, Counts { live, recent })| {
                let (service, port) = name.split_once(':').unwrap_or((name, ""));
                EndpointConnections {
                    service: service.to_string(),
                    port: port.to_string(),
                    frontend_ip: key.ip(),
                    frontend_port: key.port(),
                    protocol: key.protocol(),
                    endpoint,
                    live,
                    recent,
                }
            })
            .collect()
    }
}

/// Counts connections in the network namespace of the calling thread.
pub fn count(frontends: &[Frontend]) -> Result<Connections, Error> {
    let mut socket = Socket::open()?;
    let mut rtnl = Rtnl::open().map_err(|error| Error::Open(error.source))?;
    let node_addresses = nftables::node_addresses(&mut rtnl).map_err(|error| Error::Open(error.source))?;

    let keys: HashSet<FrontendKey> = frontends.iter().map(|frontend| frontend.key).collect();
    let timeouts = conntrack::EndTimeouts::read();
    let mut connections = Connections::default();

    for family in [Family::Ip, Family::Ip6] {
        for protocol in Protocol::ALL {
            if !keys
                .iter()
                .any(|key| key.family() == family && key.protocol() == protocol)
            {
                continue;
            }

            // The filter counts the entries and rejects them all, so that none is stored.
            conntrack::list(&mut socket, family, protocol.number(), |entry| {
                let to = entry.original.destination;
                let found = FrontendKey::find(
                    to,
                    protocol,
                    |key| keys.contains(key),
                    |ip| nftables::is_node_address(&node_addresses, ip),
                );
                if let Some(key) = found {
                    let counts = match entry.seconds_since_end(timeouts) {
                        Some(seconds) if u64::from(seconds) <= RECENT.as_secs() => &mut connections.recent,
                        None if entry.is_live() => &mut connections.by_endpoint,
                        _ => return false,
                    };
                    *counts.entry((key, entry.reply.source)).or_default() += 1;
                }
                false
            })?;
        }
    }

    Ok(connections)
}
