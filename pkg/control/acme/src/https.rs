//! The HTTPS client for the CA. Requests are rare, so each has its own connection.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use bytes::Bytes;
use http::header::{HOST, RETRY_AFTER};
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_util::rt::TokioIo;
use instant_acme::{BodyWrapper, BytesResponse, HttpClient};
use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const BODY_BYTES_MAX: usize = 1 << 20;

type LastResponse = (StatusCode, Option<i64>);

#[derive(Clone)]
pub(crate) struct Https {
    tls: TlsConnector,
    /// The status and the `Retry-After` of the last response, which the ACME library does not report.
    last: Arc<Mutex<Option<LastResponse>>>,
}

impl Https {
    /// Trusts the host's CAs and these.
    pub(crate) fn new(additional: &[CertificateDer<'static>]) -> anyhow::Result<Self> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        roots.add_parsable_certificates(additional.iter().cloned());
        ensure!(
            !roots.is_empty(),
            "this host has no CA certificates: install the package ca-certificates"
        );

        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Self {
            tls: Arc::new(config).into(),
            last: Arc::default(),
        })
    }

    /// The status of the last response, and when it asks to retry, in seconds since the epoch. `None` if the
    /// last request got no response.
    pub(crate) fn last_response(&self) -> Option<LastResponse> {
        *self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn send(&self, mut request: Request<BodyWrapper<Bytes>>) -> anyhow::Result<Response<Full<Bytes>>> {
        let uri = request.uri().clone();
        let authority = match uri.authority() {
            Some(authority) if uri.scheme_str() == Some("https") => authority,
            _ => bail!("not an https URL"),
        };

        let host = authority.host().trim_matches(['[', ']']);
        let stream = connect(host, authority.port_u16().unwrap_or(443)).await?;
        let stream = self
            .tls
            .connect(ServerName::try_from(host.to_string())?, stream)
            .await?;

        request.headers_mut().insert(HOST, authority.as_str().parse()?);
        *request.uri_mut() = uri.path_and_query().map_or("/", |path| path.as_str()).parse()?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        // The connection closes when the sender is dropped.
        let exchange = async move {
            let (parts, body) = sender.send_request(request).await?.into_parts();
            let body = Limited::new(body, BODY_BYTES_MAX)
                .collect()
                .await
                .map_err(|error| anyhow!(error))?;
            Ok(Response::from_parts(parts, Full::new(body.to_bytes())))
        };
        tokio::join!(exchange, connection).0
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

            let last = response
                .as_ref()
                .ok()
                .map(|response| (response.status(), retry_at(response)));
            *this.last.lock().unwrap_or_else(PoisonError::into_inner) = last;

            response
                .map(Into::into)
                .map_err(|error| instant_acme::Error::Other(format!("{uri}: {error:#}").into()))
        })
    }
}

async fn connect(host: &str, port: u16) -> anyhow::Result<TcpStream> {
    let addresses = match host.parse() {
        Ok(address) => vec![SocketAddr::new(address, port)],
        Err(_) => svcnet_runtime::resolve::lookup(host).await?.collect(),
    };

    let mut last = anyhow!("{host} has no address");
    for mut address in addresses {
        address.set_port(port);
        last = match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => error.into(),
            Err(_) => anyhow!("the connection timed out"),
        };
    }

    Err(last)
}

/// The header has seconds or a date (RFC 9110, section 10.2.3).
fn retry_at<B>(response: &Response<B>) -> Option<i64> {
    let text = response.headers().get(RETRY_AFTER)?.to_str().ok()?.trim();
    if let Ok(seconds) = text.parse::<i64>() {
        return Some(Timestamp::now().as_second().saturating_add(seconds));
    }

    let time = DateTimeParser::new().parse_timestamp(text).ok()?;
    Some(time.as_second())
}
