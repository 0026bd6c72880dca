//! The owner references that implement `persistentVolumeClaimRetentionPolicy`: the garbage collector deletes
//! a claim with its owner (pkg/controller/statefulset, `updateClaimOwnerRefForSetAndPod`).
//!
//! Only references to the set and to the claim's pod are added or removed. The policy does not apply to a
//! claim that another object controls.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde_json::{Value, json};

use crate::kind::Kind;
use crate::object::meta::{Meta, controller_reference};
use crate::object::stateful_set::{Retention, StatefulSet};
use crate::object::volume::Claim;
use crate::operation::{Operation, Outcome};

struct DesiredOwner<'a> {
    uid: &'a str,
    reference: Value,
}

/// The owner of a claim whose pod is not scaled down: the set, if its claims are deleted with it.
pub(super) fn set_reference(set: &StatefulSet) -> Option<Value> {
    if set.spec.persistent_volume_claim_retention_policy.when_deleted == Retention::Delete {
        Some(set.controller().reference())
    } else {
        None
    }
}

/// Brings the references of a pod's claim in line with the policy. `is_surplus` is true for a pod that is
/// scaled down.
pub(super) fn plan(set: &StatefulSet, pod: &Meta, is_surplus: bool, claim: &Claim, outcome: &mut Outcome) {
    let own: Vec<&OwnerReference> = claim
        .owners
        .iter()
        .filter(|owner| is_own(owner, set, &pod.key.name))
        .collect();

    // The claim belongs to an earlier set or pod with the same name, and is left to the garbage collector.
    let is_stale = own
        .iter()
        .any(|owner| owner.uid != set.meta.uid && owner.uid != pod.uid);
    if is_stale || claim.meta.undecodable.is_some() {
        return;
    }

    let policy = &set.spec.persistent_volume_claim_retention_policy;
    let desired = if has_other_controller(set, &pod.key.name, claim) {
        None
    } else if is_surplus && policy.when_scaled == Retention::Delete {
        Some(DesiredOwner {
            uid: &pod.uid,
            reference: controller_reference("v1", "Pod", pod),
        })
    } else {
        set_reference(set).map(|reference| DesiredOwner {
            uid: &set.meta.uid,
            reference,
        })
    };

    // These are the entries of a strategic merge patch, which leaves all other references in place.
    let mut changes = Vec::new();
    let mut is_present = false;
    for owner in own {
        if desired.as_ref().is_some_and(|desired| desired.uid == owner.uid) {
            is_present = owner.controller == Some(true);
        } else {
            changes.push(json!({"$patch": "delete", "uid": owner.uid}));
        }
    }

    let patch = if !is_present && let Some(desired) = desired {
        // The reference may be missing because the set is being deleted with the policy `Orphan`.
        outcome.add(Operation::VerifyOwner);
        let order = append_order(set, &pod.key.name, claim, desired.uid);
        changes.push(desired.reference);
        json!({"metadata": {"ownerReferences": changes, "$setElementOrder/ownerReferences": order}})
    } else if !changes.is_empty() {
        json!({"metadata": {"ownerReferences": changes}})
    } else {
        return;
    };

    let resource = Kind::PersistentVolumeClaim.resource();
    outcome.add(Operation::patch(resource, &claim.meta, patch));
    report_conflict(set, &pod.key.name, claim, outcome);
}

/// The order that appends a reference, as Kubernetes does. A patch without an order would prepend it.
fn append_order(set: &StatefulSet, pod: &str, claim: &Claim, added_uid: &str) -> Value {
    let mut order: Vec<Value> = claim
        .owners
        .iter()
        .filter(|owner| !is_own(owner, set, pod))
        .map(|owner| json!({"uid": owner.uid}))
        .collect();
    order.push(json!({"uid": added_uid}));
    order.into()
}

/// Whether a claim is about to be deleted with the scaled-down predecessor of a missing pod. A new pod would
/// lose its volume.
pub(super) fn is_condemned(set: &StatefulSet, pod: &str, claim: &Claim) -> bool {
    set.spec.persistent_volume_claim_retention_policy.when_scaled == Retention::Delete
        && claim.owners.iter().any(|owner| is_pod(owner, pod))
}

/// Warns if another controller keeps the policy from deleting a claim.
pub(super) fn report_conflict(set: &StatefulSet, pod: &str, claim: &Claim, outcome: &mut Outcome) {
    let policy = &set.spec.persistent_volume_claim_retention_policy;
    let deletes = policy.when_deleted == Retention::Delete || policy.when_scaled == Retention::Delete;
    if deletes && has_other_controller(set, pod, claim) {
        let message = format!(
            "PersistentVolumeClaim {} has a conflicting OwnerReference that acts as a managing controller, \
             the retention policy is ignored for this claim",
            claim.meta.key.name
        );
        outcome.add(Operation::warning("ConflictingController", message));
    }
}

fn has_other_controller(set: &StatefulSet, pod: &str, claim: &Claim) -> bool {
    claim
        .owners
        .iter()
        .any(|owner| owner.controller == Some(true) && !is_own(owner, set, pod))
}

/// Whether a reference has the name of the set or of the pod, regardless of its uid.
fn is_own(owner: &OwnerReference, set: &StatefulSet, pod: &str) -> bool {
    let is_set =
        owner.api_version == "apps/v1" && owner.kind == "StatefulSet" && owner.name == set.meta.key.name;
    is_set || is_pod(owner, pod)
}

fn is_pod(owner: &OwnerReference, pod: &str) -> bool {
    owner.api_version == "v1" && owner.kind == "Pod" && owner.name == pod
}

#[cfg(test)]
mod tests {
    use svcnet_model::Fields as _;

    use super::*;
    use crate::simulation::Simulation;

    const CLAIM: &str = "data-db-0";

    fn cluster(when_scaled: &str, when_deleted: &str) -> Simulation {
        let labels = json!({"app": "db"});
        let mut cluster = Simulation::new();
        let spec = json!({
            "replicas": 1,
            "selector": {"matchLabels": labels},
            "persistentVolumeClaimRetentionPolicy": {"whenScaled": when_scaled, "whenDeleted": when_deleted},
            "volumeClaimTemplates": [{
                "metadata": {"name": "data"},
                "spec": {"resources": {"requests": {"storage": "1Gi"}}},
            }],
            "template": {
                "metadata": {"labels": labels},
                "spec": {"containers": [{"name": "c", "image": "i"}]},
            },
        });

        cluster.create(
            Kind::StatefulSet,
            json!({"metadata": {"name": "db"}, "spec": spec}),
        );
        cluster.run();
        cluster
    }

    fn set_owner(cluster: &mut Simulation, owner: Value) {
        cluster.edit(Kind::PersistentVolumeClaim.resource(), CLAIM, |claim| {
            claim["metadata"]["ownerReferences"] = json!([owner]);
        });
        cluster.run();
    }

    fn scale(cluster: &mut Simulation, replicas: i32) {
        cluster.edit(Kind::StatefulSet.resource(), "db", |set| {
            set["spec"]["replicas"] = json!(replicas);
        });
        cluster.run();
    }

    fn owners(cluster: &Simulation) -> Vec<&str> {
        let metadata = &cluster.get(Kind::PersistentVolumeClaim, CLAIM)["metadata"];
        metadata
            .list("ownerReferences")
            .iter()
            .map(|owner| owner.text("name"))
            .collect()
    }

    fn after_keeper(added: Option<&str>) -> Vec<&str> {
        let mut owners = vec!["keeper"];
        owners.extend(added);
        owners
    }

    #[test]
    fn other_owners_stay_and_another_controller_disables_the_policy() {
        for (when_scaled, when_deleted, is_controller, added, added_after_scaling) in [
            ("Retain", "Retain", false, None, None),
            ("Retain", "Delete", false, Some("db"), Some("db")),
            ("Delete", "Retain", false, None, Some("db-0")),
            ("Delete", "Delete", false, Some("db"), Some("db-0")),
            ("Retain", "Retain", true, None, None),
            ("Retain", "Delete", true, None, None),
            ("Delete", "Retain", true, None, None),
            ("Delete", "Delete", true, None, None),
        ] {
            let case = format!("{when_scaled} {when_deleted} {is_controller}");
            let mut cluster = cluster(when_scaled, when_deleted);
            let keeper = json!({
                "apiVersion": "example.com/v1",
                "kind": "Backup",
                "name": "keeper",
                "uid": "k",
                "controller": is_controller,
            });

            set_owner(&mut cluster, keeper);
            assert_eq!(owners(&cluster), after_keeper(added), "{case}");

            scale(&mut cluster, 0);
            assert_eq!(owners(&cluster), after_keeper(added_after_scaling), "{case}");
        }
    }

    #[test]
    fn the_claim_of_an_earlier_set_is_left_alone() {
        let mut cluster = cluster("Delete", "Delete");
        let earlier = json!({
            "apiVersion": "apps/v1",
            "kind": "StatefulSet",
            "name": "db",
            "uid": "earlier",
        });

        set_owner(&mut cluster, earlier.clone());
        scale(&mut cluster, 0);

        let claim = cluster.get(Kind::PersistentVolumeClaim, CLAIM);
        assert_eq!(claim["metadata"]["ownerReferences"], json!([earlier]));
    }

    #[test]
    fn an_orphaned_claim_is_not_adopted_while_the_watch_of_its_set_is_behind() {
        let mut cluster = cluster("Retain", "Delete");
        cluster.edit(Kind::PersistentVolumeClaim.resource(), CLAIM, |claim| {
            claim["metadata"]["ownerReferences"] = json!([]);
        });
        cluster.delete(Kind::StatefulSet.resource(), "db");

        cluster.deliver(1);
        for _ in 0..10 {
            cluster.step();
        }

        assert!(owners(&cluster).is_empty());
        assert!(cluster.log.contains(&Operation::VerifyOwner));
    }

    #[test]
    fn a_pod_waits_until_the_claim_of_its_predecessor_is_deleted() {
        let mut cluster = cluster("Delete", "Retain");
        scale(&mut cluster, 0);
        scale(&mut cluster, 1);
        assert!(cluster.pod_names().is_empty());

        cluster.delete(Kind::PersistentVolumeClaim.resource(), CLAIM);
        cluster.run();
        assert_eq!(cluster.pod_names(), ["db-0"]);
        assert!(owners(&cluster).is_empty());
    }
}
