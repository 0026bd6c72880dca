//! The cluster API, which Kubernetes does not have: joining, node certificates, tokens, and store
//! maintenance.

mod duplicate_node;
mod etcd;
mod install;
mod join;
mod kubelet_certificate;
mod test_pod;

use std::collections::VecDeque;
use std::sync::Arc;

use axum::extract::{Path, Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::routing::{delete, get, post};
use axum::{Extension, Router};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use svcnet_api::{ApiError, Reason};
use svcnet_store::Contents;

use super::method_not_allowed;
use super::proxy::agents;
use crate::auth::{Caller, CertificateSubject, NewToken};
use crate::budget::Allowance;
use crate::http::response::{self, ChunkedBody};
use crate::http::{AuditLevel, AuditTrail, ErrorResponse, ObjectRef, request_body};
use crate::server::Server;

pub(super) const ROOT: &str = "/svcnet/";
pub(super) const JOIN: &str = "/svcnet/v1/join";
const ETCD_REPORT: &str = "/svcnet/v1/etcd";
pub(super) const ETCD_PEER_STATUS: &str = "/svcnet/v1/etcd/standing";

pub(super) fn routes(server: &Arc<Server>) -> Router<Arc<Server>> {
    Router::new()
        .route(JOIN, post(join::join))
        .route(install::ROUTE, get(install::respond))
        .route("/svcnet/v1/renew", post(join::renew))
        .route(kubelet_certificate::PATH, post(kubelet_certificate::issue))
        .route("/svcnet/v1/heartbeat-key", get(heartbeat_keys))
        .route("/svcnet/v1/standby", get(agents::open_standby))
        .route("/svcnet/v1/standby/{node}", get(agents::transfer_standby))
        .route(test_pod::PATH, post(test_pod::ensure).delete(test_pod::remove))
        .route("/svcnet/v1/tokens", get(list_tokens).post(create_token))
        .route("/svcnet/v1/tokens/{id}", delete(revoke_token))
        .route("/svcnet/v1/tokens/nodes/{name}", delete(revoke_node))
        .route("/svcnet/v1/tokens/users/{name}", delete(revoke_user))
        .route("/svcnet/v1/store", get(store_contents))
        .route("/svcnet/v1/store/snapshot", get(store_snapshot))
        .route(ETCD_REPORT, get(etcd::report))
        .route(ETCD_PEER_STATUS, get(etcd::peer_status))
        .route("/svcnet/v1/etcd/join", get(etcd::invitation))
        .method_not_allowed_fallback(method_not_allowed)
        .route_layer(from_fn_with_state(server.clone(), authorize))
}

/// Whether a path is an endpoint of this API that needs the datastore's quorum.
pub(super) fn needs_quorum(path: &str) -> bool {
    path.starts_with(ROOT) && path != ETCD_REPORT && path != ETCD_PEER_STATUS
}

/// Rejects callers that may not use an endpoint with any method. The router rejects unsupported methods.
async fn authorize(
    State(server): State<Arc<Server>>,
    Extension(caller): Extension<Caller>,
    request: Request,
    next: Next,
) -> Result<Response, ErrorResponse> {
    let path = request.uri().path();
    let authorizer = &server.registry.authorizer;
    if ["get", "post", "delete"]
        .iter()
        .any(|verb| authorizer.allows_path(&caller.user, path, verb))
    {
        return Ok(next.run(request).await);
    }

    if path == JOIN {
        return Err(invalid_token_error().into());
    }
    Err(forbidden(&caller, request.method().as_str(), path).into())
}

pub(super) fn invalid_token_error() -> ApiError {
    ApiError::new(
        Reason::Unauthorized,
        "Unauthorized: the token is wrong or has expired by the server's clock; on the server, `svcnet \
            token create --role join --node NAME` creates another",
    )
}

fn forbidden(caller: &Caller, method: &str, path: &str) -> ApiError {
    let user = &caller.user.name;
    let method = method.to_lowercase();
    let why = format!("forbidden: User \"{user}\" cannot {method} path \"{path}\"");
    ApiError::new(Reason::Forbidden, why)
}

/// Records a resource of the cluster API in the audit log.
fn audit(trail: &AuditTrail, verb: &str, resource: &str, name: &str) {
    trail.set_object(
        verb,
        ObjectRef::new("svcnet.io", "v1", resource, name),
        AuditLevel::Default,
    );
}

/// Reads a JSON body. `description` describes the expected body in the error message.
async fn read_json<T: DeserializeOwned>(request: Request, description: &str) -> Result<T, ApiError> {
    let (head, body) = request.into_parts();
    let allowance = head
        .extensions
        .get()
        .ok_or_else(|| ApiError::internal("the request has no allowance"))?;
    let body = request_body::read(body, allowance).await?;
    serde_json::from_slice(&body).map_err(|e| ApiError::bad_request(format!("invalid {description}: {e}")))
}

/// The keys that announcers sign and check heartbeats with.
async fn heartbeat_keys(State(server): State<Arc<Server>>) -> Response {
    response::json(200, &server.tokens.heartbeat_keys(&server.authority))
}

async fn list_tokens(State(server): State<Arc<Server>>) -> Response {
    response::json(200, &server.tokens.list())
}

async fn create_token(
    State(server): State<Arc<Server>>,
    Extension(caller): Extension<Caller>,
    Extension(trail): Extension<AuditTrail>,
    request: Request,
) -> Result<Response, ErrorResponse> {
    audit(&trail, "create", "tokens", "");

    let parameters: NewToken = read_json(request, "request for a token").await?;
    let token = server.tokens.create(parameters, &server.authority).await?;

    trail.set_name(token["id"].as_str().unwrap_or_default());
    tracing::info!(token = %token["id"], role = %token["role"], by = caller.user.name, "created a token");
    Ok(response::json(201, &token))
}

async fn revoke_token(
    State(server): State<Arc<Server>>,
    Extension(caller): Extension<Caller>,
    Extension(trail): Extension<AuditTrail>,
    Path(id): Path<String>,
) -> Result<Response, ErrorResponse> {
    audit(&trail, "delete", "tokens", &id);
    server.tokens.revoke(&id, &server.authority).await?;
    tracing::info!(token = id, by = caller.user.name, "revoked a token");
    Ok(revocation_response("tokens", &id))
}

async fn revoke_node(
    State(server): State<Arc<Server>>,
    Extension(caller): Extension<Caller>,
    Extension(trail): Extension<AuditTrail>,
    Path(name): Path<String>,
) -> Result<Response, ErrorResponse> {
    audit(&trail, "delete", "nodes", &name);
    server
        .tokens
        .revoke_all(CertificateSubject::Node(&name), &server.authority)
        .await?;
    tracing::info!(node = name, by = caller.user.name, "revoked a node");
    Ok(revocation_response("nodes", &name))
}

async fn revoke_user(
    State(server): State<Arc<Server>>,
    Extension(caller): Extension<Caller>,
    Extension(trail): Extension<AuditTrail>,
    Path(name): Path<String>,
) -> Result<Response, ErrorResponse> {
    audit(&trail, "delete", "users", &name);
    server
        .tokens
        .revoke_all(CertificateSubject::User(&name), &server.authority)
        .await?;
    tracing::info!(user = name, by = caller.user.name, "revoked a user");
    Ok(revocation_response("users", &name))
}

fn revocation_response(kind: &str, name: &str) -> Response {
    let details = json!({"name": name, "kind": kind});
    let status = json!({
        "kind": "Status",
        "apiVersion": "v1",
        "metadata": {},
        "status": "Success",
        "details": details,
    });
    response::json(200, &status)
}

/// Reports the store's contents, and whether it accepts writes.
async fn store_contents(State(server): State<Arc<Server>>) -> Response {
    let store = &server.registry.store;
    let Contents {
        revision,
        collections,
    } = store.contents();
    let collections: Vec<Value> = collections
        .iter()
        .map(|(name, objects, bytes)| json!({"name": name, "objects": objects, "bytes": bytes}))
        .collect();

    let contents = json!({
        "datastore": if store.is_shared() { "etcd" } else { "sled" },
        "revision": revision,
        "failure": store.failure().as_deref(),
        "collections": collections,
    });
    response::json(200, &contents)
}

/// Returns a snapshot of the store at one revision.
async fn store_snapshot(
    Extension(allowance): Extension<Allowance>,
    State(server): State<Arc<Server>>,
    Extension(trail): Extension<AuditTrail>,
) -> Result<Response, ErrorResponse> {
    audit(&trail, "get", "store", "snapshot");
    let chunks = server
        .registry
        .store
        .take_snapshot()
        .map_err(ApiError::internal)?;
    let body = ChunkedBody::body(VecDeque::from(chunks));
    // The chunks are shared with the store, and only administrators get them.
    let response = response::new(200, "application/octet-stream", body);
    Ok(response::hold(response, allowance.download()))
}
