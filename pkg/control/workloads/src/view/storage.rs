//! The references between pods, claims, volumes, attachments and nodes, so that a plan reads only the objects
//! that concern it. `storage_triggers` maintains them.

use std::collections::BTreeSet;

use svcnet_model::types::ObjectKey;

use super::View;
use super::links::Links;
use super::objects::Objects;
use crate::kind::{Key, Kind};
use crate::object::Entry;
use crate::object::attachment::Attachment;
use crate::object::pod::PodView;
use crate::object::volume::Volume;

/// The target of an object that refers to nothing.
pub(crate) static UNLINKED: ObjectKey = ObjectKey {
    namespace: String::new(),
    name: String::new(),
};

/// CSI volumes appear here as their [`volume_key`](crate::kind::volume_key).
#[derive(Debug, Default)]
pub(crate) struct StorageIndex {
    pub(crate) pod_claims: Links,
    /// From a claim to its `volumeName`, or to [`UNLINKED`].
    pub(crate) claim_volumes: Links,
    /// From a PersistentVolume to its `claimRef`, or to [`UNLINKED`].
    pub(crate) volume_claims: Links,
    /// From claims and PersistentVolumes to their VolumeAttributesClasses.
    pub(crate) attributes_classes: Links,
    /// From a PersistentVolume to its CSI volume.
    pub(crate) volume_ids: Links,
    /// From an attachment to its PersistentVolume.
    pub(crate) attachment_volumes: Links,
    /// From an attachment to the CSI volume of its PersistentVolume. Also to [`UNLINKED`] if there is none,
    /// or if the attachment does not have the name for it: only that name then reveals what is attached.
    pub(crate) attachment_ids: Links,
    /// From a Node to the CSI volumes in its `volumesAttached`.
    pub(crate) published_ids: Links,
    /// From a CSI volume to the Nodes that its last plan depended on.
    pub(crate) planned_nodes: Links,
    /// From a CSI volume to the attachments that its last plan depended on, even if they do not exist.
    pub(crate) planned_attachments: Links,
    pub(crate) undecodable_pods: BTreeSet<ObjectKey>,
    /// Claims, PersistentVolumes and attachments.
    pub(crate) undecodable: BTreeSet<Key>,
}

impl StorageIndex {
    pub(crate) fn first_undecodable(&self, kind: Kind) -> Option<&Key> {
        self.undecodable.iter().find(|key| key.kind == kind)
    }
}

impl View {
    /// The pods with a volume of this claim name. An ephemeral volume does not imply that the pod may use it.
    pub(crate) fn pods_of_claim(&self, claim: &ObjectKey) -> Vec<&PodView> {
        resolve(&self.pods, self.storage.pod_claims.sources(claim))
    }

    /// The volumes whose `claimRef` has this name, with any uid.
    pub(crate) fn volumes_of_claim(&self, claim: &ObjectKey) -> Vec<&Volume> {
        resolve(&self.volumes, self.storage.volume_claims.sources(claim))
    }

    pub(crate) fn unclaimed_volumes(&self) -> Vec<&Volume> {
        self.volumes_of_claim(&UNLINKED)
    }

    /// The PersistentVolumes of a CSI volume.
    pub(crate) fn volumes_of_id(&self, id: &ObjectKey) -> Vec<&Volume> {
        resolve(&self.volumes, self.storage.volume_ids.sources(id))
    }

    /// The sources of a target of [`StorageIndex::attachment_ids`].
    pub(crate) fn attachments_of_id(&self, id: &ObjectKey) -> Vec<&Attachment> {
        resolve(&self.attachments, self.storage.attachment_ids.sources(id))
    }
}

fn resolve<'a, V: Entry>(objects: &'a Objects<V>, keys: &BTreeSet<ObjectKey>) -> Vec<&'a V> {
    keys.iter().filter_map(|key| objects.get(key)).collect()
}
