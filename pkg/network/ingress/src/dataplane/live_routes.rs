//! The set of routes in the current table. The data plane uses it to evict the state of deleted routes.

use std::collections::HashSet;
use std::hash::BuildHasher as _;
use std::sync::Arc;

use foldhash::fast::{FixedState, RandomState};
use svcnet_model::types::ObjectKey;

use crate::routing::table::host_routes::HostRoutes;
use crate::routing::table::{Backend, Name, Route, Table};

/// Identifies a route and the backend that a request was sent to, across tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct RouteKey(u64);

#[derive(Default)]
pub(super) struct LiveRoutes<'t> {
    objects: HashSet<&'t ObjectKey, RandomState>,
    routes: HashSet<RouteKey, RandomState>,
}

impl RouteKey {
    /// `backend` is `None` if the ingress responded before it selected one.
    pub(super) fn of(route: &Route, backend: Option<&Arc<Backend>>) -> Self {
        let kind = route.gateway.as_ref().map(|entry| entry.kind);
        let backend = backend.map(|backend| (&backend.service, &backend.port));
        Self(FixedState::default().hash_one((kind, &route.ingress, &route.host, &route.path, backend)))
    }
}

impl<'t> LiveRoutes<'t> {
    pub(super) fn of(tables: &'t [Arc<Table>]) -> Self {
        let mut live = Self::default();
        for table in tables {
            live.add_table(table);
        }
        live
    }

    fn add_table(&mut self, table: &'t Table) {
        for (_, name) in table.names.iter() {
            if let Name::Serves(host) = name {
                for route in &host.routes {
                    self.add(route);
                }
            }
        }
        if let Some(fallback) = &table.fallback {
            self.add(fallback);
        }

        let port_routes = table.ports.values().map(|port| &port.routes);
        for routes in port_routes.chain([&*table.gateway, &table.shared.routes]) {
            for route in routes.by_hostname.values().flat_map(HostRoutes::iter) {
                self.add(route);
            }
        }
    }

    /// Whether an Ingress or a route of the Gateway API with this key is served.
    pub(super) fn has_object(&self, key: &ObjectKey) -> bool {
        self.objects.contains(key)
    }

    pub(super) fn has_route(&self, key: RouteKey) -> bool {
        self.routes.contains(&key)
    }

    fn add(&mut self, route: &'t Route) {
        self.objects.insert(&route.ingress);
        self.routes.insert(RouteKey::of(route, None));

        let canaries = route.canaries.iter().map(|canary| &canary.backend);
        let weighted = route
            .gateway
            .iter()
            .flat_map(|entry| entry.backends())
            .filter_map(|weighted| weighted.backend.as_ref().ok());
        let primary = route.default_backend.iter().chain([&route.backend]);
        for backend in primary.chain(canaries).chain(weighted) {
            self.routes.insert(RouteKey::of(route, Some(backend)));
        }
    }
}
