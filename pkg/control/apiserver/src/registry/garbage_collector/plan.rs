//! Decides what the garbage collector does with one object.

use std::sync::Arc;

use svcnet_api::registry::by_resource;
use svcnet_api::types::ObjectKey;

use super::aggregated::AggregatedKind;
use super::index::{Id, Index, Resource};
use super::meta::{FOREGROUND, Meta, ORPHAN, Reference};
use super::propagation::Propagation;
use crate::object;
use crate::registry::Registry;

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) operation: Operation,
    /// The operation applies only once their backends have confirmed that these owners are gone.
    pub(super) missing: Vec<MissingOwner>,
}

#[derive(Debug)]
pub(super) enum Operation {
    /// Deletes the object, unless it was orphaned or adopted since it had this revision.
    Delete {
        uid: String,
        revision: String,
        propagation: Propagation,
    },
    /// Removes the references to the owners with these uids.
    RemoveOwners(Vec<String>),
    RemoveFinalizer(&'static str),
}

/// An aggregated owner that its watch has not reported, possibly because the watch is behind.
#[derive(Debug)]
pub(super) struct MissingOwner {
    pub(super) kind: Arc<AggregatedKind>,
    pub(super) key: ObjectKey,
    pub(super) uid: String,
}

#[derive(Debug)]
enum Owner {
    Present,
    /// The owner is in foreground deletion, waiting for its dependents.
    Terminating,
    Gone,
    Missing(MissingOwner),
}

/// Returns `None` if the object needs no operation.
pub(super) fn plan(registry: &Registry, index: &Index, id: &Id) -> Option<Plan> {
    let meta = read(registry, id)?;
    let orphaning: Vec<String> = meta
        .owners
        .iter()
        .map(|owner| &owner.uid)
        .filter(|uid| index.is_orphaning(uid))
        .cloned()
        .collect();

    let operation = if !orphaning.is_empty() {
        Operation::RemoveOwners(orphaning)
    } else if meta.is_finalizing(ORPHAN) {
        // A dependent that is found only after the owner's removal would be deleted.
        if registry.aggregated.is_loading() || has_dependents(registry, index, &meta.uid) {
            return None;
        }
        Operation::RemoveFinalizer(ORPHAN)
    } else if meta.is_finalizing(FOREGROUND) {
        if is_blocked(registry, index, &meta.uid) {
            return None;
        }
        Operation::RemoveFinalizer(FOREGROUND)
    } else {
        return plan_dependent(registry, index, meta);
    };

    Some(Plan {
        operation,
        missing: Vec::new(),
    })
}

/// Deletes an object whose owners are all gone or being deleted, or removes the references to those that are.
fn plan_dependent(registry: &Registry, index: &Index, meta: Meta) -> Option<Plan> {
    if meta.terminating {
        return None;
    }

    let mut dangling = Vec::new();
    let mut missing = Vec::new();
    let mut is_awaited = false;
    for reference in &meta.owners {
        match owner(registry, &meta.key.namespace, reference) {
            Owner::Present => continue,
            Owner::Terminating => is_awaited = true,
            Owner::Gone => {}
            Owner::Missing(owner) => missing.push(owner),
        }
        dangling.push(reference.uid.clone());
    }

    if dangling.is_empty() {
        return None;
    }

    let operation = if dangling.len() < meta.owners.len() {
        Operation::RemoveOwners(dangling)
    } else {
        let in_foreground = is_awaited && index.dependents(&meta.uid).next().is_some();
        let propagation = if meta.has_finalizer(ORPHAN) {
            Propagation::Orphan
        } else if in_foreground || meta.has_finalizer(FOREGROUND) {
            Propagation::Foreground
        } else {
            Propagation::Background
        };
        Operation::Delete {
            uid: meta.uid,
            revision: meta.revision,
            propagation,
        }
    };
    Some(Plan { operation, missing })
}

fn has_dependents(registry: &Registry, index: &Index, uid: &str) -> bool {
    index
        .dependents(uid)
        .filter_map(|id| read(registry, id))
        .any(|dependent| dependent.owners.iter().any(|owner| owner.uid == uid))
}

/// Whether a dependent blocks the foreground deletion of an owner, without waiting for that owner itself.
fn is_blocked(registry: &Registry, index: &Index, uid: &str) -> bool {
    let waiting = index.waiting_for(uid);
    index
        .dependents(uid)
        .filter_map(|id| read(registry, id))
        .any(|dependent| {
            dependent.blocked_owners().any(|owner| owner == uid) && !waiting.contains(dependent.uid.as_str())
        })
}

fn read(registry: &Registry, id: &Id) -> Option<Meta> {
    match &id.resource {
        Resource::Stored(kind) => {
            let entry = registry.get(kind, &id.key.namespace, &id.key.name)?;
            Meta::parse(&entry.value)
        }
        Resource::Aggregated(kind) => registry.aggregated.get(kind, &id.key),
    }
}

/// The state of an owner. Owners of unknown kinds, or in a namespace where they cannot be, count as present.
fn owner(registry: &Registry, namespace: &str, reference: &Reference) -> Owner {
    let group = reference
        .api_version
        .split_once('/')
        .map_or("", |(group, _)| group);
    let stored = registry
        .catalog
        .owner_kind(&reference.api_version, &reference.kind)
        .map(|kind| (kind.namespaced, Resource::Stored(kind)));
    let aggregated = registry
        .aggregated
        .kind(group, &reference.kind)
        .map(|kind| (kind.namespaced, Resource::Aggregated(kind)));

    // A definition and an extension API server may serve different versions of one kind.
    let mut state = Owner::Present;
    for (is_namespaced, resource) in stored.into_iter().chain(aggregated) {
        if is_namespaced && namespace.is_empty() {
            return Owner::Present;
        }

        let key = ObjectKey::new(if is_namespaced { namespace } else { "" }, &reference.name);
        let id = Id {
            resource,
            key: svcnet_runtime::SharedKey::of(&key),
        };

        if let Some(found) = read(registry, &id)
            && found.uid == reference.uid
        {
            return if found.is_finalizing(FOREGROUND) {
                Owner::Terminating
            } else {
                Owner::Present
            };
        }

        state = match id.resource {
            // The definition may be deleted or overridden, and the backend may be down or not watchable.
            Resource::Stored(kind) if kind.defined.is_some() && is_delegated(registry, reference) => {
                Owner::Present
            }
            Resource::Stored(_) => Owner::Gone,
            Resource::Aggregated(kind) => Owner::Missing(MissingOwner {
                kind,
                key: id.key.to_value(),
                uid: reference.uid.clone(),
            }),
        };
    }

    state
}

/// Whether an APIService delegates the group version of an owner to an extension API server.
fn is_delegated(registry: &Registry, reference: &Reference) -> bool {
    let Some((group, version)) = reference.api_version.split_once('/') else {
        return false;
    };

    let kind = by_resource("apiregistration.k8s.io", "v1", "apiservices");
    let Some(entry) = kind.and_then(|kind| registry.get(kind, "", &format!("{version}.{group}"))) else {
        return false;
    };
    object::parse(&entry).is_ok_and(|api_service| !api_service["spec"]["service"].is_null())
}
