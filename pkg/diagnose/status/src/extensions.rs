//! The webhooks and APIServices of a cluster. Kinds that the user may not list are treated as empty.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use svcnet_api::Fields as _;
use svcnet_api::types::ObjectKey;

/// Only svcnet's API server has this endpoint.
const CALLS_PATH: &str = "/svcnet/v1/extensions";

#[derive(Debug, Default)]
pub(crate) struct Extensions {
    pub(crate) webhooks: Vec<Webhook>,
    pub(crate) conversions: Vec<Conversion>,
    pub(crate) unavailable_apis: Vec<UnavailableApi>,
    pub(crate) failures: Vec<Failure>,
}

/// An admission webhook.
#[derive(Debug)]
pub(crate) struct Webhook {
    pub(crate) configuration_kind: &'static str,
    pub(crate) configuration: String,
    pub(crate) name: String,
    /// `None` for a URL.
    pub(crate) service: Option<ObjectKey>,
    pub(crate) ignores_failure: bool,
    pub(crate) resources: BTreeSet<String>,
}

/// The conversion webhook of a CustomResourceDefinition.
#[derive(Debug)]
pub(crate) struct Conversion {
    pub(crate) definition: String,
    pub(crate) service: Option<ObjectKey>,
}

#[derive(Debug)]
pub(crate) struct UnavailableApi {
    pub(crate) name: String,
    pub(crate) message: String,
}

/// A caller in the API server whose last call failed.
#[derive(Debug, Deserialize)]
pub(crate) struct Failure {
    pub(crate) caller: String,
    pub(crate) message: String,
}

#[derive(Deserialize)]
struct List<T> {
    items: Vec<T>,
}

#[derive(Deserialize)]
struct Calls {
    failures: Vec<Failure>,
    /// The webhooks of replaced components, as `CONFIGURATION/WEBHOOK`.
    #[serde(default)]
    skipped: Vec<String>,
}

/// A CustomResourceDefinition without its schemas, which can have megabytes.
#[derive(Deserialize)]
struct Definition {
    metadata: Name,
    spec: DefinitionSpec,
}

#[derive(Deserialize)]
struct Name {
    name: String,
}

#[derive(Deserialize)]
struct DefinitionSpec {
    #[serde(default)]
    conversion: Value,
}

impl Extensions {
    pub(crate) async fn read(client: &kube::Client) -> Self {
        let (mutating, validating, apis, definitions) = tokio::join!(
            list::<Value>(
                client,
                "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations"
            ),
            list::<Value>(
                client,
                "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations"
            ),
            list::<Value>(client, "/apis/apiregistration.k8s.io/v1/apiservices"),
            list::<Definition>(client, "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"),
        );

        let mutating = mutating
            .iter()
            .flat_map(|object| Webhook::all("MutatingWebhookConfiguration", object));
        let validating = validating
            .iter()
            .flat_map(|object| Webhook::all("ValidatingWebhookConfiguration", object));
        let mut found = Self {
            webhooks: mutating.chain(validating).collect(),
            conversions: definitions.into_iter().filter_map(Conversion::of).collect(),
            unavailable_apis: apis.iter().filter_map(UnavailableApi::of).collect(),
            failures: Vec::new(),
        };

        if !(found.webhooks.is_empty() && found.conversions.is_empty())
            && let Some(Calls { failures, skipped }) = get(client, CALLS_PATH).await
        {
            let is_called =
                |webhook: &Webhook| !skipped.contains(&format!("{}/{}", webhook.configuration, webhook.name));
            found.webhooks.retain(is_called);
            found.failures = failures;
        }
        found
    }
}

impl Webhook {
    pub(crate) fn all(configuration_kind: &'static str, configuration: &Value) -> Vec<Self> {
        let webhooks = configuration.list("webhooks").iter().map(|webhook| {
            let resources = webhook
                .list("rules")
                .iter()
                .flat_map(|rule| rule.list("resources"));
            Self {
                configuration_kind,
                configuration: configuration["metadata"].text("name").to_string(),
                name: webhook.text("name").to_string(),
                service: service_of(&webhook["clientConfig"]),
                ignores_failure: webhook["failurePolicy"] == "Ignore",
                resources: resources.filter_map(Value::as_str).map(str::to_string).collect(),
            }
        });
        // A webhook without rules is never called.
        webhooks.filter(|webhook| !webhook.resources.is_empty()).collect()
    }
}

impl Conversion {
    fn of(definition: Definition) -> Option<Self> {
        let conversion = &definition.spec.conversion;
        (conversion["strategy"] == "Webhook").then(|| Self {
            service: service_of(&conversion["webhook"]["clientConfig"]),
            definition: definition.metadata.name,
        })
    }
}

impl UnavailableApi {
    pub(crate) fn of(api_service: &Value) -> Option<Self> {
        let mut conditions = api_service["status"].list("conditions").iter();
        let condition = conditions
            .find(|condition| condition["type"] == "Available" && condition["status"] == "False")?;
        Some(Self {
            name: api_service["metadata"].text("name").to_string(),
            message: condition.text("message").to_string(),
        })
    }
}

fn service_of(client_config: &Value) -> Option<ObjectKey> {
    let service = client_config
        .get("service")
        .filter(|service| service.is_object())?;
    Some(ObjectKey::new(service.text("namespace"), service.text("name")))
}

async fn list<T: DeserializeOwned>(client: &kube::Client, path: &str) -> Vec<T> {
    let list: Option<List<T>> = get(client, path).await;
    list.map_or_else(Vec::new, |list| list.items)
}

async fn get<T: DeserializeOwned>(client: &kube::Client, path: &str) -> Option<T> {
    let request = axum::http::Request::get(path).body(Vec::new()).ok()?;
    serde_json::from_str(&client.request_text(request).await.ok()?).ok()
}
