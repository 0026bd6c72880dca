//! The HTTPS client for the CA. Requests are rare, so each has its own connection.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use bytes::Bytes;
use http::header::{HOST, RETRY_AFTER};
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use instant_acme::{BodyWrapper, BytesResponse, HttpClient};
use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use rustls::ClientConfig;
use rustls_pki_types::{CertificateDer, ServerName};
use svcnet_http_client::{Body, connect, http1, start_tls};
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
    tls: Arc<ClientConfig>,
    last: Arc<Mutex<Option<LastResponse>>>,
}

impl Https {
    /// Creates a client that trusts the host's CAs and the `additional` ones.
    pub(crate) fn new(additional: &[CertificateDer<'static>]) -> anyhow::Result<Self> {
        let mut roots = svcnet_tls::system_roots();
        roots.add_parsable_certificates(additional.iter().cloned());
        ensure!(
            !roots.is_empty(),
            "this host has no CA certificates: install the package ca-certificates"
        );

        Ok(Self {
            tls: Arc::new(svcnet_tls::client_config(roots, None)),
            last: Arc::default(),
        })
    }

    /// Returns `None` if the last request got no response.
    pub(crate) fn last_response(&self) -> Option<LastResponse> {
        *self.last.lock()
    }

    async fn send(&self, mut request: Request<BodyWrapper<Bytes>>) -> anyhow::Result<Response<Full<Bytes>>> {
        let uri = request.uri().clone();
        let authority = match uri.authority() {
            Some(authority) if uri.scheme_str() == Some("https") => authority,
            _ => bail!("not an https URL"),
        };

        let host = authority.host().trim_matches(['[', ']']);
        let stream = connect(host, authority.port_u16().unwrap_or(443)).await?;
        let name = ServerName::try_from(host.to_string())?;
        let stream = start_tls(Box::new(stream), self.tls.clone(), name).await?;

        request.headers_mut().insert(HOST, authority.as_str().parse()?);
        *request.uri_mut() = uri.path_and_query().map_or("/", |path| path.as_str()).parse()?;
        let response = http1::fetch(stream, request.map(Body::new), BODY_BYTES_MAX).await?;
        Ok(response.map(Full::new))
    }
}

impl HttpClient for Https {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, instant_acme::Error>> + Send>> {
        let this = self.clone();
        Box::pin(async move {
            let uri = request.uri().clone();
            let response = timeout(REQUEST_TIMEOUT, this.send(request))
                .await
                .unwrap_or_else(|_| Err(anyhow!("no response within {REQUEST_TIMEOUT:?}")));

            let last = response.as_ref().ok().map(|response| LastResponse {
                status: response.status(),
                retry_at: retry_at(response),
            });
            *this.last.lock() = last;

            response
                .map(Into::into)
                .map_err(|error| instant_acme::Error::Other(format!("{uri}: {error:#}").into()))
        })
    }
}

/// Parses `Retry-After`, which is either a number of seconds or a date (RFC 9110, section 10.2.3).
fn retry_at<B>(response: &Response<B>) -> Option<i64> {
    let text = response.headers().get(RETRY_AFTER)?.to_str().ok()?.trim();
    if let Ok(seconds) = text.parse::<i64>() {
        return Some(Timestamp::now().as_second().saturating_add(seconds));
    }

    let time = DateTimeParser::new().parse_timestamp(text).ok()?;
    Some(time.as_second())
}
