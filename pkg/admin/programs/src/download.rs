//! The HTTP client for upstream's servers and their mirrors. Requests are few, so each has its own
//! connection.

use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use http::header::{LOCATION, USER_AGENT};
use http::{HeaderMap, Request, StatusCode, Uri};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use rustls::RootCertStore;
use svcnet_http_client::internet::{self, OpenError, Settings};
use svcnet_http_client::{Body, http1};

use crate::transfer::{Contact, Interruption, Response, Source, with_stall_timeout};

const REDIRECTS_MAX: usize = 10;
const CLIENT_NAME: &str = concat!("svcnet/", env!("CARGO_PKG_VERSION"));

#[derive(Debug, Clone)]
pub(crate) struct Downloader {
    roots: Arc<RootCertStore>,
    settings: Settings,
    contact: Contact,
}

impl Downloader {
    /// Uses the host's proxy and CAs.
    pub(crate) fn of_host() -> anyhow::Result<Self> {
        let settings = Settings::current()?;
        Ok(Self::new(settings.roots(), settings))
    }

    pub(crate) fn new(roots: RootCertStore, settings: Settings) -> Self {
        Self {
            roots: Arc::new(roots),
            settings,
            contact: Contact::default(),
        }
    }

    async fn send(&self, url: &Uri, headers: &HeaderMap) -> anyhow::Result<http::Response<Incoming>> {
        let mut request = Request::get(url)
            .header(USER_AGENT, CLIENT_NAME)
            .body(Body::empty())?;
        request.headers_mut().extend(headers.clone());

        let stream = match internet::open(&mut request, &self.settings, &self.roots).await {
            Ok(stream) => stream,
            Err(OpenError::Unreachable(reason)) => bail!(self.contact.unreachable(reason)),
            Err(OpenError::Transient(reason)) => bail!(Interruption::new(reason)),
            Err(error) => bail!(error),
        };
        let response = http1::send(stream, request)
            .await
            .map_err(|error| Interruption::new(svcnet_runtime::reason(&error)))?;

        self.contact.record();
        Ok(response)
    }
}

impl Source for Downloader {
    /// Each attempt follows the redirects again, because they lead to signed URLs that expire.
    async fn request(&self, url: &str, headers: &HeaderMap) -> anyhow::Result<Response> {
        let mut url = parse_url(url)?;
        for _ in 0..=REDIRECTS_MAX {
            let response = with_stall_timeout(self.send(&url, headers)).await??;
            let status = response.status();
            let refuses_range = status == StatusCode::RANGE_NOT_SATISFIABLE && !headers.is_empty();
            if status.is_success() || refuses_range {
                return Ok(response.map(|body| body.map_err(Into::into).boxed_unsync()));
            }

            let failure = format!("{} answered {status}", host(&url));
            url = match response.headers().get(LOCATION) {
                Some(location) if status.is_redirection() => resolve_redirect(&url, location.to_str()?)?,
                _ if internet::is_transient(status) => {
                    bail!(Interruption::new(failure).with_delay_of(response.headers()))
                }
                _ if status == StatusCode::PROXY_AUTHENTICATION_REQUIRED => {
                    bail!("the proxy answered {status}; check the user and the password in HTTP_PROXY")
                }
                _ => bail!(failure),
            };
        }
        bail!("there are more than {REDIRECTS_MAX} redirects")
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

fn is_https(url: &Uri) -> bool {
    url.scheme_str() == Some("https")
}

/// The host without the brackets of an IPv6 address.
fn host(url: &Uri) -> &str {
    url.host().unwrap_or_default().trim_matches(['[', ']'])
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
