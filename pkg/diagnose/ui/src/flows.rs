//! Traffic between workloads, and NetworkPolicy drops: the nodes' observations, aggregated by workload.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde::Serialize;
use svcnet_model::types::Protocol;
use svcnet_policy::drops::{DroppedFlow, Lookup};
use svcnet_proxy::inspect::RECENT;

use crate::address_book::{AddressBook, Peer, PeerKind};
use crate::conntrack_flows::{Flow, FlowCounts};
use crate::entry_points::address_label;
use crate::services::port_text;

/// The maximum number of rows sent to the browser, for allowed and for denied traffic separately.
pub(crate) const ROWS_MAX: usize = 500;
/// The maximum number of ports, Services, addresses or policies in one row.
const ITEMS_PER_ROW_MAX: usize = 20;

#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct FlowRow {
    from: Peer,
    to: Peer,
    /// The Service whose address the client used.
    #[serde(skip_serializing_if = "Option::is_none")]
    via: Option<String>,
    /// The `via` Service, or else the Services that have the servers as endpoints.
    services: BTreeSet<String>,
    ports: BTreeSet<String>,
    #[serde(flatten)]
    counts: FlowCounts,
    /// TCP connections per second.
    rate: f64,
    /// Source and target of one of the connections, for `svcnet why`.
    #[serde(skip_serializing_if = "Option::is_none")]
    example: Option<(String, String)>,
    #[serde(skip_serializing_if = "Option::is_none")]
    denied: Option<Denied>,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
struct Denied {
    is_egress: bool,
    age_seconds: u64,
    policies: BTreeSet<String>,
    /// The names from which the clients have the denied address.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    domains: BTreeSet<String>,
    /// The addresses of the pods whose policies denied the flow.
    isolated: BTreeSet<IpAddr>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    from: Peer,
    to: Peer,
    /// The Service whose address the client used.
    via: Option<String>,
    /// For a drop, the direction of the policies that caused it.
    denied_at: Option<Direction>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Direction {
    Ingress,
    Egress,
}

/// The busiest flows and the latest drops.
pub(crate) struct FlowRows {
    /// The rows, by a stable key.
    pub(crate) rows: BTreeMap<String, FlowRow>,
    /// Whether rows were omitted.
    pub(crate) is_truncated: bool,
}

pub(crate) struct Flows<'a> {
    book: &'a AddressBook,
    rows: BTreeMap<Key, FlowRow>,
}

impl<'a> Flows<'a> {
    pub(crate) fn new(book: &'a AddressBook) -> Self {
        Self {
            book,
            rows: BTreeMap::new(),
        }
    }

    /// Adds a flow that `node` observed. A connection between nodes appears in the conntrack tables of both,
    /// so only the client's node counts it. For external clients that is the entry node, whose address the
    /// next node sees as the client.
    pub(crate) fn add_flow(&mut self, node: &str, flow: &Flow, counts: FlowCounts) {
        let client = flow.client.and_then(|client| self.book.owner(client, node));
        if client.as_ref().is_some_and(|client| client.node != node) {
            return;
        }

        // Each node serves the DNS Service's address locally, without NAT.
        let destination = flow.frontend.or(flow.server);
        let via = destination.and_then(|destination| self.book.find_service(destination, flow.protocol));
        let server = flow.server.and_then(|server| self.book.owner(server.ip(), node));
        let to = match (server.map(|server| server.peer), via, flow.server) {
            (Some(peer), ..) if peer.kind == PeerKind::Workload => peer,
            (_, Some(via), _) => Peer::new(PeerKind::Service, &via.namespace, &via.name),
            (Some(peer), ..) => peer,
            (None, None, Some(server)) => Peer::new(PeerKind::External, "", server.ip()),
            (None, None, None) => Peer::new(PeerKind::External, "", "other addresses"),
        };

        let (from, source) = match client {
            Some(client) => (client.peer, client.source),
            None => (
                Peer::new(PeerKind::External, "", "outside"),
                "outside".to_string(),
            ),
        };

        // Skip NAT by other programs, such as Docker.
        if via.is_none() && !is_pod(&from) && !is_pod(&to) {
            return;
        }

        let services = match (via, flow.server) {
            (Some(via), _) => &[via.to_string()],
            (None, Some(server)) => self.book.endpoint_services(server, flow.protocol),
            (None, None) => &[],
        };

        let row = self.row(Key {
            from,
            to,
            via: via.map(ToString::to_string),
            denied_at: None,
        });
        row.counts.add(counts);
        row.rate = f64::from(row.counts.recent) / RECENT.as_secs_f64();
        extend_bounded(&mut row.services, services.iter().cloned());
        if let Some(destination) = destination {
            row.add_target(source, destination, flow.protocol);
        }
    }

    /// Adds a drop that `node` observed. A packet is dropped only once, so the drops of all nodes count.
    pub(crate) fn add_drop(&mut self, node: &str, dropped: &DroppedFlow, lookups: &[Lookup]) {
        let book = self.book;
        let (from, source) = if dropped.is_from_ingress {
            let pod = format!(
                "{}/{}-{node}",
                svcnet_ingress::NAMESPACE,
                svcnet_ingress::CONTROLLER
            );
            (Peer::new(PeerKind::Ingress, "", "ingress"), pod)
        } else {
            self.peer_and_source(dropped.client, node)
        };
        let (to, _) = self.peer_and_source(dropped.server.ip(), node);

        let direction = if dropped.is_egress {
            Direction::Egress
        } else {
            Direction::Ingress
        };
        let row = self.row(Key {
            from,
            to,
            via: None,
            denied_at: Some(direction),
        });
        extend_bounded(
            &mut row.services,
            book.endpoint_services(dropped.server, dropped.protocol)
                .iter()
                .cloned(),
        );
        row.add_target(source, dropped.server, dropped.protocol);

        let denied = row.denied.get_or_insert_with(|| Denied {
            is_egress: dropped.is_egress,
            age_seconds: u64::MAX,
            policies: BTreeSet::new(),
            domains: BTreeSet::new(),
            isolated: BTreeSet::new(),
        });
        denied.age_seconds = denied.age_seconds.min(dropped.age_ms / 1000);
        extend_bounded(&mut denied.policies, dropped.policies.iter().cloned());
        let lookup = lookups
            .iter()
            .find(|lookup| lookup.client == dropped.client && lookup.address == dropped.server.ip());
        extend_bounded(&mut denied.domains, lookup.map(|lookup| lookup.name.clone()));

        let isolated = if dropped.is_egress {
            dropped.client
        } else {
            dropped.server.ip()
        };
        extend_bounded(&mut denied.isolated, [isolated]);
    }

    /// Returns the peer with an address, and its name as a source for `svcnet why`.
    fn peer_and_source(&self, address: IpAddr, node: &str) -> (Peer, String) {
        match self.book.owner(address, node) {
            Some(owner) => (owner.peer, owner.source),
            None => (Peer::new(PeerKind::External, "", address), address.to_string()),
        }
    }

    fn row(&mut self, key: Key) -> &mut FlowRow {
        self.rows
            .entry(key)
            .or_insert_with_key(|Key { from, to, via, .. }| FlowRow {
                from: from.clone(),
                to: to.clone(),
                via: via.clone(),
                services: BTreeSet::new(),
                ports: BTreeSet::new(),
                counts: FlowCounts::default(),
                rate: 0.0,
                example: None,
                denied: None,
            })
    }

    pub(crate) fn finish(self) -> FlowRows {
        let (mut drops, mut flows): (Vec<_>, Vec<_>) = self
            .rows
            .into_iter()
            .partition(|(key, _)| key.denied_at.is_some());

        // The client's node sees a connection that the server's node drops as unanswered.
        let denied: BTreeSet<_> = drops.iter().map(|(_, row)| (&row.from, &row.to)).collect();
        flows.retain(|(_, row)| {
            row.counts.total() > row.counts.unanswered.into() || !denied.contains(&(&row.from, &row.to))
        });

        flows.sort_by_key(|(_, row)| Reverse(row.counts.total()));
        // Internet scanners must not displace workloads.
        drops.sort_by_key(|(_, row)| {
            let age = row.denied.as_ref().map(|denied| denied.age_seconds);
            (row.from.kind == PeerKind::External, age)
        });

        let is_truncated = flows.len().max(drops.len()) > ROWS_MAX;
        flows.truncate(ROWS_MAX);
        drops.truncate(ROWS_MAX);

        let rows = flows
            .into_iter()
            .chain(drops)
            .map(|(key, row)| (row_id(key), row))
            .collect();
        FlowRows { rows, is_truncated }
    }
}

impl FlowRow {
    fn add_target(&mut self, source: String, target: SocketAddr, protocol: Protocol) {
        extend_bounded(&mut self.ports, [port_text(target.port(), protocol)]);

        // Keep the smallest example, so that the link does not depend on the order of conntrack entries.
        let example = (source, address_label(Some(target.ip()), target.port(), protocol));
        if self.example.as_ref().is_none_or(|current| example < *current) {
            self.example = Some(example);
        }
    }
}

fn is_pod(peer: &Peer) -> bool {
    matches!(peer.kind, PeerKind::Workload | PeerKind::Unknown)
}

fn peer_id(peer: &Peer) -> String {
    format!("{} {}/{}", peer.kind.as_str(), peer.namespace, peer.name)
}

fn row_id(key: Key) -> String {
    let from = peer_id(&key.from);
    let to = peer_id(&key.to);
    let suffix = match key.denied_at {
        Some(Direction::Egress) => "egress denied".to_string(),
        Some(Direction::Ingress) => "ingress denied".to_string(),
        None => key.via.unwrap_or_default(),
    };
    format!("{from} > {to} {suffix}")
}

/// Keeps the [`ITEMS_PER_ROW_MAX`] smallest items.
fn extend_bounded<T: Ord>(set: &mut BTreeSet<T>, items: impl IntoIterator<Item = T>) {
    for item in items {
        set.insert(item);
        if set.len() > ITEMS_PER_ROW_MAX {
            set.pop_last();
        }
    }
}

#[cfg(test)]
#[path = "flows_tests.rs"]
mod tests;
