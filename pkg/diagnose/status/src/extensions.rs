//! The webhooks, CustomResourceDefinitions and APIServices of a cluster. Kinds that the user may not list
//! yield no findings.

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::Deserialize;
use serde_json::Value;
use svcnet_model::meta;
use svcnet_model::read::extension::{self, WebhookRule};
use svcnet_model::types::ObjectKey;

#[derive(Debug, Clone, Default)]
pub(crate) struct Extensions {
    pub(crate) webhooks: Vec<Webhook>,
    pub(crate) conversions: Vec<Conversion>,
    /// The definitions, or `None` if they could not be listed.
    pub(crate) definitions: Option<Vec<Definition>>,
    pub(crate) unavailable_apis: Vec<UnavailableApi>,
    pub(crate) failures: Vec<Failure>,
    pub(crate) denials: Vec<Denial>,
}

/// An admission webhook.
#[derive(Debug, Clone)]
pub(crate) struct Webhook {
    pub(crate) configuration_kind: &'static str,
    pub(crate) configuration: String,
    pub(crate) name: String,
    /// The webhook's Service, or `None` if it is called by URL.
    pub(crate) service: Option<ObjectKey>,
    pub(crate) ignores_failure: bool,
    pub(crate) resources: BTreeSet<String>,
    pub(crate) intercepts_agent_queries: bool,
}

/// The conversion webhook of a CustomResourceDefinition.
#[derive(Debug, Clone)]
pub(crate) struct Conversion {
    pub(crate) definition: String,
    pub(crate) service: Option<ObjectKey>,
}

#[derive(Debug, Clone)]
pub(crate) struct UnavailableApi {
    pub(crate) name: String,
    pub(crate) message: String,
}

/// A caller in the API server whose last call failed.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Failure {
    pub(crate) caller: String,
    pub(crate) message: String,
}

/// A recent write of a node or controller that an admission policy has denied.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Denial {
    /// The kind of the policy. Servers that have only validating ones omit it.
    pub(crate) kind: Option<String>,
    pub(crate) policy: String,
    pub(crate) resource: String,
    pub(crate) name: String,
    pub(crate) message: String,
}

#[derive(Deserialize)]
pub(crate) struct Calls {
    failures: Vec<Failure>,
    /// The webhooks of replaced components, as `CONFIGURATION/WEBHOOK`.
    #[serde(default)]
    skipped: Vec<String>,
    /// Grouped by policy, oldest first.
    #[serde(default)]
    denials: Vec<Denial>,
}

/// A CustomResourceDefinition without its schemas, which can have megabytes.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Definition {
    pub(crate) metadata: DefinitionMetadata,
    spec: DefinitionSpec,
    status: Value,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct DefinitionMetadata {
    pub(crate) name: String,
    pub(crate) deletion_timestamp: Option<Time>,
    pub(crate) finalizers: Vec<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct DefinitionSpec {
    conversion: Value,
}

impl Extensions {
    /// Adds what the server reports about its calls.
    pub(crate) fn add_calls(&mut self, calls: Calls) {
        let skipped = calls.skipped;
        self.webhooks
            .retain(|webhook| !skipped.contains(&format!("{}/{}", webhook.configuration, webhook.name)));
        self.failures = calls.failures;
        self.denials = calls.denials;
    }
}

impl Webhook {
    pub(crate) fn all(configuration_kind: &'static str, configuration: &Value) -> Vec<Self> {
        let mut webhooks = Vec::new();
        for webhook in extension::admission_webhooks(configuration) {
            let resources: BTreeSet<String> = webhook
                .rules
                .iter()
                .flat_map(|rule| &rule.resources)
                .map(ToString::to_string)
                .collect();
            // A webhook without rules is never called.
            if resources.is_empty() {
                continue;
            }

            webhooks.push(Self {
                configuration_kind,
                configuration: meta::name(configuration).to_string(),
                name: webhook.name.to_string(),
                service: webhook.service,
                ignores_failure: webhook.ignores_failure,
                resources,
                intercepts_agent_queries: webhook.rules.iter().any(matches_port_forwarding),
            });
        }
        webhooks
    }
}

impl Definition {
    /// The message with which the API server reports that it cannot delete the definition's objects.
    pub(crate) fn deletion_failure(&self) -> Option<&str> {
        extension::instance_deletion_failure(&self.status)
    }
}

impl Conversion {
    pub(crate) fn of(definition: &Definition) -> Option<Self> {
        let webhook = extension::conversion_webhook(&definition.spec.conversion)?;
        Some(Self {
            service: webhook.service,
            definition: definition.metadata.name.clone(),
        })
    }
}

impl UnavailableApi {
    pub(crate) fn of(api_service: &Value) -> Option<Self> {
        let message = extension::unavailable_message(api_service)?;
        Some(Self {
            name: meta::name(api_service).to_string(),
            message: message.to_string(),
        })
    }
}

/// Whether a rule matches the port-forwarding through which commands query agents.
fn matches_port_forwarding(rule: &WebhookRule<'_>) -> bool {
    contains_any(&rule.operations, &["*", "CONNECT"])
        && contains_any(&rule.api_groups, &["*", ""])
        && contains_any(
            &rule.resources,
            &["*/*", "pods/*", "*/portforward", "pods/portforward"],
        )
}

fn contains_any(list: &[&str], values: &[&str]) -> bool {
    list.iter().any(|item| values.contains(item))
}
