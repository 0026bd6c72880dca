//! Lists everything that a proxy has created in the kernel: IPVS in the format of `ipvsadm -Ln`, tables in
//! that of `nft list table`, and the addresses and sockets of relays.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use serde::Serialize;
use serde_json::{Value, json};
use svcnet_netlink::ipvs::{Connections, Destination, Flags, Forward, Service};
use svcnet_netlink::nft::{self, Listing};

use crate::error::Error;
use crate::ipvs::{self, LINK, ServiceListing, Timeouts};
use crate::model::Protocol;
use crate::nftables;
use crate::userspace::inspect::{self as relays, Listening};

pub struct Ruleset {
    ipvs: Option<ServiceListing>,
    tables: Vec<Listing>,
    relay_addresses: BTreeSet<IpAddr>,
    listening: BTreeSet<Listening>,
}

#[derive(Serialize)]
struct RulesetJson<'a> {
    nftables: Vec<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ipvs: Option<IpvsJson<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    relays: Option<RelaysJson<'a>>,
}

#[derive(Serialize)]
struct IpvsJson<'a> {
    timeouts: Timeouts,
    services: Vec<ServiceJson<'a>>,
    addresses: Option<&'a BTreeSet<IpAddr>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ServiceJson<'a> {
    protocol: &'static str,
    at: String,
    scheduler: &'a str,
    destinations: Vec<DestinationJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    persistence_seconds: Option<u32>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    flags: Vec<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct DestinationJson {
    address: IpAddr,
    port: u16,
    forward: &'static str,
    weight: u32,
    active_connections: u32,
    inactive_connections: u32,
}

#[derive(Serialize)]
struct RelaysJson<'a> {
    addresses: &'a BTreeSet<IpAddr>,
    listening: Vec<ListenerJson>,
}

#[derive(Serialize)]
struct ListenerJson {
    protocol: Protocol,
    address: IpAddr,
    port: u16,
}

impl Ruleset {
    pub fn read() -> Result<Self, Error> {
        let tables = match read_tables() {
            Ok(tables) => tables,
            // Without nf_tables, the host can only run userspace mode.
            Err(error) if error.is_unsupported() => Vec::new(),
            Err(error) => return Err(error.into()),
        };

        let mut observed = relays::observe()?;
        observed
            .listening
            .retain(|(_, at)| observed.placed.contains(&at.ip()));

        Ok(Self {
            ipvs: ipvs::listed()?,
            tables,
            relay_addresses: observed.placed,
            listening: observed.listening,
        })
    }

    pub fn is_empty(&self) -> bool {
        self.ipvs.is_none() && self.tables.is_empty() && self.relay_addresses.is_empty()
    }

    /// `nftables` is in the format of `nft -j`; `ipvs` and `relays` are only present if they exist.
    pub fn json(&self, version: &str) -> Value {
        let metainfo = json!({"metainfo": {"version": version, "json_schema_version": 1}});
        let mut objects = vec![metainfo];
        objects.extend(self.tables.iter().flat_map(Listing::objects));

        let ruleset = RulesetJson {
            nftables: objects,
            ipvs: self.ipvs.as_ref().map(listing_json),
            relays: self.relays_json(),
        };
        json!(ruleset)
    }

    fn relays_json(&self) -> Option<RelaysJson<'_>> {
        if self.relay_addresses.is_empty() {
            return None;
        }

        Some(RelaysJson {
            addresses: &self.relay_addresses,
            listening: self.listening.iter().map(listener_json).collect(),
        })
    }
}

fn read_tables() -> Result<Vec<Listing>, nft::Error> {
    let mut tables = nftables::listings()?;
    tables.extend(ipvs::listings()?);
    Ok(tables)
}

fn listener_json((protocol, at): &Listening) -> ListenerJson {
    ListenerJson {
        protocol: *protocol,
        address: at.ip(),
        port: at.port(),
    }
}

fn listing_json(listing: &ServiceListing) -> IpvsJson<'_> {
    IpvsJson {
        timeouts: Timeouts {
            tcp: listing.timeouts.tcp,
            tcp_fin: listing.timeouts.tcp_fin,
            udp: listing.timeouts.udp,
        },
        services: listing
            .services
            .iter()
            .map(|(service, destinations)| service_json(service, destinations))
            .collect(),
        addresses: listing.bound.as_ref(),
    }
}

fn service_json<'a>(service: &'a Service, destinations: &[(Destination, Connections)]) -> ServiceJson<'a> {
    let (protocol, at) = ipvs::describe(service.identity);
    ServiceJson {
        protocol,
        at,
        scheduler: &service.scheduler,
        destinations: destinations.iter().map(destination_json).collect(),
        persistence_seconds: service.persistence.map(|persistence| persistence.seconds),
        flags: flags(service),
    }
}

fn destination_json((to, connections): &(Destination, Connections)) -> DestinationJson {
    DestinationJson {
        address: to.at.ip(),
        port: to.at.port(),
        forward: forward(to.forward),
        weight: to.weight,
        active_connections: connections.active,
        inactive_connections: connections.inactive,
    }
}

fn forward(forward: Forward) -> &'static str {
    match forward {
        Forward::Masquerade => "Masq",
        Forward::Local => "Local",
        Forward::Tunnel => "Tunnel",
        Forward::Route => "Route",
        Forward::Bypass => "Bypass",
    }
}

/// The flags of a scheduler as `ipvsadm` prints them.
fn flags(service: &Service) -> Vec<String> {
    let mut flags = Vec::new();
    for (flag, name) in [(Flags::SCHED_1, "fallback"), (Flags::SCHED_2, "port")] {
        if service.flags.contains(flag) {
            flags.push(format!("{}-{name}", service.scheduler));
        }
    }
    if service.flags.contains(Flags::ONE_PACKET) {
        flags.push("ops".into());
    }

    flags
}

fn write_listing(f: &mut fmt::Formatter<'_>, listing: &ServiceListing) -> fmt::Result {
    let (major, minor, patch) = listing.info.version;
    let size = listing.info.table_size;
    writeln!(
        f,
        "IP Virtual Server version {major}.{minor}.{patch} (size={size})"
    )?;
    writeln!(f, "Prot LocalAddress:Port Scheduler Flags")?;
    writeln!(
        f,
        "  -> RemoteAddress:Port           Forward Weight ActiveConn InActConn"
    )?;

    for (service, destinations) in &listing.services {
        let (protocol, at) = ipvs::describe(service.identity);
        write!(f, "{protocol:<4} {at} {}", service.scheduler)?;
        let flags = flags(service);
        if !flags.is_empty() {
            write!(f, " ({})", flags.join(","))?;
        }
        if let Some(persistence) = service.persistence {
            write!(f, " persistent {}", persistence.seconds)?;
        }
        writeln!(f)?;

        for (to, connections) in destinations {
            let at = to.at.to_string();
            let forward = forward(to.forward);
            writeln!(
                f,
                "  -> {at:<28} {forward:<7} {:<6} {:<10} {}",
                to.weight, connections.active, connections.inactive
            )?;
        }
    }

    if let Some(bound) = &listing.bound {
        let all: Vec<String> = bound.iter().map(ToString::to_string).collect();
        writeln!(f, "\n{LINK}: {}", all.join(" "))?;
    }

    Ok(())
}

impl fmt::Display for Ruleset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        if let Some(listing) = &self.ipvs {
            write_listing(f, listing)?;
            separator = "\n";
        }
        for table in &self.tables {
            write!(f, "{separator}{table}")?;
            separator = "\n";
        }

        if self.relay_addresses.is_empty() {
            return Ok(());
        }

        let all: Vec<String> = self.relay_addresses.iter().map(ToString::to_string).collect();
        writeln!(f, "{separator}addresses of relays: {}", all.join(" "))?;
        for (protocol, at) in &self.listening {
            writeln!(f, "listening: {at} {protocol}")?;
        }
        Ok(())
    }
}
