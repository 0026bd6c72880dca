//! The defaults of kube-apiserver (pkg/apis/admissionregistration/v1/defaults.go).

use serde_json::{Value, json};
use svcnet_api::Kind;

use crate::kind::AdmissionKind;

/// Fills in the missing fields of a webhook configuration, policy or binding. Other kinds are left alone.
pub fn default(kind: &Kind, new: &mut Value) {
    if kind.group != crate::GROUP {
        return;
    }

    let kind = AdmissionKind::from_name(kind.kind);
    for webhook in items(new, "webhooks") {
        default_criteria(webhook);
        set_default(webhook, "failurePolicy", json!("Fail"));
        set_default(webhook, "timeoutSeconds", json!(10));
        if kind == Some(AdmissionKind::MutatingWebhooks) {
            set_default(webhook, "reinvocationPolicy", json!("Never"));
        }

        if let Some(service) = webhook.pointer_mut("/clientConfig/service") {
            set_default(service, "port", json!(443));
        }
    }

    if matches!(
        kind,
        Some(AdmissionKind::MutatingPolicy | AdmissionKind::ValidatingPolicy)
    ) {
        set_default(new, "spec", json!({}));
        if let Some(spec) = new.get_mut("spec") {
            set_default(spec, "failurePolicy", json!("Fail"));
            omit_empty_lists(spec);
        }
    }

    for pointer in ["/spec/matchConstraints", "/spec/matchResources"] {
        if let Some(resources) = new.pointer_mut(pointer) {
            default_criteria(resources);
        }
    }
}

fn default_criteria(criteria: &mut Value) {
    set_default(criteria, "matchPolicy", json!("Equivalent"));
    set_default(criteria, "namespaceSelector", json!({}));
    set_default(criteria, "objectSelector", json!({}));

    for list in ["rules", "resourceRules", "excludeResourceRules"] {
        for rule in items(criteria, list) {
            set_default(rule, "scope", json!("*"));
        }
    }
}

/// Removes empty lists, as Go does. A policy needs only one of `validations` and `auditAnnotations`.
fn omit_empty_lists(spec: &mut Value) {
    if let Some(fields) = spec.as_object_mut() {
        fields.retain(|_, value| !value.as_array().is_some_and(Vec::is_empty));
    }
}

fn items<'a>(object: &'a mut Value, name: &str) -> &'a mut [Value] {
    match object.get_mut(name) {
        Some(Value::Array(items)) => items,
        _ => &mut [],
    }
}

/// Sets a missing or null field. An empty string is kept, because all these fields are pointers in Go.
fn set_default(object: &mut Value, name: &str, value: Value) {
    if let Some(fields) = object.as_object_mut()
        && fields.get(name).is_none_or(Value::is_null)
    {
        fields.insert(name.to_string(), value);
    }
}
