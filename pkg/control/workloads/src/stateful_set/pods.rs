//! The pods of a StatefulSet and their claims.

use std::collections::HashSet;

use serde_json::{Value, json};
use svcnet_api::types::ObjectKey;

use crate::kind::Kind;
use crate::object::meta::{Meta, controller_reference};
use crate::object::revision::Revision;
use crate::object::stateful_set::StatefulSet;
use crate::operation::{Operation, Outcome};
use crate::view::View;

pub(crate) const LABEL_REVISION: &str = "controller-revision-hash";

pub(super) fn create(
    view: &View,
    set: &StatefulSet,
    ordinal: i32,
    revision: &Revision,
    outcome: &mut Outcome,
) {
    let (name, of) = (format!("{}-{ordinal}", set.meta.name), &set.meta.name);
    create_claims(view, set, ordinal, outcome);
    let mut pod = revision
        .template()
        .pod(&set.meta.namespace, set.controller().reference());
    pod["metadata"]["name"] = json!(name);
    pod["metadata"]["labels"][LABEL_REVISION] = json!(revision.meta.name);
    pod["metadata"]["labels"]["statefulset.kubernetes.io/pod-name"] = json!(name);
    pod["metadata"]["labels"]["apps.kubernetes.io/pod-index"] = json!(ordinal.to_string());
    pod["spec"]["hostname"] = json!(name);
    if !set.spec.service_name.is_empty() {
        pod["spec"]["subdomain"] = json!(set.spec.service_name);
    }
    pod["spec"]["volumes"] = volumes(set, ordinal, pod["spec"]["volumes"].take());
    outcome.add(Operation::Create {
        resource: crate::kind::POD,
        object: pod,
        event: "",
    });
    outcome.add(Operation::normal(
        "SuccessfulCreate",
        format!("create Pod {name} in StatefulSet {of} successful"),
    ));
}

pub(super) fn delete(view: &View, set: &StatefulSet, pod: &Meta, is_surplus: bool, outcome: &mut Outcome) {
    let deletes_claims = set.spec.persistent_volume_claim_retention_policy.when_scaled == "Delete";
    if is_surplus
        && deletes_claims
        && let Some(ordinal) = set.ordinal(&pod.name)
    {
        // The garbage collector deletes the claims with the pod.
        let owner = controller_reference("v1", "Pod", pod);
        own_claims(view, set, ordinal, Some((&pod.uid, owner)), outcome);
    }
    outcome.add(Operation::Delete {
        resource: crate::kind::POD,
        key: ObjectKey::new(&pod.namespace, &pod.name),
        uid: pod.uid.clone(),
        event: "",
    });
    outcome.add(Operation::normal(
        "SuccessfulDelete",
        format!(
            "delete Pod {} in StatefulSet {} successful",
            pod.name, set.meta.name
        ),
    ));
}

/// Names of the templates and of the claims.
fn claims(set: &StatefulSet, ordinal: i32) -> impl Iterator<Item = (&Value, &str, String)> {
    set.spec.volume_claim_templates.iter().map(move |template| {
        let name = template["metadata"]["name"].as_str().unwrap_or_default();
        (template, name, format!("{name}-{}-{ordinal}", set.meta.name))
    })
}

/// The template's volumes, with claim volumes replacing any of the same name.
fn volumes(set: &StatefulSet, ordinal: i32, given: Value) -> Value {
    let claims: Vec<_> = claims(set, ordinal).collect();
    let own = claims
        .iter()
        .map(|(_, name, claim)| json!({"name": name, "persistentVolumeClaim": {"claimName": claim}}));
    let given = given.as_array().cloned().unwrap_or_default();
    let names: HashSet<&str> = claims.iter().map(|(_, name, _)| *name).collect();
    let is_other = |volume: &Value| volume["name"].as_str().is_none_or(|name| !names.contains(name));
    own.chain(given.into_iter().filter(is_other)).collect()
}

pub(super) fn create_claims(view: &View, set: &StatefulSet, ordinal: i32, outcome: &mut Outcome) {
    for (template, _, name) in claims(set, ordinal) {
        if view
            .claims
            .get(&ObjectKey::new(&set.meta.namespace, &name))
            .is_some()
        {
            continue;
        }
        let mut claim = json!({
            "metadata": {"name": name, "namespace": set.meta.namespace}, "spec": template["spec"],
        });
        for field in ["labels", "annotations"] {
            if !template["metadata"][field].is_null() {
                claim["metadata"][field] = template["metadata"][field].clone();
            }
        }
        for (label, value) in &set.spec.match_labels {
            claim["metadata"]["labels"][label] = json!(value);
        }
        if let Some((_, owner)) = owner_of_claims(set) {
            claim["metadata"]["ownerReferences"] = json!([owner]);
        }
        outcome.add(Operation::create(Kind::PersistentVolumeClaim, claim));
    }
}

/// The set owns its claims if they are to be deleted with it.
pub(super) fn owner_of_claims(set: &StatefulSet) -> Option<(&str, Value)> {
    let is_owner = set.spec.persistent_volume_claim_retention_policy.when_deleted == "Delete";
    is_owner.then(|| (set.meta.uid.as_str(), set.controller().reference()))
}

/// Makes `owner` the only owner of the claims of a pod.
pub(super) fn own_claims(
    view: &View,
    set: &StatefulSet,
    ordinal: i32,
    owner: Option<(&str, Value)>,
    outcome: &mut Outcome,
) {
    for (_, _, name) in claims(set, ordinal) {
        let Some(claim) = view.claims.get(&ObjectKey::new(&set.meta.namespace, &name)) else {
            continue;
        };
        let known = claim.meta.owner.as_ref().map(|owner| owner.uid.as_str());
        if known != owner.as_ref().map(|(uid, _)| *uid) {
            let mut owners = vec![json!({"$patch": "replace"})];
            owners.extend(owner.as_ref().map(|(_, owner)| owner.clone()));
            let patch = json!({"metadata": {"ownerReferences": owners}});
            outcome.add(Operation::patch(
                Kind::PersistentVolumeClaim.resource(),
                &claim.meta,
                patch,
            ));
        }
    }
}
