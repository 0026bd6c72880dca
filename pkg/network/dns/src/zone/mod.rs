//! The cluster zone: an immutable value, built from watched objects, that answers questions.
//!
//! [`View`] holds the relevant parts of the watched objects, [`View::plan`] computes what they change, and
//! [`Zone::with`] returns the changed zone, which shares everything else with the one before. Any thread can
//! answer from a zone without a lock. [`Zone::answer`] is a pure function of the zone and the question.
//! Cluster names are never cached, so an answer is as recent as the last watch event.

mod answer;
mod desired;
mod facts;
mod find;
mod plan;
mod reverse;
mod table;
mod view;

#[cfg(test)]
mod tests;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

pub use answer::{Question, Reason, Verdict};
pub use facts::{Endpoint, Key, Kind, Port, ServiceFacts, SliceFacts};
pub use find::Missing;
pub use plan::Plan;
pub use view::View;

use crate::config::PodRecords;
use crate::name::{Name, fmt_wire};
use crate::wire::Soa;
use reverse::AddressEntry;
use table::{Entry, Table};

/// The parts of a zone that come from the configuration.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Name of the zone, `cluster.local`.
    pub apex: Name,
    /// TTL of all records, in seconds.
    pub ttl: u32,
    /// The addresses of `ns.dns.ZONE`.
    pub servers: Box<[IpAddr]>,
    pub pods: PodRecords,
}

#[derive(Debug, Clone)]
pub struct Zone {
    settings: Arc<Settings>,
    soa: Arc<Soa>,
    /// Whether every watch has delivered its first list. Until then a missing name may exist.
    synced: bool,
    services: Table<ServiceEntry>,
    namespaces: Table<NamespaceEntry>,
    pods: Table<PodEntry>,
    addresses: Table<AddressEntry>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ServiceEntry {
    key: Key,
    /// The addresses for A records.
    v4: Box<[Ipv4Addr]>,
    /// The addresses for AAAA records.
    v6: Box<[Ipv6Addr]>,
    facts: Arc<ServiceFacts>,
    slices: Box<[Arc<SliceFacts>]>,
}

impl ServiceEntry {
    /// The endpoints with DNS names, each with the ports of its slice.
    fn published(&self) -> impl Iterator<Item = (&Endpoint, &[Port])> {
        self.slices
            .iter()
            .flat_map(|slice| {
                slice
                    .endpoints
                    .iter()
                    .map(move |endpoint| (endpoint, &*slice.ports))
            })
            .filter(|(endpoint, _)| endpoint.ready || self.facts.publish_not_ready)
    }

    fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let v4 = self.v4.iter().copied().map(IpAddr::V4);
        v4.chain(self.v6.iter().copied().map(IpAddr::V6))
    }
}

impl Entry for ServiceEntry {
    fn key(&self) -> &[u8] {
        self.key.wire()
    }
}

#[derive(Debug)]
pub(crate) struct NamespaceEntry(Key);

impl Entry for NamespaceEntry {
    fn key(&self) -> &[u8] {
        self.0.wire()
    }
}

/// A pod's address, in 16 bytes, followed by the key of its namespace.
#[derive(Debug)]
pub(crate) struct PodEntry(Box<[u8]>);

impl PodEntry {
    pub(crate) fn new(namespace: &Key, address: IpAddr) -> Self {
        Self([&to_ipv6_octets(address), namespace.wire()].concat().into())
    }

    fn from_key(key: &[u8]) -> Self {
        Self(key.into())
    }
}

impl Entry for PodEntry {
    fn key(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Display for PodEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (address, namespace) = self.0.split_at_checked(16).unwrap_or_default();
        let address = <[u8; 16]>::try_from(address)
            .map(Ipv6Addr::from)
            .unwrap_or(Ipv6Addr::UNSPECIFIED);
        write!(f, "{} ", address.to_canonical())?;
        fmt_wire(namespace, f)
    }
}

/// An address of either family in 16 bytes.
fn to_ipv6_octets(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    }
}

/// A name in the zone; the root if the cluster domain leaves no space for further labels.
fn subdomain(labels: &[&[u8]], apex: &Name) -> Name {
    Name::from_labels(labels.iter().copied(), apex).unwrap_or_else(|_| Name::root())
}

impl Zone {
    pub fn empty(settings: Settings) -> Self {
        let soa = Soa {
            zone: settings.apex.clone(),
            server: subdomain(&[b"ns", b"dns"], &settings.apex),
            mailbox: subdomain(&[b"hostmaster"], &settings.apex),
            serial: 1,
            minimum: settings.ttl,
        };

        Self {
            settings: Arc::new(settings),
            soa: Arc::new(soa),
            synced: false,
            services: Table::default(),
            namespaces: Table::default(),
            pods: Table::default(),
            addresses: Table::default(),
        }
    }

    /// Applies a plan.
    #[must_use]
    pub fn with(&self, plan: Plan, serial: u32) -> Self {
        let addresses = self.addresses.with(reverse::changes(self, &plan.services));
        Self {
            settings: self.settings.clone(),
            soa: Arc::new(Soa {
                serial,
                ..(*self.soa).clone()
            }),
            synced: self.synced,
            services: self.services.with(plan.services),
            namespaces: self.namespaces.with(plan.namespaces),
            pods: self.pods.with(plan.pods),
            addresses,
        }
    }

    /// Marks the zone as complete: missing names do not exist.
    #[must_use]
    pub fn into_synced(self) -> Self {
        Self { synced: true, ..self }
    }

    pub fn is_synced(&self) -> bool {
        self.synced
    }

    /// The number of Services.
    pub fn services(&self) -> usize {
        self.services.len()
    }

    pub fn apex(&self) -> &Name {
        &self.settings.apex
    }
}
