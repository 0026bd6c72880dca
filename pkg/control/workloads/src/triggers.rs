//! Maps a change to the keys of the workloads that have to be planned again.

use svcnet_model::types::ObjectKey;

use crate::job;
use crate::kind::{Key, Kind};
use crate::object::Controller;
use crate::object::meta::{Labels, Meta, Owner};
use crate::object::pod::PodView;
use crate::view::{ObjectChange, View};

pub(crate) fn mark_affected(view: &View, changed: ObjectChange, mark: &mut dyn FnMut(Key)) {
    match changed {
        ObjectChange::Object(key, old_owner) => mark_for_object(view, key, old_owner, mark),
        ObjectChange::Pod(key, old) => {
            if let Some(old) = &old {
                mark_for_pod(view, old, mark);
            }
            match view.pods.get(&key) {
                Some(new) => mark_for_pod(view, new, mark),
                None => mark_set_of_name(view, &key, mark),
            }
        }
        ObjectChange::Scale(target) => {
            mark_users_of_scale(view, &target.namespace, &target.kind, &target.name, mark)
        }
        ObjectChange::NodeVolumes(..) | ObjectChange::Record(_) => {}
        ObjectChange::Nodes => {
            for (object, _) in view.daemon_sets.iter() {
                mark(Key {
                    kind: Kind::DaemonSet,
                    object: object.clone(),
                });
            }
        }
    }
}

fn mark_for_object(view: &View, key: Key, old_owner: Option<Owner>, mark: &mut dyn FnMut(Key)) {
    let namespace = &key.object.namespace;
    let new = match key.kind {
        Kind::ReplicaSet => view.replica_sets.get(&key.object).map(|set| &set.meta),
        Kind::Job => view.jobs.get(&key.object).map(|job| &job.meta),
        Kind::ControllerRevision => view.revisions.get(&key.object).map(|revision| &revision.meta),
        _ => None,
    };

    if let Some(owner) = &old_owner {
        mark_owner(namespace, owner, mark);
    }
    if let Some(meta) = new {
        match &meta.owner {
            Some(owner) => mark_owner(namespace, owner, mark),
            None => mark_adopters(view, key.kind, meta, mark),
        }
    }

    // The Job was deleted, or may have been replaced by a new one with its name.
    if key.kind == Kind::Job && new.is_none_or(|job| view.pods.owned_by(&job.uid).next().is_none()) {
        mark_orphaned_pods(namespace, mark);
    }

    if key.kind.is_scalable() {
        mark_users_of_scale(view, namespace, key.kind.resource().kind, &key.object.name, mark);
    }
    if key.kind == Kind::PersistentVolumeClaim {
        mark_sets_of_claim(view, &key.object, mark);
    }

    if key.kind != Kind::ControllerRevision {
        mark(key);
    }
}

fn mark_users_of_scale(view: &View, namespace: &str, kind: &str, name: &str, mark: &mut dyn FnMut(Key)) {
    for budget in view.budgets.in_namespace(namespace) {
        mark(key_of(Kind::PodDisruptionBudget, &budget.meta));
    }

    for autoscaler in view.autoscalers.in_namespace(namespace) {
        let target = &autoscaler.spec.scale_target_ref;
        if target.name == name && target.kind == kind {
            mark(key_of(Kind::HorizontalPodAutoscaler, &autoscaler.meta));
        }
    }
}

/// The claims of a StatefulSet are named `TEMPLATE-SET-ORDINAL`.
fn mark_sets_of_claim(view: &View, claim: &ObjectKey, mark: &mut dyn FnMut(Key)) {
    let Some((prefix, _)) = claim.name.rsplit_once('-') else {
        return;
    };

    for set in view.stateful_sets.in_namespace(&claim.namespace) {
        if prefix.ends_with(&set.meta.key.name) {
            mark(key_of(Kind::StatefulSet, &set.meta));
        }
    }
}

/// A StatefulSet waits while a pod that it does not own has the name of a member.
fn mark_set_of_name(view: &View, pod: &ObjectKey, mark: &mut dyn FnMut(Key)) {
    if let Some((name, _)) = pod.name.rsplit_once('-')
        && let Some(set) = view.stateful_sets.get(&ObjectKey::new(&pod.namespace, name))
    {
        mark(key_of(Kind::StatefulSet, &set.meta));
    }
}

fn mark_for_pod(view: &View, pod: &PodView, mark: &mut dyn FnMut(Key)) {
    let meta = &pod.meta;
    let namespace = &meta.key.namespace;
    match &meta.owner {
        Some(owner) => {
            mark_owner(namespace, owner, mark);

            // A Deployment that recreates its pods waits until the old ones are gone.
            let set = view.replica_sets.get(&ObjectKey::new(namespace, &owner.name));
            if owner.built_in_kind() == Some(Kind::ReplicaSet)
                && let Some(deployment) = set.and_then(|set| set.meta.owner.as_ref())
            {
                mark_owner(namespace, deployment, mark);
            }
        }
        None => {
            for kind in [
                Kind::DaemonSet,
                Kind::Job,
                Kind::ReplicaSet,
                Kind::ReplicationController,
                Kind::StatefulSet,
            ] {
                mark_selecting(view, kind, namespace, &meta.labels, mark);
            }
        }
    }

    if pod.disrupted_since().is_some() {
        mark(Key::new(
            Kind::PodDisruptionBudget,
            &ObjectKey::new(namespace, ""),
        ));
    }
    if job::is_orphaned(view, pod) {
        mark_orphaned_pods(namespace, mark);
    }

    for budget in view.budgets.in_namespace(namespace) {
        if budget.spec.selector.matches(&meta.labels) {
            mark(key_of(Kind::PodDisruptionBudget, &budget.meta));
        }
    }
}

fn mark_orphaned_pods(namespace: &str, mark: &mut dyn FnMut(Key)) {
    mark(Key {
        kind: Kind::Job,
        object: ObjectKey::new(namespace, ""),
    });
}

fn mark_owner(namespace: &str, owner: &Owner, mark: &mut dyn FnMut(Key)) {
    if let Some(kind) = owner.built_in_kind() {
        mark(Key {
            kind,
            object: ObjectKey::new(namespace, &owner.name),
        });
    }
}

/// Marks the controllers that may adopt an orphan.
fn mark_adopters(view: &View, kind: Kind, orphan: &Meta, mark: &mut dyn FnMut(Key)) {
    let kinds: &[Kind] = match kind {
        Kind::ReplicaSet => &[Kind::Deployment],
        Kind::ControllerRevision => &[Kind::DaemonSet, Kind::StatefulSet],
        _ => &[],
    };
    for kind in kinds {
        mark_selecting(view, *kind, &orphan.key.namespace, &orphan.labels, mark);
    }
}

/// Marks the controllers of a kind whose selector matches the labels.
fn mark_selecting(view: &View, kind: Kind, namespace: &str, labels: &Labels, mark: &mut dyn FnMut(Key)) {
    match kind {
        Kind::DaemonSet => {
            for set in view.daemon_sets.in_namespace(namespace) {
                mark_if_selecting(kind, set.controller(), labels, mark);
            }
        }
        Kind::Deployment => {
            for deployment in view.deployments.in_namespace(namespace) {
                mark_if_selecting(kind, deployment.controller(), labels, mark);
            }
        }
        Kind::Job => {
            for job in view.jobs.in_namespace(namespace) {
                mark_if_selecting(kind, job.controller(), labels, mark);
            }
        }
        Kind::ReplicaSet => {
            for set in view.replica_sets.in_namespace(namespace) {
                mark_if_selecting(kind, set.controller(), labels, mark);
            }
        }
        Kind::ReplicationController => {
            for set in view.replication_controllers.in_namespace(namespace) {
                mark_if_selecting(kind, set.controller(), labels, mark);
            }
        }
        Kind::StatefulSet => {
            for set in view.stateful_sets.in_namespace(namespace) {
                mark_if_selecting(kind, set.controller(), labels, mark);
            }
        }
        _ => {}
    }
}

fn mark_if_selecting(kind: Kind, controller: Controller<'_>, labels: &Labels, mark: &mut dyn FnMut(Key)) {
    if controller.selector.matches(labels) {
        mark(key_of(kind, controller.meta));
    }
}

fn key_of(kind: Kind, meta: &Meta) -> Key {
    Key {
        kind,
        object: meta.key.to_value(),
    }
}
