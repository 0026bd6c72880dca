//! Answers the queries about Services that would otherwise scan the view.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use svcnet_model::types::ObjectKey;

use super::{Slice, View};
use crate::relation::{Edit, Ranked};
use crate::routing::table::Backend;

#[derive(Debug, Default)]
pub(crate) struct ServiceIndex {
    /// The EndpointSlices of each Service.
    slices: Ranked<ObjectKey, ObjectKey, ()>,
    /// The backends with endpoints that were resolved since the last change of their Service.
    pub(super) backends: BTreeMap<ObjectKey, Vec<Arc<Backend>>>,
    with_external_address: BTreeSet<ObjectKey>,
    /// The Services that svcnet has created for Gateways.
    pub(crate) of_gateways: BTreeSet<ObjectKey>,
}

impl ServiceIndex {
    pub(crate) fn of(view: &View) -> Self {
        let mut index = Self::default();
        for (key, _) in view.services.iter() {
            index.update_service(view, key);
        }
        for (key, slice) in view.slices.iter() {
            index.update_slice(view, &slice.service, key);
        }
        index
    }

    pub(crate) fn update_service(&mut self, view: &View, key: &ObjectKey) {
        self.backends.remove(key);
        self.with_external_address.remove(key);
        self.of_gateways.remove(key);

        let Some(service) = view.services.get(key) else {
            return;
        };
        if !service.external.is_empty() {
            self.with_external_address.insert(key.clone());
        }
        if service.gateway.is_some() {
            self.of_gateways.insert(key.clone());
        }
    }

    /// Updates an EndpointSlice that belongs, or belonged, to a Service.
    pub(crate) fn update_slice(&mut self, view: &View, service: &ObjectKey, key: &ObjectKey) {
        let edit = match view.slices.get(key) {
            Some(slice) if slice.service == *service => Edit::Add,
            _ => Edit::Remove,
        };
        self.slices.edit(edit, service, key, &());
    }

    pub(super) fn slices<'v>(&self, view: &'v View, service: &ObjectKey) -> impl Iterator<Item = &'v Slice> {
        self.slices
            .get(service)
            .filter_map(|(key, ())| view.slices.get(key))
    }

    /// Whether any Service has an external address, which shows that the cluster assigns them.
    pub(crate) fn has_load_balancer(&self) -> bool {
        !self.with_external_address.is_empty()
    }
}
