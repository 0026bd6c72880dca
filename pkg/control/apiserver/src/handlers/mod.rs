//! The endpoints, and the middleware that they share.

pub(crate) mod accounts;
mod cluster_api;
mod component_statuses;
mod discovery;
mod extensions;
mod health;
mod kubelet;
mod list;
mod list_body;
mod list_options;
mod metrics;
mod objects;
mod openapi;
mod page;
mod proxy;
mod read;
mod resource_metrics;
mod reviews;
mod selection;
pub(crate) mod table;
mod verbs;
mod watch;
mod watch_events;
pub(crate) mod write_options;

use std::sync::Arc;
use std::time::Instant;

use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{any, get};
use axum::{Extension, Router};
use svcnet_api::unstored::COMPONENT_STATUS;
use svcnet_api::{ApiError, Kind, Reason};

pub use self::discovery::VERSION;
use self::list_options::VersionMatch;
use self::proxy::aggregated::DelegatedRequest;
use self::reviews::Review;
use crate::auth::{self, Caller, TokenCheck};
use crate::budget::Allowance;
use crate::http::connections::Frontend;
use crate::http::measurements::Labels;
use crate::http::{
    AuditLevel, AuditTrail, Connection, Deadline, ErrorResponse, ObjectRef, Query, RequestInfo, RequestKind,
    errors, pipeline, request_info, response,
};
use crate::managed_etcd;
use crate::object::Verb;
use crate::registry::{Registry, unavailable};
use crate::server::Server;

/// The bytes that a request reserves for a document whose length is not known yet.
const DOCUMENT_BYTES: usize = 64 << 10;

pub(crate) fn frontend(server: &Arc<Server>) -> Frontend {
    Frontend {
        router: router(server),
        tokens: server.tokens.clone(),
        serving: server.serving.clone(),
        unread_max: server.config.limits.unread_max,
        connection_window_bytes: server.registry.budget.connection_window_bytes(),
        shutdown: server.shutdown.clone(),
        virtual_connections: server.virtual_connections.get().cloned(),
    }
}

/// The routes of the API server. From the outside in, a request passes `pipeline` (audit and encoding),
/// `authenticate`, and either `limit` or `authorize_path`. Requests for extension API servers have no route:
/// `authenticate` passes them on.
pub(crate) fn router(server: &Arc<Server>) -> Router {
    let limited = Router::new()
        .route("/api/{version}/{*path}", any(objects::handle))
        .route("/apis/{group}/{version}/{*path}", any(objects::handle))
        .merge(reviews::routes())
        .merge(cluster_api::routes(server))
        .merge(extensions::routes())
        .merge(resource_metrics::routes())
        .merge(page::routes())
        .route_layer(from_fn_with_state(server.clone(), limit));
    let documents = Router::new()
        .route("/metrics", get(metrics::serve))
        .merge(discovery::routes())
        .merge(openapi::routes())
        .merge(accounts::routes())
        .route_layer(from_fn_with_state(server.clone(), limit_documents));
    let readable = Router::new()
        .route("/healthz", get(health::health))
        .route("/healthz/{*check}", get(health::health))
        .route("/livez", get(health::health))
        .route("/livez/{*check}", get(health::health))
        .route("/readyz", get(health::health))
        .route("/readyz/{*check}", get(health::health))
        .merge(documents)
        .method_not_allowed_fallback(method_not_allowed)
        .route_layer(from_fn_with_state(server.clone(), authorize_path));

    limited
        .merge(readable)
        .fallback(unknown_path)
        .layer(from_fn_with_state(server.clone(), authenticate))
        .layer(from_fn_with_state(server.audit.clone(), pipeline))
        .with_state(server.clone())
}

async fn method_not_allowed() -> ErrorResponse {
    errors::method_not_allowed().into()
}

async fn unknown_path(
    State(server): State<Arc<Server>>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> ErrorResponse {
    // Newer agents rely on 404 to detect that an older server lacks an endpoint.
    if !request.uri().path().starts_with(cluster_api::ROOT)
        && let Err(error) = may_read_path(&server, &caller, &request)
    {
        return error.into();
    }
    errors::not_found().into()
}

/// Authorizes a request for a read-only path. A user who may get it passes with any method, and so gets 405
/// instead of 403.
fn may_read_path(server: &Server, caller: &Caller, request: &Request) -> Result<(), ApiError> {
    let authorizer = &server.registry.authorizer;
    let path = request.uri().path();
    if authorizer.allows_path(&caller.user, path, "get") {
        return Ok(());
    }
    authorizer.authorize_path(&caller.user, path, &request.method().as_str().to_lowercase())
}

/// Parses a request's attributes, sets its deadline, authenticates its caller, and measures it.
async fn authenticate(
    State(server): State<Arc<Server>>,
    Extension(connection): Extension<Arc<Connection>>,
    Extension(trail): Extension<AuditTrail>,
    mut request: Request,
    next: Next,
) -> Result<Response, ErrorResponse> {
    let path = request.uri().path();
    if let Some(delegated) = DelegatedRequest::parse(&server, request.method(), request.uri())? {
        delegated.audit(&trail);
        let store = &server.registry.store;
        if store.is_shared() {
            store.sync().await.map_err(unavailable)?;
        }

        let caller = caller(&server, &connection, &trail, &request)?;
        return Ok(Box::pin(delegated.serve(&server, connection, caller, request)).await);
    }

    let mut query = Query::parse(request.uri().query());
    let mut info = request_info::parse_with(
        &|group, version, plural| served_kind(&server, group, version, plural),
        request.method(),
        path,
        &mut query,
    )?;
    if let Some(info) = &mut info {
        info.is_from_kubelet = kubelet::is_client(request.headers());
    }

    match &info {
        Some(info) if info.verb != Verb::Unsupported => {
            let object = ObjectRef::of(info.kind, &info.namespace, &info.name, info.subresource.as_str());
            let level = if info.kind.volatile {
                AuditLevel::FailuresOnly
            } else {
                AuditLevel::Default
            };
            trail.set_object(info.verb.as_str(), object, level);
        }
        Some(_) => {}
        None => {
            if let Some((review, namespace)) = Review::at(path) {
                // Reviews change nothing.
                trail.set_object("create", review.object_ref(namespace), AuditLevel::FailuresOnly);
            }
        }
    }

    let limit = server.config.limits.request_max;
    let deadline = Deadline::of(request.method(), info.as_ref(), &query, limit)?;
    let store = &server.registry.store;
    let needs_sync = store.is_shared() && needs_latest(&server.registry, path, info.as_ref(), &query);
    let labels = metrics::of_request(&request, info.as_ref(), &query);
    let started = Instant::now();

    let response = async {
        if needs_sync {
            store.sync().await.map_err(unavailable)?;
        }

        let caller = caller(&server, &connection, &trail, &request)?;
        let extensions = request.extensions_mut();
        extensions.insert(caller);
        extensions.insert(query);
        extensions.insert(labels);
        if let Some(info) = info {
            extensions.insert(info);
        }
        Ok(next.run(request).await)
    };

    let response = deadline
        .within(response)
        .await
        .flatten()
        .map_err(ErrorResponse)
        .into_response();

    let sample = metrics::sample(&response, started, &connection);
    server.measurements.record(labels, sample);
    Ok(response)
}

fn served_kind(server: &Server, group: &str, version: &str, plural: &str) -> Option<&'static Kind> {
    server
        .registry
        .catalog
        .by_resource(group, version, plural)
        .or_else(|| verbs::unstored(group, version).find(|kind| kind.plural == plural))
}

/// Whether a request must see writes that other servers have acknowledged. Discovery and health checks need
/// not, nor do reads at a revision that this server has reached, or at any revision (`resourceVersion=0`).
fn needs_latest(registry: &Registry, path: &str, info: Option<&RequestInfo>, query: &Query) -> bool {
    match info {
        // ComponentStatuses must be readable while the datastore is down, in order to report that.
        Some(info) if std::ptr::eq(info.kind, &COMPONENT_STATUS) => false,
        Some(info) if info.verb.is_read() => {
            match query.get("resourceVersion").and_then(|r| r.parse::<u64>().ok()) {
                Some(revision) if VersionMatch::of(query) != Some(VersionMatch::Exact) => {
                    revision > registry.store.revision()
                }
                _ => true,
            }
        }
        Some(_) => true,
        None => cluster_api::needs_quorum(path) || Review::at(path).is_some(),
    }
}

/// Authenticates the caller. Anonymous callers can only access health checks and the version.
fn caller(
    server: &Server,
    connection: &Connection,
    trail: &AuditTrail,
    request: &Request,
) -> Result<Caller, ApiError> {
    let path = request.uri().path();
    let peer = connection.user.clone();
    let authorizer = &server.registry.authorizer;

    let authenticated = auth::authenticate(&server.tokens, authorizer, peer, request.headers(), |token| {
        check_token(server, path, token)
    });

    let caller = match authenticated {
        Ok(caller) => {
            trail.set_caller(&caller.user, caller.impersonator.as_ref());
            if caller.user.is_anonymous() {
                authorizer
                    .authorize_path(&caller.user, path, "get")
                    .map(|()| caller)
            } else {
                Ok(caller)
            }
        }
        Err(refused) => {
            trail.set_caller(&refused.user, None);
            trail.set_reason(&refused.reason);
            Err(refused.error)
        }
    };

    caller.map_err(|error| match error.reason {
        Reason::Unauthorized if path == cluster_api::JOIN => cluster_api::invalid_token_error(),
        _ => error,
    })
}

fn check_token(server: &Server, path: &str, token: &str) -> TokenCheck {
    if path == cluster_api::ETCD_PEER_STATUS
        && let Some(routes) = server.managed_etcd.get()
        && routes.is_peer_token(token)
    {
        return managed_etcd::peer();
    }
    accounts::check_token(server, token)
}

/// Counts a request against the limits of its client.
async fn limit(
    State(server): State<Arc<Server>>,
    Extension(connection): Extension<Arc<Connection>>,
    Extension(caller): Extension<Caller>,
    Extension(labels): Extension<Labels>,
    mut request: Request,
    next: Next,
) -> Result<Response, ErrorResponse> {
    let client = caller.impersonator.as_ref().unwrap_or(&caller.user);
    let info = request.extensions().get::<RequestInfo>();
    let kind = match info {
        Some(info) if info.verb == Verb::Watch || info.subresource.is_long_running() => RequestKind::Watch,
        _ => RequestKind::Request,
    };

    let address = connection.from.map(|from| from.ip());
    let permit = server.in_flight.enter(client, address, kind)?;
    let mut allowance = allowance(&server, &connection, &caller);
    let is_heartbeat = info.is_some_and(|info| {
        info.kind.volatile && matches!(info.verb, Verb::Get | Verb::Create | Verb::Update | Verb::Patch)
    });
    if is_heartbeat {
        allowance = allowance.for_heartbeats();
    }

    let permit = permit.reserve_memory(&allowance, &request)?;
    let permit = Arc::new(permit.with_metrics(server.measurements.begin(labels)));
    // A tunnel outlives its response, and keeps the permit.
    request.extensions_mut().insert(permit.clone());
    request.extensions_mut().insert(allowance.clone());

    let mut response = next.run(request).await;
    response::response_info(&mut response).allowance = Some(allowance);
    Ok(permit.hold(response))
}

/// Makes a request for a document, such as discovery, wait until its client has read the earlier ones.
async fn limit_documents(
    State(server): State<Arc<Server>>,
    Extension(connection): Extension<Arc<Connection>>,
    Extension(caller): Extension<Caller>,
    request: Request,
    next: Next,
) -> Result<Response, ErrorResponse> {
    let allowance = allowance(&server, &connection, &caller);
    let _request = allowance.request(0)?;
    let mut download = allowance.download();
    download.reserve(DOCUMENT_BYTES).await?;

    let mut response = next.run(request).await;
    download.resize(response::length(&response));
    response::response_info(&mut response).allowance = Some(allowance);
    Ok(response::hold(response, download))
}

fn allowance(server: &Server, connection: &Connection, caller: &Caller) -> Allowance {
    let client = caller.impersonator.as_ref().unwrap_or(&caller.user);
    let address = connection.from.map(|from| from.ip());
    server
        .registry
        .budget
        .allowance(client, address, connection.abort.clone())
}

async fn authorize_path(
    State(server): State<Arc<Server>>,
    Extension(caller): Extension<Caller>,
    request: Request,
    next: Next,
) -> Result<Response, ErrorResponse> {
    may_read_path(&server, &caller, &request)?;
    Ok(next.run(request).await)
}
