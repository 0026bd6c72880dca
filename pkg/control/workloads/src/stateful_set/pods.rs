//! The pods of a StatefulSet and their claims.

use std::collections::HashSet;

use serde_json::{Value, json};
use svcnet_api::types::ObjectKey;

use super::retention;
use crate::kind::Kind;
use crate::object::meta::Meta;
use crate::object::revision::Revision;
use crate::object::stateful_set::StatefulSet;
use crate::object::volume::Claim;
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
    let set_name = &set.meta.key.name;
    let name = format!("{set_name}-{ordinal}");
    let existing = existing_claims(view, set, ordinal);
    if existing
        .iter()
        .any(|claim| retention::is_condemned(set, &name, claim))
    {
        return;
    }
    for claim in existing {
        retention::report_conflict(set, &name, claim, outcome);
    }

    create_claims(view, set, ordinal, outcome);
    let mut pod = revision
        .template()
        .pod(&set.meta.key.namespace, set.controller().reference());
    pod["metadata"]["name"] = json!(name);
    pod["metadata"]["labels"][LABEL_REVISION] = json!(revision.meta.key.name);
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
        format!("create Pod {name} in StatefulSet {set_name} successful"),
    ));
}

pub(super) fn delete(set: &StatefulSet, pod: &Meta, outcome: &mut Outcome) {
    outcome.add(Operation::Delete {
        resource: crate::kind::POD,
        key: pod.key.to_value(),
        uid: pod.uid.clone(),
        event: "",
    });
    outcome.add(Operation::normal(
        "SuccessfulDelete",
        format!(
            "delete Pod {} in StatefulSet {} successful",
            pod.key.name, set.meta.key.name
        ),
    ));
}

/// Names of the templates and of the claims.
fn claims(set: &StatefulSet, ordinal: i32) -> impl Iterator<Item = (&Value, &str, String)> {
    set.spec.volume_claim_templates.iter().map(move |template| {
        let name = template["metadata"]["name"].as_str().unwrap_or_default();
        (template, name, format!("{name}-{}-{ordinal}", set.meta.key.name))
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
            .get(&ObjectKey::new(&set.meta.key.namespace, &name))
            .is_some()
        {
            continue;
        }
        let mut claim = json!({
            "metadata": {"name": name, "namespace": set.meta.key.namespace}, "spec": template["spec"],
        });
        for field in ["labels", "annotations"] {
            if !template["metadata"][field].is_null() {
                claim["metadata"][field] = template["metadata"][field].clone();
            }
        }
        for (label, value) in &set.spec.match_labels {
            claim["metadata"]["labels"][label] = json!(value);
        }
        if let Some(owner) = retention::set_reference(set) {
            claim["metadata"]["ownerReferences"] = json!([owner]);
        }
        outcome.add(Operation::create(Kind::PersistentVolumeClaim, claim));
    }
}

/// The claims of a pod that exist.
fn existing_claims<'a>(view: &'a View, set: &StatefulSet, ordinal: i32) -> Vec<&'a Claim> {
    let keys = claims(set, ordinal).map(|(_, _, name)| ObjectKey::new(&set.meta.key.namespace, name));
    keys.filter_map(|key| view.claims.get(&key)).collect()
}

/// Applies the retention policy to the claims of a pod.
pub(super) fn own_claims(view: &View, set: &StatefulSet, ordinal: i32, pod: &Meta, outcome: &mut Outcome) {
    let is_surplus = !set.spec.ordinals().contains(&ordinal);
    for claim in existing_claims(view, set, ordinal) {
        retention::plan(set, pod, is_surplus, claim, outcome);
    }
}
