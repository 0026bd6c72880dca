//! Tracks the objects whose status has to be compared, so that a sync does not visit the others.

use std::collections::BTreeMap;

use svcnet_model::types::ObjectKey;

use super::plan::Operation;
use crate::gateway::status::Write;
use crate::view::View;
use crate::view::gateway::{RouteKind, TLS_POLICIES};
use crate::view::selection::Selection;

#[derive(Default)]
pub(super) struct Backlog {
    due: Selection,
    /// The objects that were written, and have not changed in the view since. Comparing them now would only
    /// repeat the write.
    unconfirmed: Selection,
    /// The same for the kinds that each sync compares: the last write to each object.
    last_writes: BTreeMap<(&'static str, ObjectKey), Write>,
    /// The objects whose Events or conditions wait for a Secret or ConfigMap.
    deferred: Selection,
    /// `None` until the first comparison, which covers all objects.
    inputs: Option<SharedInputs>,
}

/// The inputs of all statuses that are not part of the table.
#[derive(PartialEq)]
pub(super) struct SharedInputs {
    pub(super) addresses: Vec<String>,
    pub(super) entrance_addresses: Vec<Vec<String>>,
    pub(super) entrance_obstacles: BTreeMap<String, String>,
    pub(super) shared_listeners: Vec<bool>,
}

impl Backlog {
    /// Adds objects that a change has affected.
    pub(super) fn add(&mut self, objects: Selection) {
        self.unconfirmed.remove(&objects);
        self.deferred.remove(&objects);
        self.due.add(objects);
    }

    /// Takes the objects to compare. The caller must [keep](Self::keep) those that need a write.
    pub(super) fn take(&mut self, view: &View, inputs: SharedInputs) -> Selection {
        if self.inputs.as_ref() != Some(&inputs) {
            self.inputs = Some(inputs);
            self.add(Selection::all(view));
        }
        std::mem::take(&mut self.due)
    }

    pub(super) fn keep(&mut self, objects: Selection) {
        self.due.add(objects);
    }

    pub(super) fn defer(&mut self, objects: Selection) {
        self.deferred.add(objects);
    }

    /// Makes the deferred Ingresses due.
    pub(super) fn resume_ingresses(&mut self) {
        self.due.ingresses.append(&mut self.deferred.ingresses);
    }

    /// Makes the deferred policies due.
    pub(super) fn resume_policies(&mut self) {
        self.due.tls_policies.append(&mut self.deferred.tls_policies);
    }

    pub(super) fn mark_written(&mut self, objects: Selection) {
        self.due.remove(&objects);
        self.unconfirmed.add(objects);
    }

    pub(super) fn mark_status_written(&mut self, write: Write) {
        let objects = Selection::of_write(&write);
        if objects.is_empty() {
            self.last_writes
                .insert((write.resource.kind, write.key.clone()), write);
        } else {
            self.mark_written(objects);
        }
    }

    /// Removes the writes that were already made, to the same version of their object.
    pub(super) fn skip_repeated(&mut self, writes: &mut Vec<Write>) {
        let id = |write: &Write| (write.resource.kind, write.key.clone());
        let repeated = writes.extract_if(.., |write| self.last_writes.get(&id(write)) == Some(write));
        self.last_writes = repeated.map(|write| (id(&write), write)).collect();
    }

    /// Makes the objects due whose write has had no visible effect, and returns whether there are any. A
    /// webhook may have undone it.
    pub(super) fn retry_unconfirmed(&mut self) -> bool {
        let has_any = !self.unconfirmed.is_empty() || !self.last_writes.is_empty();
        self.last_writes.clear();
        self.due.add(std::mem::take(&mut self.unconfirmed));
        has_any
    }
}

impl Selection {
    pub(super) fn of_operation(operation: &Operation) -> Self {
        let mut objects = Self::default();
        if let Operation::SetAddresses { ingress, .. } | Operation::Report { ingress, .. } = operation {
            objects.ingresses.insert(ingress.clone());
        }
        objects
    }

    /// The result is empty for the kinds that each sync compares.
    pub(super) fn of_write(write: &Write) -> Self {
        let mut objects = Self::default();
        if write.resource == TLS_POLICIES {
            objects.tls_policies.insert(write.key.clone());
        } else if let Some(kind) = RouteKind::ALL
            .into_iter()
            .find(|kind| kind.resource() == write.resource)
        {
            objects.routes.insert((kind, write.key.clone()));
        }
        objects
    }

    fn remove(&mut self, other: &Self) {
        for key in &other.ingresses {
            self.ingresses.remove(key);
        }
        for id in &other.routes {
            self.routes.remove(id);
        }
        for key in &other.tls_policies {
            self.tls_policies.remove(key);
        }
    }
}
