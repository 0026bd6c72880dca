//! Sets of objects, for the work that a change causes.

use std::collections::BTreeSet;

use svcnet_model::types::ObjectKey;

use super::gateway::{Object, Route, RouteKind};
use super::{Ingress, View};

pub(crate) type RouteId = (RouteKind, ObjectKey);

/// Some objects of the kinds that a cluster may have thousands of. They may have been deleted.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Selection {
    pub(crate) ingresses: BTreeSet<ObjectKey>,
    pub(crate) routes: BTreeSet<RouteId>,
    pub(crate) tls_policies: BTreeSet<ObjectKey>,
}

impl Selection {
    pub(crate) fn all(view: &View) -> Self {
        let gateway = &view.gateway;
        Self {
            ingresses: view.ingresses.iter().map(|(key, _)| key.clone()).collect(),
            routes: gateway
                .routes()
                .map(|(kind, key, _)| (kind, key.clone()))
                .collect(),
            tls_policies: gateway.tls_policies.iter().map(|(key, _)| key.clone()).collect(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn add(&mut self, other: Self) {
        self.ingresses.extend(other.ingresses);
        self.routes.extend(other.routes);
        self.tls_policies.extend(other.tls_policies);
    }

    /// The selected Ingresses that exist.
    pub(crate) fn ingresses_in<'v>(
        &'v self,
        view: &'v View,
    ) -> impl Iterator<Item = (&'v ObjectKey, &'v Ingress)> {
        self.ingresses
            .iter()
            .filter_map(|key| Some((key, view.ingresses.get(key)?)))
    }

    /// The selected routes that exist.
    pub(crate) fn routes_in<'v>(
        &'v self,
        view: &'v View,
    ) -> impl Iterator<Item = (RouteKind, &'v ObjectKey, &'v Object<Route>)> {
        self.routes
            .iter()
            .filter_map(|(kind, key)| Some((*kind, key, view.gateway.routes_of(*kind).get(key)?)))
    }
}
