//! Issues node certificates. A node authenticates with a token for the first one, and with its current
//! certificate for renewals.

use std::sync::Arc;

use axum::Extension;
use axum::extract::Request;
use axum::extract::State;
use axum::response::Response;
use rcgen::{CertificateSigningRequestParams, DnType, DnValue};
use serde::Deserialize;
use serde_json::json;
use svcnet_api::{ApiError, Reason, names};

use super::{audit, duplicate_node, forbidden, invalid_token_error, read_json};
use crate::auth::{Caller, CertificateSubject, Role};
use crate::http::{AuditTrail, ErrorResponse, response};
use crate::pki::ClientName;
use crate::server::Server;

#[derive(Debug, Deserialize)]
struct JoinRequest {
    node: String,
    csr: String,
    /// Identifies the host. Agents of version 0.1.0 do not send it.
    #[serde(default)]
    host: String,
}

#[derive(Debug, Deserialize)]
struct RenewRequest {
    csr: String,
}

pub(super) async fn join(
    State(server): State<Arc<Server>>,
    Extension(caller): Extension<Caller>,
    Extension(trail): Extension<AuditTrail>,
    request: Request,
) -> Result<Response, ErrorResponse> {
    audit(&trail, "create", "nodes", "");
    let Role::Bootstrapper(token_node) = &caller.user.role else {
        return Err(invalid_token_error().into());
    };
    let JoinRequest { node, csr, host } = read_json(request, "request to join").await?;
    trail.set_name(&node);

    if let Some(problem) = names::dns_subdomain(&node).first() {
        let why = format!("node name {node:?}: {problem} (--node-name)");
        return Err(ApiError::bad_request(why).into());
    }
    if let Some(token_node) = token_node
        && *token_node != node
    {
        let why = format!("this token is valid for node {token_node:?}, not {node:?} (--node-name)");
        return Err(ApiError::new(Reason::Forbidden, why).into());
    }

    server.tokens.check_admitted(&node, token_node.as_deref())?;
    duplicate_node::check_name_unused(&server.registry, &node, host.parse().ok().as_ref()).await?;
    let certificate = sign(&server, &caller, &node, &csr)?;

    let config = &server.config;
    let service_cidrs: Vec<String> = config.service_cidrs.iter().map(ToString::to_string).collect();
    let cluster_dns: Vec<String> = config.cluster_dns.iter().map(ToString::to_string).collect();
    let joined = json!({
        "ca": server.authority.pem(),
        "certificate": certificate,
        "clusterCIDR": config.cluster_cidr,
        "serviceCIDR": service_cidrs.join(","),
        "clusterDNS": cluster_dns.join(","),
        "clusterDomain": config.cluster_domain,
        // The token's scope, for an agent that retains it.
        "token": {
            "node": token_node,
            "expires": caller.user.token.as_ref().and_then(|token| token.expires),
        },
    });

    let with_server_token = caller.user.holds_server_token();
    server.tokens.record_join(&node, with_server_token).await;
    tracing::info!(node, by = caller.user.name, "a node has joined");
    Ok(response::json(200, &joined))
}

pub(super) async fn renew(
    State(server): State<Arc<Server>>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Response, ErrorResponse> {
    let node = match &caller.user.role {
        // An administrator who impersonates the node must not get its certificate.
        Role::Node(node) if caller.impersonator.is_none() => node,
        _ => return Err(forbidden(&caller, "post", "/svcnet/v1/renew").into()),
    };

    let parameters: RenewRequest = read_json(request, "request for a certificate").await?;
    let certificate = sign(&server, &caller, node, &parameters.csr)?;

    tracing::info!(node, "renewed a node's certificate");
    Ok(response::json(200, &json!({"certificate": certificate})))
}

/// Signs a certificate for a node. Only the key is taken from the request.
fn sign(server: &Server, caller: &Caller, node: &str, csr: &str) -> Result<String, ApiError> {
    let user = format!("system:node:{node}");
    // Parsing verifies the signature, which proves that the caller has the key.
    let request = CertificateSigningRequestParams::from_pem(csr)
        .map_err(|e| ApiError::bad_request(format!("cannot parse the certificate request: {e}")))?;

    let is_for_node = match request.params.distinguished_name.get(&DnType::CommonName) {
        Some(DnValue::Utf8String(name)) => name.as_str() == user,
        Some(DnValue::PrintableString(name)) => name.as_str() == user,
        _ => false,
    };
    if !is_for_node {
        return Err(ApiError::bad_request(format!(
            "the certificate request must be for {user}"
        )));
    }
    let name = ClientName::new(&user, "system:nodes");

    // Read the revocation number first, so that a revocation between these two steps covers the new
    // certificate.
    let revocation_number = server.tokens.revocation_number(CertificateSubject::Node(node));
    if !server.tokens.is_current(&caller.user) {
        return Err(ApiError::new(Reason::Unauthorized, "Unauthorized"));
    }
    server
        .authority
        .sign_node(&request, name, revocation_number)
        .map_err(ApiError::internal)
}
