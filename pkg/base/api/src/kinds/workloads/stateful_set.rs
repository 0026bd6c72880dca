//! StatefulSet: pods with stable names and their own volumes.

use std::collections::HashSet;

use serde_json::{Value, json};

use super::{
    CONTAINERS, IMAGES, READY, Strategy, validate_at_most_100_percent, validate_int_or_percent,
    validate_not_negative, validate_selector, validate_template, validate_template_labels,
};
use crate::columns::{AGE, NAME};
use crate::field::FieldError;
use crate::kind::{Column, Kind, NameRule};
use crate::kinds::pod::template;
use crate::kinds::storage::claim;
use crate::names;
use crate::rules::{Checks as _, Field, Fields, ensure_object, is_unset, objects, set_default};

pub(crate) const KIND: Kind = Kind {
    kind: "StatefulSet",
    plural: "statefulsets",
    singular: "statefulset",
    short_names: &["sts"],
    name_rule: NameRule::Label1123,
    columns: &COLUMNS,
    default,
    validate,
    scales: true,
    ..Kind::WORKLOAD
};

const COLUMNS: [Column; 5] = [NAME, READY, AGE, CONTAINERS, IMAGES];

/// The mutable fields. The error for a change of any other field lists them.
const MUTABLE: [&str; 7] = [
    "replicas",
    "ordinals",
    "template",
    "updateStrategy",
    "revisionHistoryLimit",
    "persistentVolumeClaimRetentionPolicy",
    "minReadySeconds",
];

fn default(new: &mut Value, _old: Option<&Value>) {
    let spec = ensure_object(new, "spec");
    set_default(spec, "podManagementPolicy", "OrderedReady");
    set_default(spec, "replicas", 1);
    set_default(spec, "revisionHistoryLimit", 10);

    let strategy = ensure_object(&mut new["spec"], "updateStrategy");
    let has_no_type = is_unset(strategy.get("type"));
    set_default(strategy, "type", "RollingUpdate");

    let strategy = &new["spec"]["updateStrategy"];
    let is_rolling = Strategy::of(strategy) == Some(Strategy::RollingUpdate);
    if has_no_type || (is_rolling && strategy["rollingUpdate"].is_object()) {
        let rolling = ensure_object(&mut new["spec"]["updateStrategy"], "rollingUpdate");
        set_default(rolling, "partition", 0);
    }

    let retention = ensure_object(&mut new["spec"], "persistentVolumeClaimRetentionPolicy");
    set_default(retention, "whenDeleted", "Retain");
    set_default(retention, "whenScaled", "Retain");

    template::default(&mut new["spec"]);
    for claim in objects(new["spec"].get_mut("volumeClaimTemplates")) {
        set_default(claim, "apiVersion", "v1");
        set_default(claim, "kind", "PersistentVolumeClaim");
        claim::default_fields(claim);
    }

    let status = ensure_object(new, "status");
    set_default(status, "replicas", 0);
    set_default(status, "availableReplicas", 0);
}

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let mut errors = Vec::new();

    let policy = spec.get("podManagementPolicy");
    if !["OrderedReady", "Parallel"].contains(&policy.text()) {
        errors.push(policy.invalid("must be 'OrderedReady' or 'Parallel'"));
    }
    errors.extend(validate_strategy(&spec.get("updateStrategy")));

    let retention = spec.get("persistentVolumeClaimRetentionPolicy");
    for name in ["whenDeleted", "whenScaled"] {
        errors.extend(retention.get(name).check_optional_one_of(&["Retain", "Delete"]));
    }

    errors.extend(validate_not_negative(&spec, &["replicas", "minReadySeconds"]));
    errors.extend(spec.get("ordinals").get("start").check_not_negative());
    errors.extend(validate_selector(&spec, "statefulset", ""));
    errors.extend(validate_template_labels(&spec));

    let template = with_claims(&spec);
    let template = Field::new(spec.path.child("template"), &template);
    errors.extend(validate_template(&template, "StatefulSet"));
    for claim in spec.get("volumeClaimTemplates").items() {
        errors.extend(claim::validate_spec(&claim.get("spec")));
    }

    match old {
        None => errors.extend(spec.get("serviceName").check_optional(names::dns_label)),
        Some(old) if immutable_fields(&old["spec"]) != immutable_fields(spec.value) => {
            let detail = "updates to statefulset spec for fields other than 'replicas', 'ordinals', \
                          'template', 'updateStrategy', 'revisionHistoryLimit', \
                          'persistentVolumeClaimRetentionPolicy' and 'minReadySeconds' are forbidden";
            errors.push(spec.forbidden(detail));
        }
        Some(_) => {}
    }

    errors
}

/// The template with a volume for each claim, which its containers may mount.
fn with_claims(spec: &Field<'_>) -> Value {
    let mut template = spec.value["template"].clone();

    let mut names = HashSet::new();
    let mut claims = Vec::new();
    for claim in spec.value.list("volumeClaimTemplates") {
        let name = claim["metadata"].text("name");
        if names.insert(name) {
            claims.push(json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
        }
    }

    let volumes: Vec<Value> = template["spec"]
        .list("volumes")
        .iter()
        .filter(|volume| !names.contains(volume.text("name")))
        .cloned()
        .chain(claims)
        .collect();
    if !volumes.is_empty() {
        ensure_object(&mut template, "spec").insert("volumes".to_string(), volumes.into());
    }

    template
}

fn immutable_fields(spec: &Value) -> Vec<(&String, &Value)> {
    spec.as_object()
        .into_iter()
        .flatten()
        .filter(|(name, value)| !(MUTABLE.contains(&name.as_str()) || is_unset(Some(value))))
        .filter(|(_, value)| !value.as_array().is_some_and(Vec::is_empty))
        .collect()
}

fn validate_strategy(strategy: &Field<'_>) -> Vec<FieldError> {
    let rolling = strategy.get("rollingUpdate");
    match Strategy::of(strategy.value) {
        Some(Strategy::OnDelete) if rolling.is_set() => {
            vec![rolling.invalid("only allowed for updateStrategy 'RollingUpdate'")]
        }
        Some(Strategy::OnDelete) => Vec::new(),
        Some(Strategy::RollingUpdate) => {
            let mut errors: Vec<FieldError> = rolling
                .get("partition")
                .check_not_negative()
                .into_iter()
                .collect();

            let unavailable = rolling.get("maxUnavailable");
            if unavailable.is_set() {
                errors.extend(validate_int_or_percent(&unavailable));
                if super::int_or_percent_value(unavailable.value) == 0 {
                    errors.push(unavailable.invalid("cannot be 0"));
                }
                errors.extend(validate_at_most_100_percent(&unavailable));
            }

            errors
        }
        _ => vec![strategy.invalid("must be 'RollingUpdate' or 'OnDelete'")],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_service_name_is_no_change() {
        let old = json!({"spec": {"selector": {"matchLabels": {"a": "b"}}}});
        let new = json!({"spec": {"selector": {"matchLabels": {"a": "b"}}, "serviceName": ""}});
        assert_eq!(immutable_fields(&old["spec"]), immutable_fields(&new["spec"]));
    }
}
