//! Host ports, which are mapped to containers (the capability `portMappings`), in separate nftables tables.
//!
//! The number of rules is fixed; each port is an element of a map. The chains run after the proxy's, so
//! Services take precedence, and they skip the cluster DNS address, which is also local to this host. A host
//! port is open on every address of the host, including loopback, but not on addresses of Services, although
//! some proxy modes make those local too. Client addresses are preserved, except where the reply would bypass
//! the host: for a container that connects to itself, and for loopback.

mod apply;
mod plan;
mod table;

pub use crate::compat::hostport::*;
pub(crate) use apply::mappings_to;
pub use apply::{Error, HostPorts, forget, missing};
pub use plan::{EmptyTables, Observed, Operation, Plan, plan};
pub(crate) use table::LOOPBACK_SOURCE;
pub use table::{TABLE, TABLES, sample_ruleset};

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use svcnet_model::types::Protocol;
use svcnet_netlink::nft::Family;
use svcnet_ports::Port;

use crate::ipam::{AddressRequest, Lease};
use crate::protocol::{HostIp, PortMapping};

/// A port of the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Frontend {
    /// The address; `None` means all of the host's addresses in the table's family.
    pub address: Option<IpAddr>,
    pub protocol: Protocol,
    pub port: u16,
}

/// A port of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Target {
    pub address: IpAddr,
    pub port: u16,
}

pub type Ports = BTreeMap<Frontend, Target>;

/// Ports of leases by family; families without ports have no entry.
pub type Desired = BTreeMap<Family, Ports>;

/// The host ports of these leases. If two leases have the same port, the newer one gets it: [`conflict`]
/// allows that only for a pod that replaces its previous sandbox.
pub fn desired<'a>(leases: impl Iterator<Item = &'a Lease>) -> Desired {
    let mut leases: Vec<&Lease> = leases.filter(|l| !l.runtime.port_mappings.is_empty()).collect();
    leases.sort_by_key(|l| l.serial);

    let mut desired = Desired::new();
    for lease in leases {
        for address in first_of_each_family(&lease.addresses) {
            for mapping in &lease.runtime.port_mappings {
                if let Some(frontend) = frontend(mapping, address) {
                    let port = mapping.container_port.get();
                    let ports = desired.entry(Family::of(address)).or_default();
                    ports.insert(frontend, Target { address, port });
                }
            }
        }
    }

    desired
}

/// Leaves the `reserved` addresses of ports without a hostIP to the host's programs, by mapping each to itself.
/// As in Kubernetes, loopback stays with the container.
pub(crate) fn leave_to_programs(desired: &mut Desired, reserved: &BTreeSet<(Port, IpAddr)>) {
    for &(Port(port, protocol), address) in reserved {
        let frontend = |address| Frontend {
            address,
            protocol,
            port,
        };
        if let Some(ports) = desired.get_mut(&Family::of(address))
            && ports.contains_key(&frontend(None))
            && !address.is_loopback()
        {
            ports
                .entry(frontend(Some(address)))
                .or_insert(Target { address, port });
        }
    }
}

/// The frontend of a mapping in the family of this container address, if it has one.
fn frontend(mapping: &PortMapping, container: IpAddr) -> Option<Frontend> {
    let address = match (mapping.host_ip, container.is_ipv4()) {
        (None, _) | (Some(HostIp::All4), true) | (Some(HostIp::All6), false) => None,
        (Some(HostIp::One(ip)), v4) if ip.is_ipv4() == v4 => Some(ip),
        (Some(_), _) => return None,
    };

    Some(Frontend {
        address,
        protocol: mapping.protocol,
        port: mapping.host_port.get(),
    })
}

fn first_of_each_family(addresses: &[IpAddr]) -> impl Iterator<Item = IpAddr> {
    let v4 = addresses.iter().copied().find(IpAddr::is_ipv4);
    let v6 = addresses.iter().copied().find(IpAddr::is_ipv6);
    v4.into_iter().chain(v6)
}

/// The first requested port that another pod already has, and that pod's lease. A new sandbox may take over
/// the ports of the same pod's previous one, which the runtime removes later.
pub fn conflict<'a>(
    request: &AddressRequest<'_>,
    others: impl Iterator<Item = &'a Lease>,
) -> Option<(PortMapping, &'a Lease)> {
    for other in others {
        if other.attachment == *request.attachment || is_same_pod(request, other) {
            continue;
        }

        for mapping in &request.runtime.port_mappings {
            if other
                .runtime
                .port_mappings
                .iter()
                .any(|existing| overlap(mapping, existing))
            {
                return Some((*mapping, other));
            }
        }
    }

    None
}

fn is_same_pod(request: &AddressRequest<'_>, lease: &Lease) -> bool {
    match (request.pod, &lease.pod) {
        (Some(a), Some(b)) => a.namespace == b.namespace && a.name == b.name,
        _ => false,
    }
}

/// Whether both mappings would be open on the same address. A port with a hostIP takes precedence over one
/// without, so these do not conflict.
fn overlap(a: &PortMapping, b: &PortMapping) -> bool {
    let same_address = match (a.host_ip, b.host_ip) {
        (Some(HostIp::One(a)), Some(HostIp::One(b))) => a == b,
        (Some(HostIp::One(_)), _) | (_, Some(HostIp::One(_))) => false,
        (Some(HostIp::All4), Some(HostIp::All6)) | (Some(HostIp::All6), Some(HostIp::All4)) => false,
        _ => true,
    };
    same_address && a.host_port == b.host_port && a.protocol == b.protocol
}

#[cfg(test)]
mod tests;
