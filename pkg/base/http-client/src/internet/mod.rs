//! Requests that may leave the cluster: their proxy, and the CAs that they trust.
//!
//! [`Settings`] has `HTTPS_PROXY`, `HTTP_PROXY`, `NO_PROXY`, `SSL_CERT_FILE` and `SSL_CERT_DIR`.
//! Proxies are chosen as in Go, so that svcnet and containerd agree. Clients of the API, of etcd and of
//! agents do not use this module, and thus never use a proxy.
//!
//! A proxy's URL may contain a password, so no error and no `Debug` output quotes it.

mod no_proxy;
mod proxy;
mod roots;
mod settings;

use std::io;
use std::sync::Arc;

use http::header::{HOST, PROXY_AUTHORIZATION};
use http::{HeaderValue, Request, StatusCode, Uri};
use rustls::pki_types::ServerName;
use rustls::{CertificateError, RootCertStore};
use svcnet_sync::Mutex;

pub use self::no_proxy::NoProxy;
pub use self::proxy::Proxy;
pub use self::roots::trusted_roots;
pub use self::settings::{SETTINGS_FILE, Settings, Variable};
use crate::{Body, ConnectError, Stream};

type ClusterAddresses = Arc<dyn Fn() -> NoProxy + Send + Sync>;

static CLUSTER_ADDRESSES: Mutex<Option<ClusterAddresses>> = Mutex::new(None);

/// Why there is no connection.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The server or the proxy cannot be resolved, or accepts no connection.
    #[error("{0}")]
    Unreachable(String),
    /// Another attempt may succeed.
    #[error("{0}")]
    Transient(String),
    /// A setting, a password or a certificate is wrong.
    #[error("{0}")]
    Permanent(String),
}

/// Exempts the cluster from the proxy, in this process. `addresses` is called for each connection that would
/// otherwise use a proxy.
pub fn exempt_cluster(addresses: impl Fn() -> NoProxy + Send + Sync + 'static) {
    *CLUSTER_ADDRESSES.lock() = Some(Arc::new(addresses));
}

/// The destinations of [`exempt_cluster`].
pub fn cluster_addresses() -> NoProxy {
    let addresses = CLUSTER_ADDRESSES.lock().clone();
    addresses.map(|addresses| addresses()).unwrap_or_default()
}

/// Whether a request that got this status may succeed if it is repeated.
pub fn is_transient(status: StatusCode) -> bool {
    matches!(status.as_u16(), 408 | 429 | 500 | 502..=504 | 520..=524)
}

/// Connects for a request with an absolute URL, over TLS unless its scheme is `http`. Sets the request's
/// target and headers for that connection.
pub async fn open(
    request: &mut Request<Body>,
    settings: &Settings,
    roots: &Arc<RootCertStore>,
) -> Result<Box<dyn Stream>, OpenError> {
    let url = request.uri().clone();
    let Some(Ok(authority)) = url
        .authority()
        .map(|text| HeaderValue::from_bytes(text.as_str().as_bytes()))
    else {
        return Err(OpenError::Permanent("the URL has no host".to_string()));
    };
    request.headers_mut().insert(HOST, authority);

    let is_plain = url.scheme_str() == Some("http");
    let (variable, default_port) = if is_plain {
        (Variable::HttpProxy, 80)
    } else {
        (Variable::HttpsProxy, 443)
    };
    let host = host(&url);
    let port = url.port_u16().unwrap_or(default_port);

    let stream = match settings.proxy_for(variable, host, port)? {
        // The proxy forwards this request, and needs its absolute URL (RFC 9112, section 3.2.2).
        Some(proxy) if is_plain => {
            if let Some(credentials) = proxy.authorization() {
                request.headers_mut().insert(PROXY_AUTHORIZATION, credentials);
            }
            return proxy.connect(settings).await;
        }
        Some(proxy) => proxy.tunnel(settings, host, port).await?,
        None => connect(host, port).await?,
    };

    *request.uri_mut() = url.path_and_query().cloned().map(Uri::from).unwrap_or_default();
    if is_plain {
        return Ok(stream);
    }
    start_tls(stream, roots.clone(), host).await
}

/// The host without the brackets of an IPv6 address.
fn host(url: &Uri) -> &str {
    url.host().unwrap_or_default().trim_matches(['[', ']'])
}

fn join_host_port(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

async fn connect(host: &str, port: u16) -> Result<Box<dyn Stream>, OpenError> {
    let stream = crate::connect(host, port).await.map_err(|error| {
        OpenError::Unreachable(match error {
            ConnectError::Resolve(error) => format!("cannot resolve {host}: {error}"),
            ConnectError::NoAddress(_) => format!("cannot connect to {host}: it has no address"),
            ConnectError::Connect(error) => format!("cannot connect to {host}: {error}"),
        })
    })?;

    _ = stream.set_nodelay(true);
    Ok(Box::new(stream))
}

async fn start_tls(
    stream: Box<dyn Stream>,
    roots: Arc<RootCertStore>,
    host: &str,
) -> Result<Box<dyn Stream>, OpenError> {
    if roots.is_empty() {
        return Err(OpenError::Permanent(
            "this host has no CA certificates: install the package ca-certificates, or set SSL_CERT_FILE"
                .to_string(),
        ));
    }
    let name = ServerName::try_from(host.to_string())
        .map_err(|_| OpenError::Permanent(format!("{host:?} is not a valid server name")))?;

    let config = Arc::new(svcnet_tls::client_config(roots, None));
    crate::start_tls(stream, config, name)
        .await
        .map_err(|error| tls_error(host, &error))
}

fn tls_error(host: &str, error: &io::Error) -> OpenError {
    let message = format!("TLS with {host} failed: {error}");
    let remedy = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        None => return OpenError::Transient(message),
        Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            "; add its CA to this host's certificates, or set SSL_CERT_FILE"
        }
        Some(rustls::Error::InvalidCertificate(
            CertificateError::NotValidYetContext { .. } | CertificateError::ExpiredContext { .. },
        )) => &format!("; this host's clock says {:.0}", jiff::Timestamp::now()),
        Some(_) => "",
    };
    OpenError::Permanent(message + remedy)
}
