//! A small kubelet: it requires a client certificate from the cluster's CA, echoes upgraded connections, and
//! has logs.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use http::{Request, Response, StatusCode, header};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use rustls::server::{ServerConfig, WebPkiClientVerifier};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

use crate::harness::{TIMEOUT, TestServer};

const PROTOCOL_VERSION: &str = "x-stream-protocol-version";

pub struct FakeKubelet {
    pub address: SocketAddr,
    /// SHA-256 of its certificate.
    pub hash: String,
    /// Method and URL of each request, in order.
    pub requests: Arc<Mutex<Vec<String>>>,
    /// Upgraded connections that are open.
    tunnels: watch::Receiver<usize>,
}

impl FakeKubelet {
    /// Starts a kubelet with a self-signed certificate, which is the default of a real one.
    pub async fn start(server: &TestServer) -> Self {
        let certified = rcgen::generate_simple_self_signed(["n1".to_string()]).unwrap();
        Self::start_with(server, &certified.cert.pem(), &certified.signing_key).await
    }

    pub async fn start_with(server: &TestServer, pem: &str, key: &rcgen::KeyPair) -> Self {
        let provider = Arc::new(svcnet_tls::ring_provider());

        let authority = std::fs::read(server.path("data/pki/ca.crt")).unwrap();
        let mut roots = rustls::RootCertStore::empty();
        roots
            .add(CertificateDer::from_pem_slice(&authority).unwrap())
            .unwrap();

        let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone()).build();

        let certificate = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let key = PrivateKeyDer::from_pem_slice(key.serialize_pem().as_bytes()).unwrap();
        let tls = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(clients.unwrap())
            .with_single_cert(vec![certificate.clone()], key)
            .unwrap();

        let hash = Sha256::digest(&certificate)
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (open, tunnels) = watch::channel(0);
        let kubelet = Self {
            address: listener.local_addr().unwrap(),
            hash,
            requests: Arc::default(),
            tunnels,
        };

        let acceptor = TlsAcceptor::from(Arc::new(tls));
        let requests = kubelet.requests.clone();
        let open = Arc::new(open);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let acceptor = acceptor.clone();
                let requests = requests.clone();
                let open = open.clone();
                tokio::spawn(async move {
                    let Ok(stream) = acceptor.accept(stream).await else {
                        return;
                    };

                    let service = service_fn(move |request: Request<Incoming>| {
                        let request_line = format!("{} {}", request.method(), request.uri());
                        requests.lock().unwrap().push(request_line);
                        let response = respond(request, open.clone());
                        async move { Ok::<_, Infallible>(response) }
                    });

                    let http = hyper::server::conn::http1::Builder::new();
                    _ = http
                        .serve_connection(TokioIo::new(stream), service)
                        .with_upgrades()
                        .await;
                });
            }
        });

        kubelet
    }

    /// The Node of this kubelet, whose agent has reported the certificate.
    pub fn node(&self, name: &str) -> Value {
        json!({
            "metadata": {"name": name, "annotations": {"svcnet.io/kubelet-certificate": self.hash}},
            "status": {
                "addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
                "nodeInfo": {"kubeletVersion": "v1.34.0"},
                "daemonEndpoints": {"kubeletEndpoint": {"Port": self.address.port()}},
            },
        })
    }

    pub fn last_request(&self) -> String {
        self.requests.lock().unwrap().last().cloned().unwrap_or_default()
    }

    pub async fn wait_for_tunnels(&mut self, count: usize) {
        let reached = self.tunnels.wait_for(|open| *open == count);
        tokio::time::timeout(TIMEOUT, reached)
            .await
            .expect("the tunnels end in time")
            .unwrap();
    }
}

fn text_response(code: u16, text: &str) -> Response<BoxBody<Bytes, Infallible>> {
    let mut response = Response::new(Full::new(Bytes::copy_from_slice(text.as_bytes())).boxed());
    *response.status_mut() = StatusCode::from_u16(code).unwrap();
    response
}

fn respond(
    mut request: Request<Incoming>,
    open: Arc<watch::Sender<usize>>,
) -> Response<BoxBody<Bytes, Infallible>> {
    let path = request.uri().path().to_string();
    let protocol = request.headers().get(header::UPGRADE).cloned();

    match (path.split('/').nth(1).unwrap_or_default(), protocol) {
        ("exec" | "attach" | "portForward", Some(protocol)) if protocol == "websocket" => {
            text_response(403, "")
        }
        ("exec", _) if path.ends_with("/waiting") => text_response(500, "container not found (waiting)"),
        ("exec" | "attach" | "portForward", Some(protocol)) => {
            let upgrade = hyper::upgrade::on(&mut request);
            tokio::spawn(async move {
                let mut stream = TokioIo::new(upgrade.await.unwrap());
                open.send_modify(|open| *open += 1);

                let mut buffer = [0; 1024];
                while let Ok(read @ 1..) = stream.read(&mut buffer).await {
                    if stream.write_all(&buffer[..read]).await.is_err() || stream.flush().await.is_err() {
                        break;
                    }
                }

                open.send_modify(|open| *open -= 1);
            });

            let mut response = text_response(101, "");
            response
                .headers_mut()
                .insert(header::CONNECTION, "Upgrade".parse().unwrap());
            response.headers_mut().insert(header::UPGRADE, protocol);

            let version = request.headers()[PROTOCOL_VERSION].clone();
            response.headers_mut().insert(PROTOCOL_VERSION, version);
            response
        }
        ("containerLogs", _) if path.ends_with("/waiting") => {
            text_response(400, "container \"waiting\" is waiting to start")
        }
        ("containerLogs", _) => text_response(200, "first\nsecond\n"),
        ("stats", _) if request.uri().query() == Some("only_cpu_and_memory=true") => {
            text_response(200, &crate::resource_metrics::summary().to_string())
        }
        ("stats", _) => text_response(200, "{}"),
        _ => text_response(404, "404 page not found\n"),
    }
}
