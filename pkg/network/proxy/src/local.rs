//! The endpoints of each Service on this node, for health checks and metrics. The cost of an update is
//! proportional to the change.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use svcnet_runtime::ops::shrink::Shrink as _;

use crate::health::Check;
use crate::model::{Action, Frontend};
use crate::view::{Name, SliceEndpoint, View};

/// Services with a health check, and Services that lack local endpoints.
#[derive(Debug, Default)]
pub(crate) struct LocalEndpoints {
    checks: BTreeMap<Name, ServiceCheck>,
    changed: bool,
    missing: HashMap<Name, PortsWithoutLocalEndpoints>,
    total: PortsWithoutLocalEndpoints,
}

/// The `healthCheckNodePort` of a Service, and its result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ServiceCheck {
    port: u16,
    local_endpoints: usize,
}

/// Number of ports with policy `Local` whose endpoints are all on other nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PortsWithoutLocalEndpoints {
    /// Ports with `internalTrafficPolicy: Local`.
    pub internal: usize,
    /// Ports with `externalTrafficPolicy: Local`.
    pub external: usize,
}

impl LocalEndpoints {
    /// Updates a Service that may have changed.
    pub(crate) fn update(&mut self, name: &Name, view: &View, frontends: &[Frontend]) {
        let check = view
            .service(name)
            .and_then(|service| service.health_port)
            .map(|port| ServiceCheck {
                port,
                local_endpoints: count_ready_local(name, view),
            });
        let before = match check {
            Some(check) => self.checks.insert(name.clone(), check),
            None => self.checks.remove(name),
        };
        self.changed |= before != check;

        let ports = PortsWithoutLocalEndpoints::of(frontends, has_no_local_endpoints(name, view));
        let before = if ports == PortsWithoutLocalEndpoints::default() {
            self.missing.remove(name)
        } else {
            self.missing.insert(name.clone(), ports)
        };
        self.missing.shrink_if_sparse();

        let before = before.unwrap_or_default();
        self.total.internal = self.total.internal + ports.internal - before.internal;
        self.total.external = self.total.external + ports.external - before.external;
    }

    /// The results of health checks by port, if they have changed.
    pub(crate) fn take_checks(&mut self) -> Option<BTreeMap<u16, Check>> {
        if !self.changed {
            return None;
        }

        self.changed = false;
        Some(self.checks())
    }

    /// The results of health checks by port.
    pub(crate) fn checks(&self) -> BTreeMap<u16, Check> {
        let mut by_port = BTreeMap::new();
        for (service, service_check) in &self.checks {
            let check = Check {
                service: service.clone(),
                local_endpoints: service_check.local_endpoints,
            };
            by_port.insert(service_check.port, check);
        }
        by_port
    }

    pub(crate) fn ports_without_local_endpoints(&self) -> PortsWithoutLocalEndpoints {
        self.total
    }
}

impl PortsWithoutLocalEndpoints {
    /// Counts the affected ports. `has_no_local` means that policy `Local` applies to external clients and
    /// this node has no endpoint for them. An announced address then uses endpoints on other nodes.
    fn of(frontends: &[Frontend], has_no_local: bool) -> Self {
        let mut internal = BTreeSet::new();
        let mut external = BTreeSet::new();
        for frontend in frontends {
            if frontend.action == Action::Drop {
                internal.insert(&*frontend.name);
            }

            let uses_other_nodes = has_no_local
                && !frontend.inside
                && frontend.outside.is_none()
                && frontend.action != Action::Reject;
            if uses_other_nodes || frontend.outside == Some(Action::Drop) {
                external.insert(&*frontend.name);
            }
        }

        Self {
            internal: internal.len(),
            external: external.len(),
        }
    }
}

fn local_endpoints<'a>(name: &str, view: &'a View) -> impl Iterator<Item = &'a SliceEndpoint> {
    view.slices(name)
        .flat_map(|slice| &slice.endpoints)
        .filter(|endpoint| endpoint.local)
}

fn has_no_local_endpoints(name: &str, view: &View) -> bool {
    let is_local = view.service(name).is_some_and(|service| service.external_local);
    is_local && !local_endpoints(name, view).any(|endpoint| endpoint.ready || endpoint.serving_terminating)
}

/// The number of ready pods of a Service on this node. A dual-stack pod has an endpoint in each family.
fn count_ready_local(name: &str, view: &View) -> usize {
    let ready: BTreeSet<IpAddr> = local_endpoints(name, view)
        .filter(|e| e.ready)
        .map(|e| e.ip)
        .collect();
    let ipv4 = ready.iter().filter(|ip| ip.is_ipv4()).count();
    let ipv6 = ready.len() - ipv4;
    ipv4.max(ipv6)
}
