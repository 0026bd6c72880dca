//! Resolves the claims of a pod, once for all nodes.

use svcnet_model::read::csi::StorageCapacity;
use svcnet_model::read::volume::{Claim, Class, Phase, Volume};
use svcnet_model::types::ObjectKey;

use super::filter::{PodVolumes, UnboundClaim};
use super::limits::LimitCheck;
use super::{Consumer, Reservation, Storage, cluster_key};
use crate::scheduler::reason::ClaimProblem;
use crate::versioned_index::Version;

impl Storage {
    /// `is_used_by_others` reports whether another bound or assumed pod uses a claim.
    pub(in crate::scheduler) fn volumes_of(
        &self,
        consumer: Consumer<'_>,
        is_used_by_others: &dyn Fn(&ObjectKey) -> bool,
    ) -> Result<PodVolumes<'_>, ClaimProblem> {
        let mut volumes = PodVolumes::default();
        if consumer.pod_info.claims.is_empty() {
            return Ok(volumes);
        }

        // A claim that can never work is reported before one that is merely late.
        let mut claims = Vec::new();
        for key in consumer.pod_info.claim_keys() {
            let usable = self.usable_claim(consumer, &key)?;
            claims.push(usable);
        }

        for &(version, claim) in &claims {
            if claim.storage.is_exclusive() {
                // Without an inline disk, kube-scheduler's VolumeRestrictions decides in PreFilter, which
                // does not see nominated pods.
                if !consumer.pod_info.disks.is_empty() {
                    volumes.exclusive_claims.push(&claim.key);
                }
                volumes.is_in_exclusive_use |= is_used_by_others(&claim.key);
            }
            let is_bound = claim.phase == Phase::Bound && !claim.volume_name.is_empty();
            if !is_bound && volumes.awaited_claim.is_none() {
                volumes.awaited_claim = Some(claim.key.name.as_str());
            }

            if !claim.volume_name.is_empty() {
                let volume = self.volume_of(claim)?;
                volumes.existing.push(volume);
                continue;
            }

            let class = self.waiting_class(claim)?;
            if let Some(volume) = self.reserved_volume(claim) {
                volumes.existing.push(volume);
            } else if let Some(node) = &claim.selected_node {
                volumes.selected_nodes.push(node);
            } else if is_used_by_others(&claim.key) {
                // The first bound or assumed pod determines the node. If it was created with a node name, the
                // binder uses that.
                return Err(ClaimProblem::Shared(claim.key.name.clone()));
            } else {
                let capacities = self.capacities_for(claim, &class)?;
                volumes.unbound.push(UnboundClaim {
                    version,
                    claim,
                    candidates: self.candidates(consumer.key, claim),
                    capacities,
                    class,
                });
            }
        }

        // As in kube-scheduler, the smallest claim chooses its static volume first.
        volumes
            .unbound
            .sort_by_key(|unbound| unbound.claim.storage.size_nano());
        volumes.reserved_on = self.reserved_node(consumer.key);
        volumes.limits = LimitCheck::new(self, claims.iter().map(|(_, claim)| *claim));
        Ok(volumes)
    }

    fn usable_claim(
        &self,
        consumer: Consumer<'_>,
        key: &ObjectKey,
    ) -> Result<(&Version, &Claim), ClaimProblem> {
        let name = key.name.clone();
        let is_ephemeral = consumer.constraints.ephemeral_claims.contains(&name);
        let (version, claim) = match self.claims.get(key) {
            Some(entry) => entry,
            None if self.claims.is_unknown(key) => return Err(undecodable("persistentvolumeclaim", key)),
            None if is_ephemeral => return Err(ClaimProblem::NotCreated(name)),
            None => return Err(ClaimProblem::Missing(name)),
        };

        if claim.phase == Phase::Lost {
            return Err(ClaimProblem::Lost {
                claim: name,
                volume: claim.volume_name.clone(),
            });
        }
        if claim.is_terminating {
            return Err(ClaimProblem::Terminating(name));
        }
        if is_ephemeral && claim.controller_uid.as_deref() != Some(consumer.uid) {
            return Err(ClaimProblem::NotOwned {
                claim: name,
                pod: consumer.key.clone(),
            });
        }
        Ok((version, claim))
    }

    /// The volume of a claim that has `spec.volumeName`.
    fn volume_of(&self, claim: &Claim) -> Result<&Volume, ClaimProblem> {
        let key = cluster_key(&claim.volume_name);
        if let Some((_, volume)) = self.volumes.get(&key)
            && volume.is_for(claim)
        {
            return Ok(volume);
        }
        if self.volumes.is_unknown(&key) {
            return Err(undecodable("persistentvolume", &key));
        }

        // The binder sets the name after the volume's `claimRef`, but the two watches are independent.
        let is_watch_late =
            claim.phase == Phase::Bound || claim.selected_node.is_some() || self.is_being_reserved(&key);
        if is_watch_late {
            Err(ClaimProblem::Binding(claim.key.name.clone()))
        } else {
            Err(ClaimProblem::Unbound)
        }
    }

    /// The class of an unbound claim, which must wait for its first consumer.
    fn waiting_class(&self, claim: &Claim) -> Result<Class, ClaimProblem> {
        let key = cluster_key(claim.class.as_deref().unwrap_or_default());
        if self.classes.is_unknown(&key) {
            return Err(undecodable("storageclass", &key));
        }

        let classes: Vec<&Class> = self.classes.iter().map(|(_, class)| class).collect();
        claim
            .class_among(classes.into_iter())
            .filter(|class| class.waits_for_consumer)
            .ok_or(ClaimProblem::Unbound)
    }

    /// The volume that the binder is about to bind to a claim.
    fn reserved_volume(&self, claim: &Claim) -> Option<&Volume> {
        self.volumes
            .iter()
            .map(|(_, (_, volume))| volume)
            .find(|volume| claim.accepts_reserved(volume))
    }

    /// The static volumes that could serve a claim of a pod.
    fn candidates(&self, pod: &ObjectKey, claim: &Claim) -> Vec<&(Version, Volume)> {
        let mut taken: Vec<&Reservation> = Vec::new();
        for (other, pending) in &self.reserving {
            if other != pod {
                taken.extend(pending.writes.iter().filter(|write| self.is_in_flight(write)));
            }
        }

        self.volumes
            .iter()
            .filter(|(key, (_, volume))| {
                volume.claim.is_none()
                    && claim.mismatch(volume).is_none()
                    && taken.iter().all(|write| write.key != **key)
            })
            .map(|(_, entry)| entry)
            .collect()
    }

    /// The capacities that have room for a claim. `None` if its provisioner publishes none.
    fn capacities_for(
        &self,
        claim: &Claim,
        class: &Class,
    ) -> Result<Option<Vec<&StorageCapacity>>, ClaimProblem> {
        let driver = cluster_key(&class.provisioner);
        if self.drivers.is_unknown(&driver) {
            return Err(undecodable("csidriver", &driver));
        }
        if self.drivers.get(&driver) != Some(&true) {
            return Ok(None);
        }

        let capacities = self
            .capacities
            .iter()
            .map(|(_, capacity)| capacity)
            .filter(|capacity| capacity.has_room_for(&class.name, &claim.storage));
        Ok(Some(capacities.collect()))
    }

    /// The node of a pod's reservations that may already be stored.
    fn reserved_node(&self, pod: &ObjectKey) -> Option<&str> {
        let pending = self.reserving.get(pod)?;
        if pending.writes.iter().any(|write| self.is_in_flight(write)) {
            Some(&pending.node)
        } else {
            None
        }
    }

    fn is_being_reserved(&self, volume: &ObjectKey) -> bool {
        self.reserving
            .values()
            .flat_map(|pending| &pending.writes)
            .any(|write| write.key == *volume && self.is_in_flight(write))
    }
}

fn undecodable(kind: &'static str, key: &ObjectKey) -> ClaimProblem {
    ClaimProblem::Undecodable {
        kind,
        name: key.name.clone(),
    }
}
