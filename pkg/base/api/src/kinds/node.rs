//! Node.

use ipnet::IpNet;
use serde_json::{Value, json};

use crate::columns;
use crate::field::{FieldError, FieldPath};
use crate::kind::Kind;
use crate::names;
use crate::rules::{Checks as _, Field, ensure_object, is_unset};
use crate::types::legacy;

pub(crate) const KIND: Kind = Kind {
    kind: "Node",
    plural: "nodes",
    singular: "node",
    short_names: &["no"],
    namespaced: false,
    status: true,
    selectable_fields: &["spec.unschedulable"],
    columns: &columns::NODE,
    default,
    validate,
    status_on_create: true,
    forwards: true,
    ..Kind::BASE
};

/// `podCIDR` equals `podCIDRs[0]`. Some clients set only one of them.
fn default(new: &mut Value, _old: Option<&Value>) {
    ensure_object(new, "status");
    ensure_object(new, "spec");

    let spec = &mut new["spec"];
    let single = spec["podCIDR"].clone();
    match spec["podCIDRs"].get(0).cloned() {
        None if !is_unset(Some(&single)) => spec["podCIDRs"] = json!([single]),
        Some(first) if is_unset(Some(&single)) => spec["podCIDR"] = first,
        _ => {}
    }
}

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let networks = spec.get("podCIDRs");
    let mut errors = validate_networks(&networks);

    let previous = old.map(|old| Field::of(old, "spec").get("podCIDRs"));
    if previous.is_some_and(|old| !old.is_empty() && old.value != networks.value) {
        errors.push(networks.forbidden("node updates may not change podCIDR except from \"\" to valid"));
    }

    // kube-apiserver also reports taints below `metadata`.
    let taints = Field::new(FieldPath::new("metadata").child("taints"), &spec.value["taints"]);
    for taint in taints.items() {
        errors.extend(taint.get("key").check(names::qualified_name));
        errors.extend(taint.get("effect").check_required_one_of(&[
            "NoExecute",
            "NoSchedule",
            "PreferNoSchedule",
        ]));
    }

    errors.extend(Field::of(new, "status").get("addresses").duplicates());
    errors.extend(validate_features(
        &Field::of(new, "status").get("declaredFeatures"),
    ));
    errors
}

/// `validateNodeDeclaredFeatures`
fn validate_features(features: &Field<'_>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut previous: Option<&str> = None;
    for feature in features.items() {
        errors.extend(feature.check(check_feature_name));
        if previous == Some(feature.text()) {
            errors.push(feature.duplicate());
        } else if previous.is_some_and(|previous| previous > feature.text()) {
            errors.push(feature.invalid("list must be sorted alphabetically"));
        }
        previous = Some(feature.text());
    }

    errors
}

fn check_feature_name(name: &str) -> Vec<String> {
    let is_well_formed = name.starts_with(|first: char| first.is_ascii_uppercase())
        && name.split('/').all(|segment| {
            segment.starts_with(|first: char| first.is_ascii_alphabetic())
                && segment.bytes().all(|byte| byte.is_ascii_alphanumeric())
        });

    if is_well_formed && name.len() <= 253 {
        return Vec::new();
    }

    let problem = if name.len() > 253 {
        "must be no more than 253 characters"
    } else {
        "must start with an UpperCamelCase segment, with subsequent segments separated by '/' (e.g., \
         MyFeature or MyFeature/mySubFeature), and contain only alphanumeric characters and slashes"
    };

    vec![format!("invalid feature name {name:?}: {problem}")]
}

fn validate_networks(networks: &Field<'_>) -> Vec<FieldError> {
    let mut errors: Vec<FieldError> = networks
        .items()
        .flat_map(|network| network.check(names::cidr))
        .collect();
    errors.extend(networks.duplicates());

    let count = networks.items().count();
    let v6_count = networks
        .items()
        .filter(|network| matches!(legacy::network(network.text()), Some(IpNet::V6(_))))
        .count();
    if count > 2 || (count == 2 && v6_count != 1) {
        errors.push(networks.invalid("may specify no more than one CIDR for each IP family"));
    }

    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors(new: &Value, old: Option<&Value>) -> Vec<String> {
        KIND.messages(new, old)
    }

    #[test]
    fn pod_networks_cannot_change() {
        let mut old = json!({"metadata": {"name": "n1"}, "spec": {"podCIDR": "10.244.1.0/24"}});
        default(&mut old, None);
        assert_eq!(old["spec"]["podCIDRs"], json!(["10.244.1.0/24"]));
        assert!(errors(&old, None).is_empty());

        let mut new = json!({"metadata": {"name": "n1"}, "spec": {"podCIDRs": ["10.244.2.0/24"]}});
        default(&mut new, Some(&old));
        assert_eq!(
            errors(&new, Some(&old)),
            ["spec.podCIDRs: Forbidden: node updates may not change podCIDR except from \"\" to valid"]
        );
    }

    #[test]
    fn networks_and_taints_are_checked() {
        let node = json!({
            "metadata": {"name": "n1"},
            "spec": {
                "podCIDRs": ["10.244.1.0/24", "10.244.1.0/24"],
                "taints": [{"key": "a", "effect": "Never"}],
            },
        });
        assert_eq!(
            errors(&node, None),
            [
                "spec.podCIDRs[1]: Duplicate value: \"10.244.1.0/24\"",
                "spec.podCIDRs: Invalid value: []string{\"10.244.1.0/24\", \"10.244.1.0/24\"}: may specify \
                 no more than one CIDR for each IP family",
                "metadata.taints[0].effect: Unsupported value: \"Never\": supported values: \"NoExecute\", \
                 \"NoSchedule\", \"PreferNoSchedule\"",
            ]
        );
    }

    fn feature_errors(features: Value) -> Vec<String> {
        let node = json!({"metadata": {"name": "n1"}, "status": {"declaredFeatures": features}});
        errors(&node, None)
    }

    #[test]
    fn declared_features_are_sorted_names() {
        assert_eq!(feature_errors(json!(["A", "B/c1"])), [""; 0]);

        for (features, suffix) in [
            (json!(["B", "A"]), "list must be sorted alphabetically"),
            (json!(["A", "A"]), "Duplicate value: \"A\""),
            (json!(["a"]), "characters and slashes"),
            (json!(["A/"]), "characters and slashes"),
        ] {
            let found = feature_errors(features);
            assert!(
                found.last().is_some_and(|error| error.ends_with(suffix)),
                "{found:?}"
            );
        }
    }
}
