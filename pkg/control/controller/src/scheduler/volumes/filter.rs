//! Checks whether one node can provide the volumes of a pod.

use serde_json::json;
use svcnet_model::read::csi::StorageCapacity;
use svcnet_model::read::volume::{Claim, Class, Volume};
use svcnet_model::types::ObjectKey;
use svcnet_model::wellknown::ANNOTATION_SELECTED_NODE;

use super::limits::LimitCheck;
use super::{Reservation, StorageKind, cluster_key};
use crate::scheduler::cluster::NodeInfo;
use crate::scheduler::constraints::Labels;
use crate::scheduler::reason::VolumeConflict;
use crate::versioned_index::Version;

/// The claims of one pod.
#[derive(Default)]
pub(in crate::scheduler) struct PodVolumes<'a> {
    /// The volumes that are bound to its claims, or reserved for them.
    pub(super) existing: Vec<&'a Volume>,
    /// The nodes on which volumes are being provisioned.
    pub(super) selected_nodes: Vec<&'a str>,
    pub(super) unbound: Vec<UnboundClaim<'a>>,
    /// The name of the first claim that is not bound yet.
    pub(super) awaited_claim: Option<&'a str>,
    /// The node of reservations that may already be stored.
    pub(super) reserved_on: Option<&'a str>,
    /// The `ReadWriteOncePod` claims that conflict with a nominated pod's.
    pub(super) exclusive_claims: Vec<&'a ObjectKey>,
    /// Whether a bound or assumed pod uses one of its `ReadWriteOncePod` claims.
    pub(super) is_in_exclusive_use: bool,
    /// `None` if no claim has a CSI driver.
    pub(super) limits: Option<LimitCheck<'a>>,
}

/// A claim that waits for its first consumer.
pub(super) struct UnboundClaim<'a> {
    pub(super) version: &'a Version,
    pub(super) claim: &'a Claim,
    pub(super) class: Class,
    /// The static volumes that could serve it.
    pub(super) candidates: Vec<&'a (Version, Volume)>,
    /// The capacities that have room for it. `None` if its provisioner publishes none.
    pub(super) capacities: Option<Vec<&'a StorageCapacity>>,
}

impl PodVolumes<'_> {
    pub(in crate::scheduler) fn awaited_claim(&self) -> Option<&str> {
        self.awaited_claim
    }

    /// Why a node cannot provide the volumes. As in kube-scheduler, only the conflicts of bound and of
    /// unbound claims are listed together.
    pub(in crate::scheduler) fn conflicts(
        &self,
        NodeInfo { name, node, usage }: NodeInfo<'_>,
    ) -> Vec<VolumeConflict> {
        // A nominated pod counts only in the usage of its node.
        let is_used_on_node = self
            .exclusive_claims
            .iter()
            .any(|claim| usage.claims.contains_key(*claim));
        if self.is_in_exclusive_use || is_used_on_node {
            return vec![VolumeConflict::InExclusiveUse];
        }
        if let Some(limits) = &self.limits
            && let Some(conflict) = limits.conflict(name, usage)
        {
            return vec![conflict];
        }

        let labels = &node.labels;
        let mut conflicts = Vec::new();
        if !self
            .existing
            .iter()
            .all(|volume| volume.is_reachable_from(name, labels))
        {
            conflicts.push(VolumeConflict::Affinity);
        }
        if let Err(conflict) = self.reservations_on(name, labels) {
            conflicts.push(conflict);
        }

        if conflicts.is_empty() && !self.existing.iter().all(|volume| volume.shares_zone_with(labels)) {
            conflicts.push(VolumeConflict::Zone);
        }
        conflicts
    }

    /// The writes that tie the unbound claims to a node.
    pub(in crate::scheduler) fn reservations_on(
        &self,
        node: &str,
        labels: &Labels,
    ) -> Result<Vec<Reservation>, VolumeConflict> {
        // The capacity is not checked again for a selected node: it may already be reduced by this volume.
        let mut chosen_nodes = self.selected_nodes.iter().chain(&self.reserved_on);
        if chosen_nodes.any(|chosen| *chosen != node) {
            return Err(VolumeConflict::NoneAvailable);
        }

        let mut reservations = Vec::new();
        for claim in &self.unbound {
            let reservation = match claim.static_volume(node, labels, &reservations) {
                Some(reservation) => reservation,
                None => claim.new_volume(node, labels)?,
            };
            reservations.push(reservation);
        }
        Ok(reservations)
    }
}

fn is_reserved(volume: &str, reservations: &[Reservation]) -> bool {
    reservations
        .iter()
        .any(|write| write.kind == StorageKind::Volume && write.key.name == volume)
}

impl UnboundClaim<'_> {
    /// `taken` are the reservations for the pod's other claims. Unlike the binder, kube-scheduler chooses by
    /// size alone.
    fn static_volume(&self, node: &str, labels: &Labels, taken: &[Reservation]) -> Option<Reservation> {
        let (version, best) = self
            .candidates
            .iter()
            .filter(|(_, volume)| volume.is_reachable_from(node, labels) && volume.shares_zone_with(labels))
            .filter(|(_, volume)| !is_reserved(&volume.name, taken))
            .min_by_key(|(_, volume)| (volume.storage.size_nano(), volume.storage.access_modes.len()))?;

        Some(Reservation {
            kind: StorageKind::Volume,
            key: cluster_key(&best.name),
            version: version.clone(),
            patch: self.claim.reservation(best),
        })
    }

    fn new_volume(&self, node: &str, labels: &Labels) -> Result<Reservation, VolumeConflict> {
        if !self.class.provisions_on(node, labels) {
            return Err(VolumeConflict::NoneAvailable);
        }
        if let Some(capacities) = &self.capacities
            && !capacities
                .iter()
                .any(|capacity| capacity.is_reachable_from(labels))
        {
            return Err(VolumeConflict::NoCapacity);
        }

        Ok(Reservation {
            kind: StorageKind::Claim,
            key: self.claim.key.clone(),
            version: self.version.clone(),
            patch: json!({"metadata": {"annotations": {ANNOTATION_SELECTED_NODE: node}}}),
        })
    }
}
