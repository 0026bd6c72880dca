//! Binds a PersistentVolumeClaim to a volume, in three writes: the volume's `claimRef`, the claim's
//! `volumeName`, and the claim's status. Each is conditional on the version that was read, so no volume gets
//! two claims, and no write of a resizer is lost.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::{Value, json};
use svcnet_model::read::volume::{ANNOTATION_BOUND_BY_CONTROLLER, Class, Mismatch, NO_PROVISIONER, Phase};
use svcnet_model::types::{ObjectKey, nano_quantity};
use svcnet_model::wellknown::ANNOTATION_SELECTED_NODE;

use super::{consumer_node, expansion, provisioning};
use crate::kind::Kind;
use crate::object::meta::Labels;
use crate::object::volume::{Claim, Volume};
use crate::operation::{Operation, Outcome};
use crate::view::View;

const ANNOTATION_BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// Annotation of a volume whose file system has not been expanded yet: its former size.
const ANNOTATION_PRE_RESIZE_CAPACITY: &str = "volume.alpha.kubernetes.io/pre-resize-capacity";

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct BoundStatus<'a> {
    phase: &'static str,
    access_modes: &'a [String],
    capacity: Capacity<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    current_volume_attributes_class_name: Option<&'a str>,
}

#[derive(Serialize)]
struct Capacity<'a> {
    storage: &'a str,
}

pub(super) fn plan(view: &View, claim: &Claim, outcome: &mut Outcome) {
    if claim.spec.volume_name.is_empty() {
        find_volume(view, claim, outcome);
    } else {
        bind_named_volume(view, claim, outcome);
    }
}

fn bind_named_volume(view: &View, claim: &Claim, outcome: &mut Outcome) {
    let name = &claim.spec.volume_name;
    let was_bound = matches!(claim.spec.phase, Phase::Bound | Phase::Lost);
    let Some(volume) = view.volumes.get(&ObjectKey::new("", name)) else {
        if was_bound {
            let message = format!("its PersistentVolume {name:?} was deleted");
            mark_lost(claim, "ClaimLost", message, outcome);
        } else {
            let message = format!("volume {name:?} of spec.volumeName does not exist");
            outcome.add(Operation::warning("FailedBinding", message));
        }
        return;
    };

    if volume.meta.undecodable.is_some() {
        return;
    }

    if volume.spec.claim.is_some() && !volume.spec.is_for(&claim.spec) {
        let message = format!("volume {name:?} already bound to a different claim.");
        if was_bound {
            mark_lost(claim, "ClaimMisbound", message, outcome);
        } else {
            outcome.add(Operation::warning("FailedBinding", message));
        }
        return;
    }

    match claim.spec.mismatch(&volume.spec) {
        Some(mismatch) if volume.spec.claim.is_none() && !was_bound => {
            let message = format!("Cannot bind to requested volume {name:?}: {mismatch}");
            outcome.add(Operation::warning("VolumeMismatch", message));
        }
        _ => bind(claim, volume, outcome),
    }
}

fn find_volume(view: &View, claim: &Claim, outcome: &mut Outcome) {
    let reserved = view.volumes_of_claim(&claim.spec.key);
    if let Some(volume) = reserved
        .iter()
        .find(|volume| claim.spec.accepts_reserved(&volume.spec))
    {
        return bind(claim, volume, outcome);
    }

    for volume in reserved.iter().filter(|volume| volume.spec.is_for(&claim.spec)) {
        let message = format!(
            "Cannot bind to volume {:?}, which is reserved for this claim: it is too small, has another \
             volumeMode, or is being deleted",
            volume.meta.key.name
        );
        outcome.add(Operation::warning("VolumeMismatch", message));
    }

    let classes: Vec<&Class> = view.classes.in_namespace("").map(|class| &class.spec).collect();
    let class = claim.spec.class_among(classes.iter().copied());
    let waits_for_consumer =
        claim.spec.class.is_some() && class.as_ref().is_some_and(|class| class.waits_for_consumer);
    if let Some(volume) = static_volume(view, claim, waits_for_consumer) {
        return bind(claim, volume, outcome);
    }

    // The claim was created before a default class existed.
    if claim.spec.class.is_none()
        && let Some(default) = Class::default_of(classes.into_iter())
    {
        return outcome.add(patch_claim(
            claim,
            json!({"spec": {"storageClassName": default.name}}),
        ));
    }

    let name = claim.spec.class.as_deref().unwrap_or_default();
    match class {
        Some(class) if class.provisioner != NO_PROVISIONER => {
            provisioning::plan(view, claim, &class, outcome)
        }
        Some(_) if waits_for_consumer && consumer_node(view, &claim.spec.key).is_none() => {
            let message = provisioning::WAITING.to_string() + &rejected_volumes(view, claim);
            outcome.add(Operation::normal("WaitForFirstConsumer", message));
        }
        None if !name.is_empty() => {
            let message = format!("storageclass.storage.k8s.io {name:?} not found");
            outcome.add(Operation::warning(
                "ProvisioningFailed",
                message + &rejected_volumes(view, claim),
            ));
        }
        _ => {
            let cause = if name.is_empty() {
                "no storage class is set"
            } else {
                "its storage class has no provisioner"
            };
            let message = format!("no persistent volumes available for this claim and {cause}");
            outcome.add(Operation::normal(
                "FailedBinding",
                message + &rejected_volumes(view, claim),
            ));
        }
    }
}

/// Finds an existing volume for a claim. If the claim waits for a consumer, the scheduler chooses the volume
/// instead, except for a pod that was created with a node name.
fn static_volume<'a>(view: &'a View, claim: &Claim, waits_for_consumer: bool) -> Option<&'a Volume> {
    let volumes = view.unclaimed_volumes().into_iter().map(|volume| &volume.spec);
    let best = if !waits_for_consumer {
        claim.spec.best_match(volumes)?
    } else if claim.spec.selected_node.is_none() {
        let name = consumer_node(view, &claim.spec.key)?;
        let no_labels = Labels::new();
        let labels = view
            .nodes
            .get(&ObjectKey::new("", name))
            .map_or(&no_labels, |node| &node.labels);
        claim
            .spec
            .best_match(volumes.filter(|volume| volume.is_reachable_from(name, labels)))?
    } else {
        return None;
    };
    view.volumes.get(&ObjectKey::new("", &best.name))
}

/// Why the unclaimed volumes do not match, as the end of an Event's message. It shows one volume for each
/// reason.
fn rejected_volumes(view: &View, claim: &Claim) -> String {
    let mut examples: BTreeMap<Mismatch, &str> = BTreeMap::new();
    for volume in view.unclaimed_volumes() {
        if let Some(mismatch) = claim.spec.mismatch(&volume.spec) {
            examples.entry(mismatch).or_insert(&volume.meta.key.name);
        }
    }

    examples
        .iter()
        .map(|(mismatch, name)| format!("; volume {name:?}: {mismatch}"))
        .collect()
}

fn bind(claim: &Claim, volume: &Volume, outcome: &mut Outcome) {
    if volume
        .spec
        .claim
        .as_ref()
        .is_none_or(|claim_ref| claim_ref.uid.is_empty())
    {
        let patch = claim.spec.reservation(&volume.spec);
        return outcome.add(Operation::patch(
            Kind::PersistentVolume.resource(),
            &volume.meta,
            patch,
        ));
    }

    if claim.spec.volume_name.is_empty() || claim.meta.annotation(ANNOTATION_BIND_COMPLETED).is_none() {
        let mut annotations = BTreeMap::from([(ANNOTATION_BIND_COMPLETED, "yes")]);
        if claim.spec.volume_name.is_empty() {
            annotations.insert(ANNOTATION_BOUND_BY_CONTROLLER, "yes");
        }

        // Older servers schedule by this annotation alone.
        if let Some(node) = &volume.spec.provisioned_on {
            annotations.insert(ANNOTATION_SELECTED_NODE, node);
        }

        let patch = json!({
            "metadata": {"annotations": annotations},
            "spec": {"volumeName": volume.meta.key.name},
        });
        return outcome.add(patch_claim(claim, patch));
    }

    let access_modes = &volume.spec.storage.access_modes;
    if claim.spec.phase != Phase::Bound {
        outcome.add(patch_status(claim, bound_status(claim, volume)));
    } else if claim.status.access_modes != *access_modes {
        outcome.add(patch_status(claim, json!({"accessModes": access_modes})));
    } else {
        expansion::plan(claim, volume, outcome);
    }
}

/// The status of a claim that becomes bound. From then on, resizers and kubelets maintain the capacity and
/// the attributes class.
fn bound_status(claim: &Claim, volume: &Volume) -> Value {
    let storage = &volume.spec.storage;
    // The kubelet expands the file system only while the claim's capacity is below that of the volume.
    let size = match volume.meta.annotation(ANNOTATION_PRE_RESIZE_CAPACITY) {
        Some(size) if nano_quantity(size).is_ok() => size,
        _ => storage.size.as_str(),
    };
    let attributes_class = match claim.spec.phase {
        Phase::Pending => storage.attributes_class(),
        _ => None,
    };

    json!(BoundStatus {
        phase: Phase::Bound.as_str(),
        access_modes: &storage.access_modes,
        capacity: Capacity { storage: size },
        current_volume_attributes_class_name: attributes_class,
    })
}

fn mark_lost(claim: &Claim, reason: &'static str, message: String, outcome: &mut Outcome) {
    if claim.spec.phase != Phase::Lost {
        let status = json!({
            "phase": "Lost",
            "accessModes": null,
            "capacity": null,
            "currentVolumeAttributesClassName": null,
        });
        outcome.add(patch_status(claim, status));
        outcome.add(Operation::warning(reason, message));
    }
}

fn patch_status(claim: &Claim, status: Value) -> Operation {
    Operation::conditional_status(Kind::PersistentVolumeClaim, &claim.meta, status)
}

fn patch_claim(claim: &Claim, patch: Value) -> Operation {
    Operation::patch(Kind::PersistentVolumeClaim.resource(), &claim.meta, patch)
}
