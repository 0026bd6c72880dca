//! A TLS client with a certificate, a token, or nothing.

use std::sync::Arc;

use base64::Engine as _;
use http::{Method, Request};
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper_util::rt::TokioIo;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::net::TcpStream;

use crate::harness::{RawReply, Reply, TestServer, Watch};

/// An HTTPS client, anonymous or with a client certificate.
pub struct Client {
    address: String,
    tls: tokio_rustls::TlsConnector,
}

/// A client certificate and its key, in PEM.
pub struct Identity {
    pub certificate: Vec<u8>,
    pub key: Vec<u8>,
}

impl Identity {
    pub fn new(certificate: &str, key: &rcgen::KeyPair) -> Self {
        Self {
            certificate: certificate.into(),
            key: key.serialize_pem().into(),
        }
    }

    pub fn from_kubeconfig(server: &TestServer, kubeconfig: &str) -> Self {
        let text = server.read(kubeconfig);
        Self {
            certificate: kubeconfig_field(&text, "client-certificate-data"),
            key: kubeconfig_field(&text, "client-key-data"),
        }
    }
}

#[derive(Deserialize)]
pub struct CreatedToken {
    pub id: String,
    pub token: String,
}

pub fn kubeconfig_field(kubeconfig: &str, name: &str) -> Vec<u8> {
    let line = kubeconfig.lines().find(|l| l.trim().starts_with(name)).unwrap();
    let data = line.split(": ").nth(1).unwrap();
    base64::engine::general_purpose::STANDARD.decode(data).unwrap()
}

impl Client {
    pub fn new(server: &TestServer, identity: Option<Identity>, alpn: &[u8]) -> Self {
        let admin = std::fs::read_to_string(&server.kubeconfig).unwrap();
        let ca =
            CertificateDer::from_pem_slice(&kubeconfig_field(&admin, "certificate-authority-data")).unwrap();
        let mut roots = rustls::RootCertStore::empty();
        roots.add(ca).unwrap();

        let provider = Arc::new(svcnet_tls::ring_provider());
        let builder = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
        let mut tls = match identity {
            None => builder.with_no_client_auth(),
            Some(Identity { certificate, key }) => builder
                .with_client_auth_cert(
                    vec![CertificateDer::from_pem_slice(&certificate).unwrap()],
                    PrivateKeyDer::from_pem_slice(&key).unwrap(),
                )
                .unwrap(),
        };
        tls.alpn_protocols = vec![alpn.to_vec()];
        Self {
            address: server.url.trim_start_matches("https://").to_string(),
            tls: Arc::new(tls).into(),
        }
    }

    pub fn anonymous(server: &TestServer) -> Self {
        Self::new(server, None, b"http/1.1")
    }

    pub fn from_kubeconfig(server: &TestServer, kubeconfig: &str) -> Self {
        let identity = Identity::from_kubeconfig(server, kubeconfig);
        Self::new(server, Some(identity), b"http/1.1")
    }

    pub async fn stream(&self, name: &str) -> std::io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
        let stream = TcpStream::connect(&self.address).await?;
        self.tls
            .connect(ServerName::try_from(name.to_string()).unwrap(), stream)
            .await
    }

    pub async fn send(&self, method: Method, path: &str, token: &str, body: &Value) -> Reply {
        let stream = self.stream("127.0.0.1").await.unwrap();
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .unwrap();
        tokio::spawn(connection);

        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", &self.address);
        if !token.is_empty() {
            request = request.header("authorization", format!("Bearer {token}"));
        }

        let request = request.body(Full::new(Bytes::from(body.to_string()))).unwrap();
        let response = sender.send_request(request).await.unwrap();
        let code = response.status().as_u16();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        Reply {
            code,
            body: serde_json::from_slice(&body).unwrap_or_default(),
        }
    }

    pub async fn get(&self, path: &str) -> u16 {
        self.get_with_token(path, "").await
    }

    pub async fn get_with_token(&self, path: &str, token: &str) -> u16 {
        let reply = self.send(Method::GET, path, token, &Value::Null).await;
        reply.code
    }

    /// Creates a token as the administrator.
    pub async fn create_token(&self, spec: Value) -> String {
        self.create_token_with_id(spec).await.token
    }

    pub async fn create_token_with_id(&self, spec: Value) -> CreatedToken {
        let reply = self.send(Method::POST, "/svcnet/v1/tokens", "", &spec).await;
        serde_json::from_value(reply.assert_code(201)).unwrap()
    }

    pub async fn revoke(&self, id: &str) {
        let path = format!("/svcnet/v1/tokens/{id}");
        self.send(Method::DELETE, &path, "", &json!({}))
            .await
            .assert_code(200);
    }

    /// Sends a request with headers. The body of the response is not read.
    pub async fn request(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> RawReply<Incoming> {
        let stream = self.stream("127.0.0.1").await.unwrap();
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .unwrap();
        tokio::spawn(connection);

        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", &self.address);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }

        let response = sender
            .send_request(request.body(Full::new(body.into())).unwrap())
            .await
            .unwrap();
        let (head, body) = response.into_parts();
        RawReply {
            code: head.status.as_u16(),
            headers: head.headers,
            body,
        }
    }

    /// Starts a watch with a token.
    pub async fn watch(&self, path: &str, token: &str) -> Watch {
        let bearer = format!("Bearer {token}");
        let reply = self
            .request(Method::GET, path, &[("authorization", &bearer)], "")
            .await;
        assert_eq!(reply.code, 200, "{path}");
        Watch::new(reply.body)
    }
}
