//! The HTTP client for upstream's servers and their mirrors. Requests are few, so each has its own
//! connection.

mod proxy;

use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail, ensure};
use http::header::{HOST, LOCATION, PROXY_AUTHORIZATION, USER_AGENT};
use http::{Request, Uri};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use rustls::{CertificateError, RootCertStore};
use rustls_pki_types::ServerName;
use svcnet_http_client::{Body, ConnectError, Stream, http1, start_tls};

pub(crate) use self::proxy::Proxies;
use self::proxy::Proxy;
use crate::transfer::{Response, with_stall_timeout};

const REDIRECTS_MAX: usize = 10;
const CLIENT_NAME: &str = concat!("svcnet/", env!("CARGO_PKG_VERSION"));

#[derive(Debug, Clone)]
pub(crate) struct Downloader {
    roots: Arc<RootCertStore>,
    proxies: Proxies,
}

impl Downloader {
    /// Trusts the host's CAs, and uses the proxies in the environment.
    pub(crate) fn of_host() -> Self {
        Self::new(
            svcnet_tls::system_roots(),
            Proxies::read(|name| std::env::var(name).ok()),
        )
    }

    pub(crate) fn new(roots: RootCertStore, proxies: Proxies) -> Self {
        Self {
            roots: Arc::new(roots),
            proxies,
        }
    }

    /// Returns the successful response at the end of any redirects.
    pub(crate) async fn get(&self, url: &str) -> anyhow::Result<Response> {
        let mut url = parse_url(url)?;
        for _ in 0..=REDIRECTS_MAX {
            let response = with_stall_timeout(self.send(&url)).await??;
            let status = response.status();
            if status.is_success() {
                return Ok(response.map(|body| body.map_err(Into::into).boxed_unsync()));
            }

            match response.headers().get(LOCATION) {
                Some(location) if status.is_redirection() => {
                    url = resolve_redirect(&url, location.to_str()?)?
                }
                _ => bail!("{} answered {status}", host(&url)),
            }
        }
        bail!("there are more than {REDIRECTS_MAX} redirects")
    }

    async fn send(&self, url: &Uri) -> anyhow::Result<http::Response<Incoming>> {
        let authority = url.authority().map_or("", |authority| authority.as_str());
        let mut request = Request::get(url.path_and_query().map_or("/", |path| path.as_str()))
            .header(HOST, authority)
            .header(USER_AGENT, CLIENT_NAME);

        let proxy = self.proxies.choose(url)?;
        let stream = match proxy {
            _ if is_https(url) => self.connect_tls(url, proxy.as_ref()).await?,
            Some(proxy) => {
                request = with_credentials(request.uri(url), &proxy);
                connect(&proxy.url).await.context("cannot use the proxy")?
            }
            None => connect(url).await?,
        };
        exchange(stream, request).await
    }

    async fn connect_tls(&self, url: &Uri, proxy: Option<&Proxy>) -> anyhow::Result<Box<dyn Stream>> {
        ensure!(
            !self.roots.is_empty(),
            "this host has no CA certificates: install the package ca-certificates, or set SSL_CERT_FILE"
        );
        let stream = match proxy {
            Some(proxy) => tunnel(proxy, url).await.context("cannot use the proxy")?,
            None => connect(url).await?,
        };

        let config = svcnet_tls::client_config(self.roots.clone(), None);
        let name = ServerName::try_from(host(url).to_string())?;
        start_tls(stream, Arc::new(config), name)
            .await
            .map_err(|error| anyhow!("TLS with {} failed: {error}{}", host(url), tls_remedy(&error)))
    }
}

/// Parses an `http` or `https` URL without credentials.
pub(crate) fn parse_url(text: &str) -> anyhow::Result<Uri> {
    let url: Uri = text.parse().context("the URL is invalid")?;
    let authority = match url.authority() {
        Some(authority) if matches!(url.scheme_str(), Some("http" | "https")) => authority,
        _ => bail!("the URL must start with https:// or http://"),
    };
    ensure!(
        !authority.as_str().contains('@'),
        "the URL must not contain credentials"
    );
    Ok(url)
}

/// Resolves a `Location` header (RFC 9110, section 10.2.2).
fn resolve_redirect(from: &Uri, location: &str) -> anyhow::Result<Uri> {
    let scheme = from.scheme_str().unwrap_or_default();
    let authority = from.authority().map_or("", |authority| authority.as_str());
    let first_segment = location.split(['/', '?']).next().unwrap_or_default();
    let absolute = if first_segment.contains(':') {
        location.to_string()
    } else if location.starts_with("//") {
        format!("{scheme}:{location}")
    } else if location.starts_with('/') {
        format!("{scheme}://{authority}{location}")
    } else {
        let (directory, _) = from.path().rsplit_once('/').unwrap_or_default();
        format!("{scheme}://{authority}{directory}/{location}")
    };

    let to = parse_url(&absolute).context("cannot follow a redirect")?;
    ensure!(
        is_https(&to) || !is_https(from),
        "{} redirects from https to http, which is not secure",
        host(from)
    );
    Ok(to)
}

async fn connect(url: &Uri) -> anyhow::Result<Box<dyn Stream>> {
    let host = host(url);
    match svcnet_http_client::connect(host, port(url)).await {
        Ok(stream) => Ok(Box::new(stream)),
        Err(ConnectError::Resolve(error)) => Err(error).context(format!("cannot resolve {host}")),
        Err(ConnectError::NoAddress(_)) => {
            Err(anyhow!("it has no address").context(format!("cannot connect to {host}")))
        }
        Err(error) => Err(error).context(format!("cannot connect to {host}")),
    }
}

/// Connects through a proxy (RFC 9110, section 9.3.6).
async fn tunnel(proxy: &Proxy, url: &Uri) -> anyhow::Result<Box<dyn Stream>> {
    let target = format!("{}:{}", url.host().unwrap_or_default(), port(url));
    let request = with_credentials(Request::connect(&target).header(HOST, &target), proxy);
    let stream = connect(&proxy.url).await?;
    let response = exchange(stream, request).await?;

    let status = response.status();
    ensure!(
        status.is_success(),
        "it answered {status} for {target}; check HTTPS_PROXY and NO_PROXY"
    );

    let upgraded = hyper::upgrade::on(response).await?;
    Ok(Box::new(TokioIo::new(upgraded)))
}

fn with_credentials(request: http::request::Builder, proxy: &Proxy) -> http::request::Builder {
    match &proxy.authorization {
        Some(credentials) => request.header(PROXY_AUTHORIZATION, credentials),
        None => request,
    }
}

async fn exchange(
    stream: Box<dyn Stream>,
    request: http::request::Builder,
) -> anyhow::Result<http::Response<Incoming>> {
    let request = request.body(Body::empty())?;
    Ok(http1::send(stream, request).await?)
}

fn tls_remedy(error: &std::io::Error) -> &'static str {
    let Some(rustls::Error::InvalidCertificate(problem)) = error.get_ref().and_then(|e| e.downcast_ref())
    else {
        return "";
    };
    match problem {
        CertificateError::UnknownIssuer => "; add its CA to this host's certificates, or set SSL_CERT_FILE",
        CertificateError::NotValidYetContext { .. } | CertificateError::ExpiredContext { .. } => {
            "; check this host's clock"
        }
        _ => "",
    }
}

pub(crate) fn is_https(url: &Uri) -> bool {
    url.scheme_str() == Some("https")
}

/// The host without the brackets of an IPv6 address.
fn host(url: &Uri) -> &str {
    url.host().unwrap_or_default().trim_matches(['[', ']'])
}

fn port(url: &Uri) -> u16 {
    url.port_u16().unwrap_or(if is_https(url) { 443 } else { 80 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirects_are_resolved_and_never_leave_https() {
        let from: Uri = "https://a.example/dir/file?x=1".parse().unwrap();
        for (location, expected) in [
            ("https://b.example/y?sig=a:b", "https://b.example/y?sig=a:b"),
            ("//b.example/y", "https://b.example/y"),
            ("/y?next=http://c", "https://a.example/y?next=http://c"),
            ("y", "https://a.example/dir/y"),
        ] {
            assert_eq!(resolve_redirect(&from, location).unwrap(), expected);
        }

        let error = resolve_redirect(&from, "http://a.example/y").unwrap_err();
        assert!(error.to_string().contains("from https to http"), "{error}");
        assert!(resolve_redirect(&from, "file:///y").is_err());
    }
}
