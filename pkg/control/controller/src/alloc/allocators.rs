//! All allocators of a cluster, and the allocation for one Service.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::json;
use svcnet_api::{ApiError, Kind};
use svcnet_model::types::legacy;
use svcnet_model::{FieldError, FieldPath};
use svcnet_runtime::ops::series::{Gauge, Labels};

use super::fields::ServiceFields;
use super::networks::{Networks, Owner};
use super::node_ports::NodePortAllocator;
use super::number_range::AllocationError;
use super::service::RestoreWarning;
use crate::family::join_networks;

#[derive(Debug)]
pub(super) struct Allocators {
    pub(super) addresses: Networks,
    pub(super) ports: NodePortAllocator,
    /// The metric of each network.
    pub(super) gauges: Vec<Gauge>,
}

/// The addresses and node ports of a Service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Allocations {
    addresses: Vec<IpAddr>,
    ports: Vec<i64>,
}

impl Allocations {
    pub(super) fn of(fields: &ServiceFields) -> Self {
        Self {
            addresses: fields.allocated_addresses(),
            ports: fields.allocated_ports(),
        }
    }

    pub(super) fn without(&self, other: &Self) -> Self {
        let mut rest = self.clone();
        let addresses: HashSet<&IpAddr> = other.addresses.iter().collect();
        let ports: HashSet<&i64> = other.ports.iter().collect();

        rest.addresses.retain(|address| !addresses.contains(address));
        rest.ports.retain(|port| !ports.contains(port));
        rest
    }

    /// The keys of these allocations in a shared datastore.
    pub(super) fn claims(&self) -> Vec<String> {
        let addresses = self.addresses.iter().copied().map(address_claim);
        let ports = self.ports.iter().map(|port| format!("{PORT_PREFIX}{port}"));
        addresses.chain(ports).collect()
    }
}

const ADDRESS_PREFIX: &str = "ip-";
const PORT_PREFIX: &str = "port-";
const NETWORK_PREFIX: &str = "net-";
const LISTENING_PREFIX: &str = "listening-";

/// An allocation in a shared datastore. Servers of different releases exchange these as keys, so their text
/// is fixed.
enum Claim<'a> {
    Address(IpAddr),
    Network(IpNet, Owner),
    /// The ports that a node's processes listen on, and the node's name.
    Listening(Vec<u16>, &'a str),
    Port(i64),
}

impl<'a> Claim<'a> {
    fn parse(key: &'a str) -> Option<Self> {
        if let Some(address) = key.strip_prefix(ADDRESS_PREFIX) {
            address.parse().ok().map(Self::Address)
        } else if let Some(network) = key.strip_prefix(NETWORK_PREFIX) {
            let (net, owner) = parse_network_claim(network)?;
            Some(Self::Network(net, owner))
        } else if let Some(listening) = key.strip_prefix(LISTENING_PREFIX) {
            let (ports, node) = parse_listening_claim(listening)?;
            Some(Self::Listening(ports, node))
        } else {
            key.strip_prefix(PORT_PREFIX)?.parse().ok().map(Self::Port)
        }
    }
}

/// The key of an address in a shared datastore.
pub(super) fn address_claim(address: IpAddr) -> String {
    format!("{ADDRESS_PREFIX}{address}")
}

/// The key of a ServiceCIDR's network in a shared datastore.
pub(super) fn network_claim(name: &str, net: IpNet) -> String {
    format!("{NETWORK_PREFIX}{}_{}-{name}", net.addr(), net.prefix_len())
}

fn parse_network_claim(claim: &str) -> Option<(IpNet, Owner)> {
    let (net, name) = claim.split_once('-')?;
    let net = net.replace('_', "/").parse().ok()?;
    Some((net, Owner::Object(name.to_string())))
}

/// The key, in a shared datastore, of the ports that a node's processes listen on, if there are any.
pub(super) fn listening_claim(node: &str, ports: &[u16]) -> Option<String> {
    if ports.is_empty() {
        return None;
    }

    let ports: Vec<String> = ports.iter().map(u16::to_string).collect();
    Some(format!("{LISTENING_PREFIX}{}-{node}", ports.join(".")))
}

fn parse_listening_claim(claim: &str) -> Option<(Vec<u16>, &str)> {
    let (ports, node) = claim.split_once('-')?;
    let ports: Result<Vec<u16>, _> = ports.split('.').map(str::parse).collect();
    Some((ports.ok()?, node))
}

pub(super) enum Failure {
    Invalid(Vec<FieldError>),
    Internal(String),
}

impl Failure {
    /// The error of a request without a specific number, which fails only if the range is exhausted.
    fn range_full(what: &str) -> Self {
        Self::Internal(format!("failed to allocate a {what}: range is full"))
    }

    pub(super) fn into_error(self, kind: &Kind, name: &str) -> ApiError {
        match self {
            Self::Invalid(errors) => ApiError::invalid(kind, name, &errors),
            Self::Internal(message) => ApiError::internal(message),
        }
    }
}

impl Allocators {
    /// Allocates the addresses and ports that `new` needs and `old` does not have. Changes of immutable
    /// values are left for validation to reject, because an "already allocated" error would depend on other
    /// Services.
    pub(super) fn allocate(
        &mut self,
        new: &mut ServiceFields,
        old: Option<&ServiceFields>,
        allocated: &mut Allocations,
    ) -> Result<(), Failure> {
        if new.needs_cluster_ip() && !new.is_headless() {
            self.allocate_addresses(new, old, allocated)?;
        }

        if new.needs_node_ports() {
            self.allocate_node_ports(new, old, allocated)?;
        }

        if new.needs_health_check() {
            self.allocate_health_check_port(new, old, allocated)?;
        }

        Ok(())
    }

    fn allocate_addresses(
        &mut self,
        new: &mut ServiceFields,
        old: Option<&ServiceFields>,
        allocated: &mut Allocations,
    ) -> Result<(), Failure> {
        let old_count = old
            .filter(|old| old.needs_cluster_ip())
            .map_or(0, |old| old.cluster_ips.len());

        for (index, family) in new.families.clone().into_iter().enumerate() {
            if !self.addresses.has_family(family) {
                // The cluster no longer has this family, but the Service keeps its address.
                continue;
            }

            let Some(requested) = new.cluster_ips.get(index) else {
                let address = self
                    .addresses
                    .allocate_next(family, rand::random())
                    .map_err(|_| Failure::range_full("serviceIP"))?;
                allocated.addresses.push(address);
                new.cluster_ips.push(address.to_string());
                continue;
            };

            if index < old_count {
                continue;
            }
            let Some(address) = legacy::address(requested) else {
                continue;
            };

            if let Err(error) = self.addresses.allocate(address) {
                let message = match error {
                    AllocationError::OutOfRange => {
                        let nets = join_networks(&self.addresses.active_nets(family));
                        format!("provided IP is not in the valid range. The range of valid IPs is {nets}")
                    }
                    AllocationError::AlreadyAllocated | AllocationError::Full => {
                        "provided IP is already allocated".to_string()
                    }
                };

                let message = format!("failed to allocate IP {requested}: {message}");
                let path = FieldPath::new("spec").child("clusterIPs");
                return Err(Failure::Invalid(vec![FieldError::invalid(
                    path,
                    json!(new.cluster_ips),
                    message,
                )]));
            }

            allocated.addresses.push(address);
        }

        if let Some(first) = new.cluster_ips.first() {
            new.cluster_ip.clone_from(first);
        }

        Ok(())
    }

    fn allocate_node_ports(
        &mut self,
        new: &mut ServiceFields,
        old: Option<&ServiceFields>,
        allocated: &mut Allocations,
    ) -> Result<(), Failure> {
        let is_new = old.is_none();
        let old_ports: HashSet<i64> = old
            .into_iter()
            .flat_map(ServiceFields::allocated_node_ports)
            .collect();
        let mut added: HashSet<i64> = allocated.ports.iter().copied().collect();

        // In a new Service, TCP and UDP of the same port share a node port.
        let mut shared: HashMap<i64, i64> = HashMap::new();

        // The ports are reversed, so that the first request for a port number wins.
        let requests: HashMap<i64, i64> = new
            .ports
            .iter()
            .rev()
            .filter(|port| port.node_port != 0)
            .map(|port| (port.port, port.node_port))
            .collect();

        let allocates = new.allocates_node_ports();

        for index in 0..new.ports.len() {
            let Some(port) = new.ports.get(index).cloned() else {
                continue;
            };

            let sibling = shared.get(&port.port).copied();
            let requested = match port.node_port {
                0 if !allocates => continue,
                0 if is_new => sibling.or_else(|| requests.get(&port.port).copied()),
                0 => None,
                requested => Some(requested),
            };

            let assigned = match requested {
                None => {
                    let assigned = self.allocate_next_node_port()?;
                    allocated.ports.push(assigned);
                    assigned
                }
                Some(requested) => {
                    let is_allocated = old_ports.contains(&requested) || sibling == Some(requested);
                    if !is_allocated && (is_new || !added.contains(&requested)) {
                        self.ports
                            .allocate(requested)
                            .map_err(|error| self.invalid_port(index, requested, error))?;
                        allocated.ports.push(requested);
                    }
                    requested
                }
            };

            added.insert(assigned);
            shared.entry(port.port).or_insert(assigned);
            if let Some(port) = new.ports.get_mut(index) {
                port.node_port = assigned;
            }
        }

        Ok(())
    }

    fn allocate_health_check_port(
        &mut self,
        new: &mut ServiceFields,
        old: Option<&ServiceFields>,
        allocated: &mut Allocations,
    ) -> Result<(), Failure> {
        let requested = new.health_check_node_port;
        if old.is_some_and(|old| old.needs_health_check() && old.health_check_node_port != 0) {
            return Ok(());
        }

        if requested == 0 {
            let assigned = self
                .ports
                .allocate_next(rand::random())
                .map_err(|_| Failure::range_full("HealthCheck NodePort 0"))?;
            allocated.ports.push(assigned);
            new.health_check_node_port = assigned;
            return Ok(());
        }

        self.ports.allocate(requested).map_err(|error| {
            let message = self.port_error_message(error);
            Failure::Internal(format!(
                "failed to allocate requested HealthCheck NodePort {requested}: {message}"
            ))
        })?;

        allocated.ports.push(requested);
        Ok(())
    }

    fn allocate_next_node_port(&mut self) -> Result<i64, Failure> {
        self.ports
            .allocate_next(rand::random())
            .map_err(|_| Failure::range_full("nodePort"))
    }

    fn invalid_port(&self, index: usize, port: i64, error: AllocationError) -> Failure {
        let path = FieldPath::new("spec")
            .child("ports")
            .index(index)
            .child("nodePort");
        Failure::Invalid(vec![FieldError::invalid(
            path,
            port,
            self.port_error_message(error),
        )])
    }

    fn port_error_message(&self, error: AllocationError) -> String {
        match error {
            AllocationError::OutOfRange => {
                let range = self.ports.range();
                format!("provided port is not in the valid range. The range of valid ports is {range}")
            }
            AllocationError::AlreadyAllocated | AllocationError::Full => {
                "provided port is already allocated".to_string()
            }
        }
    }

    pub(super) fn restore(&mut self, allocated: &Allocations) -> Vec<RestoreWarning> {
        let mut warnings = Vec::new();

        for address in allocated.addresses.iter().copied() {
            match self.addresses.restore(address) {
                Ok(()) => {}
                Err(AllocationError::OutOfRange) => {
                    let nets: Vec<IpNet> = self.addresses.usage().map(|(net, _)| net).collect();
                    warnings.push(RestoreWarning::ClusterIpOutOfRange(address, nets));
                }
                Err(_) => warnings.push(RestoreWarning::ClusterIpAlreadyAllocated(address)),
            }
        }

        for port in allocated.ports.iter().copied() {
            match self.ports.restore(port) {
                Ok(()) => {}
                Err(AllocationError::OutOfRange) => {
                    warnings.push(RestoreWarning::PortOutOfRange(port, self.ports.range()));
                }
                Err(_) => warnings.push(RestoreWarning::PortAlreadyAllocated(port)),
            }
        }

        warnings
    }

    pub(super) fn release(&mut self, allocated: &Allocations) {
        for address in &allocated.addresses {
            self.addresses.release(*address);
        }

        for port in &allocated.ports {
            self.ports.release(*port);
        }

        self.update_metrics();
    }

    /// Applies an allocation or release of another server.
    pub(super) fn observe(&mut self, claim: &str, is_allocated: bool) {
        match Claim::parse(claim) {
            Some(Claim::Address(address)) => self.addresses.observe(address, is_allocated),
            Some(Claim::Network(net, owner)) => self.observe_network(&owner, net, is_allocated),
            Some(Claim::Listening(ports, node)) => self.ports.observe_host_ports(node, ports, is_allocated),
            Some(Claim::Port(port)) => self.ports.observe(port, is_allocated),
            None => {}
        }

        self.update_metrics();
    }

    /// A network whose object is being deleted assigns no new addresses, but may have some in use.
    fn observe_network(&mut self, owner: &Owner, net: IpNet, is_active: bool) {
        if !is_active {
            self.addresses.set_terminating(owner, true);
        } else if let Err(error) = self.addresses.add(owner, net) {
            tracing::warn!(
                object.kind = "ServiceCIDR",
                reason = %error,
                "cannot allocate from a range added by another server"
            );
        }
    }

    pub(super) fn update_metrics(&mut self) {
        self.gauges = self
            .addresses
            .usage()
            .map(|(net, allocated)| {
                let labels = Labels::new(&[("cidr", &net.to_string())]);
                Gauge::open(
                    "svcnet_controller_clusterips_allocated",
                    &labels,
                    count(allocated),
                )
            })
            .collect();

        metrics::gauge!("svcnet_controller_nodeports_allocated").set(count(self.ports.allocated()));
    }
}

#[expect(clippy::cast_precision_loss, reason = "far fewer than 2^52")]
fn count(number: u64) -> f64 {
    number as f64
}
