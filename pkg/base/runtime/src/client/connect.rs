//! Creates API clients from kubeconfigs.
//!
//! Unlike kube's default client, they notice within seconds when the server is unreachable, resolve names
//! without the C library (for the static binary), use any of several servers, do not log each failed attempt,
//! present a renewed certificate without a restart, and work while this host's clock is behind.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use hyper_rustls::{DefaultServerNameResolver, FixedServerNameResolver, ResolveServerName};
use kube::client::{Body, ConfigExt};
use kube::config::KubeConfigOptions;
use rustls::client::Resumption;
use rustls_pki_types::ServerName;
use svcnet_tls::Verifier;
use tower::ServiceBuilder;

use crate::client::clock::ServerVerifier;
use crate::client::identity::ClientIdentity;
use crate::client::kubeconfig;
use crate::client::servers;
use crate::client::token_file::TokenFile;
use crate::client::transport::{ServerList, Transport};

#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("cannot read the kubeconfig {path} (--kubeconfig)")]
    Read {
        path: PathBuf,
        #[source]
        source: Box<kubeconfig::Error>,
    },
    #[error("cannot create an API client from the kubeconfig {path}")]
    Client {
        path: PathBuf,
        #[source]
        source: Box<kube::Error>,
    },
}

impl ConnectError {
    fn read(path: &Path, source: kubeconfig::Error) -> Self {
        Self::Read {
            path: path.to_path_buf(),
            source: Box::new(source),
        }
    }
}

/// Creates a client for https with a client certificate or token, or for plain http. It does not connect yet.
pub async fn client(path: &Path) -> Result<kube::Client, ConnectError> {
    let kubeconfig = kubeconfig::read(path).map_err(|error| ConnectError::read(path, error))?;

    let identity = ClientIdentity::of(path, &kubeconfig);
    let urls = servers::urls(&kubeconfig);
    let servers = ServerList {
        configured: urls.iter().filter_map(|url| url.parse().ok()).collect(),
        discovered: Some(servers::discovered_path(path)),
    };

    let mut config = direct_config(kubeconfig)
        .await
        .map_err(|error| ConnectError::read(path, Box::new(error).into()))?;
    let token = token_file(&mut config).map_err(|error| ConnectError::read(path, error))?;

    from_config(config, identity, servers, token).map_err(|source| ConnectError::Client {
        path: path.to_path_buf(),
        source: Box::new(source),
    })
}

/// Loads the current context, without a proxy.
pub async fn direct_config(
    mut kubeconfig: kube::config::Kubeconfig,
) -> Result<kube::Config, kube::config::KubeconfigError> {
    // Without this placeholder, kube would parse HTTPS_PROXY, and fail on a password that is not escaped.
    for cluster in kubeconfig
        .clusters
        .iter_mut()
        .filter_map(|named| named.cluster.as_mut())
    {
        cluster.proxy_url = Some("http://unused.invalid".to_string());
    }

    let mut config = kube::Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
    config.proxy_url = None;
    Ok(config)
}

/// The user's token file has precedence over a token in the kubeconfig, unless it is missing (client-go,
/// rest.Config).
fn token_file(config: &mut kube::Config) -> Result<Option<Arc<TokenFile>>, kubeconfig::Error> {
    let Some(path) = config.auth_info.token_file.take() else {
        return Ok(None);
    };
    match TokenFile::open(path.into()) {
        Ok(token) => {
            config.auth_info.token = None;
            Ok(Some(Arc::new(token)))
        }
        Err(_) if config.auth_info.token.is_some() => Ok(None),
        Err(error) => Err(error),
    }
}

/// The API server records this name as the manager of fields that svcnet writes (`metadata.managedFields`).
const USER_AGENT: &str = concat!("svcnet/", env!("CARGO_PKG_VERSION"));

fn from_config(
    config: kube::Config,
    identity: Option<ClientIdentity>,
    servers: ServerList,
    token: Option<Arc<TokenFile>>,
) -> Result<kube::Client, kube::Error> {
    let mut tls = config.rustls_client_config()?;
    if !config.accept_invalid_certs
        && let Some(verifier) = config.root_cert.as_deref().and_then(ServerVerifier::from_roots)
    {
        tls.dangerous()
            .set_certificate_verifier(Arc::new(Verifier::from(verifier)));
    }

    if let Some(identity) = identity {
        tls.client_auth_cert_resolver = Arc::new(identity);
        // A resumed session would keep the old certificate.
        tls.resumption = Resumption::disabled();
    }

    let fixed = config.tls_server_name.clone();
    let name: Arc<dyn ResolveServerName + Send + Sync> = match fixed.map(ServerName::try_from) {
        Some(Ok(name)) => Arc::new(FixedServerNameResolver::new(name)),
        _ => Arc::new(DefaultServerNameResolver::default()),
    };

    let transport = Transport::new(config.cluster_url.clone(), servers, tls, &name);
    with_transport(config, transport, token)
}

/// Creates a client for a host that has not joined yet. It trusts the servers whose CA certificate has this
/// hash, and presents a bearer token to them. It does not connect yet.
pub fn pinned_client(
    servers: &[http::Uri],
    ca_sha256: [u8; 32],
    token: &str,
) -> anyhow::Result<kube::Client> {
    let first = servers.first().context("there is no server URL")?;
    kubeconfig::check_token("the token", token)?;
    let mut config = kube::Config::new(first.clone());
    config.auth_info.token = Some(token.to_string().into());

    let tls = svcnet_tls::client_config(ServerVerifier::Pinned(ca_sha256), None);
    let list = ServerList {
        configured: servers.to_vec(),
        discovered: None,
    };
    let name: Arc<dyn ResolveServerName + Send + Sync> = Arc::new(DefaultServerNameResolver::default());
    let transport = Transport::new(first.clone(), list, tls, &name);
    Ok(with_transport(config, transport, None)?)
}

fn with_transport(
    config: kube::Config,
    transport: Transport,
    token: Option<Arc<TokenFile>>,
) -> Result<kube::Client, kube::Error> {
    let transport = Arc::new(transport);

    let service = ServiceBuilder::new()
        .map_request(move |mut request: http::Request<Body>| {
            if let Some(token) = &token {
                let headers = request.headers_mut();
                headers.insert(http::header::AUTHORIZATION, token.header());
            }

            let agent = http::HeaderValue::from_static(USER_AGENT);
            request
                .headers_mut()
                .entry(http::header::USER_AGENT)
                .or_insert(agent);
            request
        })
        .layer(config.base_uri_layer())
        .option_layer(config.auth_layer()?)
        // Adds the impersonation headers for the user's `as` and `as-groups`.
        .layer(config.extra_headers_layer()?)
        .map_err(tower::BoxError::from)
        .service_fn(move |request| transport.clone().send(request));
    Ok(kube::Client::new(service, config.default_namespace))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_missing_kubeconfig_is_named() {
        let error = client(Path::new("/nonexistent/kubeconfig")).await.err().unwrap();
        assert_eq!(
            error.to_string(),
            "cannot read the kubeconfig /nonexistent/kubeconfig (--kubeconfig)"
        );
    }

    #[tokio::test]
    async fn an_unreachable_server_is_no_error_yet() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config");
        let text = "apiVersion: v1\nkind: Config\ncurrent-context: c\n\
                    clusters: [{name: c, cluster: {server: 'http://127.0.0.1:9'}}]\n\
                    contexts: [{name: c, context: {cluster: c, user: u}}]\nusers: [{name: u, user: {}}]\n";
        std::fs::write(&path, text).unwrap();

        let client = client(&path).await.unwrap();
        assert!(client.apiserver_version().await.is_err());
    }

    /// kube's layer for tokens panics if one is no valid header.
    #[tokio::test]
    async fn a_token_with_a_line_break_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config");
        let text = "apiVersion: v1\nkind: Config\ncurrent-context: c\n\
                    clusters: [{name: c, cluster: {server: 'http://127.0.0.1:9'}}]\n\
                    contexts: [{name: c, context: {cluster: c, user: u}}]\nusers:\n\
                    - name: u\n  user:\n    token: |\n      abc\n";
        std::fs::write(&path, text).unwrap();

        let error = client(&path).await.err().unwrap();
        assert!(
            crate::reason(&error).contains("token contains a line break"),
            "{error:?}"
        );

        let with_token_file = text.replace("token: |\n      abc\n", "tokenFile: token\n");
        std::fs::write(&path, with_token_file).unwrap();
        assert!(client(&path).await.is_err());

        std::fs::write(dir.path().join("token"), "abc\r\n").unwrap();
        assert!(client(&path).await.is_ok());
    }

    #[tokio::test]
    async fn a_list_survives_the_nesting_that_kubernetes_stores() {
        let deep = format!("{}{{}}{}", r#"{"f:a":"#.repeat(5000), "}".repeat(5000));
        let item = format!(r#"{{"metadata":{{"name":"deep","managedFields":[{{"fieldsV1":{deep}}}]}}}}"#);
        let list = format!(r#"{{"metadata":{{}},"items":[{item}]}}"#);

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url: http::Uri = format!("http://{}", listener.local_addr().unwrap())
            .parse()
            .unwrap();
        let respond = hyper::service::service_fn(move |_| {
            std::future::ready(http::Response::builder().body(list.clone()))
        });
        tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            let stream = hyper_util::rt::TokioIo::new(stream);
            hyper::server::conn::http1::Builder::new()
                .serve_connection(stream, respond)
                .await
        });

        let client = from_config(kube::Config::new(url), None, ServerList::default(), None).unwrap();
        let services = kube::Api::<k8s_openapi::api::core::v1::Service>::all(client);
        let listed = services.list(&kube::api::ListParams::default()).await.unwrap();
        assert_eq!(listed.items[0].metadata.name.as_deref(), Some("deep"));
    }
}
