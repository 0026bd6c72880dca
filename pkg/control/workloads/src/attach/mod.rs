//! The attach/detach controller for CSI volumes (pkg/controller/volume/attachdetach).
//!
//! # Protocol
//! For a pod on a node, the controller creates a VolumeAttachment. When the driver's attacher reports it as
//! attached, the controller *publishes* the volume in the Node's `volumesAttached`, and the kubelet mounts
//! it. When no pod needs it and the kubelet has removed it from `volumesInUse`, the controller unpublishes it
//! and deletes the attachment, which the attacher's finalizer keeps until the volume is detached.
//!
//! # One node at a time
//! Unless its access modes allow several nodes, a volume is attached and published only while no other node
//! holds it. This does not rely on the watches being current:
//! - The key of a plan is the driver and handle, so plans for one volume never overlap, whichever
//!   PersistentVolumes refer to it.
//! - A node is [recorded](crate::view::records) before its attachment is requested. It holds the volume until
//!   a read from the server finds no attachment.
//! - Before a creation, the server is queried for the volume's attachments, by a label.
//! - A write may take effect after it has failed, or after its sender has lost the leadership. The volume is
//!   then paused until that is no longer possible. A write that is later still can create a second
//!   attachment, but that is not published, so no kubelet mounts it.
//! - An object that does not decode prevents whatever it might contradict.
//!
//! # Attachments of others
//! As in Kubernetes, an attachment that does not have the usual name is never deleted. One that has it is
//! adopted when a pod needs it, or when the controller starts. Unlike in Kubernetes, both hold the volume.

mod desired;
mod plan;
#[cfg(test)]
mod tests;

use jiff::Timestamp;
use svcnet_model::read::attachment::VolumeId;
use svcnet_model::types::ObjectKey;

use self::desired::{CsiVolume, NodeState, Requirement};
use crate::kind::{Kind, volume_id, volume_key};
use crate::operation::{AttachmentStep, Operation, Outcome};
use crate::view::View;
use crate::view::records::Record;

/// Takes over the volumes of the previous leader, after the initial lists.
pub(crate) fn take_over(view: &mut View, now: Timestamp) {
    let storage = &view.storage;
    // Such a PersistentVolume may be any volume, and be corrected while a write of the previous leader is
    // under way.
    if storage.first_undecodable(Kind::PersistentVolume).is_some() {
        view.records.pause_all(now);
    }

    let keys: Vec<ObjectKey> = storage
        .volume_ids
        .all_targets()
        .chain(storage.published_ids.all_targets())
        .cloned()
        .collect();

    for key in &keys {
        let id = volume_id(key);
        let mut record = view.records.take(key);
        let volume = CsiVolume::of(view, &id, &record);
        for (node, site) in &volume.sites {
            if site.attachment.is_some() && volume.requirement != Requirement::NotRequired {
                record.nodes.entry(node.clone()).or_default();
            }
        }

        view.records.put(key, record);
        view.records.pause(key, now);
    }
}

/// Plans the attachments of a volume, and records what the plan requests and depends on.
pub(crate) fn reconcile(view: &mut View, id: &VolumeId, now: Timestamp) -> Outcome {
    let key = volume_key(id);
    let mut record = view.records.take(&key);
    let volume = CsiVolume::of(view, id, &record);
    update_record(&mut record, &volume, now);

    let outcome = plan::plan(&volume, &record, now);
    for operation in &outcome.operations {
        if let Operation::Attachment { node, step, .. } = operation
            && matches!(step, AttachmentStep::Create { .. })
        {
            record.nodes.entry(node.clone()).or_default();
        }
    }

    let mut nodes = Vec::new();
    let mut attachments = Vec::new();
    for node in volume.sites.keys() {
        nodes.push(ObjectKey::new("", node));
        attachments.push(ObjectKey::new("", id.attachment_name(node)));
    }

    view.storage.planned_nodes.set(&key, nodes);
    view.storage.planned_attachments.set(&key, attachments);
    view.records.put(&key, record);
    outcome
}

fn update_record(record: &mut Record, volume: &CsiVolume<'_>, now: Timestamp) {
    if record.paused_until.is_some_and(|until| until <= now) {
        record.paused_until = None;
    }

    for (node, site) in &volume.sites {
        if let Some(attachment) = site.attachment
            && (attachment.is_own() || site.is_published || !site.consumers.is_empty())
        {
            record.nodes.entry(node.clone()).or_default();
        }

        let Some(recorded) = record.nodes.get_mut(node) else {
            continue;
        };
        if site.may_be_needed() {
            recorded.unused_since = None;
        } else {
            recorded.unused_since.get_or_insert(now);
        }
        if !matches!(site.node, NodeState::Missing) {
            recorded.was_deleted_detachable = false;
        }
    }
}
