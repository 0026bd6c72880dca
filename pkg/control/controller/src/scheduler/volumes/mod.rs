//! Determines which nodes can provide the volumes of a pod's claims.
//!
//! A pod is bound only after all of its claims are. For a claim that waits for its first consumer, the
//! scheduler first stores its choice in the API, as kube-scheduler does: it reserves a static volume
//! (`spec.claimRef`), or selects the node for the provisioner. Each write is conditional on the version that
//! the choice was based on, so if two schedulers race, such as the old and the new leader, only one succeeds.
//! All later pods follow the node affinity of the bound volume. A provisioner that cannot create the volume
//! on the selected node removes the selection, and the scheduler chooses again.
//!
//! | module | corresponds to kube-scheduler's |
//! |---|---|
//! | `claims` | `PreFilter` of the plugin `VolumeBinding` |
//! | `filter` | `Filter` of the plugins `VolumeRestrictions`, `VolumeBinding` and `VolumeZone` |
//! | `limits` | plugin `NodeVolumeLimits` |

mod claims;
mod filter;
mod limits;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use svcnet_model::read::csi::{self, StorageCapacity};
use svcnet_model::read::volume::{Claim, Class, Volume};
use svcnet_model::types::ObjectKey;
use svcnet_runtime::{Change, Index, ResourceName, Update, WholeObject};

pub(super) use self::filter::PodVolumes;
use self::limits::Attachments;
use super::constraints::{Constraints, PodInfo};
use crate::versioned_index::Version;

const GROUP_STORAGE: &str = "storage.k8s.io";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StorageKind {
    Claim,
    Volume,
    Class,
    Driver,
    CsiNode,
    Capacity,
    Attachment,
}

/// A write that ties a claim to a node: a patch of the claim, or of a static volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Reservation {
    pub(super) kind: StorageKind,
    pub(super) key: ObjectKey,
    version: Version,
    patch: Value,
}

/// A pending pod.
#[derive(Clone, Copy)]
pub(super) struct Consumer<'a> {
    pub(super) key: &'a ObjectKey,
    pub(super) uid: &'a str,
    pub(super) pod_info: &'a PodInfo,
    pub(super) constraints: &'a Constraints,
}

/// The effect of a watch event on the pending pods.
#[derive(Default)]
pub(super) struct StorageChanges {
    pub(super) failures: Vec<ProvisioningFailure>,
    claims: BTreeSet<ObjectKey>,
    affects_all_claims: bool,
}

/// The selected node was removed from an unbound claim.
pub(super) struct ProvisioningFailure {
    pub(super) claim: ObjectKey,
    pub(super) node: String,
}

#[derive(Default)]
pub(super) struct Storage {
    claims: Index<(Version, Claim)>,
    volumes: Index<(Version, Volume)>,
    classes: Index<Class>,
    /// Whether each CSI driver publishes its capacity.
    drivers: Index<bool>,
    /// The volume limits of the nodes that have any, by driver.
    limits: Index<BTreeMap<String, usize>>,
    capacities: Index<StorageCapacity>,
    attachments: Attachments,
    /// The reservations of each waiting pod, which the watches may not have reported yet.
    reserving: BTreeMap<ObjectKey, PendingReservations>,
}

struct PendingReservations {
    node: String,
    writes: Vec<Reservation>,
}

impl StorageKind {
    pub(super) const ALL: [Self; 7] = [
        Self::Claim,
        Self::Volume,
        Self::Class,
        Self::Driver,
        Self::CsiNode,
        Self::Capacity,
        Self::Attachment,
    ];

    pub(super) fn resource(self) -> ResourceName {
        let (group, kind, plural) = match self {
            Self::Claim => ("", "PersistentVolumeClaim", "persistentvolumeclaims"),
            Self::Volume => ("", "PersistentVolume", "persistentvolumes"),
            Self::Class => (GROUP_STORAGE, "StorageClass", "storageclasses"),
            Self::Driver => (GROUP_STORAGE, "CSIDriver", "csidrivers"),
            Self::CsiNode => (GROUP_STORAGE, "CSINode", "csinodes"),
            Self::Capacity => (GROUP_STORAGE, "CSIStorageCapacity", "csistoragecapacities"),
            Self::Attachment => (GROUP_STORAGE, "VolumeAttachment", "volumeattachments"),
        };

        ResourceName {
            group,
            version: "v1",
            kind,
            plural,
        }
    }
}

impl Reservation {
    pub(super) fn conditional_patch(&self) -> Value {
        self.version.conditional(self.patch.clone())
    }
}

impl StorageChanges {
    pub(super) fn affect(&self, pod: &PodInfo) -> bool {
        if self.affects_all_claims {
            !pod.claims.is_empty()
        } else {
            !self.claims.is_empty() && pod.claim_keys().any(|claim| self.claims.contains(&claim))
        }
    }
}

impl Storage {
    pub(super) fn observe(&mut self, kind: StorageKind, change: Change<WholeObject>) -> StorageChanges {
        // A list may also contain undecodable objects, which cause no update.
        let is_list = matches!(change, Change::Reset(_));
        let mut changes = StorageChanges::default();

        let has_changed = match kind {
            StorageKind::Claim => self.observe_claims(change, &mut changes),
            StorageKind::Volume => update(&mut self.volumes, change, |WholeObject { metadata, fields }| {
                Some((Version::of(metadata), Volume::of(metadata, fields)))
            }),
            StorageKind::Class => update(&mut self.classes, change, |class| {
                Some(Class::of(&class.metadata, &class.fields))
            }),
            StorageKind::Driver => update(&mut self.drivers, change, |driver| {
                Some(csi::publishes_capacity(&driver.fields))
            }),
            StorageKind::CsiNode => update(&mut self.limits, change, limits_of),
            StorageKind::Capacity => update(&mut self.capacities, change, |capacity| {
                Some(StorageCapacity::of(&capacity.fields))
            }),
            StorageKind::Attachment => self.attachments.observe(change),
        };

        changes.affects_all_claims = is_list || has_changed;
        changes
    }

    /// Adds the changed claims to `changes`. Returns whether the pods of other claims may fit now.
    fn observe_claims(&mut self, change: Change<WholeObject>, changes: &mut StorageChanges) -> bool {
        let updates = self.claims.take(change, |WholeObject { metadata, fields }| {
            Some((Version::of(metadata), Claim::of(metadata, fields)))
        });

        let mut may_free_slot = false;
        for Update { key, old } in updates {
            let old = old.map(|(_, claim)| claim);
            let new = self.claims.get(&key).map(|(_, claim)| claim);
            if let (Some(old), Some(new)) = (&old, new) {
                changes.failures.extend(provisioning_failure(old, new));
            }

            // Its pods may now count another volume toward a limit, or none.
            let has_same_volume = match (&old, new) {
                (Some(old), Some(new)) => old.volume_name == new.volume_name,
                _ => false,
            };
            if !has_same_volume {
                may_free_slot = true;
            }
            changes.claims.insert(key);
        }

        may_free_slot && !self.limits.is_empty()
    }

    pub(super) fn is_synced(&self) -> bool {
        self.claims.is_synced()
            && self.volumes.is_synced()
            && self.classes.is_synced()
            && self.drivers.is_synced()
            && self.limits.is_synced()
            && self.capacities.is_synced()
            && self.attachments.is_synced()
    }

    /// Reserves these volumes, and pins the pod to this node, until the watches report the writes.
    pub(super) fn reserve(&mut self, pod: &ObjectKey, node: &str, reservations: &[Reservation]) {
        let pending = PendingReservations {
            node: node.to_string(),
            writes: reservations.to_vec(),
        };
        self.reserving.insert(pod.clone(), pending);
    }

    pub(super) fn cancel(&mut self, pod: &ObjectKey) {
        self.reserving.remove(pod);
    }

    /// Whether the object still has the version that the write is conditional on.
    fn is_in_flight(&self, write: &Reservation) -> bool {
        let version = if write.kind == StorageKind::Claim {
            self.claims.get(&write.key).map(|(version, _)| version)
        } else {
            self.volumes.get(&write.key).map(|(version, _)| version)
        };
        version == Some(&write.version)
    }
}

/// Returns whether an entry has changed.
fn update<V: PartialEq>(
    index: &mut Index<V>,
    change: Change<WholeObject>,
    reduce: fn(&WholeObject) -> Option<V>,
) -> bool {
    !index.take(change, reduce).is_empty()
}

fn limits_of(csi_node: &WholeObject) -> Option<BTreeMap<String, usize>> {
    let limits = csi::volume_limits(&csi_node.fields);
    if limits.is_empty() { None } else { Some(limits) }
}

fn provisioning_failure(old: &Claim, new: &Claim) -> Option<ProvisioningFailure> {
    if old.uid != new.uid || new.selected_node.is_some() || !new.volume_name.is_empty() {
        return None;
    }

    Some(ProvisioningFailure {
        claim: new.key.clone(),
        node: old.selected_node.clone()?,
    })
}

/// The key of an object without a namespace.
fn cluster_key(name: &str) -> ObjectKey {
    ObjectKey::new("", name)
}
