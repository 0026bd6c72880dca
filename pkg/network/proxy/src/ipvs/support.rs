//! Detects the kernel's support for ipvs mode, and removes all objects of that mode.

use nix::errno::Errno;
use svcnet_netlink::Rtnl;
use svcnet_netlink::ipvs::{self as kernel, Flags, Identity, Operation, Service};
use svcnet_netlink::nft::{self, Batch, Family, Socket, Table};
use svcnet_netlink::sysctl;

use super::{Error, LINK, SYSCTLS, Unavailable, layout, loopback, observe};
use crate::nftables::is_family_unsupported;

/// A temporary link that probes for dummy link support.
const PROBE_LINK: &str = "svcnet-dummy";
/// The fwmark of a temporary service that probes for a scheduler.
pub(super) const PROBE_MARK: u32 = 0x7376_6e70;
/// The probe fwmark for other processes, such as `svcnet why`, so that they do not delete the proxy's probe
/// service.
pub(super) const PROBE_MARK_INSPECT: u32 = PROBE_MARK + 1;

/// Whether this host can use IPVS. Creates a temporary link.
pub fn probe() -> Result<(), Unavailable> {
    let mut socket = kernel::Socket::open()
        .map_err(unavailable)?
        .ok_or(Unavailable::NoIpvs)?;
    socket.info().map_err(unavailable)?;

    let [(conntrack, _), ..] = SYSCTLS;
    match sysctl::read(conntrack) {
        Ok(_) => {}
        Err(error) if error.is_gone() => return Err(Unavailable::NoConntrack),
        Err(error) => return Err(unavailable(error)),
    }

    let mut links = Rtnl::open().map_err(unavailable)?;
    if links.link(LINK).map_err(unavailable)?.is_none() {
        match links.add_dummy(PROBE_LINK) {
            Ok(()) => {}
            Err(error) if error.is_exists() => {}
            Err(error) if error.is_unsupported() => return Err(Unavailable::NoDummy),
            Err(error) => return Err(unavailable(error)),
        }
        links.delete_link_named(PROBE_LINK).map_err(unavailable)?;
    }

    let mut tables = Socket::open().map_err(unavailable)?;
    families(&mut tables).map_err(unavailable)?;
    Ok(())
}

fn unavailable(error: impl Into<Error>) -> Unavailable {
    match error.into() {
        Error::Balancer(refused) if refused.errno() == Some(Errno::EPERM) => Unavailable::NotPermitted,
        error => Unavailable::Kernel(Box::new(error)),
    }
}

/// Whether [`cleanup`] has anything to delete.
pub fn exists() -> Result<bool, Error> {
    if Rtnl::open()?.link(LINK)?.is_some() {
        return Ok(true);
    }
    Ok(Socket::open()?.has_any(layout::table)?)
}

/// Deletes our virtual services, link and tables, and returns whether any existed. Services of other programs
/// stay. Kernel parameters stay too: [`Config::sysctls`] has their original values.
pub fn cleanup() -> Result<bool, Error> {
    let mut links = Rtnl::open()?;
    let mut tables = Socket::open()?;
    let mut found_any = false;

    if let Some(mut socket) = kernel::Socket::open()? {
        let bound = observe::addresses(&mut links)?.bound;
        let mut listed = observe::listed(&mut tables, Family::Ip)?;
        listed.extend(observe::listed(&mut tables, Family::Ip6)?);

        let ops: Vec<Operation> = socket
            .services()?
            .into_iter()
            .map(|service| service.identity)
            .filter(|identity| match identity {
                Identity::Address(at) => bound.contains(&at.ip) || listed.contains(at),
                Identity::Mark { mark, .. } => [PROBE_MARK, PROBE_MARK_INSPECT].contains(mark),
            })
            .map(Operation::DeleteService)
            .collect();
        found_any |= !ops.is_empty();
        socket.apply(&ops)?;
    }

    if links.link(LINK)?.is_some() {
        links.delete_link_named(LINK)?;
        found_any = true;
    }
    for family in [Family::Ip, Family::Ip6] {
        found_any |= tables.remove(&layout::table(family))?;
    }

    loopback::cleanup(&mut links);
    Ok(found_any)
}

/// The address families that links and tables support.
pub(super) fn families(socket: &mut Socket) -> Result<Vec<Family>, nft::Error> {
    // New links inherit this setting, and then reject IPv6 addresses.
    let disabled = sysctl::read("net/ipv6/conf/default/disable_ipv6").is_ok_and(|value| value != "0");
    let mut batch = Batch::new();
    batch.remove_table(&Table::new(Family::Ip6, PROBE_LINK));

    match socket.commit(batch) {
        Ok(()) if disabled => Ok(vec![Family::Ip]),
        Ok(()) => Ok(vec![Family::Ip, Family::Ip6]),
        Err(error) if is_family_unsupported(&error) => Ok(vec![Family::Ip]),
        Err(error) => Err(error),
    }
}

/// Probes for a scheduler by creating a service for an unused fwmark.
pub(super) fn has_scheduler(
    socket: &mut kernel::Socket,
    name: &'static str,
    mark: u32,
) -> Result<bool, kernel::Error> {
    let identity = Identity::Mark {
        family: Family::Ip,
        mark,
    };
    let service = Service {
        identity,
        scheduler: name.into(),
        flags: Flags::default(),
        persistence: None,
    };

    match socket.apply(&[Operation::AddService(service)]) {
        Ok(_) => {
            socket.apply(&[Operation::DeleteService(identity)])?;
            Ok(true)
        }
        Err(error) if error.errno() == Some(Errno::ENOENT) => Ok(false),
        Err(error) if error.errno() == Some(Errno::EEXIST) => {
            // A killed process left this service behind.
            socket.apply(&[Operation::DeleteService(identity)])?;
            has_scheduler(socket, name, mark)
        }
        Err(error) => Err(error),
    }
}
