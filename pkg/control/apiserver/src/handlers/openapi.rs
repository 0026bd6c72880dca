//! The OpenAPI documents. Those with custom kinds are built on request, one at a time, and are kept briefly
//! in compressed form: the schemas of a large chart have several megabytes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Extension, Router};
use http::header::{CONTENT_ENCODING, ETAG, IF_NONE_MATCH, VARY};
use http::{HeaderMap, HeaderValue, StatusCode};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use svcnet_api::registry::by_resource;
use svcnet_api::schema::{self, Document, Published};
use svcnet_api::{ApiError, Kind};
use svcnet_runtime::task::{spawn, spawn_blocking};
use tokio::sync::Mutex;

use crate::http::errors::not_found;
use crate::http::{ErrorResponse, negotiate, response};
use crate::pki::hex;
use crate::server::Server;

/// How long documents are kept after the first of them was built.
const CACHE_TTL: Duration = Duration::from_secs(5 * 60);

type Build = fn(&[(&Kind, Published)]) -> Document;

#[derive(Debug, Clone, Default)]
struct Cache(Arc<Mutex<Documents>>);

#[derive(Debug, Default)]
struct Documents {
    /// The catalog's revision.
    revision: u64,
    by_name: BTreeMap<String, Arc<Document>>,
    /// Whether a task is waiting to drop the documents.
    will_expire: bool,
}

pub(super) fn routes() -> Router<Arc<Server>> {
    Router::new()
        .route("/openapi/v2", get(v2))
        .route("/openapi/v3", get(index))
        .route("/openapi/v3/{*path}", get(v3))
        .layer(Extension(Cache::default()))
}

async fn v2(
    State(server): State<Arc<Server>>,
    Extension(cache): Extension<Cache>,
    headers: HeaderMap,
) -> Result<Response, ErrorResponse> {
    let is_protobuf = negotiate::openapi_protobuf(&headers);
    let (media_type, build): (_, Build) = if is_protobuf {
        (schema::V2_PROTOBUF, schema::custom_v2_protobuf)
    } else {
        (response::JSON, schema::custom_v2_document)
    };

    Ok(match cache.get(server, media_type, |_| true, build).await? {
        Some(document) => serve(&document, media_type, &headers),
        None if is_protobuf => response::new(200, media_type, schema::v2_protobuf()),
        None => serve(schema::v2_document(), media_type, &headers),
    })
}

/// The URL of each group version's document. kubectl requests it for every `apply`, so no custom document is
/// built: its URL changes with the revisions of the definitions.
async fn index(State(server): State<Arc<Server>>) -> Result<Response, ErrorResponse> {
    let registry = &server.registry;
    let definitions = by_resource("apiextensions.k8s.io", "v1", "customresourcedefinitions");
    let mut digests: BTreeMap<String, Sha256> = BTreeMap::new();
    for kind in registry.catalog.custom_kinds() {
        let entry = definitions.and_then(|of| registry.get(of, "", &kind.resource()));
        let digest = digests.entry(path_of(kind)).or_default();
        digest.update(kind.plural);
        digest.update(entry.map_or(0, |entry| entry.revision).to_be_bytes());
    }

    let mut hashes = Vec::new();
    for (path, digest) in digests {
        hashes.push((path, hex(&digest.finalize())));
    }
    for remote in server.aggregator.remotes() {
        if let Some(hash) = remote.observed().openapi_hash {
            hashes.push((remote.api.path(), hash));
        }
    }
    if hashes.is_empty() {
        return Ok(response::new(200, response::JSON, schema::index()));
    }

    let mut index: Value = serde_json::from_slice(schema::index()).map_err(ApiError::internal)?;
    for (path, hash) in hashes {
        index["paths"][&path] = json!({"serverRelativeURL": format!("/openapi/v3/{path}?hash={hash}")});
    }
    Ok(response::json(200, &index))
}

/// Requests for a remote group version are forwarded before they reach this handler.
async fn v3(
    State(server): State<Arc<Server>>,
    Extension(cache): Extension<Cache>,
    Path(path): Path<String>,
    headers: HeaderMap,
) -> Result<Response, ErrorResponse> {
    let custom = cache
        .get(
            server,
            &path,
            |kind| path_of(kind) == path,
            schema::custom_document,
        )
        .await?;
    let document = custom
        .as_deref()
        .or_else(|| schema::document(&path))
        .ok_or_else(not_found)?;
    Ok(serve(document, response::JSON, &headers))
}

fn path_of(kind: &Kind) -> String {
    format!("apis/{}/{}", kind.group, kind.version)
}

impl Cache {
    /// The document with the selected custom kinds, or `None` if there are none.
    async fn get(
        self,
        server: Arc<Server>,
        name: &str,
        is_selected: impl Fn(&Kind) -> bool,
        build: Build,
    ) -> Result<Option<Arc<Document>>, ApiError> {
        let catalog = &server.registry.catalog;
        if !catalog.custom_kinds().into_iter().any(&is_selected) {
            return Ok(None);
        }

        let mut documents = self.0.clone().lock_owned().await;
        let revision = catalog.revision();
        if documents.revision != revision {
            documents.revision = revision;
            documents.by_name.clear();
        }
        if let Some(document) = documents.by_name.get(name) {
            return Ok(Some(document.clone()));
        }

        let mut kinds = catalog.custom_kinds();
        kinds.retain(|kind| is_selected(kind));
        if !documents.will_expire {
            documents.will_expire = true;
            spawn(self.expire());
        }

        // The thread holds the lock, so that clients which disconnect cannot start many builds at once.
        let name = name.to_string();
        let built = spawn_blocking(move || {
            let published: Vec<_> = kinds
                .into_iter()
                .map(|kind| {
                    let schema = server.registry.catalog.schema_source(kind).unwrap_or_default();
                    (kind, svcnet_crd::openapi::publish(schema))
                })
                .collect();

            let document = Arc::new(build(&published));
            documents.by_name.insert(name, document.clone());
            document
        });
        built.await.map(Some).map_err(ApiError::internal)
    }

    async fn expire(self) {
        tokio::time::sleep(CACHE_TTL).await;
        *self.0.lock().await = Documents::default();
    }
}

fn serve(document: &Document, media_type: &'static str, headers: &HeaderMap) -> Response {
    with_etag(document.hash(), headers, || {
        if !negotiate::gzip(headers) {
            return response::new(200, media_type, document.json());
        }
        let mut response = response::new(200, media_type, document.gzip().to_vec());
        let gzip = HeaderValue::from_static("gzip");
        response.headers_mut().insert(CONTENT_ENCODING, gzip);
        response
    })
}

/// Adds an `ETag` to a response, or returns 304 if the client has the content with this hash.
pub(super) fn with_etag(hash: &str, headers: &HeaderMap, content: impl FnOnce() -> Response) -> Response {
    let tag = format!("\"{hash}\"");
    let mut response = match headers.get(IF_NONE_MATCH) {
        // Without a content type: kubectl's cache would replace that of the cached document with it.
        Some(cached) if *cached == tag => StatusCode::NOT_MODIFIED.into_response(),
        _ => content(),
    };

    if let Ok(tag) = HeaderValue::from_bytes(tag.as_bytes()) {
        response.headers_mut().insert(ETAG, tag);
    }
    // One path serves several formats.
    response
        .headers_mut()
        .append(VARY, HeaderValue::from_static("Accept"));
    response
}
