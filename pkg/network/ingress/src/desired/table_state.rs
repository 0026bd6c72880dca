//! Records what each Ingress and route has added to a table, so that it can be replaced on its own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use svcnet_model::types::ObjectKey;

use super::endpoints::EndpointCounts;
use super::ingress_index::{IngressIndex, IngressRecord};
use super::problem::Problem;
use super::tls_hosts::{ServerName, TlsHosts};
use super::{Builder, Changes};
use crate::gateway::desired::{Content, TableEntry};
use crate::relation::Edit;
use crate::routing::entry_point::EntryPoint;
use crate::routing::table::{Backend, Table};
use crate::view::View;
use crate::view::selection::RouteId;
use crate::view::service_index::ServiceIndex;

#[derive(Debug, Default)]
pub(super) struct TableState {
    pub(super) ingresses: BTreeMap<ObjectKey, IngressRecord>,
    index: IngressIndex,
    routes: BTreeMap<RouteId, RouteRecord>,
    pub(super) tls: TlsHosts,
    endpoints: EndpointCounts,
}

#[derive(Debug)]
pub(super) struct RouteRecord {
    pub(super) entries: Vec<TableEntry>,
    pub(super) backends: Vec<Arc<Backend>>,
}

impl TableState {
    /// Rebuilds the affected hosts of an entrance, and returns the affected Ingresses with their problems.
    pub(super) fn update_ingresses(
        &mut self,
        view: &View,
        services: &mut ServiceIndex,
        changes: &Changes,
        entrance: Option<&str>,
        table: &mut Table,
    ) -> BTreeMap<ObjectKey, Vec<Problem>> {
        let mut names = BTreeSet::new();
        if view
            .default_service
            .as_ref()
            .is_some_and(|key| changes.services.contains(key))
        {
            names.insert(String::new());
        }

        let changed = self.index.changed(changes);
        let mut ingresses = Vec::new();
        for key in &changed {
            if let Some(old) = self.ingresses.get(key) {
                names.extend(old.names.iter().cloned());
            }
            match view.ingresses.get(key) {
                Some(ingress) if view.serves_at(entrance, &ingress.class) => {
                    names.extend(ingress.names().map(String::from));
                    ingresses.push((key, ingress));
                }
                _ => self.set_ingress(key, None),
            }
        }

        let neighbors = self.index.neighbors(view, &changed, &mut names);
        ingresses.extend(neighbors.iter().map(|(key, ingress)| (key, *ingress)));
        ingresses.sort_by_key(|(key, ingress)| (ingress.created, *key));
        let mut builder = Builder::new(view, services);
        builder.add_all(&ingresses);

        let mut affected = BTreeMap::new();
        for (key, ingress) in ingresses {
            let backends = builder.used.remove(key).unwrap_or_default();
            let problems = builder.problems.remove(key).unwrap_or_default();
            // The rest of a record does not depend on other Ingresses.
            if !changed.contains(key)
                && !ingress.is_checked_with_neighbors()
                && let Some(old) = self.ingresses.get(key)
                && old.backends == backends
                && old.problems == problems
            {
                continue;
            }

            affected.insert(key.clone(), problems.clone());
            let new = IngressRecord {
                names: ingress.names().map(String::from).collect(),
                secrets: ingress
                    .secrets()
                    .map(|name| ObjectKey::new(&key.namespace, name))
                    .collect(),
                backends,
                certificates: builder.certificates.remove(key).unwrap_or_default(),
                problems,
            };
            self.set_ingress(key, Some(new));
        }

        if names.contains("") {
            self.endpoints
                .edit(Edit::Remove, table.default_backend.as_slice());
            self.endpoints.edit(Edit::Add, builder.default_backend.as_slice());
            table.default_backend = builder.default_backend;
            table.fallback = builder.fallback;
        }
        for name in names {
            self.tls.set_passthrough(&name, builder.passthrough.remove(&name));
            let entry = builder.names.remove(&name);
            table.names.set(name, entry);
        }
        affected
    }

    fn set_ingress(&mut self, key: &ObjectKey, new: Option<IngressRecord>) {
        let old = self.ingresses.remove(key);
        // Most Ingresses are rebuilt only because their endpoints have changed.
        let is_indexed = matches!((&old, &new), (Some(old), Some(new)) if old.has_inputs_of(new));

        for (edit, record) in [(Edit::Remove, &old), (Edit::Add, &new)] {
            let Some(record) = record else { continue };
            if !is_indexed {
                self.index.edit(edit, key, record);
            }
            self.endpoints.edit(edit, &record.backends);
            for offer in &record.certificates {
                self.tls.edit_certificate(edit, offer);
            }
        }

        if let Some(new) = new {
            self.ingresses.insert(key.clone(), new);
        }
    }

    pub(super) fn set_route(&mut self, id: &RouteId, new: RouteRecord, table: &mut Table) {
        if let Some(old) = self.routes.remove(id) {
            self.edit_route(Edit::Remove, &old, table);
        }
        if !new.entries.is_empty() {
            self.edit_route(Edit::Add, &new, table);
            self.routes.insert(id.clone(), new);
        }
    }

    fn edit_route(&mut self, edit: Edit, record: &RouteRecord, table: &mut Table) {
        self.endpoints.edit(edit, &record.backends);

        for TableEntry {
            entry_point,
            host,
            content,
        } in &record.entries
        {
            match content {
                Content::Requests(attachment) => {
                    let routes = match entry_point {
                        EntryPoint::Ingress => Arc::make_mut(&mut table.gateway),
                        EntryPoint::Gateway(number) => &mut table.port_mut(*number).routes,
                    };
                    match edit {
                        Edit::Add => routes.attach(host, attachment),
                        Edit::Remove => routes.detach(host, attachment),
                    }
                }
                Content::Connections {
                    position,
                    is_terminated,
                    backends,
                } => {
                    let name = ServerName {
                        entry_point: *entry_point,
                        is_terminated: *is_terminated,
                        host: host.clone(),
                    };
                    self.tls.edit_tls_route(edit, name, position, backends);
                }
                Content::TlsClaim(position, certificate) => {
                    self.tls
                        .edit_claim(edit, host.clone(), position, certificate.clone())
                }
            }
        }
    }

    /// Completes an update. The result is that of [`TlsHosts::flush`].
    pub(super) fn flush(&mut self, table: &mut Table) -> Vec<String> {
        self.endpoints.flush(&mut table.endpoints);
        self.tls.flush(table)
    }
}
