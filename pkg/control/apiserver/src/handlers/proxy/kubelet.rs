//! Kubelet addresses, and mutual authentication between this server and kubelets.
//!
//! The server presents a certificate from the cluster's CA, and the kubelet authorizes it against this API.
//! The kubelet may have a self-signed certificate. The agent on the same host reports its hash in an
//! annotation of the Node, which only that node can write. Certificates from the cluster's CA are accepted
//! too: serving certificates, and the one that the node received when it joined.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::body::to_bytes;
use axum::response::Response;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use svcnet_api::registry::by_resource;
use svcnet_api::wellknown::{ANNOTATION_KUBELET_CERTIFICATE, WIREGUARD_LINKS, is_kubelet};
use svcnet_api::{ApiError, Fields as _, Kind, Reason, wireguard};
use svcnet_netlink::Rtnl;
use svcnet_tls::{Trust, Unverified, client_config};

use super::target::Reference;
use super::upstream::Upstream;
use crate::auth::{CertificateSubject, Revocation, User, from_certificate};
use crate::object;
use crate::pki::{Authority, ClientName, KUBELET_CLIENT, hex};
use crate::server::Server;

/// The default port, for kubelets that report none in their Node.
const PORT: u16 = 10250;
/// Maximum size of a kubelet's error message, in bytes.
const REASON_MAX: usize = 64 << 10;

/// Whether a kubelet's certificate is verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TlsVerification {
    Verified,
    /// `kubectl logs --insecure-skip-tls-verify-backend`
    Skipped,
}

/// The kubelet of a node, or another port of it (`n1:9100`).
pub(super) fn of_reference(
    server: &Server,
    nodes: &'static Kind,
    reference: &Reference<'_>,
) -> Result<Upstream, ApiError> {
    let name = reference.name;
    let entry = server
        .registry
        .get(nodes, "", name)
        .ok_or_else(|| ApiError::not_found(nodes, name))?;
    let node = object::parse(&entry)?;

    let port = kubelet_port(&node);
    match reference.number() {
        Some(other) if Some(other) != port => Ok(Upstream {
            description: format!("node {name}"),
            addresses: addresses(&node, other)?,
            tls: super::tls_for(reference),
        }),
        None if !reference.port.is_empty() => Err(ApiError::bad_request(format!(
            "invalid node request {name:?}: {:?} is not a port number",
            reference.port
        ))),
        _ => of_node(
            server,
            &node,
            TlsVerification::Verified,
            "connect to the node's address",
        ),
    }
}

/// The kubelet of the named node. `alternative` is suggested if the node has none.
pub(super) fn of_name(
    server: &Server,
    name: &str,
    verification: TlsVerification,
    alternative: &str,
) -> Result<Upstream, ApiError> {
    let node = node(server, name)?;
    of_node(server, &node, verification, alternative)
}

pub(super) fn node(server: &Server, name: &str) -> Result<Value, ApiError> {
    let entry = by_resource("", "v1", "nodes")
        .and_then(|nodes| server.registry.get(nodes, "", name))
        .ok_or_else(|| ApiError::new(Reason::ServiceUnavailable, format!("there is no node {name}")))?;
    object::parse(&entry)
}

fn of_node(
    server: &Server,
    node: &Value,
    verification: TlsVerification,
    alternative: &str,
) -> Result<Upstream, ApiError> {
    let name = object::meta_text(node, "name");
    let Some(port) = kubelet_port(node) else {
        let why = format!("node {name} has no kubelet, which this request requires: {alternative}");
        return Err(ApiError::new(Reason::MethodNotAllowed, why));
    };

    Ok(Upstream {
        description: format!("the kubelet of node {name}"),
        addresses: addresses(node, port)?,
        tls: Some(tls(server, node, verification)?),
    })
}

/// The error for a kubelet that responds with 401.
pub(super) fn unauthorized_error(upstream: &Upstream) -> ApiError {
    let why = format!(
        "{} does not accept this server's certificate: its configuration needs the cluster's CA in \
         authentication.x509.clientCAFile",
        upstream.description
    );
    ApiError::new(Reason::InternalError, why)
}

/// The error with the message of a kubelet's response.
pub(super) async fn error_from_response(response: Response) -> ApiError {
    let status = response.status();
    let body = to_bytes(response.into_body(), REASON_MAX).await;
    let why = String::from_utf8_lossy(&body.unwrap_or_default())
        .trim()
        .to_string();

    let reason = match status.as_u16() {
        400 | 422 => Reason::BadRequest,
        404 => Reason::NotFound,
        _ => Reason::InternalError,
    };
    let why = if why.is_empty() { status.to_string() } else { why };
    ApiError::new(reason, why)
}

/// The port on which the kubelet listens, if the node has one.
fn kubelet_port(node: &Value) -> Option<u16> {
    let status = &node["status"];
    let port = status["daemonEndpoints"]["kubeletEndpoint"].number("Port");
    match u16::try_from(port) {
        Ok(port @ 1..) => Some(port),
        _ if is_kubelet(status["nodeInfo"].text("kubeletVersion")) => Some(PORT),
        _ => None,
    }
}

/// A node's WireGuard tunnel address, if this host is a peer. The node's own addresses may be on a private
/// network.
fn tunnel_address(node: &Value) -> Option<IpAddr> {
    node["metadata"]["annotations"].get(wireguard::ANNOTATION)?;
    let address = node["spec"].text("podCIDR").split('/').next()?.parse().ok()?;
    let mut rt = Rtnl::open().ok()?;
    let route = rt.route_to(address).ok()??;
    let link = rt.link_at(route.link).ok()??;
    WIREGUARD_LINKS.contains(&link.name.as_str()).then_some(address)
}

/// The addresses of a node in order: tunnel, internal, external.
pub(super) fn addresses(node: &Value, port: u16) -> Result<Vec<SocketAddr>, ApiError> {
    let mut found = Vec::new();
    if let Some(ip) = tunnel_address(node) {
        found.push(SocketAddr::new(ip, port));
    }
    for type_ in ["InternalIP", "ExternalIP"] {
        for address in node["status"].list("addresses") {
            if address.text("type") == type_
                && let Ok(ip) = address.text("address").parse()
            {
                found.push(SocketAddr::new(ip, port));
            }
        }
    }

    if found.is_empty() {
        let why = format!("node {} has no address yet", object::meta_text(node, "name"));
        return Err(ApiError::new(Reason::ServiceUnavailable, why));
    }
    Ok(found)
}

/// The TLS configuration for another server of this cluster, whose certificate covers its address.
pub(super) fn tls_for_servers(server: &Server) -> Result<Arc<ClientConfig>, ApiError> {
    tls(server, &Value::Null, TlsVerification::Verified)
}

fn tls(server: &Server, node: &Value, verification: TlsVerification) -> Result<Arc<ClientConfig>, ApiError> {
    let identity = Some(client_identity(server)?);
    let config = match verification {
        TlsVerification::Skipped => client_config(Unverified::default(), identity),
        TlsVerification::Verified => {
            let verifier = KubeletVerifier::new(server, node)?;
            client_config(verifier, identity)
        }
    };
    Ok(Arc::new(config))
}

/// The certificate that this server presents to kubelets.
fn client_identity(server: &Server) -> Result<Arc<CertifiedKey>, ApiError> {
    let user = User::apiserver();
    let group = user.groups.first().map_or("", String::as_str);
    let name = ClientName::new(&user.name, group);
    let revoked = server
        .tokens
        .revocation_number(CertificateSubject::User(&user.name));
    let (certificate, key) = server
        .authority
        .client_pair(KUBELET_CLIENT, name, revoked)
        .map_err(ApiError::internal)?;
    let certificate = CertificateDer::from_pem_slice(certificate.as_bytes()).map_err(ApiError::internal)?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(ApiError::internal)?;

    svcnet_tls::identity(vec![certificate], key).map_err(ApiError::internal)
}

/// Accepts the certificate that the node has reported, the one it joined with, and serving certificates from
/// the cluster's CA that cover its name or address.
#[derive(Debug)]
struct KubeletVerifier {
    node: String,
    /// The SHA-256 of the certificate that the node has reported, in hexadecimal. Empty if there is none.
    reported: String,
    roots: RootCertStore,
    client_verifier: Arc<dyn ClientCertVerifier>,
    authority: Arc<Authority>,
    revocation: Option<Revocation>,
}

impl KubeletVerifier {
    fn new(server: &Server, node: &Value) -> Result<Self, ApiError> {
        let authority = &server.authority;
        let mut roots = RootCertStore::empty();
        roots.add(authority.der().clone()).map_err(ApiError::internal)?;

        let name = object::meta_text(node, "name");
        Ok(Self {
            node: name.to_string(),
            reported: node["metadata"]["annotations"]
                .text(ANNOTATION_KUBELET_CERTIFICATE)
                .to_string(),
            roots,
            client_verifier: authority.client_verifier().map_err(ApiError::internal)?,
            authority: authority.clone(),
            revocation: server.tokens.revocation(CertificateSubject::Node(name)),
        })
    }

    /// Whether the subject of a certificate is this node, and has not been revoked since.
    fn is_this_node(&self, user: &User) -> bool {
        let is_revoked = self.revocation.is_some_and(|revocation| {
            user.certificate_issue()
                .is_none_or(|issue| revocation.covers(issue))
        });
        user.node() == Some(&self.node) && !is_revoked
    }
}

impl Trust for KubeletVerifier {
    fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        address: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        if hex(&Sha256::digest(certificate)) == self.reported {
            return Ok(());
        }

        // A node's certificate may cover an address that another host has acquired since it was issued.
        if let Some((user, _)) = from_certificate(certificate, &self.authority)
            && user.node().is_some()
        {
            if !self.is_this_node(&user) {
                let why = format!("its certificate was issued to {}, or has been revoked", user.name);
                return Err(rustls::Error::General(why));
            }
            if self
                .client_verifier
                .verify_client_cert(certificate, &[], now)
                .is_ok()
            {
                return Ok(());
            }
        }

        let node_name = ServerName::try_from(self.node.as_str()).ok();
        for name in std::iter::once(address).chain(&node_name) {
            if self.roots.verify(certificate, intermediates, name, now).is_ok() {
                return Ok(());
            }
        }

        Err(rustls::Error::General(format!(
            "its certificate is neither the one that the agent on node {} has reported, nor signed by the \
             cluster's CA. Does `svcnet agent` run there? It reports a new certificate within a minute",
            self.node
        )))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(version: &str, port: i64) -> Value {
        json!({
            "status": {
                "nodeInfo": {"kubeletVersion": version},
                "daemonEndpoints": {"kubeletEndpoint": {"Port": port}},
                "addresses": [
                    {"type": "ExternalIP", "address": "192.0.2.1"},
                    {"type": "Hostname", "address": "n1"},
                    {"type": "InternalIP", "address": "172.30.0.11"},
                    {"type": "InternalIP", "address": "fd00::11"},
                ],
            },
        })
    }

    #[test]
    fn a_node_says_where_its_kubelet_listens() {
        assert_eq!(kubelet_port(&node("v1.34.3", 10251)), Some(10251));
        assert_eq!(kubelet_port(&node("v1.34.3", 0)), Some(10250));

        // The lab's runtime speaks the kubelet's protocol.
        assert_eq!(kubelet_port(&node("v1.33.0+svcnet", 10250)), Some(10250));
        assert_eq!(kubelet_port(&node("v1.33.0+svcnet", 0)), None);

        let found = addresses(&node("", 0), 10250).unwrap();
        let found: Vec<String> = found.iter().map(ToString::to_string).collect();
        assert_eq!(
            found,
            ["172.30.0.11:10250", "[fd00::11]:10250", "192.0.2.1:10250"]
        );
        assert!(addresses(&json!({}), 10250).is_err());
    }
}
