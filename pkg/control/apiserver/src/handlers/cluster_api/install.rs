//! `/svcnet/v1/install/`: passes requests for svcnet's binary and runtime to the
//! [`Installer`](crate::Installer).

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Extension;
use axum::extract::{Path, State};
use axum::response::Response;
use http::header::{AUTHORIZATION, HOST};
use http::{HeaderMap, Uri};
use svcnet_api::ApiError;
use svcnet_join::install::{Privilege, Request};

use super::audit;
use crate::auth::{Caller, Role};
use crate::http::{AuditTrail, ErrorResponse, errors};
use crate::pki::Token;
use crate::server::Server;

pub(super) const ROUTE: &str = "/svcnet/v1/install/{*path}";

pub(super) async fn respond(
    State(server): State<Arc<Server>>,
    Extension(caller): Extension<Caller>,
    Extension(trail): Extension<AuditTrail>,
    Path(path): Path<String>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ErrorResponse> {
    audit(&trail, "get", "install", &path);
    let installer = server.installer.get().ok_or_else(errors::not_found)?;

    let servers = &server.registry.servers;
    let port = server.config.listen.first().map_or(0, SocketAddr::port);
    let address = SocketAddr::new(servers.address(), port);
    let key_sha256 = server.serving.key_sha256().map_err(ApiError::internal)?;

    let mut request = Request::new(&path, &caller.user.name, address, key_sha256);
    request.servers = match servers.virtual_address.get().copied().flatten() {
        Some(shared) => vec![SocketAddr::new(shared, port)],
        None => servers.all(port).into_iter().collect(),
    };
    request.authority = authority(&uri, &headers);
    request.token = join_token(&server, &caller, &headers);
    request.privilege = privilege(&server, &caller);

    let header = |name| Some(headers.get(name)?.to_str().ok()?.to_string());
    request.range = header(http::header::RANGE);
    request.if_range = header(http::header::IF_RANGE);
    Ok(installer.respond(request).await?)
}

fn privilege(server: &Server, caller: &Caller) -> Privilege {
    let user = &caller.user;
    match user.role {
        Role::Bootstrapper(_) if user.holds_server_token() && caller.impersonator.is_none() => {
            Privilege::Server
        }
        Role::Bootstrapper(_) | Role::Node(_) => Privilege::Agent,
        _ if server.registry.authorizer.is_administrator(user) => Privilege::Administrator,
        _ => Privilege::Agent,
    }
}

/// The host and port that the client addressed. HTTP/2 has them in the URI, and HTTP/1.1 in a header.
fn authority(uri: &Uri, headers: &HeaderMap) -> Option<String> {
    match uri.authority() {
        Some(authority) => Some(authority.to_string()),
        None => Some(headers.get(HOST)?.to_str().ok()?.to_string()),
    }
}

/// The join token that the caller has presented, with the hash of the CA, which clients may omit.
fn join_token(server: &Server, caller: &Caller, headers: &HeaderMap) -> Option<String> {
    if !matches!(caller.user.role, Role::Bootstrapper(_)) || caller.impersonator.is_some() {
        return None;
    }

    let (_, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let secret = Token::secret_of(token);
    Some(format!("K10{}::{secret}", server.authority.sha256_hex()))
}
