//! Reads IPVS, our link, our tables and the node's addresses from the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use nix::errno::Errno;
use svcnet_netlink::ipvs::{self as kernel, Identity, Virtual};
use svcnet_netlink::nft::{self, Family, Socket};
use svcnet_netlink::{Rtnl, rt};

use super::LINK;
use super::desired::ElementKey;
use super::layout;
use super::loopback;
use super::plan::{Balancer, ObservedService, Tables};
use crate::model::is_link_local;
use crate::nftables::elements::List;
use crate::nftables::layout::Networks;

/// The node's addresses and our link's.
pub(super) struct Addresses {
    /// Index of our link, if it exists.
    pub(super) link: Option<u32>,
    pub(super) bound: BTreeSet<IpAddr>,
    /// The addresses of other links, except for link-local ones.
    pub(super) others: BTreeSet<IpAddr>,
}

pub(super) fn addresses(rt: &mut Rtnl) -> Result<Addresses, rt::Error> {
    let link = rt.link(LINK)?.map(|link| link.index);
    let mut addresses = Addresses {
        link,
        bound: BTreeSet::new(),
        others: BTreeSet::new(),
    };
    for address in rt.addresses(None)? {
        let ip = address.net.addr();
        if is_link_local(ip) {
            continue;
        }

        if Some(address.link) == link {
            addresses.bound.insert(ip);
        } else {
            addresses.others.insert(ip);
        }
    }

    Ok(addresses)
}

/// The addresses for node ports.
pub(super) fn node_ports_on(addresses: &Addresses, networks: &Networks) -> BTreeSet<IpAddr> {
    addresses
        .others
        .iter()
        .copied()
        .filter(|ip| serves_node_ports(*ip, networks))
        .collect()
}

fn serves_node_ports(ip: IpAddr, networks: &Networks) -> bool {
    if !loopback::can_serve_node_ports(ip) || networks.services.iter().any(|net| net.contains(&ip)) {
        return false;
    }
    networks
        .node_ports
        .as_ref()
        .is_none_or(|nets| nets.iter().any(|net| net.contains(&ip)))
}

pub(super) fn balancer(
    socket: &mut kernel::Socket,
    addresses: &Addresses,
) -> Result<Balancer, kernel::Error> {
    let mut services = BTreeMap::new();
    for service in socket.services()? {
        let Identity::Address(at) = service.identity else {
            continue;
        };

        let destinations = socket
            .destinations(service.identity)?
            .into_iter()
            .map(|(destination, connections)| (destination.at, (destination, Some(connections))))
            .collect();
        services.insert(
            at,
            ObservedService {
                service,
                destinations,
            },
        );
    }

    Ok(Balancer {
        link: addresses.link.is_some(),
        bound: addresses.bound.clone(),
        services,
    })
}

/// Our tables. A table that differs from its declaration counts as missing, except for its list of our
/// virtual services.
pub(super) fn tables(
    socket: &mut Socket,
    families: &[Family],
    networks: &Networks,
) -> Result<Tables, nft::Error> {
    let mut tables = Tables::default();
    for family in families.iter().copied() {
        if !layout::ruleset(family, networks).holds(socket, |_| false)? {
            tables.listed.extend(listed(socket, family)?);
            tables.rebuild.insert(family);
            continue;
        }

        for (set, _) in layout::SETS {
            set.read(
                socket,
                family,
                &layout::table(family),
                |element_key, _, comment| {
                    if let ElementKey::Frontend(List::Frontends, at) = element_key {
                        tables.listed.insert(at);
                    }
                    tables.elements.insert(element_key, comment.map(Into::into));
                },
            )?;
        }
    }

    Ok(tables)
}

/// The virtual services that a table lists; empty if the table does not exist.
pub(super) fn listed(socket: &mut Socket, family: Family) -> Result<BTreeSet<Virtual>, nft::Error> {
    let mut found = BTreeSet::new();
    let set = layout::set(List::Frontends);
    let result = set.read(
        socket,
        family,
        &layout::table(family),
        |element_key: ElementKey, _, _| {
            if let Some(at) = element_key.frontend() {
                found.insert(at);
            }
        },
    );

    match result {
        Ok(()) => Ok(found),
        Err(error) if matches!(error.errno(), Some(Errno::ENOENT | Errno::EAFNOSUPPORT)) => Ok(found),
        Err(error) => Err(error),
    }
}
