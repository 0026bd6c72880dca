//! Protects the data of the `local-path` volumes that another cluster or an earlier release has provisioned.

use serde_json::json;
use svcnet_model::read::volume::{ANNOTATION_DIRECTORY, DIRECTORY_CREATED, DIRECTORY_PENDING, Phase};
use svcnet_model::types::ObjectKey;

use crate::kind::Kind;
use crate::object::volume::Volume;
use crate::operation::{Operation, Outcome};
use crate::view::View;

/// Whether a volume was neither provisioned nor bound in this cluster. Then nobody has deleted its claim here.
pub(super) fn is_imported(volume: &Volume) -> bool {
    volume.spec.provisioned_on.is_some()
        && volume.spec.phase == Phase::Pending
        && volume.meta.annotation(ANNOTATION_DIRECTORY) != Some(DIRECTORY_PENDING)
}

/// Binds an imported volume once it and a claim name each other. An applied claim gets a new uid.
pub(super) fn plan_import(view: &View, volume: &Volume) -> Operation {
    let name = &volume.spec.name;
    let reference = volume.spec.claim.as_ref();
    match reference.and_then(|reference| view.claims.get(&reference.key)) {
        Some(claim) if claim.spec.volume_name == *name && !claim.meta.is_terminating => {
            let patch = json!({
                "metadata": {"annotations": {ANNOTATION_DIRECTORY: DIRECTORY_CREATED}},
                "spec": {"claimRef": claim.spec.reference()},
            });
            Operation::patch(Kind::PersistentVolume.resource(), &volume.meta, patch)
        }
        _ => {
            let message = format!(
                "spec.claimRef refers to a claim of another cluster. Create the claim with spec.volumeName, \
                 or run `svcnet volume restore {name}`"
            );
            Operation::normal("WaitingForClaim", message)
        }
    }
}

/// Makes the kubelet wait for a missing directory instead of creating it, once the agent creates new ones.
pub(super) fn plan_path_type(view: &View, volume: &Volume, outcome: &mut Outcome) {
    let (Some(node), Some(claim)) = (&volume.spec.provisioned_on, &volume.spec.claim) else {
        return;
    };

    // The manifest of a volume that a user has written must still apply.
    let is_provisioned = volume.spec.name.strip_prefix("pvc-") == Some(&claim.uid);
    let node = view.nodes.get(&ObjectKey::new("", node));
    if volume.is_created_by_kubelet
        && is_provisioned
        && volume.spec.phase == Phase::Bound
        && node.is_some_and(|node| node.creates_volumes)
    {
        let patch = json!({"spec": {"hostPath": {"type": "Directory"}}});
        outcome.add(Operation::patch(
            Kind::PersistentVolume.resource(),
            &volume.meta,
            patch,
        ));
    }
}
