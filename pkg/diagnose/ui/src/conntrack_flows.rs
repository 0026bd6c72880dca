//! The agent's side of the traffic graph: aggregates conntrack entries by client and server, on request.
//!
//! Nothing is collected between requests. Memory use and the response size are bounded for any table.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use svcnet_model::types::Protocol;
use svcnet_netlink::conntrack::{self, EndTimeouts};
use svcnet_netlink::nft::{Family, Socket};
use svcnet_netlink::sysctl;
use svcnet_proxy::inspect::RECENT;

/// The agent's handler that takes a [`FlowQuery`] and returns a [`FlowTable`].
pub const FLOWS: &str = "/inspect/flows";
/// A dump cannot be interrupted, and takes about a second of CPU time at this size.
const ENTRIES_MAX: u64 = 500_000;
/// The maximum number of distinct flows to count.
const TRACKED_FLOWS_MAX: usize = 20_000;
/// The maximum number of distinct flows to external servers. Further servers are merged, so that a crawler
/// cannot displace other flows.
const EXTERNAL_FLOWS_MAX: usize = 200;
/// The maximum number of flows in the response. The busiest are kept.
const RETURNED_FLOWS_MAX: usize = 2000;
/// Closed TCP connections stay in conntrack, for 120 seconds by default. They reveal clients that connect
/// rarely.
const CLOSED_WITHIN_SECONDS: u32 = 60;

/// The addresses of the cluster. An agent does not know those of another network plugin.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FlowQuery {
    pub(crate) pod_networks: Vec<IpNet>,
    pub(crate) node_addresses: Vec<IpAddr>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct FlowTable {
    pub(crate) flows: Vec<(Flow, FlowCounts)>,
    /// Whether a limit was reached, so that flows are missing.
    pub(crate) is_truncated: bool,
}

/// Connections that differ only in the client's port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct Flow {
    /// The client's address. All external clients are merged into `None`.
    pub(crate) client: Option<IpAddr>,
    /// The address that the client used, if it was translated.
    pub(crate) frontend: Option<SocketAddr>,
    /// The server's address. External servers beyond the limit are merged into `None`.
    pub(crate) server: Option<SocketAddr>,
    pub(crate) protocol: Protocol,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct FlowCounts {
    pub(crate) open: u32,
    /// TCP connections whose SYN has no reply.
    pub(crate) unanswered: u32,
    /// TCP connections that were closed within the last minute.
    pub(crate) closed: u32,
    /// The subset of `closed` that was closed within [`RECENT`].
    pub(crate) recent: u32,
}

/// The addresses of one conntrack entry.
struct Connection {
    client: SocketAddr,
    /// The address that the client used.
    destination: SocketAddr,
    /// The destination after NAT.
    server: SocketAddr,
}

struct Aggregator {
    /// The pod networks, sorted and disjoint.
    pod_networks: Vec<IpNet>,
    /// The node addresses, sorted.
    node_addresses: Vec<IpAddr>,
    flows: HashMap<Flow, FlowCounts>,
    external_flows: usize,
    is_truncated: bool,
}

impl FlowTable {
    /// Reads the network namespace of the calling thread. Blocks.
    pub fn read(query: &FlowQuery) -> anyhow::Result<Self> {
        let entries: u64 = sysctl::read("net/netfilter/nf_conntrack_count")
            .ok()
            .and_then(|text| text.trim().parse().ok())
            .unwrap_or(0);
        anyhow::ensure!(
            entries <= ENTRIES_MAX,
            "conntrack has more than {ENTRIES_MAX} entries, too many to read periodically"
        );

        let mut socket = Socket::open()?;
        let timeouts = EndTimeouts::read();
        let mut aggregator = Aggregator::new(query);

        for family in [Family::Ip, Family::Ip6] {
            if !query
                .pod_networks
                .iter()
                .any(|net| Family::of(net.addr()) == family)
            {
                continue;
            }

            conntrack::list_of(
                &mut socket,
                family,
                &Protocol::ALL.map(Protocol::number),
                |entry| {
                    if let Some(protocol) = Protocol::from_number(entry.original.protocol)
                        && let Some(counts) = FlowCounts::of(entry, timeouts)
                    {
                        let connection = Connection {
                            client: entry.original.source,
                            destination: entry.original.destination,
                            server: entry.reply.source,
                        };
                        aggregator.add(connection, protocol, counts);
                    }
                    // The entry is counted, so the dump does not need to keep it.
                    false
                },
            )?;
        }

        Ok(aggregator.finish())
    }
}

impl FlowCounts {
    /// Classifies one entry. Returns `None` for a connection that was closed too long ago.
    fn of(entry: &conntrack::Entry, timeouts: EndTimeouts) -> Option<Self> {
        let mut counts = Self::default();
        match entry.seconds_since_end(timeouts) {
            Some(seconds) if seconds > CLOSED_WITHIN_SECONDS => return None,
            Some(seconds) => {
                counts.closed = 1;
                if u64::from(seconds) <= RECENT.as_secs() {
                    counts.recent = 1;
                }
            }
            None if entry.is_unanswered() => counts.unanswered = 1,
            None if entry.is_live() => counts.open = 1,
            None => counts.closed = 1,
        }
        Some(counts)
    }

    pub(crate) fn add(&mut self, other: Self) {
        self.open = self.open.saturating_add(other.open);
        self.unanswered = self.unanswered.saturating_add(other.unanswered);
        self.closed = self.closed.saturating_add(other.closed);
        self.recent = self.recent.saturating_add(other.recent);
    }

    pub(crate) fn total(self) -> u64 {
        u64::from(self.open) + u64::from(self.unanswered) + u64::from(self.closed)
    }
}

impl Aggregator {
    fn new(query: &FlowQuery) -> Self {
        let mut pod_networks = IpNet::aggregate(&query.pod_networks);
        pod_networks.sort_by_key(IpNet::network);
        let mut node_addresses = query.node_addresses.clone();
        node_addresses.sort();

        Self {
            pod_networks,
            node_addresses,
            flows: HashMap::new(),
            external_flows: 0,
            is_truncated: false,
        }
    }

    fn is_pod(&self, address: IpAddr) -> bool {
        let after = self.pod_networks.partition_point(|net| net.network() <= address);
        self.pod_networks[..after]
            .last()
            .is_some_and(|net| net.contains(&address))
    }

    fn is_internal(&self, address: IpAddr) -> bool {
        self.is_pod(address) || address.is_loopback() || self.node_addresses.binary_search(&address).is_ok()
    }

    fn add(&mut self, connection: Connection, protocol: Protocol, counts: FlowCounts) {
        let Connection {
            client,
            destination,
            server,
        } = connection;
        let frontend = if destination == server {
            None
        } else {
            Some(destination)
        };
        // The host's own connections are not the cluster's traffic.
        if frontend.is_none() && !self.is_pod(client.ip()) && !self.is_pod(server.ip()) {
            return;
        }

        let mut flow = Flow {
            client: if self.is_internal(client.ip()) {
                Some(client.ip())
            } else {
                None
            },
            frontend,
            server: Some(server),
            protocol,
        };
        if frontend.is_none() && !self.is_internal(server.ip()) && !self.flows.contains_key(&flow) {
            self.external_flows += 1;
            if self.external_flows > EXTERNAL_FLOWS_MAX {
                flow.server = None;
            }
        }

        if self.flows.len() < TRACKED_FLOWS_MAX || self.flows.contains_key(&flow) {
            self.flows.entry(flow).or_default().add(counts);
        } else {
            self.is_truncated = true;
        }
    }

    fn finish(self) -> FlowTable {
        let mut flows: Vec<_> = self.flows.into_iter().collect();
        flows.sort_by_key(|(flow, counts)| (std::cmp::Reverse(counts.total()), *flow));

        let is_truncated = self.is_truncated || flows.len() > RETURNED_FLOWS_MAX;
        flows.truncate(RETURNED_FLOWS_MAX);
        FlowTable { flows, is_truncated }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn aggregator() -> Aggregator {
        Aggregator::new(&FlowQuery {
            pod_networks: ["fd00::/64", "10.244.0.0/16"]
                .map(|net| net.parse().unwrap())
                .into(),
            node_addresses: vec![[192, 0, 2, 1].into()],
        })
    }

    fn add(aggregator: &mut Aggregator, client: &str, destination: &str, server: &str) {
        let open = FlowCounts {
            open: 1,
            ..FlowCounts::default()
        };
        let connection = Connection {
            client: client.parse().unwrap(),
            destination: destination.parse().unwrap(),
            server: server.parse().unwrap(),
        };
        aggregator.add(connection, Protocol::Tcp, open);
    }

    #[test]
    fn connections_of_the_host_are_omitted_and_external_clients_merged() {
        let mut aggregator = aggregator();
        add(&mut aggregator, "198.51.100.1:1", "192.0.2.1:22", "192.0.2.1:22");
        add(
            &mut aggregator,
            "198.51.100.1:1",
            "192.0.2.1:30080",
            "10.244.1.2:80",
        );
        add(
            &mut aggregator,
            "198.51.100.2:2",
            "192.0.2.1:30080",
            "10.244.1.2:80",
        );
        add(&mut aggregator, "[fd00::2]:1", "[fd00::3]:80", "[fd00::3]:80");

        let flows = aggregator.finish().flows;
        let [(external, external_counts), (internal, internal_counts)] = flows[..] else {
            panic!("{flows:?}");
        };
        assert_eq!(external.client, None);
        assert_eq!(external.frontend, "192.0.2.1:30080".parse().ok());
        assert_eq!(external_counts.open, 2);

        assert_eq!(internal.client, "fd00::2".parse().ok());
        assert_eq!(internal.frontend, None);
        assert_eq!(internal_counts.open, 1);
    }

    #[test]
    fn huge_tables_are_bounded_and_keep_the_busiest_flows() {
        let mut aggregator = aggregator();
        for port in 1..=1000 {
            let server = format!("198.51.100.1:{port}");
            add(&mut aggregator, "10.244.1.2:1", &server, &server);
        }
        assert_eq!(aggregator.flows.len(), EXTERNAL_FLOWS_MAX + 1);
        assert!(!aggregator.is_truncated);

        for port in 1..=30_000 {
            let server = format!("10.244.1.3:{port}");
            add(&mut aggregator, "10.244.1.2:1", &server, &server);
        }
        assert_eq!(aggregator.flows.len(), TRACKED_FLOWS_MAX);

        let table = aggregator.finish();
        assert_eq!(table.flows.len(), RETURNED_FLOWS_MAX);
        assert!(table.is_truncated);

        let (busiest, counts) = table.flows[0];
        assert_eq!(busiest.server, None);
        assert_eq!(counts.open, 800);
    }
}
