//! Applies changes of the view to the routing tables.
//!
//! An update replaces the entries of the affected routes, and the hosts of the affected Ingresses. The new
//! table shares the others with the published one, which is never modified. A change that any object may
//! depend on, such as that of a class or a listener, is the same update of all objects in empty tables.
//!
//! Each entrance has a separate table, so no lookup returns the hosts, backends or certificates of another.

use std::collections::BTreeSet;
use std::sync::Arc;

use svcnet_model::forwarded_port::ForwardedPort;
use svcnet_model::types::ObjectKey;
use svcnet_names::ClaimOrder;

use super::headers::defaults_with_global_headers;
use super::problem::Problem;
use super::table_state::{RouteRecord, TableState};
use super::{Changes, Desired};
use crate::gateway::attach::listeners;
use crate::gateway::layout::Layout;
use crate::gateway::ports::gateway_ports_with_holders;
use crate::relation::Edit;
use crate::routing::table::Table;
use crate::view::View;
use crate::view::backends::Backends;
use crate::view::selection::{RouteId, Selection};
use crate::view::service_index::ServiceIndex;

impl Desired {
    /// Applies changes incrementally. The result equals that of [`super::desired`] for the changed view.
    pub fn update(&mut self, view: &View, changes: &Changes) {
        self.advance(view, self.order.clone(), changes);
    }

    /// Like [`Self::update`], with a new order of the claims. Returns the objects whose status or problems may
    /// have changed, including the deleted ones.
    pub(crate) fn advance(&mut self, view: &View, order: Arc<ClaimOrder>, changes: &Changes) -> Selection {
        let old_order = std::mem::replace(&mut self.order, order);

        let updated = if changes.all || self.layout.is_none() {
            None
        } else {
            self.apply(view, &old_order, changes)
        };
        let mut affected = updated.unwrap_or_else(|| self.rebuild(view));
        affected.add(changes.objects.clone());
        affected.add(changes.statuses.clone());
        affected
    }

    /// Routes each port of the node to the Gateway that holds it.
    pub(crate) fn set_port_holders(&mut self, view: &View, holders: Vec<ForwardedPort>) -> Selection {
        if self.port_holders == holders {
            return Selection::default();
        }

        self.port_holders = holders;
        self.advance(view, self.order.clone(), &Changes::default())
    }

    /// The tables of all entrances: that of the default one, and then the others by name.
    pub fn tables(&self) -> impl Iterator<Item = &Arc<Table>> {
        std::iter::once(&self.table).chain(self.entrances.values())
    }

    /// The Ingresses that are served at the default entrance.
    pub(crate) fn at_default_entrance(&self) -> impl Iterator<Item = &ObjectKey> {
        self.state.ingresses.keys()
    }

    fn rebuild(&mut self, view: &View) -> Selection {
        let empty = Arc::new(Table {
            defaults: defaults_with_global_headers(view),
            ..Table::default()
        });
        *self = Self {
            entrances: view
                .entrances()
                .map(|name| (name.to_string(), empty.clone()))
                .collect(),
            entrance_states: view.entrances().map(|_| TableState::default()).collect(),
            table: empty,
            services: ServiceIndex::of(view),
            port_holders: std::mem::take(&mut self.port_holders),
            order: self.order.clone(),
            ..Self::default()
        };
        for (key, policy) in view.gateway.tls_policies.iter() {
            for (name, _) in &policy.spec.targets {
                self.tls_policies
                    .edit(Edit::Add, &ObjectKey::new(&key.namespace, name), key);
            }
        }

        let changes = Changes {
            objects: Selection::all(view),
            services: view.default_service.iter().cloned().collect(),
            ..Changes::default()
        };
        self.apply(view, &ClaimOrder::default(), &changes);
        changes.objects
    }

    /// Returns `None` if the tables were built for other listeners, and must be rebuilt.
    fn apply(&mut self, view: &View, old_order: &ClaimOrder, changes: &Changes) -> Option<Selection> {
        self.update_services(view, changes);
        let routes = self.affected_routes(view, old_order, changes);
        let backends = self.update_routes(view, &routes)?;

        Some(Selection {
            ingresses: self.update_ingresses(view, changes),
            routes,
            tls_policies: backends
                .iter()
                .flat_map(|service| self.tls_policies.get(service))
                .cloned()
                .collect(),
        })
    }

    fn update_services(&mut self, view: &View, changes: &Changes) {
        if changes.has_unlisted_slices {
            self.services = ServiceIndex::of(view);
        }
        for service in &changes.services {
            self.services.update_service(view, service);
        }
        for (service, slice) in &changes.slices {
            self.services.update_slice(view, service, slice);
        }
    }

    /// Records the hosts of the changed Ingresses, and collects the routes that depend on any change.
    fn affected_routes(
        &mut self,
        view: &View,
        old_order: &ClaimOrder,
        changes: &Changes,
    ) -> BTreeSet<RouteId> {
        let ingress_hosts = &mut self.routes.ingress_hosts;
        let mut hosts = BTreeSet::new();
        for key in &changes.objects.ingresses {
            hosts.extend(ingress_hosts.update(view, key));
        }
        for host in &changes.claims {
            if ingress_hosts.is_reordered(host, old_order, &self.order) {
                hosts.insert(host.clone());
            }
        }

        let index = &self.routes;
        changes
            .objects
            .routes
            .iter()
            .chain(hosts.iter().flat_map(|host| index.with_hostname(host)))
            .chain(changes.services.iter().flat_map(|key| index.with_service(key)))
            .chain(
                changes
                    .namespaces
                    .iter()
                    .flat_map(|name| index.in_namespace(name)),
            )
            .cloned()
            .collect()
    }

    /// Replaces the entries of routes, and returns their former and current backends. Returns `None` if the
    /// layout of the listeners has changed.
    fn update_routes(&mut self, view: &View, routes: &BTreeSet<RouteId>) -> Option<BTreeSet<ObjectKey>> {
        let attached = listeners(view);
        if self
            .layout
            .as_ref()
            .is_some_and(|built| !built.has_listeners(&attached))
        {
            return None;
        }

        let services = self.routes.update(view, &attached, routes);
        let attached = self.routes.resolve(view, attached, &self.order);
        let ports = gateway_ports_with_holders(
            view,
            &attached,
            self.services.has_load_balancer(),
            &self.port_holders,
        );
        let mut layout = Layout::new(view, attached, ports, &self.routes, &self.order);

        let table = Arc::make_mut(&mut self.table);
        match &self.layout {
            Some(built) if *built != layout.fingerprint() => return None,
            Some(built) => layout.share_client_auth(built),
            None => {
                layout.add_listeners(table);
                self.state.tls.listener_certificates = table.certificates.clone();
                self.layout = Some(layout.fingerprint());
            }
        }

        let mut backends = Backends::new(view, &mut self.services);
        for id in routes {
            let record = RouteRecord {
                entries: layout.entries(id, &mut backends),
                backends: backends.take_used(),
            };
            self.state.set_route(id, record, table);
        }
        Some(services)
    }

    /// Replaces the hosts of Ingresses, completes the tables, and returns the affected Ingresses.
    fn update_ingresses(&mut self, view: &View, changes: &Changes) -> BTreeSet<ObjectKey> {
        for key in &changes.objects.ingresses {
            self.problems.remove(key);
        }

        let default = (None, &mut self.table, &mut self.state);
        let others = self
            .entrances
            .iter_mut()
            .zip(&mut self.entrance_states)
            .map(|((name, table), state)| (Some(name.as_str()), table, state));

        let mut affected = BTreeSet::new();
        for (entrance, table, state) in others.chain([default]) {
            let table = Arc::make_mut(table);
            let problems = state.update_ingresses(view, &mut self.services, changes, entrance, table);
            affected.extend(problems.keys().cloned());
            self.problems.extend(problems);

            for host in state.flush(table) {
                affected.extend(self.routes.ingress_hosts.ingresses(&host).cloned());
            }
        }

        for key in &affected {
            if view
                .ingresses
                .get(key)
                .is_some_and(|ingress| ingress.annotations.settings.ssl_passthrough)
            {
                self.report_overridden_passthrough(key);
            }
        }
        affected
    }

    fn report_overridden_passthrough(&mut self, key: &ObjectKey) {
        let (Some(record), Some(problems)) = (self.state.ingresses.get(key), self.problems.get_mut(key))
        else {
            return;
        };

        problems.truncate(record.problems.len());
        for host in self.routes.ingress_hosts.hosts(key) {
            if let Some(route) = self.state.tls.overridden.get(host)
                && route.key.namespace != key.namespace
            {
                problems.push(Problem::NoPassthrough {
                    host: host.clone(),
                    reason: format!("{} {} claimed the host first", route.kind.name(), route.key),
                });
            }
        }
    }
}
