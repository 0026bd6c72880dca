//! PersistentVolumeClaims that an external provisioner or resizer does not complete.

use std::collections::HashMap;

use jiff::SignedDuration;
use svcnet_model::read::pod;
use svcnet_model::types::{ObjectKey, Pod};

use crate::catalogue::FindingId as Id;
use crate::cluster_view::ClusterView;
use crate::finding::{Finding, ObjectRef, Remedy};
use crate::waiting_claims::{ResizeStage, Wait, WaitingClaim};

/// The time after which a step of a storage driver counts as stuck. Most take seconds.
pub(super) const DRIVER_TIMEOUT: SignedDuration = SignedDuration::from_mins(2);

/// The pods that have a node and have not finished, by the claims that they mount.
pub(super) struct ClaimUsers<'a>(HashMap<ObjectKey, Vec<&'a Pod>>);

impl<'a> ClaimUsers<'a> {
    pub(super) fn of(pods: &'a [Pod]) -> Self {
        let mut users: HashMap<ObjectKey, Vec<&Pod>> = HashMap::new();
        for found in pods {
            if pod::node_name(found).is_none() || pod::has_finished(found) {
                continue;
            }

            let namespace = found.metadata.namespace.as_deref().unwrap_or_default();
            for claim in pod::claims(found)
                .map(str::to_string)
                .chain(pod::ephemeral_claims(found))
            {
                users
                    .entry(ObjectKey::new(namespace, claim))
                    .or_default()
                    .push(found);
            }
        }
        Self(users)
    }

    pub(super) fn get(&self, claim: &ObjectKey) -> &[&'a Pod] {
        self.0.get(claim).map_or(&[], Vec::as_slice)
    }
}

pub(super) fn check(view: &ClusterView, users: &ClaimUsers<'_>) -> Vec<Finding> {
    let claims = &view.inventory.waiting_claims;
    claims
        .iter()
        .filter_map(|claim| check_claim(view, users, claim))
        .collect()
}

fn check_claim(view: &ClusterView, users: &ClaimUsers<'_>, claim: &WaitingClaim) -> Option<Finding> {
    let WaitingClaim { key, since, .. } = claim;
    let has_failed = matches!(
        claim.wait,
        Wait::Resize {
            stage: ResizeStage::Failed(_),
            ..
        }
    );
    if !has_failed && view.inventory.read_at.duration_since(*since) < DRIVER_TIMEOUT {
        return None;
    }

    let (id, cause, advice) = match &claim.wait {
        Wait::Provisioner(provisioner) => (
            Id::ClaimNotProvisioned,
            format!("the claim {key} has been waiting for the provisioner {provisioner} since {since}"),
            "check that it is running, and the claim's Events",
        ),
        Wait::Resize { from, to, stage } => {
            let (why, advice) = explain_resize(view, users, claim, stage)?;
            let cause = format!("the claim {key} has {from} instead of {to}: {why}");
            (Id::ClaimNotResized, cause, advice)
        }
    };

    let describe = format!("kubectl -n {} describe pvc {}", key.namespace, key.name);
    let finding = Finding::new(id, ObjectRef::new("PersistentVolumeClaim", key), cause);
    Some(finding.remedy(Remedy::with_command(advice, describe)))
}

/// Why an expansion does not finish, and the advice. `None` if nothing should be working on it.
fn explain_resize(
    view: &ClusterView,
    users: &ClaimUsers<'_>,
    claim: &WaitingClaim,
    stage: &ResizeStage,
) -> Option<(String, &'static str)> {
    let since = claim.since;
    Some(match stage {
        ResizeStage::Failed(message) => (
            format!("the expansion fails: {message}"),
            "correct the cause, or request a smaller size",
        ),
        ResizeStage::Requested => {
            // Only CSI volumes have a resizer.
            let volume = view
                .inventory
                .volumes
                .iter()
                .find(|volume| volume.name == claim.volume)?;
            let driver = &volume.csi.as_ref()?.driver;
            (
                format!("no resizer of {driver} has reacted since {since}"),
                "check that the driver's csi-resizer is running",
            )
        }
        ResizeStage::Volume => (
            format!("the driver has been expanding its volume since {since}"),
            "check the log of the driver's csi-resizer",
        ),
        ResizeStage::FileSystem => {
            let user = users.get(&claim.key).first()?;
            let node = pod::node_name(user)?;
            (
                format!("its file system has been waiting for the kubelet of {node} since {since}"),
                "check the driver's node plugin, or restart the pod if the driver expands only unused \
                 volumes",
            )
        }
    })
}
