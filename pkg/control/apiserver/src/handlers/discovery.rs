//! Discovery: which groups, versions and kinds the server has.
//!
//! The documents are built for each request from the table of kinds, the catalog, and the last probes of
//! extension API servers.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, State};
use axum::response::Response;
use axum::routing::get;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::HeaderMap;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use svcnet_api::wellknown::API_PORT;
use svcnet_api::{Kind, registry};

use super::reviews::Review;
use super::{openapi, resource_metrics, verbs};
use crate::aggregation::{Api, METRICS_GROUP, METRICS_VERSION, Resource};
use crate::http::errors::not_found;
use crate::http::{ErrorResponse, negotiate, response};
use crate::object::Verb;
use crate::pki::hex;
use crate::registry::catalog::Catalog;
use crate::server::Server;

/// The Kubernetes version of the API, by which kubectl's dispatchers choose a client.
pub const VERSION: &str = concat!("v", svcnet_api::kubernetes_version!(), ".0+svcnet");

const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

pub(super) fn routes() -> Router<Arc<Server>> {
    Router::new()
        .route("/", get(paths))
        .route("/version", get(version))
        .route("/api", get(core))
        .route("/api/{version}", get(core_resources))
        .route("/apis", get(groups))
        .route("/apis/{group}", get(group))
        .route("/apis/{group}/{version}", get(group_resources))
}

fn apis(server: &Server) -> Vec<Api> {
    server.aggregator.apis(&server.registry.catalog.custom_kinds())
}

fn by_group(apis: &[Api]) -> impl Iterator<Item = (&str, &[Api])> {
    apis.chunk_by(|a, b| a.group == b.group)
        .filter_map(|versions| Some((versions.first()?.group.as_str(), versions)))
}

async fn paths(State(server): State<Arc<Server>>) -> Response {
    let mut paths = vec!["/api".to_string(), "/apis".to_string()];
    paths.extend(apis(&server).iter().map(|api| format!("/{}", api.path())));

    let others = [
        "/healthz",
        "/livez",
        "/metrics",
        "/openapi/v2",
        "/openapi/v3",
        "/readyz",
        "/version",
    ];
    paths.extend(others.map(str::to_string));
    response::json(200, &json!({"paths": paths}))
}

async fn version() -> Response {
    let minor = svcnet_api::kubernetes_version!().trim_start_matches("1.");
    let version = json!({
        "major": "1",
        "minor": minor,
        "emulationMajor": "1",
        "emulationMinor": minor,
        "gitVersion": VERSION,
        "gitCommit": "",
        "gitTreeState": "clean",
        "buildDate": "1970-01-01T00:00:00Z",
        "goVersion": "",
        "compiler": "rustc",
        "platform": "linux/amd64",
    });
    response::json(200, &version)
}

async fn core(State(server): State<Arc<Server>>, headers: HeaderMap) -> Response {
    if negotiate::aggregated_discovery(&headers) {
        return aggregated(&server, &headers, str::is_empty);
    }

    let address = server.registry.servers.address().to_string();
    let port = server
        .config
        .listen
        .first()
        .map_or(API_PORT, std::net::SocketAddr::port);
    let server_address = json!({"clientCIDR": "0.0.0.0/0", "serverAddress": format!("{address}:{port}")});
    let versions =
        json!({"kind": "APIVersions", "versions": ["v1"], "serverAddressByClientCIDRs": [server_address]});
    response::json(200, &versions)
}

async fn core_resources(
    State(server): State<Arc<Server>>,
    Path(version): Path<String>,
) -> Result<Response, ErrorResponse> {
    let mut resources = local_resources("", &version, &[]);
    add_storage_hashes(&server.registry.catalog, "", &version, &mut resources);
    resource_list(&version, &resources)
}

async fn groups(State(server): State<Arc<Server>>, headers: HeaderMap) -> Response {
    if negotiate::aggregated_discovery(&headers) {
        return aggregated(&server, &headers, |group| !group.is_empty());
    }

    let apis = apis(&server);
    let groups: Vec<Value> = by_group(&apis)
        .filter(|(name, _)| !name.is_empty())
        .map(|(name, versions)| api_group(name, versions))
        .collect();
    response::json(
        200,
        &json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": groups}),
    )
}

async fn group(
    State(server): State<Arc<Server>>,
    Path(name): Path<String>,
) -> Result<Response, ErrorResponse> {
    let apis = apis(&server);
    let (_, versions) = by_group(&apis)
        .find(|(group, _)| *group == name)
        .ok_or_else(not_found)?;

    let mut group = api_group(&name, versions);
    group["kind"] = "APIGroup".into();
    group["apiVersion"] = "v1".into();
    Ok(response::json(200, &group))
}

/// Requests for a remote group version are forwarded before they reach this handler.
async fn group_resources(
    State(server): State<Arc<Server>>,
    Path((group, version)): Path<(String, String)>,
) -> Result<Response, ErrorResponse> {
    let catalog = &server.registry.catalog;
    let mut resources = local_resources(&group, &version, &catalog.custom_kinds());
    add_storage_hashes(catalog, &group, &version, &mut resources);
    resource_list(&format!("{group}/{version}"), &resources)
}

fn api_group(group: &str, versions: &[Api]) -> Value {
    let versions: Vec<Value> = versions
        .iter()
        .map(|api| json!({"groupVersion": format!("{group}/{}", api.version), "version": api.version}))
        .collect();
    json!({"name": group, "versions": versions, "preferredVersion": versions.first()})
}

fn resource_list(group_version: &str, resources: &[Resource]) -> Result<Response, ErrorResponse> {
    if resources.is_empty() {
        return Err(not_found().into());
    }
    Ok(response::json(
        200,
        &json!({
            "kind": "APIResourceList",
            "apiVersion": "v1",
            "groupVersion": group_version,
            "resources": resources,
        }),
    ))
}

/// The resources of a group version that this server provides itself.
fn local_resources(group: &str, version: &str, custom: &[&Kind]) -> Vec<Resource> {
    if group == METRICS_GROUP && version == METRICS_VERSION {
        return resource_metrics::resources();
    }

    let mut resources = Vec::new();
    let kinds = registry::kinds()
        .iter()
        .chain(custom.iter().copied())
        .filter(|kind| kind.group == group && kind.version == version)
        .chain(verbs::unstored(group, version).map(|kind| -> &Kind { kind }));
    for kind in kinds {
        resources.push(Resource {
            name: kind.plural.to_string(),
            singular_name: kind.singular.to_string(),
            namespaced: kind.namespaced,
            kind: kind.kind.to_string(),
            verbs: verb_names(verbs::for_discovery(kind)),
            short_names: to_strings(kind.short_names),
            categories: to_strings(kind.categories),
            ..Resource::default()
        });
        for (subresource, verbs) in verbs::subresources(kind) {
            let foreign = verbs::subresource_kind(subresource);
            resources.push(Resource {
                name: format!("{}/{subresource}", kind.plural),
                namespaced: kind.namespaced,
                group: foreign.map_or("", |kind| kind.group).to_string(),
                version: foreign.map_or("", |kind| kind.version).to_string(),
                kind: verbs::kind_of(kind, subresource).to_string(),
                verbs: verb_names(verbs),
                ..Resource::default()
            });
        }
    }

    for review in Review::all() {
        let kind = review.kind;
        if kind.group == group && review.version == version {
            resources.push(Resource {
                name: kind.plural.to_string(),
                singular_name: kind.singular.to_string(),
                namespaced: kind.namespaced,
                kind: kind.kind.to_string(),
                verbs: to_strings(&["create"]),
                ..Resource::default()
            });
        }
    }

    resources
}

/// Sets `storageVersionHash`, which aggregated discovery does not have.
fn add_storage_hashes(catalog: &Catalog, group: &str, version: &str, resources: &mut [Resource]) {
    for resource in resources {
        let Some(kind) = catalog.by_resource(group, version, &resource.name) else {
            continue;
        };
        let stored = match kind.defined {
            Some(_) => storage_kind(catalog, kind),
            None => Some(kind.stored()),
        };
        resource.storage_version_hash = stored.map(storage_version_hash).unwrap_or_default();
    }
}

fn storage_kind(catalog: &Catalog, custom: &Kind) -> Option<&'static Kind> {
    let installed = catalog.installed(&custom.resource())?;
    let storage = installed.storage()?;
    Some(storage.kind())
}

/// As in k8s.io/apiserver, pkg/endpoints/discovery.
fn storage_version_hash(stored: &Kind) -> String {
    let digest = Sha256::digest(format!("{}/{}/{}", stored.group, stored.version, stored.kind));
    STANDARD.encode(&digest[..8])
}

fn verb_names(verbs: &[Verb]) -> Vec<String> {
    verbs.iter().map(Verb::to_string).collect()
}

fn to_strings(texts: &[&str]) -> Vec<String> {
    texts.iter().map(ToString::to_string).collect()
}

/// All resources of the selected groups in one document (`apidiscovery.k8s.io/v2`).
fn aggregated(server: &Server, headers: &HeaderMap, is_selected: fn(&str) -> bool) -> Response {
    let custom = server.registry.catalog.custom_kinds();

    // Each group is serialized immediately, because its parsed form is ten times as large.
    let apis = server.aggregator.apis(&custom);
    let items: Vec<String> = by_group(&apis)
        .filter(|(group, _)| is_selected(group))
        .map(|(group, versions)| {
            let versions: Vec<Value> = versions
                .iter()
                .map(|api| aggregated_version(server, api, &custom))
                .collect();
            json!({"metadata": {"name": group, "creationTimestamp": null}, "versions": versions}).to_string()
        })
        .collect();
    let list = format!(
        concat!(
            r#"{{"kind":"APIGroupDiscoveryList","apiVersion":"apidiscovery.k8s.io/v2","#,
            r#""metadata":{{}},"items":[{}]}}"#
        ),
        items.join(",")
    );

    let hash = hex(&Sha256::digest(&list));
    openapi::with_etag(&hash, headers, || response::new(200, AGGREGATED, list))
}

fn aggregated_version(server: &Server, api: &Api, custom: &[&Kind]) -> Value {
    let (resources, is_current) = match server.aggregator.remote(&api.group, &api.version) {
        Some(remote) => {
            let observed = remote.observed();
            (observed.resources, observed.is_current)
        }
        None => (local_resources(&api.group, &api.version, custom).into(), true),
    };

    let freshness = if is_current { "Current" } else { "Stale" };
    json!({"version": api.version, "resources": nest_subresources(api, &resources), "freshness": freshness})
}

/// Converts resources to the form of aggregated discovery, where each contains its subresources.
fn nest_subresources(api: &Api, resources: &[Resource]) -> Vec<Value> {
    let mut entries: Vec<Value> = Vec::new();
    for resource in resources.iter().filter(|resource| !resource.name.contains('/')) {
        let mut entry = json!({
            "resource": resource.name,
            "responseKind": response_kind(api, resource),
            "scope": scope(resource),
            "singularResource": resource.singular_name,
            "verbs": resource.verbs,
        });
        for (name, list) in [
            ("shortNames", &resource.short_names),
            ("categories", &resource.categories),
        ] {
            if !list.is_empty() {
                entry[name] = json!(list);
            }
        }
        entries.push(entry);
    }

    for resource in resources {
        let Some((parent, name)) = resource.name.split_once('/') else {
            continue;
        };
        // Adapters for custom metrics list only subresources, such as `pods/requests_per_second`. Clients do
        // not list a parent whose kind is empty.
        let existing = entries.iter().position(|entry| entry["resource"] == parent);
        let index = match existing {
            Some(index) => index,
            None => {
                entries.push(json!({
                    "resource": parent,
                    "responseKind": {"group": "", "version": "", "kind": ""},
                    "scope": scope(resource),
                    "singularResource": "",
                    "verbs": [],
                }));
                entries.len() - 1
            }
        };

        let kind = response_kind(api, resource);
        let entry = json!({"subresource": name, "responseKind": kind, "verbs": resource.verbs});
        match &mut entries[index]["subresources"] {
            Value::Array(subresources) => subresources.push(entry),
            missing => *missing = json!([entry]),
        }
    }

    entries
}

fn response_kind(api: &Api, resource: &Resource) -> Value {
    match resource.version.as_str() {
        "" => json!({"group": api.group, "version": api.version, "kind": resource.kind}),
        version => json!({"group": resource.group, "version": version, "kind": resource.kind}),
    }
}

fn scope(resource: &Resource) -> &'static str {
    if resource.namespaced {
        "Namespaced"
    } else {
        "Cluster"
    }
}
