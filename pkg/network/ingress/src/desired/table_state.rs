//! Records what each Ingress and route has added to a table, so that it can be replaced on its own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use svcnet_model::types::ObjectKey;

use super::endpoints::EndpointCounts;
use super::ingress_index::{IngressIndex, IngressRecord};
use super::problem::Problem;
use super::tls_hosts::{ServerName, TlsHosts};
use super::{Builder, Changes, served_ingresses};
use crate::gateway::desired::{Content, TableEntry};
use crate::relation::Edit;
use crate::routing::entry_point::EntryPoint;
use crate::routing::table::{Backend, Table};
use crate::view::selection::RouteId;
use crate::view::service_index::ServiceIndex;
use crate::view::{Ingress, View};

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
    /// Rebuilds the affected hosts of an entrance, and returns the problems of each of their Ingresses.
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
        let (keys, names) = self.index.affected(changes, names, |key| {
            let old = self
                .ingresses
                .get(key)
                .into_iter()
                .flat_map(|record| record.names.iter().cloned());
            let new = view
                .ingresses
                .get(key)
                .filter(|ingress| view.serves_at(entrance, &ingress.class));
            old.chain(new.into_iter().flat_map(Ingress::names).map(String::from))
                .collect()
        });

        let existing = keys
            .iter()
            .filter_map(|key| Some((key, view.ingresses.get(key)?)));
        let served = served_ingresses(view, entrance, existing);
        let mut builder = Builder::new(view, services);
        builder.add_all(&served);

        for key in keys.iter().filter(|key| !builder.problems.contains_key(key)) {
            self.set_ingress(key, None);
        }
        for (key, ingress) in served {
            let new = IngressRecord {
                names: ingress.names().map(String::from).collect(),
                secrets: ingress
                    .secrets()
                    .map(|name| ObjectKey::new(&key.namespace, name))
                    .collect(),
                backends: builder.used.remove(key).unwrap_or_default(),
                certificates: builder.certificates.remove(key).unwrap_or_default(),
                problem_count: builder.problems.get(key).map_or(0, Vec::len),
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
        builder.problems
    }

    fn set_ingress(&mut self, key: &ObjectKey, new: Option<IngressRecord>) {
        let old = self.ingresses.remove(key);
        // Most Ingresses are rebuilt only because they share a host with the changed one.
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
