//! Inspects IPVS from outside the proxy: differences, and a list of everything that exists.

use std::collections::BTreeSet;
use std::fmt::{self, Write as _};
use std::net::{IpAddr, SocketAddr};

use svcnet_netlink::Rtnl;
use svcnet_netlink::ipvs::{
    self as kernel, Connections, Destination, Identity, Info, Operation, Service, Virtual,
};
use svcnet_netlink::nft::{Family, Listing};

use super::desired::{self, ElementKey, Host};
use super::plan::{Balancer, Elements, Plan};
use super::support::PROBE_MARK_INSPECT;
use super::{Config, Error, Ipvs, LINK, State, Unavailable, layout, observe};
use crate::backend::Difference;
use crate::model::{Frontend, FrontendKey, Protocol};
use crate::nftables;

pub struct Differences {
    plan: Plan,
    host: Host,
    observed: Balancer,
}

impl Ipvs {
    /// Opens IPVS for inspection alongside a running proxy, without probing the kernel.
    pub fn beside(config: &Config) -> Result<Self, Error> {
        let balancer = kernel::Socket::open()?.ok_or(Unavailable::NoIpvs)?;
        let mut ipvs = Self::with_socket(config, balancer)?;
        ipvs.probe_mark = PROBE_MARK_INSPECT;
        Ok(ipvs)
    }

    /// The plan that would replace all frontends in the kernel with these. Probes for schedulers that no
    /// service uses, by creating a temporary service for an unused fwmark.
    pub fn diff(&mut self, frontends: impl IntoIterator<Item = Frontend>) -> Result<Differences, Error> {
        let families = &self.families;
        let frontends: Vec<Frontend> = frontends
            .into_iter()
            .filter(|frontend| families.contains(&frontend.key.family()))
            .collect();

        let addresses = observe::addresses(&mut self.kernel.links)?;
        let balancer = observe::balancer(&mut self.kernel.balancer, &addresses)?;
        let used: BTreeSet<&str> = balancer
            .services
            .values()
            .map(|current| current.service.scheduler.as_ref())
            .collect();
        let unprobed = frontends.iter().filter(|f| !used.contains(f.scheduler.name()));
        self.probe_schedulers(unprobed)?;

        let (observed, tables, host) = self.observe()?;
        let mut state = State::new(frontends.into_iter(), host.clone());
        let (mut plan, _) = state.converge(&observed, tables, &State::default());
        plan.sysctls = self.plan_sysctls()?;
        plan.timeouts = self.plan_timeouts()?;
        plan.ops.retain(|op| !deletes_drained(op, &observed));

        Ok(Differences { plan, host, observed })
    }
}

/// Whether the operation deletes a drained destination, which the proxy does once a second anyway.
fn deletes_drained(op: &Operation, observed: &Balancer) -> bool {
    let Operation::DeleteDestination(Identity::Address(at), to) = op else {
        return false;
    };

    let current = observed
        .services
        .get(at)
        .and_then(|current| current.destinations.get(to));
    current.is_some_and(|(destination, _)| destination.weight == 0)
}

impl fmt::Display for Differences {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.plan.fmt(f)
    }
}

impl Difference for Differences {
    fn len(&self) -> usize {
        self.plan.len()
    }

    fn missing(&self, family: Family) -> Option<String> {
        if self.plan.rebuild.contains(&family) {
            return Some(format!("the table {}", layout::table(family)));
        }
        if self.plan.add_link {
            return Some(format!("the link {LINK}"));
        }
        None
    }

    fn of(&self, key: FrontendKey) -> Vec<String> {
        let services = desired::virtuals(key, &self.host);
        let own = Plan {
            before: elements_of(&self.plan.before, &services),
            unbind: addresses_of(&self.plan.unbind, &services),
            ops: operations_of(&self.plan.ops, &services),
            bind: addresses_of(&self.plan.bind, &services),
            after: elements_of(&self.plan.after, &services),
            ..Plan::default()
        };
        own.operations()
    }

    fn held(&self, key: FrontendKey) -> Option<String> {
        let at = desired::virtuals(key, &self.host)
            .into_iter()
            .find(|at| self.observed.services.contains_key(at))?;
        let current = self.observed.services.get(&at)?;

        let all: Vec<String> = current
            .destinations
            .iter()
            .map(|(to, (destination, _))| format!("{to} (weight {})", destination.weight))
            .collect();
        let scheduler = &current.service.scheduler;
        let mut text = if all.is_empty() {
            format!("IPVS service {at} ({scheduler}) has no destinations")
        } else {
            format!("IPVS service {at} ({scheduler}) forwards to {}", all.join(", "))
        };

        if self.observed.bound.contains(&at.ip) {
            _ = write!(text, "; {} is on {LINK}", at.ip);
        }
        Some(text)
    }
}

/// The changes of elements that concern these services or their addresses.
fn elements_of(elements: &Elements, services: &[Virtual]) -> Elements {
    let mut own = elements.clone();
    own.deletes.retain(|element_key| concerns(*element_key, services));
    own.adds
        .retain(|(element_key, _)| concerns(*element_key, services));
    own
}

fn concerns(element_key: ElementKey, services: &[Virtual]) -> bool {
    match element_key {
        ElementKey::Bound(ip) | ElementKey::Hairpin(ip) => has_address(services, ip),
        _ => element_key.frontend().is_some_and(|at| services.contains(&at)),
    }
}

fn addresses_of(addresses: &[IpAddr], services: &[Virtual]) -> Vec<IpAddr> {
    addresses
        .iter()
        .copied()
        .filter(|ip| has_address(services, *ip))
        .collect()
}

fn has_address(services: &[Virtual], ip: IpAddr) -> bool {
    services.iter().any(|at| at.ip == ip)
}

fn operations_of(ops: &[Operation], services: &[Virtual]) -> Vec<Operation> {
    ops.iter()
        .filter(|op| matches!(op.identity(), Identity::Address(at) if services.contains(&at)))
        .cloned()
        .collect()
}

/// All virtual services, including those of other programs, and the addresses on our link.
#[derive(Debug, Clone)]
pub struct ServiceListing {
    pub info: Info,
    pub timeouts: kernel::Timeouts,
    /// The services and their destinations, sorted by address.
    pub services: Vec<(Service, Vec<(Destination, Connections)>)>,
    /// The addresses on our link, if it exists.
    pub bound: Option<BTreeSet<IpAddr>>,
}

/// Lists the virtual services; `None` if the kernel has no IPVS or no services.
pub fn listed() -> Result<Option<ServiceListing>, Error> {
    let mut links = Rtnl::open()?;
    let addresses = observe::addresses(&mut links)?;
    let Some(mut socket) = kernel::Socket::open()? else {
        return Ok(None);
    };

    let mut services = socket.services()?;
    let bound = if addresses.link.is_some() {
        Some(addresses.bound)
    } else {
        None
    };
    if services.is_empty() && bound.is_none() {
        return Ok(None);
    }

    services.sort_by_key(|service| service.identity);
    let mut with_destinations = Vec::new();
    for service in services {
        let mut destinations = socket.destinations(service.identity)?;
        destinations.sort_by_key(|(destination, _)| destination.at);
        with_destinations.push((service, destinations));
    }

    Ok(Some(ServiceListing {
        info: socket.info()?,
        timeouts: socket.timeouts()?,
        services: with_destinations,
        bound,
    }))
}

/// Full listings of the existing tables of ipvs mode.
pub fn listings() -> Result<Vec<Listing>, svcnet_netlink::nft::Error> {
    nftables::listings_of(layout::table)
}

/// Protocol and address of a service as `ipvsadm -Ln` prints them.
pub(crate) fn describe(identity: Identity) -> (&'static str, String) {
    match identity {
        Identity::Address(Virtual { ip, protocol, port }) => {
            let protocol = match Protocol::from_number(protocol) {
                Some(Protocol::Tcp) => "TCP",
                Some(Protocol::Udp) => "UDP",
                Some(Protocol::Sctp) => "SCTP",
                None => "?",
            };
            (protocol, SocketAddr::new(ip, port).to_string())
        }
        Identity::Mark { mark, .. } => ("FWM", mark.to_string()),
    }
}
