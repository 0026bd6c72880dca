//! The entrances that a node serves besides the default one.
//!
//! A connection refers to its entrance and not to its port, so it never reaches the routes of another
//! entrance or Gateway that gets the port later.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwap;
use ipnet::IpNet;
use socket2::SockRef;
use tokio::net::TcpStream;

use super::head::Connection;
use super::{Server, Shared};
use crate::routing::table::Table;

#[derive(Debug, Default)]
pub(crate) struct Entrance {
    name: String,
    table: ArcSwap<Table>,
    pub(super) options: ArcSwap<EntranceOptions>,
    has_logged_refusal: AtomicBool,
}

#[derive(Debug, Default)]
pub(crate) struct EntranceOptions {
    /// The addresses of the entrance's Service.
    pub(crate) addresses: Vec<IpAddr>,
    /// The addresses of nodes and pods.
    pub(crate) cluster: Arc<[IpNet]>,
    /// See [`Server::set_unavailable_certificates`].
    pub(crate) unavailable_certificates: HashSet<String>,
}

pub(crate) struct EntranceConfig {
    pub(crate) name: String,
    pub(crate) table: Arc<Table>,
    pub(crate) options: EntranceOptions,
}

/// The pending ACME challenges.
#[derive(Debug, Default)]
pub(crate) struct Challenges {
    /// The responses, by token.
    pub(crate) responses: BTreeMap<String, String>,
    /// The entrances of each host that an entrance other than the default one has.
    pub(crate) entrances: BTreeMap<String, BTreeSet<Option<String>>>,
}

impl Server {
    /// Replaces the entrances. The open connections of a removed one get 404.
    pub(crate) fn publish_entrances(&self, configs: Vec<EntranceConfig>) {
        let previous = self.shared.entrances.load_full();
        if previous.is_empty() && configs.is_empty() {
            return;
        }

        let mut current = BTreeMap::new();
        for config in configs {
            let entrance = match previous.get(&config.name) {
                Some(entrance) => entrance.clone(),
                None => Arc::new(Entrance {
                    name: config.name.clone(),
                    ..Entrance::default()
                }),
            };
            entrance.options.store(Arc::new(config.options));
            entrance.table.store(config.table);
            current.insert(config.name, entrance);
        }

        for (name, entrance) in previous.iter() {
            if !current.contains_key(name) {
                entrance.table.store(Arc::default());
            }
        }

        self.shared.entrances.store(Arc::new(current));
        self.shared.notify_workers();
    }

    pub(crate) fn entrance(&self, name: &str) -> Option<Arc<Entrance>> {
        self.shared.entrances.load().get(name).cloned()
    }
}

impl Shared {
    /// The table in which the requests of a connection are looked up.
    pub(super) fn table_of<'a>(&'a self, connection: &'a Connection) -> &'a ArcSwap<Table> {
        match &connection.entrance {
            Some(entrance) => &entrance.table,
            None => &self.table,
        }
    }

    /// The current tables of all entrances.
    pub(super) fn tables(&self) -> Vec<Arc<Table>> {
        let mut tables = vec![self.table.load_full()];
        for entrance in self.entrances.load().values() {
            tables.push(entrance.table.load_full());
        }
        tables
    }

    /// Collects the endpoints of all tables, and notifies the workers of the change.
    pub(super) fn notify_workers(&self) {
        let mut endpoints = self.table.load().endpoints.clone();
        for entrance in self.entrances.load().values() {
            Arc::make_mut(&mut endpoints).extend(entrance.table.load().endpoints.iter());
        }

        self.endpoints.store(endpoints);
        self.changes.send_replace(());
    }
}

impl Entrance {
    /// Counts a connection that was not admitted, and logs the first one.
    pub(super) fn record_refusal(&self, peer: SocketAddr) {
        metrics::counter!("svcnet_ingress_entrance_refusals_total").increment(1);
        if !self.has_logged_refusal.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                entrance = self.name,
                src.addr = %peer,
                "closed a connection that did not come through the entrance's Service by the kernel's NAT"
            );
        }
    }

    /// Whether a connection has come through the entrance's Service. Its port is open on all addresses of the
    /// node, including public ones, where it must not serve anything.
    pub(super) fn admits(&self, stream: &TcpStream, peer: IpAddr) -> bool {
        let Ok(local) = stream.local_addr() else {
            return false;
        };

        // Connection tracking knows the destination before NAT. Without an entry, there was no NAT.
        let socket = SockRef::from(stream);
        let original = if peer.is_ipv4() {
            socket.original_dst_v4()
        } else {
            socket.original_dst_v6()
        };
        let original = original.ok().and_then(|address| address.as_socket());

        let local = SocketAddr::new(local.ip().to_canonical(), local.port());
        self.options.load().admits(peer, local, original.unwrap_or(local))
    }
}

impl EntranceOptions {
    fn admits(&self, peer: IpAddr, local: SocketAddr, original: SocketAddr) -> bool {
        if original.ip() != local.ip() || original.port() != local.port() {
            return self.addresses.contains(&original.ip());
        }

        // Another node has translated the Service's address, or a proxy in userspace relays the connection.
        peer == local.ip() || self.cluster.iter().any(|network| network.contains(&peer))
    }
}

impl Challenges {
    /// The response to a challenge, unless its host belongs only to other entrances.
    pub(super) fn response(&self, token: &str, host: &str, entrance: Option<&Entrance>) -> Option<&String> {
        let name = entrance.map(|entrance| entrance.name.clone());
        let is_own_host = match self.entrances.get(host) {
            Some(entrances) => entrances.contains(&name),
            None => name.is_none(),
        };

        if is_own_host {
            self.responses.get(token)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests;
