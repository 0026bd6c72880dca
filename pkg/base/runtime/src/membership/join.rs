//! Joins a cluster with a token.
//!
//! The token contains the hash of the cluster's CA certificate. The server sends that certificate with its
//! own, and the client closes the connection unless the hash matches and the CA has signed the server's
//! certificate. So the client only talks to servers of the cluster that created the token.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header;
use http_body_util::BodyExt;
use hyper::body::Bytes;
use hyper_rustls::DefaultServerNameResolver;
use hyper_util::client::legacy::Client as HyperClient;
use hyper_util::rt::TokioExecutor;
use kube::client::Body;
use rustls::CertificateError;
use serde::{Deserialize, Serialize};
use svcnet_model::wellknown::API_PORT;
use tokio_util::sync::CancellationToken;

use crate::HostId;
use crate::client::causes::tls_error;
use crate::client::clock::ServerVerifier;
use crate::client::node_kubeconfig::NodeKubeconfig;
use crate::client::servers;
use crate::client::transport::Connector;
pub use crate::compat::join::*;
use crate::digest::hex;

/// The timeout of one attempt.
const TIMEOUT: Duration = Duration::from_secs(10);

/// `K10<sha256 of the CA certificate, hex>::<secret>`, the format of k3s's tokens.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    ca_sha256: [u8; 32],
    text: String,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the token is not of the form K10<64 hex digits>::<secret>; `svcnet token create --role join --node \
     NAME` on the server creates one"
)]
pub struct TokenError;

impl FromStr for JoinToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let text = text.trim();
        let (hash, secret) = text
            .strip_prefix("K10")
            .and_then(|text| text.split_once("::"))
            .ok_or(TokenError)?;
        if hash.len() != 64 || secret.is_empty() || !hash.is_ascii() {
            return Err(TokenError);
        }

        let mut ca_sha256 = [0; 32];
        for (i, byte) in ca_sha256.iter_mut().enumerate() {
            *byte = u8::from_str_radix(&hash[2 * i..2 * i + 2], 16).map_err(|_| TokenError)?;
        }

        Ok(Self {
            ca_sha256,
            text: text.to_string(),
        })
    }
}

impl JoinToken {
    /// Returns the token's ID as `svcnet token list` shows it; `server` for the server's own token.
    pub fn id(&self) -> &str {
        let (_, secret) = self.text.split_once("::").unwrap_or_default();
        secret.split_once('.').map_or("server", |(id, _)| id)
    }

    /// The hash of the cluster's CA certificate in hexadecimal. It identifies the cluster and is not secret.
    pub fn ca_hash(&self) -> String {
        hex(&self.ca_sha256)
    }
}

/// Settings that agents take from the server's flags.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFacts {
    /// `--cluster-cidr`
    #[serde(rename = "clusterCIDR")]
    pub cluster_cidr: String,
    /// `--service-cluster-ip-range`
    #[serde(rename = "serviceCIDR")]
    pub service_cidr: String,
    /// `--cluster-dns`
    #[serde(rename = "clusterDNS")]
    pub cluster_dns: String,
    /// `--cluster-domain`
    #[serde(rename = "clusterDomain")]
    pub cluster_domain: String,
}

/// The remaining permissions of the token after the node has joined.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenScope {
    /// The only node that may join with it; `None` for any.
    pub node: Option<String>,
    pub expires: Option<jiff::Timestamp>,
}

#[derive(Debug, Deserialize)]
struct JoinResponse {
    ca: String,
    certificate: String,
    /// The token's remaining permissions. Earlier releases do not send them.
    #[serde(default)]
    token: Option<TokenScope>,
    #[serde(flatten)]
    facts: ClusterFacts,
}

/// The part of the server's `Status` that explains a refusal.
#[derive(Debug, Deserialize)]
struct ErrorResponse {
    message: String,
}

/// The result of joining. Certificates and keys are PEM.
#[derive(Debug, Clone)]
pub struct Joined {
    pub ca: String,
    pub certificate: String,
    /// The node's private key, which never leaves the node.
    pub key: String,
    pub facts: ClusterFacts,
    pub token: Option<TokenScope>,
}

#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error("{0:?} is not a server URL like https://10.0.0.1:6443 (--server)")]
    Url(String),
    #[error("cannot reach {server}")]
    Unreachable {
        server: String,
        #[source]
        source: Box<dyn Error + Send + Sync>,
    },
    #[error(
        "the token does not belong to {0}: its CA hash does not match; create a token on that server: \
            `svcnet token create --role join --node NAME`"
    )]
    OtherCa(String),
    #[error("{server} refused to let this node join: {message}")]
    Refused {
        server: String,
        code: u16,
        message: String,
    },
    #[error("{0} is not an svcnet server")]
    Answer(String),
    #[error("cannot create a key for this node")]
    Key(#[source] rcgen::Error),
    #[error("cannot write {path}")]
    Write {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
}

impl JoinError {
    /// Whether a retry may succeed.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Unreachable { .. } => true,
            Self::Refused { code, .. } => *code >= 500,
            Self::Url(_) | Self::OtherCa(_) | Self::Answer(_) | Self::Key(_) | Self::Write { .. } => false,
        }
    }
}

/// Requests a certificate for a node from the first server that responds. Servers are separated by commas.
pub async fn join(server: &str, token: &JoinToken, node: &str) -> Result<Joined, JoinError> {
    join_as(server, token, node, &HostId::this(None)).await
}

/// Like [`join`], with the identity of the host. The server rejects a host if another one uses this node
/// name.
pub async fn join_as(
    server: &str,
    token: &JoinToken,
    node: &str,
    host: &HostId,
) -> Result<Joined, JoinError> {
    let (key, csr) = generate_key_and_csr(node).map_err(JoinError::Key)?;
    let body = serde_json::json!({"node": node, "csr": csr, "host": host.to_string()}).to_string();

    let mut servers = servers::split(server).peekable();
    let response = loop {
        let server = servers.next().ok_or_else(|| JoinError::Url(server.to_string()))?;
        let response = tokio::time::timeout(TIMEOUT, post(server, token, body.clone())).await;
        match response.unwrap_or_else(|elapsed| Err(unreachable(server, elapsed))) {
            Err(error) if error.is_transient() && servers.peek().is_some() => {}
            response => break response?,
        }
    };

    let response: JoinResponse =
        serde_json::from_slice(&response).map_err(|_| JoinError::Answer(server.to_string()))?;
    Ok(Joined {
        ca: response.ca,
        certificate: response.certificate,
        key: key.serialize_pem(),
        facts: response.facts,
        token: response.token,
    })
}

/// Creates a key and a certificate request for a node.
pub(crate) fn generate_key_and_csr(node: &str) -> Result<(rcgen::KeyPair, String), rcgen::Error> {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;

    let mut request = rcgen::CertificateParams::default();
    let name = &mut request.distinguished_name;
    name.push(rcgen::DnType::CommonName, format!("system:node:{node}"));
    name.push(rcgen::DnType::OrganizationName, "system:nodes");
    let csr = request.serialize_request(&key)?.pem()?;
    Ok((key, csr))
}

fn unreachable(server: &str, source: impl Error + Send + Sync + 'static) -> JoinError {
    JoinError::Unreachable {
        server: server.to_string(),
        source: Box::new(source),
    }
}

/// `None` unless `server` is an https URL with a host.
fn join_url(server: &str) -> Option<String> {
    let uri: http::Uri = server.parse().ok()?;
    if uri.scheme_str() != Some("https") {
        return None;
    }

    let host = uri.host()?;
    let port = uri.port_u16().unwrap_or(API_PORT);
    Some(format!("https://{host}:{port}/svcnet/v1/join"))
}

async fn post(server: &str, token: &JoinToken, body: String) -> Result<Bytes, JoinError> {
    let url = join_url(server).ok_or_else(|| JoinError::Url(server.to_string()))?;
    let request = http::Request::post(url)
        .header(
            header::AUTHORIZATION,
            format!("Bearer {}", token.text).into_bytes(),
        )
        .header(header::CONTENT_TYPE, "application/json")
        .body(Body::from(body.into_bytes()))
        .map_err(|_| JoinError::Url(server.to_string()))?;

    let tls = svcnet_tls::client_config(ServerVerifier::Pinned(token.ca_sha256), None);

    // Use the same type as `connect`, so that the binary contains the HTTP client's code only once.
    let name = Arc::new(DefaultServerNameResolver::default());
    let connector = Connector::new(None, tls, name, CancellationToken::new());
    let client: HyperClient<_, Body> = HyperClient::builder(TokioExecutor::new()).build(connector);

    let response = client
        .request(request)
        .await
        .map_err(|error| match tls_error(&error) {
            Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
                JoinError::OtherCa(server.to_string())
            }
            _ => unreachable(server, error),
        })?;

    let status = response.status();
    let body = response
        .into_body()
        .collect()
        .await
        .map_err(|error| unreachable(server, error))?
        .to_bytes();
    if status.is_success() {
        return Ok(body);
    }

    let message = match serde_json::from_slice::<ErrorResponse>(&body) {
        Ok(response) => response.message,
        Err(_) => String::from_utf8_lossy(&body).into_owned(),
    };
    Err(JoinError::Refused {
        server: server.to_string(),
        code: status.as_u16(),
        message,
    })
}

impl Joined {
    /// Writes the node's kubeconfig atomically, with mode 0600.
    pub fn write_kubeconfig(&self, path: &Path, server: &str) -> Result<(), JoinError> {
        let kubeconfig = NodeKubeconfig {
            server: server.to_string(),
            ca: STANDARD.encode(&self.ca),
            certificate: self.certificate.clone(),
            key: self.key.clone(),
        };
        kubeconfig.write(path).map_err(|source| JoinError::Write {
            path: path.to_path_buf(),
            source,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token_id(secret: &str) -> String {
        let token = format!("K10{}::{secret}", "ab".repeat(32));
        token.parse::<JoinToken>().unwrap().id().to_string()
    }

    #[test]
    fn errors_of_tokens_name_the_command_that_creates_one() {
        let valid = format!("K10{}::server:secret", "ab".repeat(32));
        assert_eq!(valid.parse::<JoinToken>().unwrap().ca_sha256, [0xab; 32]);
        assert_eq!(valid.parse::<JoinToken>().unwrap().ca_hash(), "ab".repeat(32));

        for invalid in [
            "",
            "secret",
            "K10::x",
            "K10zz::x",
            &valid.replace("::", ":"),
            &valid.replace("ab", "é"),
        ] {
            let error = invalid.parse::<JoinToken>().err().unwrap();
            assert!(error.to_string().contains("svcnet token create"), "{invalid}");
        }

        assert_eq!(token_id("server:secret"), "server");
        assert_eq!(token_id("12ab.34cd"), "12ab");
    }

    #[tokio::test]
    async fn a_server_without_the_pinned_ca_is_refused() {
        let key = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_string()]).unwrap();
        let config = rustls::ServerConfig::builder_with_provider(Arc::new(svcnet_tls::ring_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(
                vec![key.cert.der().clone()],
                rustls_pki_types::PrivateKeyDer::try_from(key.signing_key.serialize_der()).unwrap(),
            )
            .unwrap();

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            _ = tokio_rustls::TlsAcceptor::from(Arc::new(config))
                .accept(stream)
                .await;
        });

        let token = format!("K10{}::server:secret", "ab".repeat(32)).parse().unwrap();
        let error = join(&format!("https://127.0.0.1:{port}"), &token, "n1")
            .await
            .unwrap_err();
        assert!(matches!(error, JoinError::OtherCa(_)), "{error:?}");
        assert!(!error.is_transient());
    }

    #[tokio::test]
    async fn an_unreachable_server_is_worth_a_retry() {
        let token = format!("K10{}::server:secret", "ab".repeat(32)).parse().unwrap();
        assert!(
            join("https://127.0.0.1:9", &token, "n1")
                .await
                .unwrap_err()
                .is_transient()
        );
        assert!(matches!(
            join("box:6443", &token, "n1").await,
            Err(JoinError::Url(_))
        ));
    }
}
