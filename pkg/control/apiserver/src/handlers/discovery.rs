//! Discovery: which groups, versions and kinds the server has, and their schemas.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::response::Response;
use axum::routing::get;
use http::header::{CONTENT_ENCODING, ETAG, IF_NONE_MATCH};
use http::{HeaderMap, HeaderValue};
use serde_json::{Value, json};
use svcnet_api::Kind;
use svcnet_api::registry::{self, GroupVersion};
use svcnet_api::schema::{self, Document};
use svcnet_api::wellknown::API_PORT;

use super::reviews::Review;
use super::verbs;
use crate::http::errors::not_found;
use crate::http::{ErrorResponse, negotiate, response};
use crate::server::Server;

/// The Kubernetes version of the API, by which kubectl's dispatchers choose a client.
pub const VERSION: &str = concat!("v", svcnet_api::kubernetes_version!(), ".0+svcnet");

const REVIEW_VERBS: [&str; 1] = ["create"];

pub(super) fn routes() -> Router<Arc<Server>> {
    Router::new()
        .route("/", get(paths))
        .route("/version", get(version))
        .route("/api", get(core))
        .route("/api/{version}", get(core_resources))
        .route("/apis", get(groups))
        .route("/apis/{group}", get(group))
        .route("/apis/{group}/{version}", get(group_resources))
        .route("/openapi/v2", get(openapi_v2))
        .route("/openapi/v3", get(openapi_index))
        .route("/openapi/v3/{*path}", get(openapi_v3))
}

async fn paths() -> Response {
    let mut paths = vec!["/api".to_string(), "/apis".to_string()];
    paths.extend(group_versions().iter().map(|gv| format!("/{}", gv.path())));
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
    let version = json!({
        "major": "1", "minor": svcnet_api::kubernetes_version!().trim_start_matches("1."),
        "gitVersion": VERSION, "gitCommit": "", "gitTreeState": "clean",
        "buildDate": "1970-01-01T00:00:00Z", "goVersion": "", "compiler": "rustc", "platform": "linux/amd64",
    });
    response::json(200, &version)
}

async fn core(State(server): State<Arc<Server>>, headers: HeaderMap) -> Response {
    if negotiate::aggregated_discovery(&headers) {
        return aggregated(&[""]);
    }
    let address = server.registry.servers.address().to_string();
    let port = server
        .config
        .listen
        .first()
        .map_or(API_PORT, std::net::SocketAddr::port);
    let here = json!({"clientCIDR": "0.0.0.0/0", "serverAddress": format!("{address}:{port}")});
    let versions = json!({"kind": "APIVersions", "versions": ["v1"], "serverAddressByClientCIDRs": [here]});
    response::json(200, &versions)
}

async fn core_resources(Path(version): Path<String>) -> Result<Response, ErrorResponse> {
    resources("", &version)
}

async fn groups(headers: HeaderMap) -> Response {
    if negotiate::aggregated_discovery(&headers) {
        return aggregated(&group_names());
    }
    let groups: Vec<Value> = group_names().into_iter().map(described).collect();
    response::json(
        200,
        &json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": groups}),
    )
}

async fn group(Path(name): Path<String>) -> Result<Response, ErrorResponse> {
    if !group_names().contains(&name.as_str()) {
        return Err(not_found().into());
    }
    let mut group = described(&name);
    group["kind"] = "APIGroup".into();
    group["apiVersion"] = "v1".into();
    Ok(response::json(200, &group))
}

async fn group_resources(Path((group, version)): Path<(String, String)>) -> Result<Response, ErrorResponse> {
    resources(&group, &version)
}

async fn openapi_v2(headers: HeaderMap) -> Response {
    if negotiate::openapi_protobuf(&headers) {
        return response::new(200, schema::V2_PROTOBUF, schema::v2_protobuf());
    }
    openapi(schema::v2_document(), &headers)
}

async fn openapi_index() -> Response {
    response::new(200, response::JSON, schema::index())
}

async fn openapi_v3(Path(path): Path<String>, headers: HeaderMap) -> Result<Response, ErrorResponse> {
    let document = schema::document(&path).ok_or_else(not_found)?;
    Ok(openapi(document, &headers))
}

fn openapi(document: &Document, headers: &HeaderMap) -> Response {
    let tag = format!("\"{}\"", document.hash());
    let known = headers.get(IF_NONE_MATCH).and_then(|h| h.to_str().ok());
    let mut response = if known == Some(&tag) {
        response::new(304, response::JSON, Body::empty())
    } else if negotiate::gzip(headers) {
        let mut response = response::new(200, response::JSON, document.gzip().to_vec());
        let gzip = HeaderValue::from_static("gzip");
        response.headers_mut().insert(CONTENT_ENCODING, gzip);
        response
    } else {
        response::new(200, response::JSON, document.json())
    };
    let tag = HeaderValue::from_str(&tag).ok().map(|tag| (ETAG, tag));
    response.headers_mut().extend(tag);
    response
}

/// The group versions of objects and reviews.
fn group_versions() -> Vec<GroupVersion> {
    let mut all = registry::group_versions();
    for Review { group, version, .. } in Review::all() {
        let one = GroupVersion { group, version };
        if !all.contains(&one) {
            all.push(one);
        }
    }
    all
}

fn group_names() -> Vec<&'static str> {
    let mut names: Vec<&str> = group_versions().iter().map(|gv| gv.group).collect();
    names.retain(|g| !g.is_empty());
    names.dedup();
    names
}

fn described(group: &str) -> Value {
    let versions: Vec<Value> = group_versions()
        .iter()
        .filter(|gv| gv.group == group)
        .map(|gv| json!({"groupVersion": format!("{group}/{}", gv.version), "version": gv.version}))
        .collect();
    json!({"name": group, "versions": versions, "preferredVersion": versions.first()})
}

fn resources(group: &str, version: &str) -> Result<Response, ErrorResponse> {
    let mut all = group_versions().into_iter();
    let gv = all.find(|gv| (gv.group, gv.version) == (group, version));
    let gv = gv.ok_or_else(not_found)?;
    let mut resources = Vec::new();
    for kind in gv.kinds() {
        let mut resource = json!({
            "name": kind.plural, "singularName": kind.singular, "namespaced": kind.namespaced, "kind": kind.kind,
            "verbs": verbs::discovered(kind), "shortNames": kind.short_names, "categories": kind.categories,
            "storageVersionHash": "",
        });
        // kube-apiserver omits empty lists too.
        if let Some(fields) = resource.as_object_mut() {
            fields.retain(|_, v| !v.as_array().is_some_and(Vec::is_empty) && v != "" || v == kind.singular);
        }
        resources.push(resource);
        for (subresource, verbs) in verbs::subresources(kind) {
            let mut resource = json!({
                "name": format!("{}/{subresource}", kind.plural), "singularName": "", "namespaced": kind.namespaced,
                "kind": verbs::kind_of(kind, subresource), "verbs": verbs,
            });
            if let Some(other) = verbs::foreign_kind(subresource) {
                resource["group"] = other.group.into();
                resource["version"] = other.version.into();
            }
            resources.push(resource);
        }
    }
    for review in Review::of(&gv) {
        resources.push(json!({
            "name": review.plural(), "singularName": review.singular(), "namespaced": review.is_namespaced(),
            "kind": review.kind, "verbs": REVIEW_VERBS,
        }));
    }
    let path = gv.path();
    let group_version = path.trim_start_matches("apis/").trim_start_matches("api/");
    Ok(response::json(
        200,
        &json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": group_version, "resources": resources}),
    ))
}

/// All resources of these groups in one document (`apidiscovery.k8s.io/v2`).
fn aggregated(groups: &[&str]) -> Response {
    let items: Vec<Value> = groups
        .iter()
        .map(|group| {
            let versions = group_versions().into_iter().filter(|gv| gv.group == *group);
            let versions: Vec<Value> = versions
                .map(|gv| {
                    let kinds = gv.kinds().map(aggregated_kind);
                    let reviews = Review::of(&gv).map(aggregated_review);
                    let resources: Vec<Value> = kinds.chain(reviews).collect();
                    json!({"version": gv.version, "resources": resources, "freshness": "Current"})
                })
                .collect();
            json!({"metadata": {"name": group, "creationTimestamp": null}, "versions": versions})
        })
        .collect();
    let list = json!({
        "kind": "APIGroupDiscoveryList", "apiVersion": "apidiscovery.k8s.io/v2", "metadata": {}, "items": items,
    });
    let content_type = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
    response::new(200, content_type, list.to_string())
}

fn aggregated_review(review: &Review) -> Value {
    let response = json!({"group": review.group, "version": review.version, "kind": review.kind});
    json!({
        "resource": review.plural(), "responseKind": response, "scope": scope(review.is_namespaced()),
        "singularResource": review.singular(), "verbs": REVIEW_VERBS,
    })
}

fn scope(is_namespaced: bool) -> &'static str {
    if is_namespaced { "Namespaced" } else { "Cluster" }
}

fn aggregated_kind(kind: &'static Kind) -> Value {
    let response = json!({"group": kind.group, "version": kind.version, "kind": kind.kind});
    let mut resource = json!({
        "resource": kind.plural, "responseKind": response, "scope": scope(kind.namespaced), "singularResource": kind.singular,
        "verbs": verbs::discovered(kind),
    });
    if !kind.short_names.is_empty() {
        resource["shortNames"] = json!(kind.short_names);
    }
    if !kind.categories.is_empty() {
        resource["categories"] = json!(kind.categories);
    }
    let subresources: Vec<Value> = verbs::subresources(kind)
        .map(|(name, verbs)| {
            let mut response = response.clone();
            response["kind"] = verbs::kind_of(kind, name).into();
            if let Some(other) = verbs::foreign_kind(name) {
                response["group"] = other.group.into();
                response["version"] = other.version.into();
            }
            json!({"subresource": name, "responseKind": response, "verbs": verbs})
        })
        .collect();
    if !subresources.is_empty() {
        resource["subresources"] = json!(subresources);
    }
    resource
}
