//! Fields of the objects that extend the API server: webhook configurations, CustomResourceDefinitions and
//! APIServices.

use serde_json::Value;

use crate::fields::Fields as _;
use crate::types::ObjectKey;

/// A webhook in a MutatingWebhookConfiguration or a ValidatingWebhookConfiguration.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct AdmissionWebhook<'a> {
    pub name: &'a str,
    /// `None` if the webhook is called by URL.
    pub service: Option<ObjectKey>,
    pub ignores_failure: bool,
    pub rules: Vec<WebhookRule<'a>>,
}

/// The requests for which a webhook is called. The lists may contain wildcards.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct WebhookRule<'a> {
    pub operations: Vec<&'a str>,
    pub api_groups: Vec<&'a str>,
    pub resources: Vec<&'a str>,
}

#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ConversionWebhook {
    /// `None` if the webhook is called by URL.
    pub service: Option<ObjectKey>,
}

pub fn admission_webhooks(configuration: &Value) -> impl Iterator<Item = AdmissionWebhook<'_>> {
    configuration
        .list("webhooks")
        .iter()
        .map(|webhook| AdmissionWebhook {
            name: webhook.text("name"),
            service: service_of(webhook),
            ignores_failure: webhook.text("failurePolicy") == "Ignore",
            rules: webhook.list("rules").iter().map(webhook_rule).collect(),
        })
}

/// Reads `spec.conversion` of a CustomResourceDefinition.
pub fn conversion_webhook(conversion: &Value) -> Option<ConversionWebhook> {
    if conversion.text("strategy") != "Webhook" {
        return None;
    }

    Some(ConversionWebhook {
        service: service_of(&conversion["webhook"]),
    })
}

/// Why the objects of a CustomResourceDefinition with this `status` cannot be deleted.
pub fn instance_deletion_failure(status: &Value) -> Option<&str> {
    let condition = status.list("conditions").iter().find(|condition| {
        condition.text("type") == "Terminating" && condition.text("reason") == "InstanceDeletionFailed"
    })?;
    Some(condition.text("message"))
}

/// Why an APIService is unavailable.
pub fn unavailable_message(api_service: &Value) -> Option<&str> {
    let condition = api_service["status"]
        .list("conditions")
        .iter()
        .find(|condition| condition.text("type") == "Available" && condition.text("status") == "False")?;
    Some(condition.text("message"))
}

fn service_of(webhook: &Value) -> Option<ObjectKey> {
    let service = &webhook["clientConfig"]["service"];
    if !service.is_object() {
        return None;
    }

    Some(ObjectKey::new(service.text("namespace"), service.text("name")))
}

fn webhook_rule(rule: &Value) -> WebhookRule<'_> {
    WebhookRule {
        operations: strings(rule.list("operations")),
        api_groups: strings(rule.list("apiGroups")),
        resources: strings(rule.list("resources")),
    }
}

fn strings(list: &[Value]) -> Vec<&str> {
    list.iter().filter_map(Value::as_str).collect()
}
