//! Applies plans, and reads the state back from the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroU16;

use svcnet_model::types::Protocol;
use svcnet_model::wellknown::BRIDGE_NAME;
use svcnet_netlink::local::LocalFor;
use svcnet_netlink::nft::{Batch, Change, Contents, Family, Fields, Socket};
use svcnet_netlink::route::{Packet, RouteLookup};
use svcnet_netlink::{Rtnl, conntrack, nft, rt, sysctl};

use super::plan::{EmptyTables, Observed, Operation, Plan, plan};
use super::table::{self, HAIRPIN, LOOPBACK, LOOPBACK_SOURCE, PORTS, SETS};
use super::{Desired, Frontend, Target, desired};
use crate::ipam::Lease;
use crate::protocol::{HostIp, PortMapping};

/// The link on which ipvs mode, in svcnet and in kube-proxy, keeps Service addresses.
const IPVS_LINK: &str = "kube-ipvs0";

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("host ports: {0}")]
    Nft(#[from] nft::Error),
    #[error("host ports: {0}")]
    Route(#[from] rt::Error),
    #[error("host ports: {0}")]
    Sysctl(#[from] sysctl::Error),
}

/// The host ports of a network namespace.
#[derive(Debug)]
pub struct HostPorts {
    /// Addresses of this host that serve no host ports.
    reserved: Vec<IpAddr>,
    /// The host's own addresses, cached until [`Self::invalidate`].
    addresses: Option<BTreeSet<IpAddr>>,
    /// The socket, which is kept open: closing an nf_tables socket waits until the kernel has freed the
    /// objects that any program has just deleted (`nft_rcv_nl_event`), which takes an RCU grace period, tens
    /// of milliseconds.
    socket: Option<Socket>,
    /// The state in the kernel; unknown at first, after a failure, and when another program may have changed
    /// it.
    observed: Option<Observed>,
}

impl HostPorts {
    /// Manages the host ports of the calling thread's namespace. `reserved` addresses serve no host ports.
    pub fn new(reserved: &[IpAddr]) -> Self {
        Self {
            reserved: reserved.to_vec(),
            addresses: None,
            socket: None,
            observed: None,
        }
    }

    /// Makes the next [`Self::sync`] read the kernel's state again.
    pub fn invalidate(&mut self) {
        self.observed = None;
        self.addresses = None;
    }

    /// Applies the difference between desired and observed ports, and returns it. After a failure the next
    /// call starts from the kernel's state.
    pub fn sync(&mut self, desired: &Desired, empty: EmptyTables) -> Result<Plan, Error> {
        let desired = &self.contents(desired)?;
        let cached = self.observed.take();
        let mut socket = match self.socket.take() {
            Some(socket) => socket,
            None => Socket::open()?,
        };

        // If another program has changed a table, the kernel rejects a plan that is based on the cached
        // state.
        let synced = cached.and_then(|cached| self.try_sync(&mut socket, desired, &cached, empty).ok());
        let (plan, after) = match synced {
            Some(synced) => synced,
            None => {
                let observed = self.observe(&mut socket)?;
                // An intact table may have lost its route, or its bridge.
                for family in desired.keys() {
                    prepare_loopback(*family)?;
                }
                self.try_sync(&mut socket, desired, &observed, empty)?
            }
        };

        self.observed = Some(after);
        self.socket = Some(socket);
        Ok(plan)
    }

    /// The elements for these ports, with the host's own addresses.
    fn contents(&mut self, desired: &Desired) -> Result<BTreeMap<Family, Contents>, Error> {
        if self.addresses.is_none() && !desired.is_empty() {
            self.addresses = Some(host_addresses(&self.reserved)?);
        }

        let addresses = self.addresses.clone().unwrap_or_default();
        Ok(desired
            .iter()
            .map(|(family, ports)| (*family, table::contents(*family, ports, &addresses)))
            .collect())
    }

    /// Whether a table holds no port.
    pub fn has_empty(&self) -> bool {
        let Some(observed) = &self.observed else {
            return false;
        };
        observed.values().flatten().any(|contents| contents.0.is_empty())
    }

    fn try_sync(
        &self,
        socket: &mut Socket,
        desired: &BTreeMap<Family, Contents>,
        observed: &Observed,
        empty: EmptyTables,
    ) -> Result<(Plan, Observed), Error> {
        let (plan, after) = plan(desired, observed, empty);
        self.apply(socket, &plan)?;
        Ok((plan, after))
    }

    fn observe(&self, socket: &mut Socket) -> Result<Observed, Error> {
        observe(socket, |socket, family| {
            table::ruleset(family, &self.reserved).holds(socket, |_| false)
        })
    }

    fn apply(&self, socket: &mut Socket, plan: &Plan) -> Result<(), Error> {
        let mut batch = Batch::new();
        for (family, op) in &plan.0 {
            let table = table::table(*family);
            match op {
                Operation::MakeTable => {
                    prepare_loopback(*family)?;
                    batch.remove_table(&table);
                    table::ruleset(*family, &self.reserved).create(&mut batch);
                }

                Operation::RemoveTable => {
                    batch.remove_table(&table);
                    if *family == Family::Ip6 {
                        Rtnl::open()?.delete_local_address(LocalFor::HostPorts, LOOPBACK_SOURCE.into())?;
                    }
                }

                Operation::Change(change) => batch.change(&table, change),
            }
        }

        socket.commit(batch)?;
        delete_udp_flows(socket, plan)
    }
}

/// The addresses of this host's links, excluding reserved ones and the Service addresses on [`IPVS_LINK`].
/// Userspace mode makes Service addresses local with routes, not on a link.
fn host_addresses(reserved: &[IpAddr]) -> Result<BTreeSet<IpAddr>, Error> {
    let mut rt = Rtnl::open()?;
    let ipvs = rt.link(IPVS_LINK)?.map(|link| link.index);

    let addresses = rt
        .addresses(None)?
        .into_iter()
        .filter(|address| Some(address.link) != ipvs)
        .map(|address| address.net.addr())
        .filter(|address| !reserved.contains(address))
        .collect();
    Ok(addresses)
}

/// Removes the mappings to containers that no longer exist, for a plugin that runs without the agent. The
/// agent checks the tables again when it starts.
pub fn forget(addresses: &[IpAddr]) -> Result<(), Error> {
    let mut socket = Socket::open()?;
    let observed = observe(&mut socket, |_, _| Ok(true))?;

    let mut desired = BTreeMap::new();
    for (family, contents) in &observed {
        let Contents(mut remaining) = contents.clone().unwrap_or_default();

        remaining.retain(|(set, key), value| {
            let container = match &**set {
                HAIRPIN => Fields(key).ip(*family == Family::Ip6),
                _ => Target::read(*family, value).map(|target| target.address),
            };
            container.is_none_or(|address| !addresses.contains(&address))
        });

        // A loopback element is only kept with the port that it belongs to.
        let ports = remaining.clone();
        remaining.retain(|(set, key), _| set != LOOPBACK || ports.contains_key(&(PORTS.into(), key.clone())));

        let has_ports = remaining
            .values()
            .any(|value| Target::read(*family, value).is_some());
        if has_ports {
            desired.insert(*family, Contents(remaining));
        }
    }

    let (plan, _) = plan(&desired, &observed, EmptyTables::Remove);
    HostPorts::new(&[]).apply(&mut socket, &plan)
}

/// Returns the ports of these leases that are not mapped to their container. `reserved` is the same as for
/// [`HostPorts::new`].
pub fn missing<'a>(
    leases: impl Iterator<Item = &'a Lease>,
    reserved: &[IpAddr],
) -> Result<Vec<(Frontend, Target)>, Error> {
    let mut socket = Socket::open()?;
    let observed = HostPorts::new(reserved).observe(&mut socket)?;

    let mut missing = Vec::new();
    for (family, ports) in desired(leases) {
        let contents = observed.get(&family).and_then(Option::as_ref);
        for (port, target) in ports {
            if !contents.is_some_and(|contents| contents.maps(port.map(), port.key(), target.value())) {
                missing.push((port, target));
            }
        }
    }

    Ok(missing)
}

/// The ports that the kernel maps to a container with these addresses.
pub(crate) fn mappings_to(addresses: &[IpAddr]) -> Result<Vec<PortMapping>, Error> {
    let observed = match Socket::open() {
        Ok(mut socket) => observe(&mut socket, has_ports_map)?,
        Err(error) if error.is_unsupported() => Observed::new(),
        Err(error) => return Err(error.into()),
    };

    let mut found = BTreeSet::new();
    for (family, contents) in &observed {
        for (element, value) in contents.iter().flat_map(|contents| &contents.0) {
            if let Some(target) = Target::read(*family, value)
                && addresses.contains(&target.address)
                && let Some(frontend) = Frontend::read(*family, element)
                && let Some(mapping) = mapping(frontend, target)
            {
                found.insert(mapping);
            }
        }
    }

    // A port that is open in each family of the container has no hostIP.
    let mut merged = BTreeSet::new();
    for mut mapping in found.iter().copied() {
        let is_in_all_families = addresses.iter().all(|address| {
            found.contains(&PortMapping {
                host_ip: Some(all_of_family(*address)),
                ..mapping
            })
        });
        if is_in_all_families && !matches!(mapping.host_ip, Some(HostIp::One(_))) {
            mapping.host_ip = None;
        }
        merged.insert(mapping);
    }

    Ok(merged.into_iter().collect())
}

fn has_ports_map(socket: &mut Socket, family: Family) -> Result<bool, nft::Error> {
    let sets = socket.sets(&table::table(family))?;
    Ok(sets.iter().any(|set| set == PORTS))
}

fn mapping(frontend: Frontend, target: Target) -> Option<PortMapping> {
    Some(PortMapping {
        host_port: NonZeroU16::new(frontend.port)?,
        container_port: NonZeroU16::new(target.port)?,
        protocol: frontend.protocol,
        host_ip: Some(
            frontend
                .address
                .map_or(all_of_family(target.address), HostIp::One),
        ),
    })
}

fn all_of_family(address: IpAddr) -> HostIp {
    if address.is_ipv4() {
        HostIp::All4
    } else {
        HostIp::All6
    }
}

/// Reads our tables; `is_intact` decides whether one matches its declaration.
fn observe(
    socket: &mut Socket,
    is_intact: impl Fn(&mut Socket, Family) -> Result<bool, nft::Error>,
) -> Result<Observed, Error> {
    let mut observed = Observed::new();
    for family in [Family::Ip, Family::Ip6] {
        let table = table::table(family);
        match socket.table(&table) {
            Ok(None) => {}
            Ok(Some(_)) if is_intact(socket, family)? => {
                let contents = socket.contents(&table, &SETS)?;
                observed.insert(family, Some(contents));
            }
            Ok(Some(_)) => {
                observed.insert(family, None);
            }
            // A kernel without nf_tables has none of our tables.
            Err(error) if error.is_unsupported() => {}
            Err(error) => return Err(error.into()),
        }
    }

    Ok(observed)
}

/// Lets containers reply to packets from loopback. The IPv4 parameter belongs to the bridge and is deleted
/// with it.
fn prepare_loopback(family: Family) -> Result<(), Error> {
    match family {
        Family::Ip => match sysctl::set(&format!("net/ipv4/conf/{BRIDGE_NAME}/route_localnet"), "1") {
            // The bridge does not exist yet: the next sync after its creation sets the parameter.
            Err(error) if !error.is_gone() => Err(error.into()),
            _ => Ok(()),
        },
        Family::Ip6 => {
            match Rtnl::open()?.add_local_address(LocalFor::HostPorts, LOOPBACK_SOURCE.into(), None) {
                // A host without IPv6 on loopback has no ::1 either.
                Err(error) if error.is_unsupported() => Ok(()),
                other => Ok(other?),
            }
        }
    }
}

/// Deletes the UDP flows to changed ports from conntrack, as the reference plugin does: datagrams of an
/// existing flow would keep going to the old target.
fn delete_udp_flows(socket: &mut Socket, plan: &Plan) -> Result<(), Error> {
    for family in [Family::Ip, Family::Ip6] {
        let ports = changed_udp_ports(plan, family);
        if ports.is_empty() {
            continue;
        }

        let entries = conntrack::list(socket, family, conntrack::UDP, |entry| {
            ports.contains(&entry.original.destination.port())
        })?;
        for entry in entries {
            // Flows that are only forwarded by this host are not ours.
            let packet = Packet::to(entry.original.destination.ip());
            if Rtnl::open()?.lookup_route(packet)? == RouteLookup::Here {
                conntrack::delete(socket, &entry)?;
            }
        }
    }

    Ok(())
}

fn changed_udp_ports(plan: &Plan, family: Family) -> BTreeSet<u16> {
    plan.0
        .iter()
        .filter(|(op_family, _)| *op_family == family)
        .filter_map(|(_, op)| match op {
            Operation::Change(Change::Delete(element) | Change::Add(element, _)) => {
                Frontend::read(family, element)
            }
            _ => None,
        })
        .filter(|frontend| frontend.protocol == Protocol::Udp)
        .map(|frontend| frontend.port)
        .collect()
}
