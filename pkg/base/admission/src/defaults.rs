//! The defaults of kube-apiserver (pkg/apis/admissionregistration/v1/defaults.go).

use serde_json::{Value, json};
use svcnet_api::Kind;

/// Fills in the missing fields of a webhook configuration, policy or binding. Other kinds are left alone.
pub fn default(kind: &Kind, new: &mut Value) {
    if kind.group != crate::GROUP {
        return;
    }

    for webhook in items(new, "webhooks") {
        criteria(webhook);
        set(webhook, "failurePolicy", json!("Fail"));
        set(webhook, "timeoutSeconds", json!(10));
        if kind.kind == "MutatingWebhookConfiguration" {
            set(webhook, "reinvocationPolicy", json!("Never"));
        }

        if let Some(service) = webhook.pointer_mut("/clientConfig/service") {
            set(service, "port", json!(443));
        }
    }

    if matches!(kind.kind, "MutatingAdmissionPolicy" | "ValidatingAdmissionPolicy") {
        set(new, "spec", json!({}));
        if let Some(spec) = new.get_mut("spec") {
            set(spec, "failurePolicy", json!("Fail"));
            omit_empty_lists(spec);
        }
    }

    for pointer in ["/spec/matchConstraints", "/spec/matchResources"] {
        if let Some(resources) = new.pointer_mut(pointer) {
            criteria(resources);
        }
    }
}

fn criteria(criteria: &mut Value) {
    set(criteria, "matchPolicy", json!("Equivalent"));
    set(criteria, "namespaceSelector", json!({}));
    set(criteria, "objectSelector", json!({}));

    for list in ["rules", "resourceRules", "excludeResourceRules"] {
        for rule in items(criteria, list) {
            set(rule, "scope", json!("*"));
        }
    }
}

/// Go omits them, and a policy needs only one of `validations` and `auditAnnotations`.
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

/// All these fields are pointers in Go, so an empty string is a value.
fn set(object: &mut Value, name: &str, value: Value) {
    if let Some(fields) = object.as_object_mut()
        && fields.get(name).is_none_or(Value::is_null)
    {
        fields.insert(name.to_string(), value);
    }
}
