//! `/svcnet/v1/etcd`: passes requests about a managed etcd to its supervisor.

use std::sync::Arc;

use axum::Extension;
use axum::extract::State;
use axum::response::Response;

use super::{audit, forbidden};
use crate::auth::Caller;
use crate::http::{AuditTrail, ErrorResponse, errors, response};
use crate::managed_etcd::EtcdRoute;
use crate::server::Server;

pub(super) async fn report(State(server): State<Arc<Server>>) -> Result<Response, ErrorResponse> {
    respond(&server, EtcdRoute::Report).await
}

pub(super) async fn peer_status(State(server): State<Arc<Server>>) -> Result<Response, ErrorResponse> {
    respond(&server, EtcdRoute::PeerStatus).await
}

pub(super) async fn invitation(
    State(server): State<Arc<Server>>,
    Extension(caller): Extension<Caller>,
    Extension(trail): Extension<AuditTrail>,
) -> Result<Response, ErrorResponse> {
    audit(&trail, "create", "servers", "");
    if caller.impersonator.is_some() {
        return Err(forbidden(&caller, "get", "/svcnet/v1/etcd/join").into());
    }

    let response = respond(&server, EtcdRoute::Invitation).await?;
    tracing::info!("handed out etcd's CA to a joining server");
    Ok(response)
}

async fn respond(server: &Server, route: EtcdRoute) -> Result<Response, ErrorResponse> {
    let routes = server.managed_etcd.get().ok_or_else(errors::not_found)?;
    Ok(response::new(200, response::JSON, routes.respond(route).await))
}
