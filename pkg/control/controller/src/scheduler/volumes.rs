//! Determines which nodes can access the volumes of a pod.
//!
//! A pod is bound only after all of its claims are. For a claim that waits for its first consumer, the
//! scheduler first stores its choice in the API, as kube-scheduler does: it reserves a static volume
//! (`spec.claimRef`), or selects the node for the provisioner. Each write is conditional on the version that
//! the choice was based on, so if two schedulers race, such as the old and the new leader, only one succeeds.
//! All later pods follow the node affinity of the bound volume.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde_json::{Value, json};
use svcnet_model::read::volume::{Claim, Class, Phase, Volume};
use svcnet_model::types::ObjectKey;
use svcnet_model::wellknown::ANNOTATION_SELECTED_NODE;
use svcnet_runtime::{Change, Index, ResourceName, WholeObject};

use super::constraints::{Labels, PodInfo};
use crate::versioned_index::Version;

pub(super) const CLAIMS: ResourceName = resource("", "PersistentVolumeClaim", "persistentvolumeclaims");
pub(super) const VOLUMES: ResourceName = resource("", "PersistentVolume", "persistentvolumes");
pub(super) const CLASSES: ResourceName = resource("storage.k8s.io", "StorageClass", "storageclasses");

const fn resource(group: &'static str, kind: &'static str, plural: &'static str) -> ResourceName {
    ResourceName {
        group,
        version: "v1",
        kind,
        plural,
    }
}

/// A write that ties a claim to a node: a patch of the claim, or of a static volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Reservation {
    pub(super) resource: ResourceName,
    pub(super) key: ObjectKey,
    version: Version,
    patch: Value,
}

/// Why a claim makes a pod unschedulable on all nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ClaimProblem {
    Missing(String),
    Terminating(String),
    Lost {
        claim: String,
        volume: String,
    },
    /// The claim has immediate binding, and no volume yet.
    Unbound,
    /// The claim's node is selected, or about to be; the binder or a provisioner acts next.
    Binding(String),
    InExclusiveUse(String),
}

/// Why a node cannot provide the volumes of a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum VolumeConflict {
    Affinity,
    NoneAvailable,
}

#[derive(Default)]
pub(super) struct Storage {
    claims: Index<(Version, Claim)>,
    volumes: Index<(Version, Volume)>,
    classes: Index<Class>,
    /// The reservations of each waiting pod, which the watches may not have reported yet.
    reserving: BTreeMap<ObjectKey, PendingReservations>,
}

struct PendingReservations {
    node: String,
    writes: Vec<Reservation>,
}

/// The claims of one pod.
#[derive(Debug, Default)]
pub(super) struct PodVolumes<'a> {
    bound: Vec<&'a Volume>,
    unbound: Vec<UnboundClaim<'a>>,
    /// The node of reservations that may already be stored.
    reserved_on: Option<&'a str>,
}

/// A claim that waits for its first consumer.
#[derive(Debug)]
struct UnboundClaim<'a> {
    version: &'a Version,
    claim: &'a Claim,
    class: Class,
    /// The static volumes that could serve it.
    candidates: Vec<&'a (Version, Volume)>,
}

impl Reservation {
    pub(super) fn conditional_patch(&self) -> Value {
        self.version.conditional(self.patch.clone())
    }
}

impl Storage {
    /// Returns the claims that changed.
    pub(super) fn observe_claims(&mut self, change: Change<WholeObject>) -> BTreeSet<ObjectKey> {
        let updates = self.claims.take(change, |WholeObject { metadata, fields }| {
            Some((Version::of(metadata), Claim::of(metadata, fields)))
        });
        updates.into_iter().map(|update| update.key).collect()
    }

    pub(super) fn observe_volumes(&mut self, change: Change<WholeObject>) {
        self.volumes.take(change, |WholeObject { metadata, fields }| {
            Some((Version::of(metadata), Volume::of(metadata, fields)))
        });
    }

    pub(super) fn observe_classes(&mut self, change: Change<WholeObject>) {
        self.classes
            .take(change, |class| Some(Class::of(&class.metadata, &class.fields)));
    }

    pub(super) fn is_synced(&self) -> bool {
        self.claims.is_synced() && self.volumes.is_synced() && self.classes.is_synced()
    }

    /// Reserves these volumes, and pins the pod to this node, until the watches report the writes.
    pub(super) fn reserve(&mut self, pod: &ObjectKey, node: &str, reservations: &[Reservation]) {
        if reservations.is_empty() {
            self.cancel(pod);
        } else {
            let pending = PendingReservations {
                node: node.to_string(),
                writes: reservations.to_vec(),
            };
            self.reserving.insert(pod.clone(), pending);
        }
    }

    pub(super) fn cancel(&mut self, pod: &ObjectKey) {
        self.reserving.remove(pod);
    }

    /// Resolves a pod's claims. `others` are the bound or assumed pods of the namespace.
    pub(super) fn volumes_of<'a>(
        &self,
        pod: &ObjectKey,
        pod_info: &PodInfo,
        others: impl Iterator<Item = &'a PodInfo> + Clone,
    ) -> Result<PodVolumes<'_>, ClaimProblem> {
        let own = self
            .reserving
            .get(pod)
            .filter(|pending| pending.writes.iter().any(|write| self.is_in_flight(write)));
        let mut volumes = PodVolumes {
            reserved_on: own.map(|pending| pending.node.as_str()),
            ..PodVolumes::default()
        };

        for name in &pod_info.claims {
            let Some((version, claim)) = self.claims.get(&ObjectKey::new(&pod_info.namespace, name)) else {
                return Err(ClaimProblem::Missing(name.clone()));
            };
            if claim.is_terminating {
                return Err(ClaimProblem::Terminating(name.clone()));
            }
            if claim.storage.is_exclusive() && is_used(name, others.clone()) {
                return Err(ClaimProblem::InExclusiveUse(name.clone()));
            }

            if !claim.volume_name.is_empty() {
                volumes.bound.push(self.volume_of(claim)?);
            } else {
                let is_shared = is_used(name, others.clone());
                volumes
                    .unbound
                    .push(self.unbound(pod, version, claim, is_shared)?);
            }
        }
        Ok(volumes)
    }

    fn volume_of(&self, claim: &Claim) -> Result<&Volume, ClaimProblem> {
        let name = claim.key.name.clone();
        let volume = self
            .volumes
            .get(&ObjectKey::new("", &claim.volume_name))
            .map(|(_, volume)| volume)
            .filter(|volume| volume.is_for(claim));

        match (claim.phase, volume) {
            (Phase::Bound, Some(volume)) => Ok(volume),
            (Phase::Lost, _) => Err(ClaimProblem::Lost {
                claim: name,
                volume: claim.volume_name.clone(),
            }),
            // One of the two watches lags behind.
            (Phase::Bound, None) | (_, Some(_)) => Err(ClaimProblem::Binding(name)),
            (_, None) => Err(ClaimProblem::Unbound),
        }
    }

    fn unbound<'a>(
        &'a self,
        pod: &ObjectKey,
        version: &'a Version,
        claim: &'a Claim,
        is_shared: bool,
    ) -> Result<UnboundClaim<'a>, ClaimProblem> {
        let classes: Vec<&Class> = self.classes.iter().map(|(_, class)| class).collect();
        let class = claim
            .class_among(classes.into_iter())
            .filter(|class| class.waits_for_consumer)
            .ok_or(ClaimProblem::Unbound)?;

        let in_flight: Vec<&Reservation> = self
            .reserving
            .iter()
            .filter(|(other, _)| *other != pod)
            .flat_map(|(_, pending)| &pending.writes)
            .filter(|write| self.is_in_flight(write))
            .collect();

        // The first bound or assumed pod determines the node. If it was created with a node name, the binder
        // uses that.
        let is_decided = is_shared
            || claim.selected_node.is_some()
            || self
                .volumes
                .iter()
                .any(|(_, (_, volume))| claim.accepts_reserved(volume));
        if is_decided {
            return Err(ClaimProblem::Binding(claim.key.name.clone()));
        }

        let candidates = self.volumes.iter().filter(|(key, (_, volume))| {
            volume.claim.is_none()
                && claim.mismatch(volume).is_none()
                && in_flight.iter().all(|write| write.key != **key)
        });
        Ok(UnboundClaim {
            version,
            claim,
            class,
            candidates: candidates.map(|(_, entry)| entry).collect(),
        })
    }

    /// Whether the object still has the version that the write is conditional on.
    fn is_in_flight(&self, write: &Reservation) -> bool {
        let version = if write.resource == CLAIMS {
            self.claims.get(&write.key).map(|(version, _)| version)
        } else {
            self.volumes.get(&write.key).map(|(version, _)| version)
        };
        version == Some(&write.version)
    }
}

fn is_used<'a>(claim: &str, mut pods: impl Iterator<Item = &'a PodInfo>) -> bool {
    pods.any(|pod| pod.claims.contains(claim))
}

impl PodVolumes<'_> {
    /// The writes that give the pod all of its volumes on a node; none if its claims are bound.
    pub(super) fn reservations_on(
        &self,
        node: &str,
        labels: &Labels,
    ) -> Result<Vec<Reservation>, VolumeConflict> {
        let is_reserved_elsewhere = self.reserved_on.is_some_and(|reserved| reserved != node);
        if is_reserved_elsewhere {
            return Err(VolumeConflict::Affinity);
        }
        if !self
            .bound
            .iter()
            .all(|volume| volume.is_reachable_from(node, labels))
        {
            return Err(VolumeConflict::Affinity);
        }

        let mut reservations = Vec::new();
        for claim in &self.unbound {
            let reservation = claim
                .static_volume(node, labels, &reservations)
                .or_else(|| claim.new_volume(node, labels))
                .ok_or(VolumeConflict::NoneAvailable)?;
            reservations.push(reservation);
        }
        Ok(reservations)
    }
}

impl UnboundClaim<'_> {
    /// `taken` are the reservations for the pod's other claims.
    fn static_volume(&self, node: &str, labels: &Labels, taken: &[Reservation]) -> Option<Reservation> {
        let volumes = self
            .candidates
            .iter()
            .map(|(_, volume)| volume)
            .filter(|volume| volume.is_reachable_from(node, labels))
            .filter(|volume| {
                !taken
                    .iter()
                    .any(|write| write.resource == VOLUMES && write.key.name == volume.name)
            });
        let best = self.claim.best_match(volumes)?;

        let (version, _) = self
            .candidates
            .iter()
            .find(|(_, volume)| volume.name == best.name)?;
        Some(Reservation {
            resource: VOLUMES,
            key: ObjectKey::new("", &best.name),
            version: version.clone(),
            patch: self.claim.reservation(best),
        })
    }

    fn new_volume(&self, node: &str, labels: &Labels) -> Option<Reservation> {
        if !self.class.provisions_on(node, labels) {
            return None;
        }

        Some(Reservation {
            resource: CLAIMS,
            key: self.claim.key.clone(),
            version: self.version.clone(),
            patch: json!({"metadata": {"annotations": {ANNOTATION_SELECTED_NODE: node}}}),
        })
    }
}

impl fmt::Display for ClaimProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Missing(claim) => write!(f, "persistentvolumeclaim {claim:?} not found"),
            Self::Terminating(claim) => write!(f, "persistentvolumeclaim {claim:?} is being deleted"),
            Self::Lost { claim, volume } => write!(
                f,
                "persistentvolumeclaim {claim:?} bound to non-existent persistentvolume {volume:?}"
            ),
            Self::Unbound => f.write_str("pod has unbound immediate PersistentVolumeClaims"),
            Self::Binding(claim) => write!(
                f,
                "persistentvolumeclaim {claim:?} is not bound yet, see its Events"
            ),
            Self::InExclusiveUse(claim) => write!(
                f,
                "persistentvolumeclaim {claim:?} has the access mode ReadWriteOncePod and is in use by another pod"
            ),
        }
    }
}

impl fmt::Display for VolumeConflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Affinity => "node(s) didn't match PersistentVolume's node affinity",
            Self::NoneAvailable => "node(s) didn't find available persistent volumes to bind",
        })
    }
}
