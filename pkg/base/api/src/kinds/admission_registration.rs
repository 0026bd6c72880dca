//! Webhook configurations and admission policies. Their defaults and validation need a CEL compiler, and are in
//! `svcnet-admission`.

use serde_json::{Value, json};

use crate::columns::{AGE, NAME, column};
use crate::kind::{Column, Kind};
use crate::rules::Fields;

const UNSET: &str = "<unset>";

const BASE: Kind = Kind {
    group: "admissionregistration.k8s.io",
    categories: &["api-extensions"],
    namespaced: false,
    revision_required: true,
    generation: true,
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
