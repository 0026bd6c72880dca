//! An API client that sends bytes as they are, over a chosen version of HTTP, and can stall.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use axum::body::{Body, Bytes};
use http::{Method, Response};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use k8s_openapi::ByteString;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio_rustls::TlsConnector;

pub(crate) const JSON: &str = "application/json";
pub(crate) const MERGE_PATCH: &str = "application/merge-patch+json";
/// The window is so small that a reader which stalls leaves most of a large response with the server.
const WINDOW_BYTES: u32 = 256 << 10;
/// Each unknown field may cause a warning, which is a header.
const HEADERS_MAX: usize = 2000;
/// How often [`Api::call`] repeats a request that the server was too busy for.
const ATTEMPTS_MAX: usize = 120;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Http1,
    Http2,
}

/// A server's address, and the credentials of one user.
#[derive(Debug, Clone)]
pub(crate) struct Client {
    address: SocketAddr,
    roots: Arc<RootCertStore>,
    tls: Arc<ClientConfig>,
    token: Option<String>,
}

#[derive(Debug, Clone)]
pub(crate) struct Request {
    pub(crate) method: Method,
    pub(crate) path: String,
    pub(crate) headers: Vec<(&'static str, String)>,
    pub(crate) body: Bytes,
}

#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    /// The start of the body.
    pub(crate) body: Vec<u8>,
    /// The length of the whole body.
    pub(crate) length: usize,
}

pub(crate) struct Connection {
    client: Client,
    sender: Sender,
}

enum Sender {
    Http1(http1::SendRequest<Body>),
    Http2(http2::SendRequest<Body>),
}

/// Ordinary requests with JSON, which share one HTTP/2 connection.
pub(crate) struct Api {
    client: Client,
    connection: Mutex<Option<Connection>>,
}

/// The events of a watch.
pub(crate) struct Watch {
    body: Incoming,
    pending: Vec<u8>,
}

impl Client {
    /// The client of a kubeconfig with an embedded certificate.
    pub(crate) fn from_kubeconfig(path: &Path, address: SocketAddr) -> Result<Self> {
        let config: Value = serde_saphyr::from_str(&std::fs::read_to_string(path)?)?;
        let ca_certificate = decode_base64(&config["clusters"][0]["cluster"]["certificate-authority-data"])?;
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(&ca_certificate)?)?;

        let roots = Arc::new(roots);
        let anonymous = Self {
            address,
            tls: Arc::new(tls_builder(&roots).with_no_client_auth()),
            roots,
            token: None,
        };

        let user = &config["users"][0]["user"];
        let certificate = decode_base64(&user["client-certificate-data"])?;
        anonymous.with_certificate(&certificate, &decode_base64(&user["client-key-data"])?)
    }

    /// Another user of the same server. Both arguments are PEM.
    pub(crate) fn with_certificate(&self, certificate: &[u8], key: &[u8]) -> Result<Self> {
        let chain = vec![CertificateDer::from_pem_slice(certificate)?];
        let key = PrivateKeyDer::from_pem_slice(key)?;
        Ok(Self {
            tls: Arc::new(tls_builder(&self.roots).with_client_auth_cert(chain, key)?),
            token: None,
            ..self.clone()
        })
    }

    /// Another user of the same server.
    pub(crate) fn with_token(&self, token: &str) -> Self {
        Self {
            tls: Arc::new(tls_builder(&self.roots).with_no_client_auth()),
            token: Some(token.to_string()),
            ..self.clone()
        }
    }

    pub(crate) async fn connect(&self, protocol: Protocol) -> Result<Connection> {
        let mut tls = ClientConfig::clone(&self.tls);
        tls.alpn_protocols = match protocol {
            Protocol::Http1 => vec![b"http/1.1".to_vec()],
            Protocol::Http2 => vec![b"h2".to_vec()],
        };

        let stream = TcpStream::connect(self.address).await?;
        stream.set_nodelay(true)?;
        let name = ServerName::from(self.address.ip());
        let stream = TokioIo::new(TlsConnector::from(Arc::new(tls)).connect(name, stream).await?);

        let sender = match protocol {
            Protocol::Http1 => {
                let mut builder = http1::Builder::new();
                let (sender, driver) = builder.max_headers(HEADERS_MAX).handshake(stream).await?;
                tokio::spawn(driver);
                Sender::Http1(sender)
            }
            Protocol::Http2 => {
                let mut builder = http2::Builder::new(TokioExecutor::new());
                builder.initial_stream_window_size(WINDOW_BYTES);
                builder.max_header_list_size(1 << 20);
                let (sender, driver) = builder.handshake(stream).await?;
                tokio::spawn(driver);
                Sender::Http2(sender)
            }
        };

        Ok(Connection {
            client: self.clone(),
            sender,
        })
    }
}

fn tls_builder(
    roots: &Arc<RootCertStore>,
) -> rustls::ConfigBuilder<ClientConfig, rustls::client::WantsClientCert> {
    ClientConfig::builder_with_provider(Arc::new(svcnet_tls::ring_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots.clone())
}

fn decode_base64(text: &Value) -> Result<Vec<u8>> {
    Ok(serde_json::from_value::<ByteString>(text.clone())?.0)
}

/// Bytes as the API represents them in JSON.
pub(crate) fn encode_base64(bytes: impl Into<Vec<u8>>) -> Value {
    serde_json::to_value(ByteString(bytes.into())).unwrap()
}

impl Request {
    pub(crate) fn new(method: Method, path: impl Into<String>) -> Self {
        Self {
            method,
            path: path.into(),
            headers: Vec::new(),
            body: Bytes::new(),
        }
    }

    pub(crate) fn get(path: impl Into<String>) -> Self {
        Self::new(Method::GET, path)
    }

    /// A PATCH is a merge patch.
    pub(crate) fn json(method: Method, path: impl Into<String>, body: &Value) -> Self {
        let media_type = if method == Method::PATCH {
            MERGE_PATCH
        } else {
            JSON
        };
        Self::new(method, path).with_body(media_type, body.to_string())
    }

    pub(crate) fn with_header(mut self, name: &'static str, value: &str) -> Self {
        self.headers.push((name, value.to_string()));
        self
    }

    pub(crate) fn with_body(mut self, media_type: &str, body: impl Into<Bytes>) -> Self {
        self.body = body.into();
        self.with_header("content-type", media_type)
    }
}

impl Reply {
    /// Reads a whole response, and keeps about `body_bytes_max` bytes of its body.
    pub(crate) async fn read(mut response: Response<Incoming>, body_bytes_max: usize) -> Result<Self> {
        let mut reply = Self {
            status: response.status().as_u16(),
            body: Vec::new(),
            length: 0,
        };

        while let Some(frame) = response.body_mut().frame().await {
            let frame = frame.with_context(|| format!("reading a response with {}", reply.status))?;
            let data = frame.into_data().unwrap_or_default();
            reply.length += data.len();
            if reply.body.len() < body_bytes_max {
                reply.body.extend_from_slice(&data);
            }
        }

        Ok(reply)
    }

    pub(crate) fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    /// Whether the same request may succeed later.
    pub(crate) fn is_busy(&self) -> bool {
        matches!(self.status, 429 | 504)
    }

    pub(crate) fn summary(&self) -> String {
        format!("{} {:.400}", self.status, String::from_utf8_lossy(&self.body))
    }
}

impl Connection {
    /// Another stream of the same connection, if it is an open HTTP/2 connection.
    pub(crate) fn share(&self) -> Option<Self> {
        match &self.sender {
            Sender::Http2(sender) if !sender.is_closed() => Some(Self {
                client: self.client.clone(),
                sender: Sender::Http2(sender.clone()),
            }),
            _ => None,
        }
    }

    /// Sends a request with `body` in place of its own, and waits for the head of the response.
    pub(crate) async fn send_streaming_with(
        &mut self,
        request: &Request,
        body: Body,
    ) -> Result<Response<Incoming>> {
        let address = self.client.address;
        let mut head = http::Request::builder().method(&request.method);
        for (name, value) in &request.headers {
            head = head.header(*name, value);
        }
        if let Some(token) = &self.client.token {
            head = head.header("authorization", format!("Bearer {token}"));
        }

        let response = match &mut self.sender {
            Sender::Http1(sender) => {
                let head = head.uri(&request.path).header("host", address.to_string());
                sender.ready().await?;
                sender.send_request(head.body(body)?).await?
            }
            Sender::Http2(sender) => {
                let head = head.uri(format!("https://{address}{}", request.path));
                sender.ready().await?;
                sender.send_request(head.body(body)?).await?
            }
        };
        Ok(response)
    }

    pub(crate) async fn send_streaming(&mut self, request: &Request) -> Result<Response<Incoming>> {
        self.send_streaming_with(request, Body::from(request.body.clone()))
            .await
    }
}

impl Api {
    pub(crate) fn new(client: Client) -> Self {
        Self {
            client,
            connection: Mutex::default(),
        }
    }

    async fn send_streaming(&self, request: &Request) -> Result<Response<Incoming>> {
        let mut current = self.connection.lock().await;
        let mut stream = match current.as_ref().and_then(Connection::share) {
            Some(stream) => stream,
            None => {
                let connection = self.client.connect(Protocol::Http2).await?;
                *current = connection.share();
                connection
            }
        };
        drop(current);

        stream.send_streaming(request).await
    }

    /// Sends a request once.
    pub(crate) async fn send(&self, request: &Request) -> Result<Reply> {
        Reply::read(self.send_streaming(request).await?, usize::MAX).await
    }

    /// Repeats a request while the server is busy, as client-go does.
    pub(crate) async fn send_with_retries(&self, request: &Request) -> Result<Reply> {
        for _ in 0..ATTEMPTS_MAX {
            let reply = self.send(request).await;
            let reply = reply.with_context(|| format!("{} {}", request.method, request.path))?;
            if !reply.is_busy() {
                return Ok(reply);
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        bail!("{} {}: the server stays busy", request.method, request.path)
    }

    /// The response to a request that must succeed.
    pub(crate) async fn call(&self, request: &Request) -> Result<Value> {
        let reply = self.send_with_retries(request).await?;
        if !reply.is_success() {
            bail!("{} {}: {}", request.method, request.path, reply.summary());
        }
        Ok(serde_json::from_slice(&reply.body)?)
    }

    pub(crate) async fn get(&self, path: &str) -> Result<Value> {
        self.call(&Request::get(path)).await
    }

    pub(crate) async fn create(&self, collection: &str, object: &Value) -> Result<Value> {
        self.call(&Request::json(Method::POST, collection, object)).await
    }

    pub(crate) async fn patch(&self, path: &str, patch: &Value) -> Result<Value> {
        self.call(&Request::json(Method::PATCH, path, patch)).await
    }

    pub(crate) async fn watch(&self, path: &str) -> Result<Watch> {
        let response = self.send_streaming(&Request::get(path)).await?;
        if !response.status().is_success() {
            let reply = Reply::read(response, usize::MAX).await?;
            bail!("GET {path}: {}", reply.summary());
        }

        Ok(Watch {
            body: response.into_body(),
            pending: Vec::new(),
        })
    }
}

impl Watch {
    /// The next event, or `None` at the end of the watch.
    pub(crate) async fn next(&mut self) -> Result<Option<Value>> {
        loop {
            if let Some(end) = self.pending.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.pending.drain(..=end).collect();
                return Ok(Some(serde_json::from_slice(&line)?));
            }

            let Some(frame) = self.body.frame().await else {
                return Ok(None);
            };
            self.pending
                .extend_from_slice(&frame?.into_data().unwrap_or_default());
        }
    }
}
