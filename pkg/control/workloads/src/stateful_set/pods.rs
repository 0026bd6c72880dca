//! The pods of a StatefulSet and their claims.

use std::collections::HashSet;

use serde_json::{Value, json};
use svcnet_model::meta;
use svcnet_model::types::ObjectKey;

use super::retention;
use crate::kind::{Kind, POD};
use crate::object::manifest::Manifest;
use crate::object::meta::Meta;
use crate::object::revision::Revision;
use crate::object::stateful_set::StatefulSet;
use crate::object::volume::Claim;
use crate::operation::{Operation, Outcome};
use crate::view::View;

pub(crate) const LABEL_REVISION: &str = "controller-revision-hash";
const LABEL_NAME: &str = "statefulset.kubernetes.io/pod-name";
const LABEL_INDEX: &str = "apps.kubernetes.io/pod-index";

pub(super) fn create(
    view: &View,
    set: &StatefulSet,
    ordinal: i32,
    revision: &Revision,
    outcome: &mut Outcome,
) {
    let set_name = &set.meta.key.name;
    let name = format!("{set_name}-{ordinal}");
    let existing = existing_claims(view, set, ordinal);

    if existing
        .iter()
        .any(|claim| retention::is_condemned(set, &name, claim))
    {
        return;
    }

    let key = ObjectKey::new(&set.meta.key.namespace, &name);
    let obstacle = match view.pods.get(&key) {
        Some(other) if other.meta.is_terminating => return,
        Some(_) => Some(format!("pods {name:?} already exists")),
        // A pod would never start with a claim that is being deleted.
        None => existing
            .iter()
            .find(|claim| claim.meta.is_terminating)
            .map(|claim| format!("pvc {} is being deleted", claim.meta.key.name)),
    };
    if let Some(obstacle) = obstacle {
        let message = format!("Create Pod {name} in StatefulSet {set_name} failed error: {obstacle}");
        return outcome.add(Operation::warning("FailedCreate", message));
    }

    for claim in existing {
        retention::report_conflict(set, &name, claim, outcome);
    }

    create_claims(view, set, ordinal, outcome);

    let mut manifest = revision
        .template
        .pod(&set.meta.key.namespace, set.controller().reference());
    manifest.set_name(&name);
    // The server ignores the prefix, but webhooks can derive the name of the workload from it.
    manifest.set_name_prefix(set_name);
    manifest.set_label(LABEL_REVISION, &revision.meta.key.name);
    manifest.set_label(LABEL_NAME, &name);
    manifest.set_label(LABEL_INDEX, &ordinal.to_string());
    manifest.set_spec_field("hostname", json!(name));
    if !set.spec.service_name.is_empty() {
        manifest.set_spec_field("subdomain", json!(set.spec.service_name));
    }
    manifest.set_spec_field("volumes", volumes(set, ordinal, &manifest));

    outcome.add(Operation::Create {
        resource: POD,
        object: manifest.into_value(),
        event: None,
    });
    outcome.add(Operation::normal(
        "SuccessfulCreate",
        format!("Create Pod {name} in StatefulSet {set_name} successful"),
    ));
}

/// Labels a pod that was adopted or edited, so that a Service for this one member selects it.
pub(super) fn restore_labels(ordinal: i32, pod: &Meta, outcome: &mut Outcome) {
    // The adoption comes first, because it changes the pod's version.
    if pod.owner.is_some() && pod.labels.get(LABEL_NAME) != Some(&pod.key.name) {
        let labels = json!({LABEL_NAME: pod.key.name, LABEL_INDEX: ordinal.to_string()});
        outcome.add(Operation::patch(
            POD,
            pod,
            json!({"metadata": {"labels": labels}}),
        ));
    }
}

pub(super) fn delete(set: &StatefulSet, pod: &Meta, outcome: &mut Outcome) {
    outcome.add(Operation::Delete {
        resource: POD,
        key: pod.key.to_value(),
        uid: pod.uid.clone(),
        event: None,
    });
    outcome.add(Operation::normal(
        "SuccessfulDelete",
        format!(
            "Delete Pod {} in StatefulSet {} successful",
            pod.key.name, set.meta.key.name
        ),
    ));
}

/// The claim that one volume claim template yields for a pod.
struct PodClaim<'a> {
    template: &'a Value,
    volume_name: &'a str,
    claim_name: String,
}

fn claims(set: &StatefulSet, ordinal: i32) -> impl Iterator<Item = PodClaim<'_>> {
    set.spec.volume_claim_templates.iter().map(move |template| {
        let volume_name = meta::name(template);
        PodClaim {
            template,
            volume_name,
            claim_name: format!("{volume_name}-{}-{ordinal}", set.meta.key.name),
        }
    })
}

/// The template's volumes, with claim volumes replacing any of the same name.
fn volumes(set: &StatefulSet, ordinal: i32, pod: &Manifest) -> Value {
    let mut volumes = Vec::new();
    let mut names = HashSet::new();
    for claim in claims(set, ordinal) {
        volumes.push(json!({
            "name": claim.volume_name,
            "persistentVolumeClaim": {"claimName": claim.claim_name},
        }));
        names.insert(claim.volume_name);
    }

    for (name, volume) in pod.volumes() {
        if name.is_none_or(|name| !names.contains(name)) {
            volumes.push(volume.clone());
        }
    }

    Value::Array(volumes)
}

pub(super) fn create_claims(view: &View, set: &StatefulSet, ordinal: i32, outcome: &mut Outcome) {
    for PodClaim {
        template, claim_name, ..
    } in claims(set, ordinal)
    {
        let key = ObjectKey::new(&set.meta.key.namespace, &claim_name);
        if view.claims.get(&key).is_some() {
            continue;
        }

        let mut claim = Manifest::with_owners(template.clone(), &set.meta.key.namespace);
        claim.set_name(&claim_name);
        for (label, value) in &set.spec.match_labels {
            claim.set_label(label, value);
        }
        // With other owners, `update_claim_owners` decides whether the retention policy applies.
        if !claim.has_owners()
            && let Some(owner) = retention::set_reference(set)
        {
            claim.set_owner(owner);
        }

        outcome.add(Operation::create(Kind::PersistentVolumeClaim, claim.into_value()));
    }
}

/// Returns the claims of a pod that already exist.
fn existing_claims<'a>(view: &'a View, set: &StatefulSet, ordinal: i32) -> Vec<&'a Claim> {
    claims(set, ordinal)
        .filter_map(|claim| {
            view.claims
                .get(&ObjectKey::new(&set.meta.key.namespace, claim.claim_name))
        })
        .collect()
}

/// Applies the retention policy to the claims of a pod.
pub(super) fn update_claim_owners(
    view: &View,
    set: &StatefulSet,
    ordinal: i32,
    pod: &Meta,
    outcome: &mut Outcome,
) {
    let is_surplus = !set.spec.ordinals().contains(&ordinal);
    for claim in existing_claims(view, set, ordinal) {
        retention::plan(set, pod, is_surplus, claim, outcome);
    }
}
