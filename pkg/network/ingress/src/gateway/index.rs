//! Indexes the attachments of all routes. It finds the routes that a change affects, and answers the queries
//! of listeners and policies without visiting the others.
//!
//! Listeners are identified by their position in [`Attachments::listeners`], so an index is valid only while
//! the same listeners exist.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use svcnet_model::types::ObjectKey;
use svcnet_names::ClaimOrder;

use super::attach::{Attachments, Binding, listeners, listeners_without};
use super::claims::IngressHosts;
use super::set_claims::{self, TenantUses};
use crate::relation::{Edit, Relation};
use crate::view::View;
use crate::view::gateway::RouteKind;
use crate::view::selection::{RouteId, Selection};

#[derive(Debug, Default)]
pub(crate) struct RouteIndex {
    records: BTreeMap<Arc<RouteId>, Record>,
    by_service: Relation<ObjectKey, Arc<RouteId>>,
    by_hostname: Relation<String, Arc<RouteId>>,
    /// `attachedRoutes` of each listener.
    attached_routes: BTreeMap<usize, usize>,
    /// The Gateways that route to each Service.
    pub(super) gateways: Relation<ObjectKey, ObjectKey>,
    pub(super) tenant_uses: TenantUses,
    pub(crate) ingress_hosts: IngressHosts,
}

/// What one route has added to the index.
#[derive(Debug, Default)]
struct Record {
    bindings: Vec<Binding>,
    /// The Gateways that have accepted the route.
    gateways: Vec<ObjectKey>,
    backends: Vec<ObjectKey>,
    mirrors: Vec<ObjectKey>,
}

impl RouteIndex {
    /// Indexes the selected objects.
    pub(super) fn of(view: &View, objects: &Selection) -> Self {
        let mut index = Self::default();
        index.update(view, &listeners(view), &objects.routes);
        for key in &objects.ingresses {
            index.ingress_hosts.update(view, key);
        }
        index
    }

    /// Attaches routes again, and returns the Services that they had or have as backends.
    pub(crate) fn update(
        &mut self,
        view: &View,
        listeners: &Attachments<'_>,
        routes: &BTreeSet<RouteId>,
    ) -> BTreeSet<ObjectKey> {
        let mut backends = BTreeSet::new();
        for id in routes {
            let id = Arc::new(id.clone());
            if let Some(old) = self.records.remove(&id) {
                self.edit(Edit::Remove, listeners, &id, &old);
                backends.extend(old.backends);
            }

            if let Some(new) = Record::of(view, listeners, &id) {
                self.edit(Edit::Add, listeners, &id, &new);
                backends.extend(new.backends.iter().cloned());
                self.records.insert(id, new);
            }
        }
        backends
    }

    fn edit(&mut self, edit: Edit, listeners: &Attachments<'_>, id: &Arc<RouteId>, record: &Record) {
        for service in record.backends.iter().chain(&record.mirrors) {
            self.by_service.edit(edit, service, id);
        }
        for service in &record.backends {
            for gateway in &record.gateways {
                self.gateways.edit(edit, service, gateway);
            }
        }

        let (_, key) = &**id;
        for binding in &record.bindings {
            edit.count(&mut self.attached_routes, binding.listener);
            self.tenant_uses.edit(edit, listeners, &key.namespace, binding);
            for hostname in &binding.hostnames {
                self.by_hostname.edit(edit, hostname, id);
            }
        }
    }

    /// Completes the result of [`listeners`]: `order` decides between namespaces that want a hostname, and
    /// the routes are counted.
    pub(crate) fn resolve<'v>(
        &self,
        view: &'v View,
        mut attached: Attachments<'v>,
        order: &ClaimOrder,
    ) -> Attachments<'v> {
        let displaced = set_claims::displaced(&attached, &self.tenant_uses, order);
        if !displaced.is_empty() {
            attached = listeners_without(view, &displaced);
        }

        for (index, listener) in attached.listeners.iter_mut().enumerate() {
            listener.routes = self.attached_routes.get(&index).copied().unwrap_or_default();
        }
        attached
    }

    pub(crate) fn with_service(&self, service: &ObjectKey) -> impl Iterator<Item = &RouteId> {
        self.by_service.get(service).map(Arc::as_ref)
    }

    pub(crate) fn with_hostname(&self, hostname: &str) -> impl Iterator<Item = &RouteId> {
        self.by_hostname.get(hostname).map(Arc::as_ref)
    }

    pub(crate) fn in_namespace(&self, namespace: &str) -> impl Iterator<Item = &RouteId> {
        RouteKind::ALL.into_iter().flat_map(move |kind| {
            self.records
                .range((kind, ObjectKey::new(namespace, ""))..)
                .map(|(id, _)| &**id)
                .take_while(move |(other, key)| *other == kind && key.namespace == namespace)
        })
    }

    /// Whether a route, accepted or not, has the Service as a backend.
    pub(super) fn is_backend(&self, service: &ObjectKey) -> bool {
        self.with_service(service)
            .filter_map(|id| self.records.get(id))
            .any(|record| record.backends.contains(service))
    }
}

impl Record {
    /// Returns `None` unless the route exists, and has a parent that svcnet serves.
    fn of(view: &View, listeners: &Attachments<'_>, (kind, key): &RouteId) -> Option<Self> {
        let attempts = listeners.attempts(&view.gateway, *kind, key);

        let mut record = Self::default();
        for rule in &attempts.first()?.route.spec.rules {
            record.backends.extend(
                rule.required_backends()
                    .flat_map(|backend| &backend.service)
                    .cloned(),
            );
            record.mirrors.extend(
                rule.mirror_backends()
                    .flat_map(|backend| &backend.service)
                    .cloned(),
            );
        }

        for attempt in attempts {
            if let Ok(bindings) = attempt.outcome {
                record.bindings.extend(bindings);
                record.gateways.push(attempt.gateway.clone());
            }
        }
        Some(record)
    }
}
