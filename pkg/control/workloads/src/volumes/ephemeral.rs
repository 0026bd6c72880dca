//! Creates the claims of generic ephemeral volumes (pkg/controller/volume/ephemeral). A claim is named after
//! its pod and volume, and the garbage collector deletes it with the pod.

use svcnet_model::types::ObjectKey;

use crate::object::meta::controller_reference;
use crate::object::pod::PodView;
use crate::object::volume::Claim;
use crate::operation::{Operation, Outcome, PodRef};
use crate::view::View;

/// An ephemeral volume of a pod that is not being deleted.
struct Request<'a> {
    pod: &'a PodView,
    volume: String,
}

/// Creates a claim that does not exist, if it belongs to an ephemeral volume.
pub(crate) fn plan_missing_claim(view: &View, key: &ObjectKey) -> Outcome {
    let mut outcome = Outcome::default();
    if let Some(Request { pod, volume }) = requests(view, key).into_iter().next() {
        outcome.add(Operation::CreateEphemeralClaim {
            pod: PodRef::of(pod),
            volume,
            owner: controller_reference("v1", "Pod", &pod.meta),
        });
    }
    outcome
}

/// Warns the pods whose ephemeral volume has the name of a claim that they do not control.
pub(super) fn report_conflicts(view: &View, claim: &Claim, outcome: &mut Outcome) {
    let key = &claim.spec.key;
    for Request { pod, volume } in requests(view, key) {
        if claim.owner_uid() != Some(pod.meta.uid.as_str()) {
            let message = format!(
                "ephemeral volume {volume}: PVC {key} was not created for pod {} (pod is not owner)",
                *pod.meta.key
            );
            outcome.add(Operation::pod_warning(pod, "FailedBinding", message));
        }
    }
}

/// There may be several: the volume `b-c` of the pod `a` and the volume `c` of `a-b` have the same claim.
fn requests<'a>(view: &'a View, claim: &ObjectKey) -> Vec<Request<'a>> {
    let mut requests = Vec::new();
    for pod in view.pods_of_claim(claim) {
        if !pod.meta.is_terminating
            && pod.details().claims.ephemeral.contains(&claim.name)
            && let Some(volume) = claim.name.get(pod.meta.key.name.len() + 1..)
        {
            let volume = volume.to_string();
            requests.push(Request { pod, volume });
        }
    }
    requests
}
