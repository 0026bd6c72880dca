//! Finds out whether the API serves ClusterNetworkPolicies.

use std::time::Duration;

use kube::Resource as _;
use kube::api::{DynamicObject, ListParams};
use serde::Deserialize;
use svcnet_model::cluster_policy::{DEFINITION, GROUP, PLURAL, VERSION};
use svcnet_runtime::undecodable::is_placeholder;
use svcnet_runtime::{ResourceName, lenient, reason};
use tokio::time::timeout;

pub(super) const DEFINITIONS: ResourceName = ResourceName {
    group: "apiextensions.k8s.io",
    version: "v1",
    kind: "CustomResourceDefinition",
    plural: "customresourcedefinitions",
};
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Availability {
    Absent,
    Served,
    /// The definition exists, but does not serve the version that svcnet reads.
    OtherVersion,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum RequestError {
    #[error("{0}")]
    Forbidden(String),
    #[error("the API does not serve them")]
    NotFound,
    #[error("the API has not responded")]
    Timeout,
    #[error("{0}")]
    Failed(String),
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Definition {
    spec: DefinitionSpec,
    status: DefinitionStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct DefinitionSpec {
    versions: Vec<Version>,
}

#[derive(Deserialize)]
struct Version {
    name: String,
    served: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct DefinitionStatus {
    conditions: Option<Vec<Condition>>,
}

#[derive(Deserialize)]
struct Condition {
    r#type: String,
    status: String,
}

#[derive(Deserialize)]
struct List {
    items: Vec<DynamicObject>,
}

pub(super) fn selector() -> String {
    format!("metadata.name={DEFINITION}")
}

/// Requests the definition.
pub(super) async fn read(client: &kube::Client) -> Result<Availability, RequestError> {
    let definition = first(client, DEFINITIONS, Some(selector())).await?;
    Ok(definition.as_ref().map_or(Availability::Absent, availability))
}

/// Looks for the kind in the API's discovery, which all authenticated users may read.
pub(super) async fn discover(client: &kube::Client) -> Result<Availability, RequestError> {
    match send(client.list_api_group_resources(&format!("{GROUP}/{VERSION}"))).await {
        Ok(list) if list.resources.iter().any(|resource| resource.name == PLURAL) => Ok(Availability::Served),
        Ok(_) | Err(RequestError::NotFound) => Ok(Availability::Absent),
        Err(error) => Err(error),
    }
}

/// Requests the first object of a list.
pub(super) async fn first(
    client: &kube::Client,
    name: ResourceName,
    field_selector: Option<String>,
) -> Result<Option<DynamicObject>, RequestError> {
    let path = DynamicObject::url_path(&name.into(), None);
    let params = ListParams {
        field_selector,
        ..ListParams::default().limit(1)
    };

    let text = send(lenient::list_text(client, &path, &params)).await?;
    let list: List = serde_json::from_str(&text).map_err(|error| RequestError::Failed(error.to_string()))?;
    Ok(list.items.into_iter().next())
}

async fn send<T>(request: impl Future<Output = Result<T, kube::Error>>) -> Result<T, RequestError> {
    match timeout(REQUEST_TIMEOUT, request).await {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(kube::Error::Api(status))) if status.code == 403 => {
            Err(RequestError::Forbidden(status.message))
        }
        Ok(Err(kube::Error::Api(status))) if status.code == 404 => Err(RequestError::NotFound),
        Ok(Err(error)) => Err(RequestError::Failed(reason(&error))),
        Err(_) => Err(RequestError::Timeout),
    }
}

/// A definition that does not decode may be served.
pub(super) fn availability(definition: &DynamicObject) -> Availability {
    if is_placeholder(&definition.metadata) {
        return Availability::Served;
    }
    let Ok(Definition { spec, status }) = Definition::deserialize(&definition.data) else {
        return Availability::Served;
    };

    let mut conditions = status.conditions.iter().flatten();
    if !conditions.any(|condition| condition.r#type == "Established" && condition.status == "True") {
        Availability::Absent
    } else if spec
        .versions
        .iter()
        .any(|version| version.name == VERSION && version.served)
    {
        Availability::Served
    } else {
        Availability::OtherVersion
    }
}
