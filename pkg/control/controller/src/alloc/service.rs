//! Allocates ClusterIPs and node ports as part of writing a Service. They are reserved before the write, and
//! released if it fails.
//!
//! At any time, the allocator has exactly the numbers of the stored Services, and those that pending writes
//! have taken or will release. After a restart it is rebuilt from the store ([`Admission::restore`]), and
//! never stored itself.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use serde_json::Value;
use svcnet_api::{Admission, ApiError, Kind, Operation, Request, Reservation};
use svcnet_model::meta;
use svcnet_model::types::{CidrList, NodePortRange};
use svcnet_sync::Mutex;

use super::addresses::AddressRangeError;
use super::allocators::{Allocations, Allocators, Failure};
use super::families;
use super::fields::ServiceFields;
use super::networks::Networks;
use super::node_ports::NodePortAllocator;
use super::objects::{self, AllocationChange, AllocationKind, PendingWrite};
use crate::family::{Family, join_networks};

/// Allocates ClusterIPs and node ports. Cheap to clone.
#[derive(Clone)]
pub struct ServiceAllocator {
    allocators: Arc<Mutex<Allocators>>,
    families: Vec<Family>,
    warnings: Arc<Mutex<Vec<Restored>>>,
}

/// An address or port of a stored Service that is outside the ranges. The Service keeps it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RestoreWarning {
    /// The range has changed since.
    PortOutOfRange(i64, NodePortRange),
    PortAlreadyAllocated(i64),
    /// The ranges have changed since.
    ClusterIpOutOfRange(IpAddr, Vec<IpNet>),
    ClusterIpAlreadyAllocated(IpAddr),
}

/// A stored Service with a warning.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restored {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub warning: RestoreWarning,
}

impl RestoreWarning {
    /// The reason of the Event, as in kube-apiserver's repair loop.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::PortOutOfRange(..) => "PortOutOfRange",
            Self::PortAlreadyAllocated(_) => "PortAlreadyAllocated",
            Self::ClusterIpOutOfRange(..) => "ClusterIPOutOfRange",
            Self::ClusterIpAlreadyAllocated(_) => "ClusterIPAlreadyAllocated",
        }
    }
}

impl fmt::Display for RestoreWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PortOutOfRange(port, range) => {
                write!(
                    f,
                    "Port {port} is not within the port range {range}; please recreate service"
                )
            }
            Self::PortAlreadyAllocated(port) => {
                write!(
                    f,
                    "Port {port} was assigned to multiple services; please recreate service"
                )
            }
            Self::ClusterIpOutOfRange(address, nets) => {
                let nets = join_networks(nets);
                write!(
                    f,
                    "Cluster IP {address} is not within the service CIDR {nets}; please recreate service"
                )
            }
            Self::ClusterIpAlreadyAllocated(address) => {
                write!(
                    f,
                    "Cluster IP {address} was assigned to multiple services; please recreate service"
                )
            }
        }
    }
}

impl ServiceAllocator {
    /// `reserved` addresses are only assigned on request: those of the Services `kubernetes` and `kube-dns`,
    /// which must get them even if the range is full otherwise.
    pub fn new(
        service_cidrs: &CidrList,
        node_ports: NodePortRange,
        reserved: &[IpAddr],
    ) -> Result<Self, AddressRangeError> {
        let families = service_cidrs
            .iter()
            .map(|net| Family::of(net.network()))
            .collect();
        let allocators = Allocators {
            addresses: Networks::new(service_cidrs.iter(), reserved)?,
            ports: NodePortAllocator::new(node_ports),
            gauges: Vec::new(),
        };

        Ok(Self {
            allocators: Arc::new(Mutex::new(allocators)),
            families,
            warnings: Arc::default(),
        })
    }

    /// The new warnings about stored Services since the last call. They are already logged, and the
    /// controllers report them in Events.
    pub fn take_warnings(&self) -> Vec<Restored> {
        std::mem::take(&mut self.warnings.lock())
    }

    /// Allocates what `new` needs and `old` does not have. Defaults have already copied the numbers of `old`
    /// into `new`.
    fn allocate(
        &self,
        new: &mut ServiceFields,
        old: Option<&ServiceFields>,
    ) -> Result<Option<AllocationChange>, Failure> {
        if new.needs_cluster_ip() {
            if !families::is_well_formed(new) {
                return Ok(None);
            }
            if !old.is_some_and(|old| families::is_unchanged_prefer_dual(new, old)) {
                families::resolve(new, old, &self.families).map_err(Failure::Invalid)?;
            }
        }

        let mut allocated = Allocations::default();
        let mut allocators = self.allocators.lock();
        if let Err(failure) = allocators.allocate(new, old, &mut allocated) {
            allocators.release(&allocated);
            return Err(failure);
        }

        let before = old.map(Allocations::of).unwrap_or_default();
        let freed = before.without(&Allocations::of(new));
        Ok(Some(AllocationChange::Service { allocated, freed }))
    }

    fn admit_service(
        &self,
        request: &Request<'_>,
        new: Option<&mut Value>,
    ) -> Result<Option<AllocationChange>, ApiError> {
        let old = request.old.and_then(ServiceFields::read);
        let new = match new {
            Some(new) if request.operation != Operation::Delete => new,
            _ => {
                return Ok(old.map(|old| AllocationChange::Service {
                    allocated: Allocations::default(),
                    freed: Allocations::of(&old),
                }));
            }
        };
        let Some(mut fields) = ServiceFields::read(new) else {
            return Ok(None);
        };

        let change = self
            .allocate(&mut fields, old.as_ref())
            .map_err(|failure| failure.into_error(request.kind, request.name))?;
        fields.write(new);
        Ok(change)
    }
}

impl Admission for ServiceAllocator {
    fn admit(
        &self,
        request: &Request<'_>,
        new: Option<&mut Value>,
    ) -> Result<Option<Box<dyn Reservation>>, ApiError> {
        let change = match AllocationKind::of(request.kind) {
            Some(AllocationKind::Service) => self.admit_service(request, new)?,
            Some(allocation_kind) => {
                objects::admit(&mut self.allocators.lock(), allocation_kind, request, new)?
            }
            None => None,
        };
        let Some(change) = change else {
            return Ok(None);
        };

        let pending = PendingWrite::new(self.allocators.clone(), change);
        if request.dry_run {
            // Dropping the reservation releases what the dry run allocated.
            return Ok(None);
        }
        Ok(Some(Box::new(pending)))
    }

    fn claims(&self, kind: &'static Kind, object: &Value) -> Vec<String> {
        match AllocationKind::of(kind) {
            Some(AllocationKind::Service) => match ServiceFields::read(object) {
                Some(fields) => Allocations::of(&fields).claims(),
                None => Vec::new(),
            },
            Some(allocation_kind) => objects::claims(allocation_kind, object),
            None => Vec::new(),
        }
    }

    fn observe(&self, claim: &str, is_allocated: bool) {
        self.allocators.lock().observe(claim, is_allocated);
    }

    fn restore(&self, kind: &'static Kind, object: &Value) {
        match AllocationKind::of(kind) {
            Some(AllocationKind::Service) => {}
            Some(allocation_kind) => {
                return objects::restore(&mut self.allocators.lock(), allocation_kind, object);
            }
            None => return,
        }

        let Some(fields) = ServiceFields::read(object) else {
            return;
        };

        let found = self.allocators.lock().restore(&Allocations::of(&fields));
        let mut warnings = self.warnings.lock();
        for warning in found {
            tracing::warn!(
                object.kind = "Service",
                object.ns = meta::namespace(object),
                object.name = meta::name(object),
                reason = warning.reason(),
                %warning,
                "a stored Service has an address or port outside the configured ranges or already in use"
            );
            warnings.push(Restored {
                namespace: meta::namespace(object).to_string(),
                name: meta::name(object).to_string(),
                uid: meta::uid(object).to_string(),
                warning,
            });
        }
    }
}

#[cfg(test)]
#[path = "service_tests.rs"]
mod tests;
