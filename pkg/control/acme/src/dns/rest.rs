//! What the providers with an HTTP API share.

use anyhow::ensure;
use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use serde_json::Value;
use svcnet_http_client::Body;

use crate::https::{Https, retry_at};
use crate::plan::{Cause, Error};
use crate::secret::Secret;

#[derive(PartialEq)]
pub(super) struct Api {
    /// The base URL, without a trailing slash.
    url: String,
    authorization: Option<HeaderValue>,
    /// CAs to trust, besides the host's.
    roots: Vec<CertificateDer<'static>>,
}

impl Api {
    /// `key` is the Secret's key for the URL.
    pub(super) fn new(
        secret: &Secret,
        key: &str,
        url: &str,
        authorization: Option<HeaderValue>,
    ) -> anyhow::Result<Self> {
        // The authority appears in error messages, and paths are appended to the URL.
        let uri: Uri = url.parse().unwrap_or_default();
        ensure!(
            matches!(uri.scheme_str(), Some("http" | "https")) && !url.contains(['@', '?', '#']),
            "{key} must be a URL without a user or a query, such as https://dns.example.com/api"
        );

        let pem = secret.text("ca.crt");
        let roots: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().collect();
        ensure!(
            pem.is_empty() || !roots.is_empty(),
            "ca.crt has no certificate in PEM format"
        );

        Ok(Self {
            url: url.trim_end_matches('/').to_string(),
            authorization,
            roots,
        })
    }

    /// Returns the response, whatever its status. Redirects are not followed.
    pub(super) async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> Result<Response<Bytes>, Error> {
        self.try_send(method, path, body).await.map_err(|error| {
            Error::new(
                Cause::DnsUnavailable,
                format!("cannot reach the DNS provider: {error:#}"),
            )
        })
    }

    async fn try_send(
        &self,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> anyhow::Result<Response<Bytes>> {
        let mut request = Request::builder()
            .method(method)
            .uri(format!("{}/{path}", self.url))
            .header(ACCEPT, "application/json");
        if let Some(authorization) = &self.authorization {
            request = request.header(AUTHORIZATION, authorization.clone());
        }

        let request = match body {
            Some(body) => request
                .header(CONTENT_TYPE, "application/json")
                .body(Body::from(body.to_string()))?,
            None => request.body(Body::empty())?,
        };
        let https = Https::new(&self.roots)?;
        https.fetch(request).await
    }
}

/// The error for an unsuccessful response. `detail` is the provider's reason, and may be empty.
pub(super) fn error(response: &Response<Bytes>, detail: &str) -> Error {
    let status = response.status();
    let (cause, summary) = if status == StatusCode::TOO_MANY_REQUESTS {
        (Cause::DnsRateLimited, "limits the rate")
    } else if status.is_server_error() || status == StatusCode::REQUEST_TIMEOUT {
        (Cause::DnsUnavailable, "is unavailable")
    } else {
        (Cause::DnsRefused, "refuses the request")
    };

    let mut reason = format!("the DNS provider {summary}: {status}");
    if !detail.is_empty() {
        reason += &format!(": {detail}");
    }
    Error::new(cause, reason).with_retry_at(retry_at(response))
}
