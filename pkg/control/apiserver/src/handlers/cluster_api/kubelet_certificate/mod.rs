//! Issues the serving certificates of kubelets.
//!
//! metrics-server verifies kubelets with the CA that verifies the API server, and a node chooses its own name
//! and addresses. The certificate therefore omits the names and addresses that identify anything else
//! ([`reserved`]). An address may be reassigned later, so svcnet's own clients accept the certificate only
//! from that node's kubelet.

mod reserved;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use axum::Extension;
use axum::extract::Request;
use axum::extract::State;
use axum::response::Response;
use rcgen::{CertificateSigningRequestParams, SanType};
use serde::Deserialize;
use serde_json::json;
use svcnet_api::{ApiError, Reason};

use self::reserved::{Requester, Reserved};
use super::{audit, forbidden, read_json};
use crate::auth::{Caller, CertificateSubject, NODE_PREFIX, Role};
use crate::http::{AuditTrail, Connection, ErrorResponse, response};
use crate::pki::{ClientName, GrantedAddresses, LOCAL_AGENT};
use crate::server::Server;

pub(super) const PATH: &str = "/svcnet/v1/kubelet-certificate";
/// Limit on the addresses in a certificate. A kubelet reports one for each address family.
const ADDRESSES_MAX: usize = 8;

#[derive(Debug, Deserialize)]
struct CertificateRequest {
    /// The signing request, of which only the key is used.
    csr: String,
    /// The node's addresses. A kubelet needs its certificate before it can report them in its Node.
    addresses: Vec<IpAddr>,
}

/// The subject alternative names of a certificate.
#[derive(Debug, Default)]
struct SubjectAltNames {
    granted: Vec<SanType>,
    /// A message for each requested name that is omitted.
    omitted: Vec<String>,
}

pub(super) async fn issue(
    State(server): State<Arc<Server>>,
    Extension(connection): Extension<Arc<Connection>>,
    Extension(caller): Extension<Caller>,
    Extension(trail): Extension<AuditTrail>,
    request: Request,
) -> Result<Response, ErrorResponse> {
    let node = match &caller.user.role {
        Role::Node(node) if caller.impersonator.is_none() => node,
        _ => return Err(forbidden(&caller, "post", PATH).into()),
    };
    audit(&trail, "create", "kubeletcertificates", node);

    let CertificateRequest { csr, addresses } = read_json(request, "request for a certificate").await?;
    // Parsing verifies the signature, which proves that the caller has the key.
    let request = CertificateSigningRequestParams::from_pem(&csr)
        .map_err(|error| ApiError::bad_request(format!("cannot parse the certificate request: {error}")))?;

    // Compare certificates, not names: a join token may admit another host under the name of a server.
    let is_this_host = connection
        .certificate
        .is_some_and(|presented| server.authority.fingerprint(LOCAL_AGENT) == Some(presented));
    let reserved = Reserved::read(&server, Requester { node, is_this_host }).await?;
    let SubjectAltNames { granted, omitted } = names(node, &addresses, &reserved, &server.granted_addresses);
    if granted.is_empty() {
        let why = format!(
            "node {node} cannot have a serving certificate: {}",
            omitted.join("; ")
        );
        return Err(ApiError::new(Reason::Forbidden, why).into());
    }

    // Read the revocation number first, so that a revocation between these two steps covers the new
    // certificate.
    let revocation_number = server.tokens.revocation_number(CertificateSubject::Node(node));
    if !server.tokens.is_current(&caller.user) {
        return Err(ApiError::new(Reason::Unauthorized, "Unauthorized").into());
    }

    let user = format!("{NODE_PREFIX}{node}");
    let subject = ClientName::new(&user, "system:nodes");
    let certificate = server
        .authority
        .sign_kubelet(&request.public_key, subject, granted, revocation_number)
        .map_err(ApiError::internal)?;
    Ok(response::json(
        200,
        &json!({"certificate": certificate, "omitted": omitted}),
    ))
}

fn names(
    name: &str,
    addresses: &[IpAddr],
    reserved: &Reserved,
    granted: &GrantedAddresses,
) -> SubjectAltNames {
    let mut names = SubjectAltNames::default();
    match (reserved.name_conflict(name), name.try_into()) {
        (None, Ok(name)) => names.granted.push(SanType::DnsName(name)),
        (None, Err(_)) => names.omitted.push(format!("{name} is not a DNS name")),
        (Some(conflict), _) => names.omitted.push(format!("{name} {conflict}")),
    }

    let addresses: BTreeSet<IpAddr> = addresses.iter().map(IpAddr::to_canonical).collect();
    if addresses.len() > ADDRESSES_MAX {
        names
            .omitted
            .push(format!("the node has more than {ADDRESSES_MAX} addresses"));
    }
    for address in addresses.into_iter().take(ADDRESSES_MAX) {
        match reserved.address_conflict(address) {
            None if granted.try_grant(name, address) => names.granted.push(SanType::IpAddress(address)),
            None => names.omitted.push(format!(
                "{address} exceeds the limit of addresses for one node; a restart of the server resets it"
            )),
            Some(conflict) => names.omitted.push(format!("{address} {conflict}")),
        }
    }

    names
}
