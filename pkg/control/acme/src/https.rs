//! The HTTP client for the CA and for DNS providers. Requests are rare, so each has its own connection.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{bail, ensure};
use bytes::Bytes;
use futures::FutureExt as _;
use http::header::{RETRY_AFTER, USER_AGENT};
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::Full;
use instant_acme::{BodyWrapper, BytesResponse, HttpClient};
use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use rustls::RootCertStore;
use rustls_pki_types::CertificateDer;
use svcnet_http_client::internet::{self, Settings};
use svcnet_http_client::{Body, http1};
use svcnet_sync::Mutex;
use tokio::time::timeout;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const BODY_BYTES_MAX: usize = 1 << 20;

/// The parts of a response that the ACME library does not report.
#[derive(Clone, Copy)]
pub(crate) struct LastResponse {
    pub(crate) status: StatusCode,
    /// The `Retry-After` header, in seconds since the epoch.
    pub(crate) retry_at: Option<i64>,
}

#[derive(Clone)]
pub(crate) struct Https {
    roots: Arc<RootCertStore>,
    last: Arc<Mutex<Option<LastResponse>>>,
}

impl Https {
    /// Creates a client that trusts the host's CAs and the `additional` ones.
    pub(crate) fn new(additional: &[CertificateDer<'static>]) -> anyhow::Result<Self> {
        let mut roots = internet::trusted_roots();
        roots.add_parsable_certificates(additional.iter().cloned());
        ensure!(
            !roots.is_empty(),
            "this host has no CA certificates: install the package ca-certificates"
        );

        Ok(Self {
            roots: Arc::new(roots),
            last: Arc::default(),
        })
    }

    /// Returns `None` if the last request got no response.
    pub(crate) fn last_response(&self) -> Option<LastResponse> {
        *self.last.lock()
    }

    /// Sends a request, over TLS unless its URL has the scheme `http`. Errors omit the path, which may be a
    /// secret.
    pub(crate) async fn fetch(&self, request: Request<Body>) -> anyhow::Result<Response<Bytes>> {
        let authority = request
            .uri()
            .authority()
            .map(ToString::to_string)
            .unwrap_or_default();
        match timeout(REQUEST_TIMEOUT, self.send(request).boxed()).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => bail!("{authority}: {error:#}"),
            Err(_) => bail!("{authority}: no response within {REQUEST_TIMEOUT:?}"),
        }
    }

    /// Sends a request to the CA, whose URLs must use TLS (RFC 8555, section 6.1).
    pub(crate) async fn fetch_from_ca(&self, request: Request<Body>) -> anyhow::Result<Response<Bytes>> {
        let uri = request.uri();
        ensure!(uri.scheme_str() == Some("https"), "{uri}: not an https URL");
        self.fetch(request).await
    }

    async fn send(&self, mut request: Request<Body>) -> anyhow::Result<Response<Bytes>> {
        let stream = internet::open(&mut request, &Settings::current()?, &self.roots).await?;
        request
            .headers_mut()
            .entry(USER_AGENT)
            .or_insert(HeaderValue::from_static("svcnet"));
        http1::fetch(stream, request, BODY_BYTES_MAX).await
    }
}

impl HttpClient for Https {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, instant_acme::Error>> + Send>> {
        let this = self.clone();
        Box::pin(async move {
            let response = this.fetch_from_ca(request.map(Body::new)).await;

            let last = response.as_ref().ok().map(|response| LastResponse {
                status: response.status(),
                retry_at: retry_at(response),
            });
            *this.last.lock() = last;

            match response {
                Ok(response) => Ok(response.map(Full::new).into()),
                Err(error) => Err(instant_acme::Error::Other(error.to_string().into())),
            }
        })
    }
}

/// Parses `Retry-After`, which is either a number of seconds or a date (RFC 9110, section 10.2.3).
pub(crate) fn retry_at(response: &Response<Bytes>) -> Option<i64> {
    let text = response.headers().get(RETRY_AFTER)?.to_str().ok()?.trim();
    if let Ok(seconds) = text.parse::<i64>() {
        return Some(Timestamp::now().as_second().saturating_add(seconds));
    }

    let time = DateTimeParser::new().parse_timestamp(text).ok()?;
    Some(time.as_second())
}
