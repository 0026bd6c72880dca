//! The finalizers that delay the deletion of claims, volumes and attributes classes while they are in use
//! (pkg/controller/volume/{pvc,pv,vac}protection). The API server adds them to new objects, and this module
//! to stored ones that lack them.

use jiff::{SignedDuration, Timestamp};
use serde_json::json;
use svcnet_model::read::volume::Phase;

use crate::kind::Kind;
use crate::object::meta::Meta;
use crate::object::volume::{AttributesClass, Claim, Volume};
use crate::operation::{DeletedClaim, Operation, Outcome};
use crate::view::View;

const FINALIZER_CLAIM: &str = "kubernetes.io/pvc-protection";
const FINALIZER_VOLUME: &str = "kubernetes.io/pv-protection";
const FINALIZER_ATTRIBUTES_CLASS: &str = "kubernetes.io/vac-protection";

/// When to try again if the API has a pod that the watch has not reported. It may never do so, if the pod is
/// deleted before the next list.
const RECHECK_INTERVAL: SignedDuration = SignedDuration::from_secs(30);

pub(super) fn protect_claim(claim: &Claim, outcome: &mut Outcome) {
    protect(Kind::PersistentVolumeClaim, &claim.meta, FINALIZER_CLAIM, outcome);
}

/// Plans the deleted claims of a namespace together, so that they share one list of its pods.
pub(crate) fn plan_deleted_claims(view: &View, namespace: &str, now: Timestamp) -> Outcome {
    let mut claims = Vec::new();
    for claim in view.claims.in_namespace(namespace) {
        if is_held(&claim.meta, FINALIZER_CLAIM) && !is_claim_in_use(view, claim) {
            claims.push(DeletedClaim {
                name: claim.meta.key.name.clone(),
                owner_uid: claim.owner_uid().map(str::to_string),
                unprotect: unprotect(Kind::PersistentVolumeClaim, &claim.meta, FINALIZER_CLAIM),
            });
        }
    }

    let mut outcome = Outcome::default();
    if !claims.is_empty() {
        let namespace = namespace.to_string();
        outcome.add(Operation::UnprotectClaims { namespace, claims });
        outcome.requeue_at(now.saturating_add(RECHECK_INTERVAL).unwrap_or(now));
    }
    outcome
}

fn is_claim_in_use(view: &View, claim: &Claim) -> bool {
    let key = &claim.spec.key;
    view.pods_of_claim(key)
        .iter()
        .any(|pod| pod.protects_claim(&key.name, claim.owner_uid()))
}

/// Plans a volume whose phase is up to date.
pub(super) fn plan_volume(volume: &Volume, outcome: &mut Outcome) {
    if is_held(&volume.meta, FINALIZER_VOLUME) && volume.spec.phase != Phase::Bound {
        outcome.add(unprotect(Kind::PersistentVolume, &volume.meta, FINALIZER_VOLUME));
    }
    protect(Kind::PersistentVolume, &volume.meta, FINALIZER_VOLUME, outcome);
}

pub(crate) fn plan_attributes_class(view: &View, class: &AttributesClass, _: Timestamp) -> Outcome {
    let kind = Kind::VolumeAttributesClass;
    let storage = &view.storage;
    let may_be_in_use = !storage.attributes_classes.sources(&class.meta.key).is_empty()
        || storage.first_undecodable(Kind::PersistentVolumeClaim).is_some()
        || storage.first_undecodable(Kind::PersistentVolume).is_some();

    let mut outcome = Outcome::default();
    if is_held(&class.meta, FINALIZER_ATTRIBUTES_CLASS) && !may_be_in_use {
        outcome.add(unprotect(kind, &class.meta, FINALIZER_ATTRIBUTES_CLASS));
    }
    protect(kind, &class.meta, FINALIZER_ATTRIBUTES_CLASS, &mut outcome);
    outcome
}

fn is_held(meta: &Meta, finalizer: &str) -> bool {
    meta.is_terminating && meta.has_finalizer(finalizer)
}

/// Adds a missing finalizer, once the plan has no other write: that would change the object's version.
fn protect(kind: Kind, meta: &Meta, finalizer: &str, outcome: &mut Outcome) {
    if !meta.is_terminating
        && !meta.has_finalizer(finalizer)
        && outcome.operations.iter().all(Operation::is_event)
    {
        let patch = json!({"metadata": {"finalizers": [finalizer]}});
        outcome.add(Operation::patch(kind.resource(), meta, patch));
    }
}

fn unprotect(kind: Kind, meta: &Meta, finalizer: &str) -> Operation {
    let patch = json!({"metadata": {"$deleteFromPrimitiveList/finalizers": [finalizer]}});
    Operation::patch(kind.resource(), meta, patch)
}
