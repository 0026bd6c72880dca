//! Updates the [index of storage](crate::view::storage) after a change, and marks the claims, volumes and
//! attachments whose plans depend on it.

use std::collections::BTreeSet;

use svcnet_model::read::attachment::{NodeVolumes, VolumeId};
use svcnet_model::types::ObjectKey;
use svcnet_runtime::controller::Mark;

use crate::kind::{Key, Kind, volume_id, volume_key};
use crate::object::attachment::allows_detach;
use crate::object::pod::PodView;
use crate::view::storage::UNLINKED;
use crate::view::{ObjectChange, View};

pub(crate) fn observe(view: &mut View, changed: &ObjectChange, mark: Mark<'_, Key>) {
    match changed {
        ObjectChange::Pod(key, old) => observe_pod(view, key, old.as_deref(), mark),
        ObjectChange::Object(key, _) => observe_object(view, key, mark),
        ObjectChange::Nodes => mark_unbound_claims(view, mark),
        ObjectChange::NodeVolumes(key, old) => observe_node(view, key, old.as_ref(), mark),
        ObjectChange::Record(id) => mark(Key::new(Kind::VolumeAttachment, id)),
        ObjectChange::Scale(_) => {}
    }
}

fn observe_object(view: &mut View, key: &Key, mark: Mark<'_, Key>) {
    match key.kind {
        Kind::PersistentVolumeClaim => observe_claim(view, &key.object, mark),
        Kind::PersistentVolume => observe_volume(view, &key.object, mark),
        Kind::VolumeAttachment => observe_attachment(view, &key.object, mark),
        Kind::CsiDriver => return mark_csi_volumes(view, mark),
        Kind::StorageClass => return mark_unbound_claims(view, mark),
        _ => return,
    }

    if view.meta(key).is_some_and(|meta| meta.undecodable.is_some()) {
        view.storage.undecodable.insert(key.clone());
    } else if view.storage.undecodable.remove(key) {
        // The object may have referred to any of these.
        mark_csi_volumes(view, mark);
        for (class, _) in view.attributes_classes.iter() {
            mark(Key::new(Kind::VolumeAttributesClass, class));
        }
    }
}

fn observe_pod(view: &mut View, key: &ObjectKey, old: Option<&PodView>, mark: Mark<'_, Key>) {
    let new = view.pods.get(key);
    if !old.is_some_and(may_have_claims) && !new.is_some_and(may_have_claims) {
        return;
    }
    if let Some(old) = old
        && let Some(new) = new
        && has_same_needs(old, new)
    {
        return;
    }

    let is_undecodable = new.is_some_and(|pod| pod.meta.undecodable.is_some());
    let claims = new
        .into_iter()
        .flat_map(|pod| pod.details().claims.names())
        .map(|name| ObjectKey::new(&key.namespace, name))
        .collect();
    for claim in view.storage.pod_claims.set(key, claims) {
        mark(Key::new(Kind::PersistentVolumeClaim, &claim));
        mark_claim_dependents(view, &claim, mark);
    }

    if is_undecodable {
        view.storage.undecodable_pods.insert(key.clone());
    } else if view.storage.undecodable_pods.remove(key) {
        mark_csi_volumes(view, mark);
    }
}

fn may_have_claims(pod: &PodView) -> bool {
    pod.meta.undecodable.is_some() || pod.details().claims.names().next().is_some()
}

/// Whether two states of a pod need the same of their claims. Most changes only concern readiness.
fn has_same_needs(old: &PodView, new: &PodView) -> bool {
    old.meta.uid == new.meta.uid
        && old.meta.is_terminating == new.meta.is_terminating
        && old.meta.undecodable == new.meta.undecodable
        && old.node == new.node
        && old.is_finished() == new.is_finished()
        && old.details().claims == new.details().claims
}

fn observe_claim(view: &mut View, key: &ObjectKey, mark: Mark<'_, Key>) {
    let mut volumes = Vec::new();
    let mut classes = Vec::new();
    if let Some(claim) = view.claims.get(key) {
        // The key of an empty name is `UNLINKED`.
        volumes.push(ObjectKey::new("", &claim.spec.volume_name));
        if let Some(class) = claim.spec.storage.attributes_class() {
            classes.push(ObjectKey::new("", class));
        }
        for class in &claim.status.attributes_classes {
            classes.push(ObjectKey::new("", class));
        }
    }

    view.storage.claim_volumes.set(key, volumes);
    let classes = view.storage.attributes_classes.set(key, classes);
    mark_each(Kind::VolumeAttributesClass, &classes, mark);
    mark_claim_dependents(view, key, mark);
}

/// Marks what depends on a claim or on its pods.
fn mark_claim_dependents(view: &View, key: &ObjectKey, mark: Mark<'_, Key>) {
    for volume in view.storage.volume_claims.sources(key) {
        mark(Key::new(Kind::PersistentVolume, volume));
        mark_each(
            Kind::VolumeAttachment,
            view.storage.volume_ids.targets(volume),
            mark,
        );
    }

    // The key without a name stands for the deleted claims of its namespace.
    if view
        .claims
        .get(key)
        .is_some_and(|claim| claim.meta.is_terminating)
    {
        mark(Key::new(
            Kind::PersistentVolumeClaim,
            &ObjectKey::new(&key.namespace, ""),
        ));
    }
}

fn observe_volume(view: &mut View, key: &ObjectKey, mark: Mark<'_, Key>) {
    let mut claims = Vec::new();
    let mut classes = Vec::new();
    let mut ids = Vec::new();
    if let Some(volume) = view.volumes.get(key)
        && volume.meta.undecodable.is_none()
    {
        let spec = &volume.spec;
        claims.push(spec.claim.as_ref().map_or(&UNLINKED, |claim| &claim.key).clone());
        if let Some(class) = spec.storage.attributes_class() {
            classes.push(ObjectKey::new("", class));
        }
        if let Some(id) = &spec.csi {
            ids.push(volume_key(id));
        }
    }

    if claims.contains(&UNLINKED) {
        mark_unbound_claims(view, mark);
    }
    for claim in view.storage.claim_volumes.sources(key) {
        mark(Key::new(Kind::PersistentVolumeClaim, claim));
    }

    let storage = &mut view.storage;
    mark_each(
        Kind::PersistentVolumeClaim,
        &storage.volume_claims.set(key, claims),
        mark,
    );
    mark_each(
        Kind::VolumeAttributesClass,
        &storage.attributes_classes.set(key, classes),
        mark,
    );
    mark_each(Kind::VolumeAttachment, &storage.volume_ids.set(key, ids), mark);

    let attachments = storage.attachment_volumes.sources(key).clone();
    for attachment in &attachments {
        observe_attachment(view, attachment, mark);
    }
}

fn observe_attachment(view: &mut View, key: &ObjectKey, mark: Mark<'_, Key>) {
    let mut volumes = Vec::new();
    let mut ids = Vec::new();
    if let Some(attachment) = view.attachments.get(key) {
        if let Some(name) = &attachment.spec.volume {
            volumes.push(ObjectKey::new("", name));
        }

        let volume = volumes.first().and_then(|volume| view.volumes.get(volume));
        let id = volume.and_then(|volume| volume.spec.csi.as_ref());
        if let Some(id) = id {
            ids.push(volume_key(id));
        }
        if !id.is_some_and(|id| attachment.has_name_for(id)) {
            ids.push(UNLINKED.clone());
        }
    }

    let storage = &mut view.storage;
    storage.attachment_volumes.set(key, volumes);
    mark_each(
        Kind::VolumeAttachment,
        &storage.attachment_ids.set(key, ids),
        mark,
    );
    for id in storage.planned_attachments.sources(key) {
        mark(Key::new(Kind::VolumeAttachment, id));
    }
}

fn observe_node(view: &mut View, key: &ObjectKey, old: Option<&NodeVolumes>, mark: Mark<'_, Key>) {
    let new = view.node_volumes.get(key);
    let published = new
        .into_iter()
        .flat_map(NodeVolumes::published)
        .map(|id| volume_key(&id))
        .collect();

    let mut volumes: BTreeSet<ObjectKey> = view.storage.planned_nodes.sources(key).clone();
    volumes.extend(view.storage.published_ids.set(key, published));

    for volume in &volumes {
        let id = volume_id(volume);
        match (old, new) {
            (Some(old), Some(new)) if has_same_state(old, new, &id) => continue,
            (Some(old), None) => {
                if let Some(record) = view.records.node_mut(volume, &key.name) {
                    record.was_deleted_detachable = allows_detach(old, &id, false);
                }
            }
            _ => {}
        }
        mark(Key::new(Kind::VolumeAttachment, volume));
    }
}

/// Whether two states of a Node are the same for one volume.
fn has_same_state(old: &NodeVolumes, new: &NodeVolumes, id: &VolumeId) -> bool {
    old.is_managed == new.is_managed
        && old.is_ready == new.is_ready
        && old.is_out_of_service == new.is_out_of_service
        && old.is_published(id) == new.is_published(id)
        && old.is_in_use(id) == new.is_in_use(id)
}

fn mark_unbound_claims(view: &View, mark: Mark<'_, Key>) {
    for claim in view.storage.claim_volumes.sources(&UNLINKED) {
        mark(Key::new(Kind::PersistentVolumeClaim, claim));
    }
}

fn mark_csi_volumes(view: &View, mark: Mark<'_, Key>) {
    let storage = &view.storage;
    for id in storage
        .volume_ids
        .all_targets()
        .chain(storage.planned_nodes.all_sources())
    {
        mark(Key::new(Kind::VolumeAttachment, id));
    }
}

fn mark_each(kind: Kind, objects: &[ObjectKey], mark: Mark<'_, Key>) {
    for object in objects {
        if *object != UNLINKED {
            mark(Key::new(kind, object));
        }
    }
}
