//! Shares port 53 with another DNS server on the host.
//!
//! dnsmasq, Pi-hole or BIND may hold port 53 on all addresses. This server then listens on another port of
//! the cluster DNS address, and the kernel redirects port 53 of that address to it. The other program keeps
//! the remaining addresses.
//!
//! The kernel evaluates NAT rules only for the first packet of a connection. Clients that keep their socket
//! would therefore keep reaching the previous target of port 53; [`delete_conntrack_entries`] deletes their
//! conntrack entries.
//!
//! The chains of `svcnet-dns` run before the proxy's, so they translate a connection first.

use std::net::{IpAddr, SocketAddr};

use svcnet_netlink::conntrack::{self, Entry};
use svcnet_netlink::nft::{
    Batch, Chain, ChainKind, Concat, Contents, DataType, Error, Family, Field, Hook, MapOf, PRIORITY_DSTNAT,
    Rule, Ruleset, Set, Socket, Table, TableMonitor,
};
use svcnet_runtime::backoff::Backoff;

/// Name of the tables, one per address family.
pub const TABLE: &str = "svcnet-dns";
const MAP: &str = "ports";
const PROTOCOLS: [i32; 2] = [libc::IPPROTO_UDP, libc::IPPROTO_TCP];

fn table(address: IpAddr) -> Table {
    Table::new(Family::of(address), TABLE)
}

/// Redirects packets for `from` to another port of the same address.
pub(super) fn install(from: SocketAddr, to: u16) -> Result<(), Error> {
    let table = table(from.ip());
    let mut batch = Batch::new();
    batch.remove_table(&table);
    ruleset(from.ip()).create(&mut batch);
    for change in contents(from, to).changes_from(&Contents::default()) {
        batch.change(&table, &change);
    }

    Socket::open()?.commit(batch)
}

fn contents(from: SocketAddr, to: u16) -> Contents {
    let mut contents = Contents::default();
    for protocol in PROTOCOLS {
        let key = Concat::new()
            .ip(from.ip())
            .proto(protocol as u8)
            .port(from.port());
        contents.map(MAP, key, Concat::new().ip(from.ip()).port(to));
    }
    contents
}

/// Installs the redirect again whenever another program changes it. Never returns.
pub(super) async fn maintain(from: SocketAddr, to: u16) {
    let mut monitor = match TableMonitor::open(TABLE) {
        Ok(monitor) => monitor,
        Err(error) => {
            tracing::warn!(
                %error,
                "cannot watch the redirect of port 53: it will not be restored if deleted"
            );
            return std::future::pending().await;
        }
    };

    let mut backoff = Backoff::default();
    loop {
        match tokio::task::spawn_blocking(move || restore(from, to)).await {
            Ok(Err(error)) => {
                let delay = backoff.failed(
                    "cannot restore the redirect of port 53, retrying",
                    &error.to_string(),
                );
                tokio::time::sleep(delay).await;
            }
            _ => {
                backoff.reset();
                monitor.changed().await;
            }
        }
    }
}

fn restore(from: SocketAddr, to: u16) -> Result<(), Error> {
    let mut socket = Socket::open()?;
    let ruleset = ruleset(from.ip());
    if ruleset.holds(&mut socket, |_| false)?
        && socket.contents(ruleset.table(), &[MAP])? == contents(from, to)
    {
        return Ok(());
    }

    install(from, to)?;
    tracing::info!(src.addr = %from, "restored the redirect of port 53");
    delete_conntrack_entries(from, to)?;
    Ok(())
}

/// Removes the redirect of an address. Returns whether there was one.
pub(super) fn remove(address: IpAddr) -> Result<bool, Error> {
    Socket::open()?.remove(&table(address))
}

/// Deletes the conntrack entries of connections to `from` that point anywhere but to the port `to` of the
/// same address. UDP clients reach this server with their next packet, and TCP clients reconnect. Returns the
/// number of entries.
pub(super) fn delete_conntrack_entries(from: SocketAddr, to: u16) -> Result<usize, Error> {
    let mut socket = Socket::open()?;
    let expected = SocketAddr::new(from.ip(), to);

    let mut deleted = 0;
    for protocol in PROTOCOLS {
        let stale = conntrack::list(
            &mut socket,
            Family::of(from.ip()),
            protocol as u8,
            |entry: &Entry| entry.original.destination == from && entry.reply.source != expected,
        )?;
        for entry in stale {
            if conntrack::delete(&mut socket, &entry)? {
                deleted += 1;
            }
        }
    }

    Ok(deleted)
}

/// The table that redirects port 53, for the family of an address.
pub fn ruleset(address: IpAddr) -> Ruleset {
    use DataType::{Ipv4, Ipv6, Port, Proto};

    let family = Family::of(address);
    let (key, value): (&'static [DataType], &'static [DataType]) = match family {
        Family::Ip => (&[Ipv4, Proto, Port], &[Ipv4, Port]),
        Family::Ip6 => (&[Ipv6, Proto, Port], &[Ipv6, Port]),
    };
    let map = Set::map(MAP, key, MapOf::Data(value)).comment("the cluster's DNS : where svcnet answers");
    let mut ruleset = Ruleset::new(table(address), "svcnet DNS").set(map);

    for (chain, hook) in [("prerouting", Hook::Prerouting), ("output", Hook::Output)] {
        ruleset = ruleset
            .chain(Chain::base(chain, ChainKind::Nat, hook, PRIORITY_DSTNAT - 1))
            .rule(
                Rule::new(chain)
                    .dnat_map(family, &[Field::Daddr, Field::L4Proto, Field::Dport], MAP)
                    .comment("another program has port 53"),
            );
    }

    ruleset
}
