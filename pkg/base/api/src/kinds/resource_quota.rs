//! ResourceQuota: aggregate limits for a namespace. Messages are those of kube-apiserver
//! (pkg/apis/core/validation, ValidateResourceQuota).

use serde_json::{Value, json};
use svcnet_sort::CompactSort as _;

use crate::columns::{AGE, NAME, column};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::names;
use crate::rules::{Field, Fields, check_text, ensure_object};
use crate::types::nano_quantity;

const SCOPES: [&str; 7] = [
    "BestEffort",
    "CrossNamespacePodAffinity",
    "NotBestEffort",
    "NotTerminating",
    "PriorityClass",
    "Terminating",
    "VolumeAttributesClass",
];
const CONFLICTS: [[&str; 2]; 2] = [["BestEffort", "NotBestEffort"], ["Terminating", "NotTerminating"]];
/// The standard quota resources that count objects.
const COUNT_RESOURCES: [&str; 10] = [
    "configmaps",
    "persistentvolumeclaims",
    "pods",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "services",
    "services.loadbalancers",
    "services.nodeports",
    "resourceclaims",
];
/// The standard quota resources that sum quantities.
const QUANTITY_RESOURCES: [&str; 4] = ["cpu", "ephemeral-storage", "memory", "storage"];

pub(crate) const KIND: Kind = Kind {
    kind: "ResourceQuota",
    plural: "resourcequotas",
    singular: "resourcequota",
    short_names: &["quota"],
    status: true,
    columns: &COLUMNS,
    default: |new, _| {
        ensure_object(new, "spec");
        ensure_object(new, "status");
    },
    validate,
    ..Kind::BASE
};

const COLUMNS: [Column; 4] = [
    NAME,
    column(
        "Request",
        "Request represents a minimum amount of cpu/memory that a container may consume.",
        |quota, _| json!(usage(quota, |name| !name.starts_with("limits"))),
    ),
    column(
        "Limit",
        "Limits control the maximum amount of cpu/memory that a container may use independent of contention \
         on the node.",
        |quota, _| json!(usage(quota, |name| name.starts_with("limits"))),
    ),
    AGE,
];

/// Formats the usage of the resources that `include` selects, as in `cpu: 0/1, pods: 1/3`.
fn usage(quota: &Value, include: fn(&str) -> bool) -> String {
    let status = &quota["status"];
    let mut hard: Vec<(&String, &str)> = status.entries("hard").collect();
    hard.retain(|(name, _)| include(name));
    hard.compact_sort();

    let mut texts = Vec::new();
    for (name, hard) in hard {
        let used = match status["used"].text(name) {
            "" => "0",
            used => used,
        };
        texts.push(format!("{name}: {used}/{hard}"));
    }

    texts.join(", ")
}

fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let spec = Field::of(new, "spec");
    let hard = spec.get("hard");
    let mut errors: Vec<FieldError> = spec
        .value
        .entries("hard")
        .flat_map(|(name, amount)| validate_amount(&hard, name, amount))
        .collect();

    let scopes = spec.get("scopes");
    let names: Vec<&str> = scopes.items().map(|scope| scope.text()).collect();
    if names.iter().any(|scope| !SCOPES.contains(scope)) {
        errors.push(scopes.invalid_json("unsupported scope"));
    }

    let has_conflict = CONFLICTS
        .iter()
        .any(|pair| pair.iter().all(|scope| names.contains(scope)));
    if has_conflict {
        errors.push(scopes.invalid_json("conflicting scopes"));
    }

    let only_pods = spec.value.entries("hard").all(|(name, _)| name == "pods");
    let only_claims = spec.value.entries("hard").all(|(name, _)| {
        !is_standard(name) || matches!(name.as_str(), "persistentvolumeclaims" | "requests.storage")
    });
    let needs_pods = names.contains(&"BestEffort");
    let needs_claims = names.contains(&"VolumeAttributesClass");
    if (needs_pods && !only_pods) || (needs_claims && !only_claims) {
        errors.push(scopes.invalid_json("unsupported scope applied to resource"));
    }

    if old.is_some_and(|old| old["spec"].list("scopes") != spec.value.list("scopes")) {
        errors.push(scopes.invalid_json("field is immutable"));
    }

    errors
}

/// Whether a resource name needs no domain.
pub(super) fn is_standard(name: &str) -> bool {
    let resource = ["requests.", "limits."]
        .iter()
        .find_map(|part| name.strip_prefix(part));
    QUANTITY_RESOURCES.contains(&resource.unwrap_or(name))
        || name.contains("hugepages-")
        || COUNT_RESOURCES.contains(&name)
}

fn validate_amount(hard: &Field<'_>, name: &str, amount: &str) -> Vec<FieldError> {
    let path = hard.path.key(name);
    let mut errors = check_text(&path, name, names::qualified_name);
    if !name.contains('/') && !is_standard(name) {
        for detail in [
            "must be a standard resource type or fully qualified",
            "must be a standard resource for quota",
        ] {
            errors.push(FieldError::invalid(path.clone(), name, detail));
        }
    }

    let nano = nano_quantity(amount).unwrap_or_default();
    if nano < 0 {
        errors.push(FieldError::invalid(
            path,
            amount,
            "must be greater than or equal to 0",
        ));
    } else if COUNT_RESOURCES.contains(&name) && nano % 1_000_000_000 != 0 {
        errors.push(FieldError::invalid(path, amount, "must be an integer"));
    }

    errors
}
