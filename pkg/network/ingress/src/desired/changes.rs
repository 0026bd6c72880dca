//! Collects the changes of the view between two updates of the table.

use std::collections::BTreeSet;

use svcnet_model::types::ObjectKey;
use svcnet_runtime::Update;

use crate::gateway::feed::Updates;
use crate::view::selection::Selection;
use crate::view::{Ingress, Slice, View};

/// The changes to a view since the last update.
#[derive(Debug, Default)]
pub struct Changes {
    /// Something has changed that any Ingress or route may depend on, such as a class or a listener.
    pub(crate) all: bool,
    /// The Ingresses and routes that were added, changed or deleted.
    pub(crate) objects: Selection,
    /// The objects whose status may have changed.
    pub(crate) statuses: Selection,
    /// Services whose ports or endpoints have changed.
    pub(crate) services: BTreeSet<ObjectKey>,
    /// The changed EndpointSlices, each after its former or current Service.
    pub(crate) slices: BTreeSet<(ObjectKey, ObjectKey)>,
    /// Whether EndpointSlices may have changed that are not in `slices`.
    pub(crate) has_unlisted_slices: bool,
    pub(crate) secrets: BTreeSet<ObjectKey>,
    /// The namespaces whose labels have changed.
    pub(crate) namespaces: BTreeSet<String>,
    /// The hosts whose recorded claims have changed.
    pub(crate) claims: BTreeSet<String>,
    /// Something has changed that each sync reads anew, such as the status of a Gateway.
    pub(crate) needs_sync: bool,
}

impl Changes {
    pub fn all() -> Self {
        Self {
            all: true,
            ..Self::default()
        }
    }

    pub fn of_ingresses(updates: impl IntoIterator<Item = Update<Ingress>>) -> Self {
        let mut changes = Self::default();
        changes.objects.ingresses = updates.into_iter().map(|update| update.key).collect();
        changes
    }

    /// Changes of these Services, or of their EndpointSlices.
    pub fn of_services(services: impl IntoIterator<Item = ObjectKey>) -> Self {
        Self {
            services: services.into_iter().collect(),
            has_unlisted_slices: true,
            ..Self::default()
        }
    }

    pub fn of_secret(secret: ObjectKey) -> Self {
        Self {
            secrets: [secret].into(),
            ..Self::default()
        }
    }

    /// Like [`Self::of_ingresses`], but a new status does not affect the table.
    pub(crate) fn of_watched_ingresses(view: &View, updates: Vec<Update<Ingress>>) -> Self {
        let mut changes = Self::default();
        for Update { key, mut old } in updates {
            let new = view.ingresses.get(&key);
            if let (Some(old), Some(new)) = (&mut old, new) {
                old.addresses.clone_from(&new.addresses);
            }

            if old.as_ref() == new {
                changes.statuses.ingresses.insert(key);
            } else {
                changes.objects.ingresses.insert(key);
            }
        }
        changes
    }

    pub(crate) fn of_slices(view: &View, updates: Vec<Update<Slice>>) -> Self {
        let mut changes = Self::default();
        for Update { key, old } in updates {
            for slice in old.iter().chain(view.slices.get(&key)) {
                changes.services.insert(slice.service.clone());
                changes.slices.insert((slice.service.clone(), key.clone()));
            }
        }
        changes
    }

    pub(crate) fn of_gateway_api(updates: Updates) -> Self {
        let mut changes = Self::default();
        match updates {
            Updates::Shared(keys) => {
                changes.all = !keys.specs.is_empty();
                changes.needs_sync = !keys.statuses.is_empty();
            }
            Updates::TlsPolicies(keys) => {
                changes.all = !keys.specs.is_empty();
                changes.statuses.tls_policies.extend(keys.statuses);
            }
            Updates::Routes(kind, keys) => {
                changes.objects.routes = keys.specs.into_iter().map(|key| (kind, key)).collect();
                changes.statuses.routes = keys.statuses.into_iter().map(|key| (kind, key)).collect();
            }
            Updates::Namespaces(keys) => {
                changes.namespaces = keys.specs.into_iter().map(|key| key.name).collect()
            }
        }
        changes
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.all
            && !self.needs_sync
            && self.objects.is_empty()
            && self.statuses.is_empty()
            && self.services.is_empty()
            && self.secrets.is_empty()
            && self.namespaces.is_empty()
            && self.claims.is_empty()
    }

    pub(crate) fn add(&mut self, other: Self) {
        self.all |= other.all;
        self.objects.add(other.objects);
        self.statuses.add(other.statuses);
        self.services.extend(other.services);
        self.slices.extend(other.slices);
        self.has_unlisted_slices |= other.has_unlisted_slices;
        self.secrets.extend(other.secrets);
        self.namespaces.extend(other.namespaces);
        self.claims.extend(other.claims);
        self.needs_sync |= other.needs_sync;
    }
}
