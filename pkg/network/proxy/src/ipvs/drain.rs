//! Switches from ipvs to nftables mode without breaking connections.
//!
//! IPVS has its own connection table, and only forwards packets while the destination exists. So a TCP
//! virtual service with open connections stays, with destinations of weight zero, and its address stays on
//! our link; everything else is deleted at once. nftables rules translate new connections before IPVS sees
//! them. An address on the link still exposes the host's own ports, so our table stays too, with only the
//! rules that prevent this and the list of our services.
//!
//! [`drain`] does one step and is called until nothing is left. It needs no record: a restarted process
//! continues from the kernel's state. UDP and SCTP clients follow the new rules once their conntrack entries
//! are deleted ([`Protocol::outlives_endpoints`]), which the caller does.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use svcnet_netlink::Rtnl;
use svcnet_netlink::ipvs::{self as kernel, Destination, Identity, Operation, Virtual};
use svcnet_netlink::nft::{Batch, Family, Socket};

use super::desired::ElementKey;
use super::plan::{Balancer, Elements, ObservedService};
use super::{Error, apply, connections, layout, observe, support};
use crate::model::Protocol;
use crate::nftables::elements::List;
use crate::nftables::is_family_unsupported;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Drained {
    /// There were no objects of ipvs mode.
    Nothing,
    /// Everything is deleted now.
    Done,
    /// The number of services that still have connections.
    Pending(usize),
}

impl From<bool> for Drained {
    fn from(any: bool) -> Self {
        if any { Self::Done } else { Self::Nothing }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DrainResult {
    pub drained: Drained,
    /// Whether UDP or SCTP services were deleted, which makes the conntrack entries of their clients stale.
    pub lost_datagrams: bool,
}

/// The operations, applied in field order, and the services to keep.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Plan {
    retained: BTreeSet<Virtual>,
    bound: BTreeSet<IpAddr>,
    unbind: BTreeSet<IpAddr>,
    ops: Vec<Operation>,
}

/// Plans one step. `listed` are the services in our tables, and `open` are the services with open
/// connections.
fn plan(balancer: &Balancer, listed: &BTreeSet<Virtual>, open: &BTreeSet<Virtual>) -> Plan {
    let mut plan = Plan::default();
    for (at, observed) in &balancer.services {
        let is_ours = balancer.bound.contains(&at.ip) || listed.contains(at);
        if !is_ours {
            continue;
        }

        let identity = Identity::Address(*at);
        // Loopback connections would break anyway without our rules.
        if is_udp_or_sctp(at) || at.ip.is_loopback() || !open.contains(at) {
            plan.ops.push(Operation::DeleteService(identity));
            continue;
        }

        plan.retained.insert(*at);
        for (destination, _) in observed.destinations.values() {
            if destination.weight != 0 {
                let draining = Destination {
                    weight: 0,
                    ..*destination
                };
                plan.ops.push(Operation::SetDestination(identity, draining));
            }
        }
    }

    let needed: BTreeSet<IpAddr> = plan.retained.iter().map(|at| at.ip).collect();
    (plan.bound, plan.unbind) = balancer.bound.iter().partition(|ip| needed.contains(ip));
    plan
}

/// Deletes everything that no connection needs. Valid only in a mode that translates packets before IPVS sees
/// them.
pub fn drain() -> Result<DrainResult, Error> {
    let mut links = Rtnl::open()?;
    let mut tables = Socket::open()?;
    let Some(mut socket) = kernel::Socket::open()? else {
        return Ok(DrainResult {
            drained: support::cleanup()?.into(),
            lost_datagrams: false,
        });
    };

    let addresses = observe::addresses(&mut links)?;
    let balancer = observe::balancer(&mut socket, &addresses)?;
    let mut listed = observe::listed(&mut tables, Family::Ip)?;
    listed.extend(observe::listed(&mut tables, Family::Ip6)?);
    let open = open_services(&balancer.services)?;

    let plan = plan(&balancer, &listed, &open);
    tracing::debug!(stay = plan.retained.len(), operations = plan.ops.len(), "drain");
    let lost_datagrams = plan.ops.iter().any(|op| match op {
        Operation::DeleteService(Identity::Address(at)) => is_udp_or_sctp(at),
        _ => false,
    });

    if plan.retained.is_empty() {
        return Ok(DrainResult {
            drained: support::cleanup()?.into(),
            lost_datagrams,
        });
    }

    if let Some(link) = addresses.link {
        for ip in &plan.unbind {
            links.delete_address(apply::address(link, *ip))?;
        }
    }
    reduce_tables(&mut tables, &plan, &listed)?;
    socket.apply(&plan.ops)?;

    Ok(DrainResult {
        drained: Drained::Pending(plan.retained.len()),
        lost_datagrams,
    })
}

fn is_udp_or_sctp(at: &Virtual) -> bool {
    Protocol::from_number(at.protocol).is_none_or(Protocol::outlives_endpoints)
}

/// Reduces our tables to the rules and services that are retained.
fn reduce_tables(socket: &mut Socket, plan: &Plan, listed: &BTreeSet<Virtual>) -> Result<(), Error> {
    for family in [Family::Ip, Family::Ip6] {
        let element_keys: BTreeSet<ElementKey> = plan
            .retained
            .iter()
            .map(|at| ElementKey::Frontend(List::Frontends, *at))
            .chain(plan.bound.iter().map(|ip| ElementKey::Bound(*ip)))
            .filter(|element_key| element_key.family() == family)
            .collect();

        let ruleset = layout::draining(family);
        let retained = plan.retained.iter().filter(|at| Family::of(at.ip) == family);
        let listed = listed.iter().filter(|at| Family::of(at.ip) == family);

        match ruleset.holds(socket, |_| false) {
            Ok(true) if listed.eq(retained) => continue,
            Ok(_) => {}
            Err(error) if is_family_unsupported(&error) => continue,
            Err(error) => return Err(error.into()),
        }

        let mut batch = Batch::new();
        batch.remove_table(&layout::table(family));
        if !element_keys.is_empty() {
            ruleset.create(&mut batch);
        }

        let elements = Elements {
            adds: element_keys
                .into_iter()
                .map(|element_key| (element_key, "".into()))
                .collect(),
            ..Elements::default()
        };
        apply::commit(socket, batch, &elements)?;
    }

    Ok(())
}

/// The services with connections that are open, opening or closing.
fn open_services(services: &BTreeMap<Virtual, ObservedService>) -> Result<BTreeSet<Virtual>, Error> {
    let mut open = BTreeSet::new();
    let mut has_inactive = false;
    for (at, observed) in services {
        let counts = observed
            .destinations
            .values()
            .filter_map(|(_, connections)| *connections);
        if counts.clone().any(|connections| connections.active > 0) {
            open.insert(*at);
        } else if counts.clone().any(|connections| connections.inactive > 0) {
            has_inactive = true;
        }
    }

    if has_inactive {
        // Inactive connections may be closed, or half-closed with data pending; check the connection table.
        open.extend(connections::with_open_connections()?);
    }
    Ok(open)
}

#[cfg(test)]
mod tests {
    use svcnet_netlink::ipvs::{Connections, Flags, Service};

    use super::*;

    fn at(text: &str, protocol: Protocol) -> Virtual {
        let at: std::net::SocketAddr = text.parse().unwrap();
        Virtual {
            ip: at.ip(),
            protocol: protocol.number(),
            port: at.port(),
        }
    }

    fn observed_service(at: Virtual, weights: &[u32]) -> ObservedService {
        let service = Service {
            identity: Identity::Address(at),
            scheduler: "rr".into(),
            flags: Flags::default(),
            persistence: None,
        };

        let mut destinations = BTreeMap::new();
        for (last, &weight) in (1u8..).zip(weights) {
            let to = std::net::SocketAddr::from(([10, 244, 1, last], 8080));
            let destination = Destination::masquerade(to, weight);
            destinations.insert(to, (destination, Some(Connections::default())));
        }

        ObservedService {
            service,
            destinations,
        }
    }

    fn set_weight_zero(at: Virtual) -> Operation {
        let to = "10.244.1.1:8080".parse().unwrap();
        Operation::SetDestination(Identity::Address(at), Destination::masquerade(to, 0))
    }

    fn delete(at: Virtual) -> Operation {
        Operation::DeleteService(Identity::Address(at))
    }

    #[test]
    fn destinations_with_open_connections_drain() {
        let busy = at("10.96.0.1:80", Protocol::Tcp);
        let idle = at("10.96.0.2:80", Protocol::Tcp);
        let udp = at("10.96.0.1:53", Protocol::Udp);
        let sctp = at("10.96.0.1:99", Protocol::Sctp);
        let node_port = at("172.30.0.11:30080", Protocol::Tcp);
        let foreign = at("172.30.0.11:3306", Protocol::Tcp);

        let all = [busy, idle, udp, sctp, node_port, foreign];
        let balancer = Balancer {
            link: true,
            bound: [busy.ip, idle.ip].into(),
            services: all.map(|at| (at, observed_service(at, &[1, 0]))).into(),
        };
        let listed = [busy, idle, udp, sctp, node_port].into();

        let result = plan(
            &balancer,
            &listed,
            &all.into_iter().filter(|at| *at != idle).collect(),
        );

        assert_eq!(result.retained, [busy, node_port].into());
        assert_eq!(result.bound, [busy.ip].into());
        assert_eq!(result.unbind, [idle.ip].into());

        let expected = [
            delete(udp),
            delete(sctp),
            set_weight_zero(busy),
            delete(idle),
            set_weight_zero(node_port),
        ];
        assert_eq!(result.ops.len(), expected.len(), "{:?}", result.ops);
        assert!(
            expected.iter().all(|op| result.ops.contains(op)),
            "{:?}",
            result.ops
        );

        // Once they get no new connections, nothing is left to do.
        let services = [busy, node_port, foreign]
            .map(|at| (at, observed_service(at, &[0, 0])))
            .into();
        let later = Balancer { services, ..balancer };
        let result = plan(&later, &listed, &[busy, node_port].into());
        assert!(result.ops.is_empty(), "{:?}", result.ops);
    }
}
