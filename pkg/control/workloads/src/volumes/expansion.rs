//! Expands claims. That of a CSI volume is left to the driver's resizer and the kubelet. The size of a
//! `local-path` volume is not enforced, so only its numbers change.

use jiff::Timestamp;
use serde_json::json;
use svcnet_model::read::volume::{BUILT_IN_CLASS, BUILT_IN_PROVISIONER};

use crate::kind::Kind;
use crate::object::volume::{Claim, Class, Volume};
use crate::operation::{Operation, Outcome};
use crate::view::View;

/// Plans a bound claim.
pub(super) fn plan(claim: &Claim, volume: &Volume, outcome: &mut Outcome) {
    let requested = &claim.spec.storage;
    let offered = &volume.spec.storage;
    if claim
        .status
        .capacity_nano
        .is_none_or(|capacity| capacity >= requested.size_nano())
    {
        return;
    }

    if volume.spec.provisioned_on.is_none() {
        if !claim.status.is_expanding && offered.size_nano() < requested.size_nano() {
            let message = "waiting for an external controller to expand this PVC";
            outcome.add(Operation::normal("ExternalExpanding", message.to_string()));
        }
    } else if offered.size_nano() < requested.size_nano() {
        let patch = json!({"spec": {"capacity": {"storage": requested.size}}});
        outcome.add(Operation::patch(
            Kind::PersistentVolume.resource(),
            &volume.meta,
            patch,
        ));
    } else {
        let status = json!({"capacity": {"storage": offered.size}});
        outcome.add(Operation::conditional_status(
            Kind::PersistentVolumeClaim,
            &claim.meta,
            status,
        ));
        outcome.add(Operation::normal(
            "VolumeResizeSuccessful",
            "Resize volume succeeded".to_string(),
        ));
    }
}

/// Allows expansion in a stored built-in class that does not specify it. The API refuses larger requests
/// otherwise.
pub(crate) fn plan_class(_: &View, class: &Class, _: Timestamp) -> Outcome {
    let mut outcome = Outcome::default();
    let is_built_in = class.spec.name == BUILT_IN_CLASS && class.spec.provisioner == BUILT_IN_PROVISIONER;
    if is_built_in && class.allows_expansion.is_none() {
        let patch = json!({"allowVolumeExpansion": true});
        outcome.add(Operation::patch(
            Kind::StorageClass.resource(),
            &class.meta,
            patch,
        ));
    }
    outcome
}
