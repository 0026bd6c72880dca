//! Binds PersistentVolumeClaims to PersistentVolumes and protects both while they are in use, as
//! kube-controller-manager does. Provisions directories of nodes, as the provisioner `local-path` of k3s
//! does. The scheduler chooses the node of a claim that waits for its first consumer.

mod binding;
mod directory;
mod ephemeral;
mod expansion;
mod protection;
mod provisioning;
#[cfg(test)]
mod tests;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::json;
use svcnet_model::read::volume::{ANNOTATION_BOUND_BY_CONTROLLER, ANNOTATION_PROVISIONED_BY, Phase};
use svcnet_model::types::ObjectKey;

pub(crate) use self::ephemeral::plan_missing_claim;
pub(crate) use self::expansion::plan_class;
pub(crate) use self::protection::{plan_attributes_class, plan_deleted_claims};
pub(crate) use self::provisioning::create_class;
use crate::kind::Kind;
use crate::object::pod::PodView;
use crate::object::volume::{Claim, Volume};
use crate::operation::{Operation, Outcome};
use crate::view::View;

/// How long a released volume waits for its node, which moves the directory to the trash and then deletes
/// the volume. The node may be down, have no such directory, or run a release that leaves the volume.
const RELEASED_RETENTION: SignedDuration = SignedDuration::from_mins(5);

/// The state of the binding between a volume and its claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Binding {
    Unclaimed,
    Bound,
    /// The claim was deleted, and no pod uses it.
    ClaimDeleted,
    /// The volume was provisioned for a claim that got another one.
    Surplus,
    /// The volume was reserved for a claim that got another one.
    Superseded,
}

/// The unfinished pods that use a claim.
fn users<'a>(view: &'a View, key: &ObjectKey) -> Vec<&'a PodView> {
    let owner_uid = view.claims.get(key).and_then(Claim::owner_uid);
    let mut pods = view.pods_of_claim(key);
    pods.retain(|pod| !pod.is_finished() && pod.uses_claim(&key.name, owner_uid));
    pods
}

/// The node of an unfinished pod that uses a claim.
fn consumer_node<'a>(view: &'a View, claim: &ObjectKey) -> Option<&'a str> {
    users(view, claim)
        .into_iter()
        .map(|pod| pod.node.as_str())
        .find(|node| !node.is_empty())
}

pub(crate) fn plan_claim(view: &View, claim: &Claim, _now: Timestamp) -> Outcome {
    let mut outcome = Outcome::default();
    ephemeral::report_conflicts(view, claim, &mut outcome);
    if !claim.meta.is_terminating {
        binding::plan(view, claim, &mut outcome);
        protection::protect_claim(claim, &mut outcome);
    }
    outcome
}

/// Plans a volume according to the state of its claim.
pub(crate) fn plan_volume(view: &View, volume: &Volume, now: Timestamp) -> Outcome {
    let mut outcome = Outcome::default();
    let binding = binding_of(view, volume);
    let phase = match binding {
        Binding::Unclaimed => Phase::Available,
        Binding::Bound => Phase::Bound,
        Binding::ClaimDeleted if directory::is_imported(volume) => {
            outcome.add(directory::plan_import(view, volume));
            protection::plan_volume(volume, &mut outcome);
            return outcome;
        }
        // An external provisioner has failed to delete the volume.
        Binding::ClaimDeleted | Binding::Surplus if volume.spec.phase == Phase::Failed => Phase::Failed,
        Binding::ClaimDeleted | Binding::Surplus => Phase::Released,
        Binding::Superseded => {
            outcome.add(unbind(volume));
            return outcome;
        }
    };

    if volume.spec.phase != phase {
        if binding == Binding::ClaimDeleted
            && let Some(claim) = &volume.spec.claim
        {
            outcome.add(Operation::VerifyClaimDeleted {
                key: claim.key.clone(),
                uid: claim.uid.clone(),
            });
        }

        let status = json!({"phase": phase.as_str(), "lastPhaseTransitionTime": Time(now), "message": null});
        outcome.add(Operation::conditional_status(
            Kind::PersistentVolume,
            &volume.meta,
            status,
        ));
        return outcome;
    }

    // Other released volumes are left to their provisioner.
    if phase == Phase::Released && volume.spec.provisioned_on.is_some() && volume.spec.is_deleted_on_release {
        let released_at = volume.phase_since.unwrap_or_default();
        match released_at.checked_add(RELEASED_RETENTION) {
            Ok(at) if at > now => outcome.requeue_at(at),
            _ if volume.meta.is_terminating => {}
            _ => outcome.add(Operation::delete(Kind::PersistentVolume, &volume.meta)),
        }
    }

    directory::plan_path_type(view, volume, &mut outcome);
    protection::plan_volume(volume, &mut outcome);
    outcome
}

fn binding_of(view: &View, volume: &Volume) -> Binding {
    let Some(reference) = volume.spec.claim.as_ref().filter(|claim| !claim.uid.is_empty()) else {
        return Binding::Unclaimed;
    };
    let claim = match view.claims.get(&reference.key) {
        Some(claim) if volume.spec.is_for(&claim.spec) => claim,
        // The data of a claim that was deleted without its protection is kept until its pods have finished.
        None if volume.spec.phase == Phase::Bound && consumer_node(view, &reference.key).is_some() => {
            return Binding::Bound;
        }
        _ => return Binding::ClaimDeleted,
    };

    let is_disposable =
        volume.meta.annotation(ANNOTATION_PROVISIONED_BY).is_some() && volume.spec.is_deleted_on_release;
    match claim.spec.volume_name.as_str() {
        // The claim will never accept this volume, so it must not delay the deletion.
        "" if volume.meta.is_terminating && claim.meta.undecodable.is_none() => Binding::Unclaimed,
        "" => Binding::Bound,
        name if name == volume.spec.name => Binding::Bound,
        _ if is_disposable || volume.spec.provisioned_on.is_some() => Binding::Surplus,
        _ => Binding::Superseded,
    }
}

/// Frees a volume whose claim was bound to another one. A reservation that a user made stays.
fn unbind(volume: &Volume) -> Operation {
    let patch = if volume.meta.annotation(ANNOTATION_BOUND_BY_CONTROLLER).is_some() {
        json!({
            "metadata": {"annotations": {ANNOTATION_BOUND_BY_CONTROLLER: null}},
            "spec": {"claimRef": null},
        })
    } else {
        json!({"spec": {"claimRef": {"uid": null}}})
    };
    Operation::patch(Kind::PersistentVolume.resource(), &volume.meta, patch)
}
