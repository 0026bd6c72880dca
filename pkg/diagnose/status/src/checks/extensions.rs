//! Webhooks and APIServices that are down, the requests that fail as a result, and policies that block
//! svcnet.

use std::collections::BTreeSet;

use svcnet_join::extensions::WebhookCaller;
use svcnet_model::read::service;
use svcnet_model::types::ObjectKey;
use svcnet_why::cluster::is_replaced;

use super::ServiceIndex;
use crate::abbreviated_list;
use crate::catalogue::FindingId as Id;
use crate::extensions::{Conversion, Denial, Extensions, UnavailableApi, Webhook};
use crate::finding::{Finding, ObjectRef, Remedy};

/// Why a webhook is considered down.
enum Outage {
    /// Its Service cannot receive calls.
    Service(String),
    /// It may have recovered since the server last called it.
    LastCall(String),
}

pub(super) fn check(extensions: &Extensions, index: &ServiceIndex<'_>) -> Vec<Finding> {
    let mut found = Vec::new();
    for webhook in &extensions.webhooks {
        let caller = WebhookCaller::Admission {
            webhook: webhook.name.clone(),
            configuration_kind: webhook.configuration_kind.to_string(),
            configuration: webhook.configuration.clone(),
        };
        if let Some(outage) = outage(extensions, index, &caller, webhook.service.as_ref()) {
            found.push(webhook_finding(webhook, outage));
        }
    }

    for conversion in &extensions.conversions {
        let caller = WebhookCaller::Conversion {
            definition: conversion.definition.clone(),
        };
        if let Some(outage) = outage(extensions, index, &caller, conversion.service.as_ref()) {
            found.push(conversion_finding(conversion, outage));
        }
    }

    found.extend(extensions.unavailable_apis.iter().map(api_service_finding));

    let by_policy = extensions
        .denials
        .chunk_by(|a, b| a.kind == b.kind && a.policy == b.policy);
    found.extend(by_policy.filter_map(policy_finding));
    found
}

fn outage(
    extensions: &Extensions,
    index: &ServiceIndex<'_>,
    caller: &WebhookCaller,
    key: Option<&ObjectKey>,
) -> Option<Outage> {
    if let Some(key) = key {
        let Some(found) = index.get(key) else {
            return Some(Outage::Service(format!("its Service {key} does not exist")));
        };
        if service::external_name(found).is_none() && !index.has_endpoints(key) {
            // The server does not call the webhooks of components that it replaces.
            if is_replaced(found) {
                return None;
            }
            return Some(Outage::Service(format!(
                "its Service {key} has no ready endpoint"
            )));
        }
    }

    let caller = caller.to_string();
    let failure = extensions
        .failures
        .iter()
        .find(|failure| failure.caller == caller)?;
    Some(Outage::LastCall(format!(
        "its last call failed: {}",
        failure.message
    )))
}

fn webhook_finding(webhook: &Webhook, outage: Outage) -> Finding {
    let (id, cause) = match outage {
        Outage::Service(cause) if webhook.ignores_failure => (Id::WebhookBypassed, cause),
        Outage::Service(cause) => (Id::WebhookDown, cause),
        Outage::LastCall(cause) => (Id::WebhookCallFailed, cause),
    };

    let resources = if webhook
        .resources
        .iter()
        .any(|resource| resource == "*" || resource == "*/*")
    {
        "all resources".to_string()
    } else {
        abbreviated_list(&webhook.resources)
    };
    let effect = if webhook.ignores_failure {
        "bypass it"
    } else {
        "are rejected"
    };

    let Webhook {
        configuration_kind: kind,
        configuration,
        name,
        ..
    } = webhook;
    let cause = format!("webhook {name}: {cause}. Matching writes of {resources} {effect}");
    let delete = format!("kubectl delete {} {configuration}", kind.to_lowercase());
    Finding::new(id, ObjectRef::new(kind, configuration), cause)
        .remedy(Remedy::with_command("repair the webhook, or remove it", delete))
}

fn conversion_finding(conversion: &Conversion, outage: Outage) -> Finding {
    let (id, cause) = match outage {
        Outage::Service(cause) => (Id::ConversionWebhookDown, cause),
        Outage::LastCall(cause) => (Id::WebhookCallFailed, cause),
    };

    let name = &conversion.definition;
    let cause =
        format!("conversion webhook of {name}: {cause}. Requests fail unless they use the stored version");
    // Deleting the definition would delete its objects.
    Finding::new(id, ObjectRef::new("CustomResourceDefinition", name), cause)
        .remedy("repair the operator that serves the webhook")
}

fn api_service_finding(UnavailableApi { name, message }: &UnavailableApi) -> Finding {
    let cause = format!(
        "APIService {name} is unavailable: {message}. Requests for its API fail, and discovery is incomplete"
    );
    Finding::new(
        Id::ApiServiceUnavailable,
        ObjectRef::new("APIService", name),
        cause,
    )
    .remedy(Remedy::with_command(
        "repair its server, or remove it",
        format!("kubectl delete apiservice {name}"),
    ))
}

fn policy_finding(denials: &[Denial]) -> Option<Finding> {
    let Denial {
        kind,
        policy,
        message,
        ..
    } = denials.last()?;
    let objects: BTreeSet<String> = denials
        .iter()
        .map(|denial| format!("{} {}", denial.resource, denial.name))
        .collect();

    let cause = format!(
        "policy {policy} keeps nodes or controllers from writing {}. Last denial: {message}",
        abbreviated_list(&objects)
    );
    let object = ObjectRef::new(kind.as_deref().unwrap_or("ValidatingAdmissionPolicy"), policy);
    Some(Finding::new(Id::PolicyDeniesWrites, object, cause).remedy(Id::PolicyDeniesWrites.remedy()))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use k8s_openapi::api::core::v1::Service;
    use serde_json::{Value, json};
    use svcnet_why::Cluster;

    use super::*;
    use crate::extensions::Failure;

    fn service(name: &str, annotations: &Value) -> Arc<Service> {
        let metadata = json!({"namespace": "ops", "name": name, "annotations": annotations});
        Arc::new(serde_json::from_value(json!({"metadata": metadata})).unwrap())
    }

    /// Checks against the Services `up`, `down` and `replaced`.
    fn findings(extensions: &Extensions) -> Vec<Finding> {
        let slice = json!({
            "metadata": {"namespace": "ops", "labels": {"kubernetes.io/service-name": "up"}},
            "addressType": "IPv4",
            "endpoints": [{"addresses": ["10.244.0.2"]}],
        });
        let cluster = Cluster {
            services: vec![
                service("up", &json!({})),
                service("down", &json!({})),
                service("replaced", &json!({"svcnet.io/replaced-by": "ingress"})),
            ],
            slices: vec![Arc::new(serde_json::from_value(slice).unwrap())],
            ..Cluster::default()
        };
        check(extensions, &ServiceIndex::of(&cluster))
    }

    /// The webhook `check.test` of the configuration `guard`.
    fn with_webhook(service: &str, failure_policy: &str) -> Extensions {
        let configuration = json!({
            "metadata": {"name": "guard"},
            "webhooks": [{
                "name": "check.test",
                "failurePolicy": failure_policy,
                "rules": [{"resources": ["pods"]}],
                "clientConfig": {"service": {"namespace": "ops", "name": service}},
            }],
        });
        Extensions {
            webhooks: Webhook::all("ValidatingWebhookConfiguration", &configuration),
            ..Extensions::default()
        }
    }

    /// The last call of the webhook `check.test` of a configuration has failed.
    fn with_failed_call(configuration: &str) -> Extensions {
        let failure = Failure {
            caller: format!("admission webhook check.test of ValidatingWebhookConfiguration {configuration}"),
            message: "unknown issuer".to_string(),
        };
        Extensions {
            failures: vec![failure],
            ..with_webhook("up", "Fail")
        }
    }

    #[track_caller]
    fn assert_reported(extensions: &Extensions, id: Id, expected_text: &str) {
        let found = findings(extensions);

        assert_eq!(found[0].id, id);
        assert!(found[0].text.contains(expected_text), "{}", found[0].text);
        assert_eq!(
            found[0].command.as_deref(),
            Some("kubectl delete validatingwebhookconfiguration guard")
        );
    }

    #[test]
    fn a_webhook_is_reported_with_its_cause_and_effect() {
        assert_eq!(findings(&with_failed_call("other")), []);
        assert_eq!(findings(&with_webhook("replaced", "Fail")), []);

        let missing = "ops/gone does not exist. Matching writes of pods are rejected";
        assert_reported(&with_webhook("gone", "Fail"), Id::WebhookDown, missing);
        assert_reported(
            &with_webhook("down", "Fail"),
            Id::WebhookDown,
            "has no ready endpoint",
        );
        assert_reported(
            &with_webhook("down", "Ignore"),
            Id::WebhookBypassed,
            "pods bypass it",
        );
        assert_reported(
            &with_failed_call("guard"),
            Id::WebhookCallFailed,
            "unknown issuer",
        );
    }

    fn api(status: &str) -> Option<UnavailableApi> {
        let conditions = json!([{"type": "Available", "status": status, "message": "no endpoints"}]);
        UnavailableApi::of(
            &json!({"metadata": {"name": "v1.shop.test"}, "status": {"conditions": conditions}}),
        )
    }

    fn conversion(service: &str) -> Conversion {
        Conversion {
            definition: "carts.shop.test".to_string(),
            service: Some(ObjectKey::new("ops", service)),
        }
    }

    #[test]
    fn conversion_webhooks_and_api_services_are_reported() {
        let found = findings(&Extensions {
            conversions: vec![conversion("up"), conversion("down")],
            unavailable_apis: [api("True"), api("False")].into_iter().flatten().collect(),
            ..Extensions::default()
        });

        let ids: Vec<_> = found.iter().map(|finding| finding.id).collect();
        assert_eq!(ids, [Id::ConversionWebhookDown, Id::ApiServiceUnavailable]);
        assert_eq!(found[0].command, None);
    }
}
