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
use super::number_range::RangeRejection;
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
            addresses: fields.held_addresses(),
            ports: fields.held_ports(),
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
    pub(super) fn take(
        &mut self,
        new: &mut ServiceFields,
        old: Option<&ServiceFields>,
        taken: &mut Allocations,
    ) -> Result<(), Failure> {
        if new.needs_cluster_ip() && !new.is_headless() {
            self.take_addresses(new, old, taken)?;
        }

        if new.needs_node_ports() {
            self.take_node_ports(new, old, taken)?;
        }

        if new.needs_health_check() {
            self.take_health_check(new, old, taken)?;
        }

        Ok(())
    }

    fn take_addresses(
        &mut self,
        new: &mut ServiceFields,
        old: Option<&ServiceFields>,
        taken: &mut Allocations,
    ) -> Result<(), Failure> {
        let old_count = old
            .filter(|old| old.needs_cluster_ip())
            .map_or(0, |old| old.cluster_ips.len());

        for (index, family) in new.families.clone().into_iter().enumerate() {
            if !self.addresses.has(family) {
                // The cluster no longer has this family, but the Service keeps its address.
                continue;
            }

            let Some(requested) = new.cluster_ips.get(index) else {
                let address = self
                    .addresses
                    .take_any(family, rand::random())
                    .map_err(|_| Failure::range_full("serviceIP"))?;
                taken.addresses.push(address);
                new.cluster_ips.push(address.to_string());
                continue;
            };
            if index < old_count {
                continue;
            }
            let Some(address) = legacy::address(requested) else {
                continue;
            };

            if let Err(rejection) = self.addresses.take(address) {
                let message = match rejection {
                    RangeRejection::OutOfRange => {
                        let nets = join_networks(&self.addresses.open_nets(family));
                        format!("provided IP is not in the valid range. The range of valid IPs is {nets}")
                    }
                    RangeRejection::Taken | RangeRejection::Full => {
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

            taken.addresses.push(address);
        }

        if let Some(first) = new.cluster_ips.first() {
            new.cluster_ip.clone_from(first);
        }

        Ok(())
    }

    fn take_node_ports(
        &mut self,
        new: &mut ServiceFields,
        old: Option<&ServiceFields>,
        taken: &mut Allocations,
    ) -> Result<(), Failure> {
        let is_new = old.is_none();
        let old_ports: HashSet<i64> = old.into_iter().flat_map(ServiceFields::held_node_ports).collect();
        let mut added: HashSet<i64> = taken.ports.iter().copied().collect();
        // In a new Service, TCP and UDP of the same port share a node port.
        let mut shared: HashMap<i64, i64> = HashMap::new();
        // Reversed, so that the first request for a port number wins.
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
                    let assigned = self.any_node_port()?;
                    taken.ports.push(assigned);
                    assigned
                }
                Some(requested) => {
                    let is_held = old_ports.contains(&requested) || sibling == Some(requested);
                    if !is_held && (is_new || !added.contains(&requested)) {
                        self.ports
                            .take(requested)
                            .map_err(|rejection| self.port_rejected(index, requested, rejection))?;
                        taken.ports.push(requested);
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

    fn take_health_check(
        &mut self,
        new: &mut ServiceFields,
        old: Option<&ServiceFields>,
        taken: &mut Allocations,
    ) -> Result<(), Failure> {
        let requested = new.health_check_node_port;
        if old.is_some_and(|old| old.needs_health_check() && old.health_check_node_port != 0) {
            return Ok(());
        }

        if requested == 0 {
            let assigned = self
                .ports
                .take_any(rand::random())
                .map_err(|_| Failure::range_full("HealthCheck NodePort 0"))?;
            taken.ports.push(assigned);
            new.health_check_node_port = assigned;
            return Ok(());
        }

        self.ports.take(requested).map_err(|rejection| {
            let message = self.port_error(rejection);
            Failure::Internal(format!(
                "failed to allocate requested HealthCheck NodePort {requested}: {message}"
            ))
        })?;

        taken.ports.push(requested);
        Ok(())
    }

    fn any_node_port(&mut self) -> Result<i64, Failure> {
        self.ports
            .take_any(rand::random())
            .map_err(|_| Failure::range_full("nodePort"))
    }

    fn port_rejected(&self, index: usize, port: i64, rejection: RangeRejection) -> Failure {
        let path = FieldPath::new("spec")
            .child("ports")
            .index(index)
            .child("nodePort");
        Failure::Invalid(vec![FieldError::invalid(path, port, self.port_error(rejection))])
    }

    fn port_error(&self, rejection: RangeRejection) -> String {
        match rejection {
            RangeRejection::OutOfRange => {
                let range = self.ports.range();
                format!("provided port is not in the valid range. The range of valid ports is {range}")
            }
            RangeRejection::Taken | RangeRejection::Full => "provided port is already allocated".to_string(),
        }
    }

    pub(super) fn restore(&mut self, held: &Allocations) -> Vec<RestoreWarning> {
        let mut warnings = Vec::new();

        for address in held.addresses.iter().copied() {
            match self.addresses.restore(address) {
                Ok(()) => {}
                Err(RangeRejection::OutOfRange) => {
                    let nets: Vec<IpNet> = self.addresses.usage().map(|(net, _)| net).collect();
                    warnings.push(RestoreWarning::ClusterIpOutOfRange(address, nets));
                }
                Err(_) => warnings.push(RestoreWarning::ClusterIpAlreadyAllocated(address)),
            }
        }

        for port in held.ports.iter().copied() {
            match self.ports.restore(port) {
                Ok(()) => {}
                Err(RangeRejection::OutOfRange) => {
                    warnings.push(RestoreWarning::PortOutOfRange(port, self.ports.range()));
                }
                Err(_) => warnings.push(RestoreWarning::PortAlreadyAllocated(port)),
            }
        }

        warnings
    }

    pub(super) fn release(&mut self, held: &Allocations) {
        for address in &held.addresses {
            self.addresses.release(*address);
        }

        for port in &held.ports {
            self.ports.release(*port);
        }

        self.update_metrics();
    }

    /// Applies an allocation or release of another server.
    pub(super) fn observe(&mut self, claim: &str, taken: bool) {
        if let Some(Ok(address)) = claim.strip_prefix(ADDRESS_PREFIX).map(str::parse) {
            self.addresses.observe(address, taken);
        } else if let Some((net, owner)) = claim.strip_prefix(NETWORK_PREFIX).and_then(parse_network_claim) {
            self.observe_network(&owner, net, taken);
        } else if let Some((ports, node)) = claim
            .strip_prefix(LISTENING_PREFIX)
            .and_then(parse_listening_claim)
        {
            self.ports.observe_host_ports(node, ports, taken);
        } else if let Some(Ok(port)) = claim.strip_prefix(PORT_PREFIX).map(str::parse) {
            self.ports.observe(port, taken);
        }

        self.update_metrics();
    }

    /// A network whose object is being deleted assigns no new addresses, but may have some in use.
    fn observe_network(&mut self, owner: &Owner, net: IpNet, open: bool) {
        if !open {
            self.addresses.set_terminating(owner, true);
        } else if let Err(error) = self.addresses.open(owner, net) {
            tracing::warn!(object.kind = "ServiceCIDR", reason = %error, "cannot allocate from a range added by another server");
        }
    }

    pub(super) fn update_metrics(&mut self) {
        self.gauges = self
            .addresses
            .usage()
            .map(|(net, taken)| {
                let labels = Labels::new(&[("cidr", &net.to_string())]);
                Gauge::open("svcnet_controller_clusterips_allocated", &labels, count(taken))
            })
            .collect();
        metrics::gauge!("svcnet_controller_nodeports_allocated").set(count(self.ports.taken()));
    }
}

#[expect(clippy::cast_precision_loss, reason = "far fewer than 2^52")]
fn count(number: u64) -> f64 {
    number as f64
}
