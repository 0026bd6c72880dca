//! Webhook configurations and admission policies. Only the types that they share with other kinds are
//! validated here: the rest needs a CEL compiler, and is in `svcnet-admission`.

use serde_json::{Value, json};

use crate::columns::{AGE, NAME, column};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::kinds::conditions;
use crate::rules::{Checks as _, Field, Fields};

const UNSET: &str = "<unset>";

const BASE: Kind = Kind {
    group: "admissionregistration.k8s.io",
    categories: &["api-extensions"],
    namespaced: false,
    revision_required: true,
    generation: true,
    validate,
    ..Kind::BASE
};

pub(crate) const MUTATING_WEBHOOKS: Kind = Kind {
    kind: "MutatingWebhookConfiguration",
    plural: "mutatingwebhookconfigurations",
    singular: "mutatingwebhookconfiguration",
    columns: &[NAME, WEBHOOKS, AGE],
    ..BASE
};

pub(crate) const VALIDATING_WEBHOOKS: Kind = Kind {
    kind: "ValidatingWebhookConfiguration",
    plural: "validatingwebhookconfigurations",
    singular: "validatingwebhookconfiguration",
    columns: &[NAME, WEBHOOKS, AGE],
    ..BASE
};

pub(crate) const POLICY: Kind = Kind {
    kind: "ValidatingAdmissionPolicy",
    plural: "validatingadmissionpolicies",
    singular: "validatingadmissionpolicy",
    status: true,
    status_keeps: &["labels", "annotations", "finalizers", "ownerReferences"],
    columns: &[NAME, VALIDATIONS, PARAM_KIND, AGE],
    ..BASE
};

pub(crate) const POLICY_BINDING: Kind = Kind {
    kind: "ValidatingAdmissionPolicyBinding",
    plural: "validatingadmissionpolicybindings",
    singular: "validatingadmissionpolicybinding",
    columns: &[NAME, POLICY_NAME, PARAM_REF, AGE],
    ..BASE
};

pub(crate) const MUTATING_POLICY: Kind = Kind {
    kind: "MutatingAdmissionPolicy",
    plural: "mutatingadmissionpolicies",
    singular: "mutatingadmissionpolicy",
    columns: &[NAME, MUTATIONS, PARAM_KIND, AGE],
    ..BASE
};

pub(crate) const MUTATING_POLICY_BINDING: Kind = Kind {
    kind: "MutatingAdmissionPolicyBinding",
    plural: "mutatingadmissionpolicybindings",
    singular: "mutatingadmissionpolicybinding",
    columns: &[NAME, POLICY_NAME, PARAM_REF, AGE],
    ..BASE
};

const WEBHOOKS: Column = Column {
    type_: "integer",
    ..column("Webhooks", "The number of webhooks.", |configuration, _| {
        json!(configuration.list("webhooks").len())
    })
};

const VALIDATIONS: Column = Column {
    type_: "integer",
    ..column("Validations", "The number of validation rules.", |policy, _| {
        json!(policy["spec"].list("validations").len())
    })
};

const MUTATIONS: Column = Column {
    type_: "integer",
    ..column("Mutations", "The number of mutations.", |policy, _| {
        json!(policy["spec"].list("mutations").len())
    })
};

const PARAM_KIND: Column = column(
    "ParamKind",
    "The kind of the parameters.",
    |policy, _| match &policy["spec"]["paramKind"] {
        Value::Null => json!(UNSET),
        kind => json!(format!("{}/{}", kind.text("apiVersion"), kind.text("kind"))),
    },
);

const POLICY_NAME: Column = column("PolicyName", "The policy that is bound.", |binding, _| {
    json!(binding["spec"].text("policyName"))
});

const PARAM_REF: Column = column("ParamRef", "The object with the parameters.", |binding, _| {
    let reference = &binding["spec"]["paramRef"];
    match (reference.text("namespace"), reference.text("name")) {
        (_, "") => match crate::selector::LabelSelector::from_json(&reference["selector"]) {
            Ok(selector) if reference.has("selector") => json!(selector.to_string()),
            _ => json!(UNSET),
        },
        ("", name) => json!(format!("*/{name}")),
        (namespace, name) => json!(format!("{namespace}/{name}")),
    }
});

/// Validates the label selectors and conditions of any kind of the group.
fn validate(new: &Value, _: Option<&Value>) -> Vec<FieldError> {
    let webhooks = Field::of(new, "webhooks");
    let spec = Field::of(new, "spec");
    let mut errors = spec.get("paramRef").get("selector").check_label_selector();

    let criteria = [spec.get("matchConstraints"), spec.get("matchResources")];
    for criteria in webhooks.items().chain(criteria) {
        errors.extend(criteria.get("namespaceSelector").check_label_selector());
        errors.extend(criteria.get("objectSelector").check_label_selector());
    }

    errors.extend(conditions::validate(&Field::of(new, "status").get("conditions")));
    errors
}
