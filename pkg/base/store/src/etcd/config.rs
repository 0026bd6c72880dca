//! Configuration of the connection to etcd.

use std::fmt;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::str::FromStr;
use std::sync::Arc;

use rustls::RootCertStore;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::error::EtcdTlsError;

/// etcd's client port (IANA).
const CLIENT_PORT: u16 = 2379;
/// The name in the certificates of all members of an etcd that svcnet manages. DNS never has it (RFC 6761).
pub const MANAGED_ETCD_HOST: &str = "etcd.svcnet.invalid";

/// Resolves a name. A static binary cannot use the C library for that.
pub type Resolve =
    Arc<dyn Fn(String) -> Pin<Box<dyn Future<Output = io::Result<Vec<SocketAddr>>> + Send>> + Send + Sync>;

/// A member of etcd, such as `https://10.0.0.1:2379`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    pub(crate) tls: bool,
    pub(crate) host: String,
    pub(crate) port: u16,
    operator: Operator,
}

/// Who runs an etcd.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operator {
    User,
    Svcnet,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not an etcd endpoint like https://10.0.0.1:2379")]
pub struct EndpointError(String);

impl FromStr for Endpoint {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, EndpointError> {
        Self::parse(text).ok_or_else(|| EndpointError(text.to_string()))
    }
}

impl Endpoint {
    fn parse(text: &str) -> Option<Self> {
        let uri: http::Uri = text.trim().parse().ok()?;
        let tls = match uri.scheme_str()? {
            "https" => true,
            "http" => false,
            _ => return None,
        };

        let host = uri.host()?;
        if host.is_empty() || !matches!(uri.path(), "" | "/") || uri.query().is_some() {
            return None;
        }

        Some(Self {
            tls,
            host: host.trim_start_matches('[').trim_end_matches(']').to_string(),
            port: uri.port_u16().unwrap_or(CLIENT_PORT),
            operator: Operator::User,
        })
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.tls { "https" } else { "http" };
        if self.host.contains(':') {
            write!(f, "{scheme}://[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{scheme}://{}:{}", self.host, self.port)
        }
    }
}

#[derive(Clone)]
pub struct EtcdConfig {
    /// All or some members, tried in turn.
    pub endpoints: Vec<Endpoint>,
    /// Certificate authorities for etcd's certificates, in PEM.
    pub ca_file: Option<PathBuf>,
    /// The client certificate and key, in PEM.
    pub client_files: Option<(PathBuf, PathBuf)>,
    /// The prefix of all keys, such as `/svcnet`. Clusters with different prefixes can share an etcd.
    pub prefix: String,
    pub resolve: Option<Resolve>,
}

impl fmt::Debug for EtcdConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EtcdConfig")
            .field("endpoints", &self.endpoints)
            .field("prefix", &self.prefix)
            .finish_non_exhaustive()
    }
}

impl EtcdConfig {
    /// The configuration for an etcd that svcnet manages. Each new connection calls `members` for their
    /// client addresses, the preferred one first, and reads the files again.
    pub fn managed(
        ca_file: PathBuf,
        client_files: (PathBuf, PathBuf),
        members: Arc<dyn Fn() -> Vec<SocketAddr> + Send + Sync>,
    ) -> Self {
        Self {
            endpoints: vec![Endpoint {
                tls: true,
                host: MANAGED_ETCD_HOST.to_string(),
                port: CLIENT_PORT,
                operator: Operator::Svcnet,
            }],
            ca_file: Some(ca_file),
            client_files: Some(client_files),
            prefix: "/svcnet".to_string(),
            resolve: Some(Arc::new(move |_| Box::pin(std::future::ready(Ok(members()))))),
        }
    }

    /// Whether [`managed`](Self::managed) has created this configuration.
    pub fn is_managed(&self) -> bool {
        matches!(&self.endpoints[..], [only] if only.operator == Operator::Svcnet)
    }

    /// This managed configuration, restricted to the member at a client address.
    #[must_use]
    pub fn for_member(&self, address: SocketAddr) -> Self {
        Self {
            resolve: Some(Arc::new(move |_| Box::pin(std::future::ready(Ok(vec![address]))))),
            ..self.clone()
        }
    }

    /// The TLS configuration, with ALPN for HTTP/2; `None` without an https endpoint.
    pub fn tls(&self) -> Result<Option<rustls::ClientConfig>, EtcdTlsError> {
        let Some(first) = self.endpoints.iter().find(|e| e.tls) else {
            return Ok(None);
        };
        let Some(ca_file) = &self.ca_file else {
            return Err(EtcdTlsError::NoAuthority(first.to_string()));
        };

        let flag = "--datastore-cafile";
        let mut roots = RootCertStore::empty();
        for certificate in certificates(ca_file, flag)? {
            roots
                .add(certificate)
                .map_err(|e| file_error(ca_file, "certificate", flag, &e))?;
        }

        let identity = match &self.client_files {
            None => None,
            Some((certificate, key)) => {
                let chain = certificates(certificate, "--datastore-certfile")?;
                let key = private_key(key, "--datastore-keyfile")?;
                Some(svcnet_tls::identity(chain, key).map_err(EtcdTlsError::Pair)?)
            }
        };

        let mut config = svcnet_tls::client_config(roots, identity);
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Some(config))
    }
}

fn certificates(path: &Path, flag: &'static str) -> Result<Vec<CertificateDer<'static>>, EtcdTlsError> {
    let text = svcnet_text::read(path).map_err(|e| file_error(path, "certificate", flag, &e))?;
    let chain: Vec<_> = CertificateDer::pem_slice_iter(text.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(|e| file_error(path, "certificate", flag, &e))?;
    if chain.is_empty() {
        return Err(file_error(path, "certificate", flag, &"none found"));
    }
    Ok(chain)
}

fn private_key(path: &Path, flag: &'static str) -> Result<PrivateKeyDer<'static>, EtcdTlsError> {
    let text = svcnet_text::read(path).map_err(|e| file_error(path, "private key", flag, &e))?;
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|e| file_error(path, "private key", flag, &e))
}

fn file_error(path: &Path, what: &'static str, flag: &'static str, why: &impl fmt::Display) -> EtcdTlsError {
    EtcdTlsError::File {
        path: path.to_path_buf(),
        what,
        flag,
        why: why.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tls_error(config: &EtcdConfig) -> String {
        config.tls().unwrap_err().to_string()
    }

    #[test]
    fn endpoints_parse_and_print() {
        for (text, printed) in [
            ("https://10.0.0.1:2379", "https://10.0.0.1:2379"),
            ("http://127.0.0.1", "http://127.0.0.1:2379"),
            ("https://[fd00::1]:4001/", "https://[fd00::1]:4001"),
            ("https://etcd.example", "https://etcd.example:2379"),
        ] {
            assert_eq!(text.parse::<Endpoint>().unwrap().to_string(), printed);
        }
        for text in ["", "10.0.0.1:2379", "mysql://x", "https://a/b", "https://"] {
            assert!(text.parse::<Endpoint>().is_err(), "{text}");
        }
    }

    #[test]
    fn missing_tls_files_are_named_by_their_flag() {
        let mut config = EtcdConfig {
            endpoints: vec!["https://127.0.0.1".parse().unwrap()],
            ca_file: None,
            client_files: None,
            prefix: "/svcnet".to_string(),
            resolve: None,
        };

        assert!(tls_error(&config).contains("--datastore-cafile"));

        config.ca_file = Some("/nonexistent/ca".into());
        assert!(tls_error(&config).starts_with(
            "/nonexistent/ca (--datastore-cafile) does not contain a certificate in PEM format"
        ));

        config.endpoints = vec!["http://127.0.0.1".parse().unwrap()];
        assert!(config.tls().unwrap().is_none());
    }
}
