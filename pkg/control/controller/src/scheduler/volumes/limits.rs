//! Enforces the number of volumes that a CSI driver supports on a node.
//!
//! A volume occupies one slot, however many pods use it. It does so from the moment a pod is assumed on the
//! node, even before it is provisioned, and until it is detached. An undecodable object may be a volume of
//! any driver, so it counts toward every limit.

use std::collections::{BTreeMap, BTreeSet};

use svcnet_model::read::attachment::Attachment;
use svcnet_model::read::volume::{BUILT_IN_PROVISIONER, Claim, Class, NO_PROVISIONER};
use svcnet_model::types::ObjectKey;
use svcnet_runtime::undecodable::is_placeholder;
use svcnet_runtime::{Change, Index, Update, WholeObject};

use super::{Storage, cluster_key};
use crate::multimap::remove_member;
use crate::scheduler::node::Usage;
use crate::scheduler::reason::VolumeConflict;

/// The VolumeAttachments of the cluster.
#[derive(Default)]
pub(super) struct Attachments {
    index: Index<AttachedVolume>,
    by_node: BTreeMap<String, BTreeSet<ObjectKey>>,
    /// The attachments that were undecodable in the last list. They may be on any node.
    undecodable: Vec<ObjectKey>,
}

/// The limits that apply to one pod.
pub(super) struct LimitCheck<'a> {
    storage: &'a Storage,
    /// The pod's own volumes.
    slots: BTreeSet<Slot<'a>>,
}

#[derive(PartialEq)]
struct AttachedVolume {
    node: String,
    volume: ObjectKey,
}

/// Identifies a volume that counts toward a limit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Slot<'a> {
    Volume {
        driver: &'a str,
        handle: &'a str,
    },
    /// The volume that will be provisioned for a claim.
    Claim {
        driver: &'a str,
        claim: &'a ObjectKey,
    },
    /// The key of an undecodable object, or of the claim that refers to it.
    Unknown(&'a ObjectKey),
}

impl Attachments {
    /// Returns whether an attachment was added or removed.
    pub(super) fn observe(&mut self, change: Change<WholeObject>) -> bool {
        if let Change::Reset(objects) = &change {
            self.undecodable = objects
                .iter()
                .filter(|object| is_placeholder(&object.metadata))
                .map(|object| ObjectKey::of(&object.metadata))
                .collect();
        }

        let updates = self.index.take(change, AttachedVolume::of);
        let has_changed = !updates.is_empty();
        for Update { key, old } in updates {
            if let Some(old) = old {
                remove_member(&mut self.by_node, &old.node, &key);
            }
            if let Some(new) = self.index.get(&key) {
                self.by_node.entry(new.node.clone()).or_default().insert(key);
            }
        }

        self.undecodable.retain(|key| self.index.is_unknown(key));
        has_changed
    }

    pub(super) fn is_synced(&self) -> bool {
        self.index.is_synced()
    }
}

impl AttachedVolume {
    fn of(object: &WholeObject) -> Option<Self> {
        let attachment = Attachment::of(&object.metadata, &object.fields);
        let volume = attachment.volume.as_deref()?;
        Some(Self {
            volume: cluster_key(volume),
            node: attachment.node,
        })
    }
}

impl<'a> LimitCheck<'a> {
    /// `None` if no claim has a CSI driver.
    pub(super) fn new(storage: &'a Storage, claims: impl Iterator<Item = &'a Claim>) -> Option<Self> {
        let slots: BTreeSet<Slot<'a>> = claims.filter_map(|claim| slot_of_claim(storage, claim)).collect();
        if slots.is_empty() {
            return None;
        }
        Some(Self { storage, slots })
    }

    /// `usage` is that of the other pods on the node.
    pub(super) fn conflict(&self, node: &str, usage: &Usage) -> Option<VolumeConflict> {
        let key = cluster_key(node);
        if self.storage.limits.is_unknown(&key) {
            return Some(VolumeConflict::UnknownLimit);
        }
        let limits = self.storage.limits.get(&key)?;

        let in_use = slots_in_use(self.storage, usage);
        let mut occupied = attached_slots(self.storage, node);
        occupied.extend(in_use.iter().copied());
        occupied.extend(self.slots.iter().copied());

        for (driver, limit) in limits {
            // A pod that shares all of its volumes fits even on a node that is above its limit.
            let needs_slot = self
                .slots
                .iter()
                .any(|slot| slot.counts_for(driver) && !in_use.contains(slot));
            if needs_slot && occupied.iter().filter(|slot| slot.counts_for(driver)).count() > *limit {
                return Some(VolumeConflict::Limit);
            }
        }
        None
    }
}

impl Slot<'_> {
    fn counts_for(self, limited_driver: &str) -> bool {
        match self {
            Self::Volume { driver, .. } | Self::Claim { driver, .. } => driver == limited_driver,
            Self::Unknown(_) => true,
        }
    }
}

/// The volumes of the bound and assumed pods on a node.
fn slots_in_use<'a>(storage: &'a Storage, usage: &'a Usage) -> BTreeSet<Slot<'a>> {
    let mut slots = BTreeSet::new();
    for key in usage.claims.keys() {
        if let Some((_, claim)) = storage.claims.get(key) {
            slots.extend(slot_of_claim(storage, claim));
        } else if storage.claims.is_unknown(key) {
            slots.insert(Slot::Unknown(key));
        }
    }
    slots
}

/// The volumes with a VolumeAttachment on a node, which outlasts their pods.
fn attached_slots<'a>(storage: &'a Storage, node: &str) -> BTreeSet<Slot<'a>> {
    let attachments = &storage.attachments;
    let mut slots: BTreeSet<Slot<'a>> = attachments.undecodable.iter().map(Slot::Unknown).collect();

    for key in attachments.by_node.get(node).into_iter().flatten() {
        let Some(AttachedVolume { volume, .. }) = attachments.index.get(key) else {
            continue;
        };

        if storage.volumes.is_unknown(volume) {
            slots.insert(Slot::Unknown(volume));
        } else {
            slots.extend(slot_of_volume(storage, volume));
        }
    }
    slots
}

fn slot_of_volume<'a>(storage: &'a Storage, key: &ObjectKey) -> Option<Slot<'a>> {
    let (_, volume) = storage.volumes.get(key)?;
    let id = volume.csi.as_ref()?;
    Some(Slot::Volume {
        driver: &id.driver,
        handle: &id.handle,
    })
}

/// A claim whose volume is not known counts for the provisioner of its class.
fn slot_of_claim<'a>(storage: &'a Storage, claim: &'a Claim) -> Option<Slot<'a>> {
    let volume = cluster_key(&claim.volume_name);
    if storage.volumes.get(&volume).is_some() {
        return slot_of_volume(storage, &volume);
    }

    let class_key = cluster_key(claim.class.as_deref().unwrap_or_default());
    if storage.volumes.is_unknown(&volume) || storage.classes.is_unknown(&class_key) {
        return Some(Slot::Unknown(&claim.key));
    }

    let class = match claim.class {
        Some(_) => storage.classes.get(&class_key)?,
        None => Class::default_of(storage.classes.iter().map(|(_, class)| class))?,
    };
    if [BUILT_IN_PROVISIONER, NO_PROVISIONER].contains(&class.provisioner.as_str()) {
        return None;
    }

    Some(Slot::Claim {
        driver: &class.provisioner,
        claim: &claim.key,
    })
}
