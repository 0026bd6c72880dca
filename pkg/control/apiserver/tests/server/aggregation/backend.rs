//! A mock of an extension API server.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use axum::body::Body;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::StreamExt as _;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use rustls::server::{ServerConfig, WebPkiClientVerifier};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use super::{API_SERVICES, AUTHENTICATION, EARLIER_REQUESTS, SERVICES, wait_for_reason};
use crate::actor::create;
use crate::harness::TestServer;

/// An extension API server behind the Service `default/backend`. It requires the front proxy's certificate.
pub struct Backend {
    port: u16,
    certificate: String,
    pub(super) hangs: Arc<AtomicBool>,
}

impl Backend {
    pub async fn start(server: &TestServer) -> Self {
        let provider = Arc::new(svcnet_tls::ring_provider());
        let published = server.get(AUTHENTICATION).await.body;
        let ca = published["data"]["requestheader-client-ca-file"]
            .as_str()
            .unwrap();

        let mut roots = rustls::RootCertStore::empty();
        roots
            .add(CertificateDer::from_pem_slice(ca.as_bytes()).unwrap())
            .unwrap();

        let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone()).build();

        let certified = rcgen::generate_simple_self_signed(["backend.default.svc".to_string()]).unwrap();
        let key = PrivateKeyDer::from_pem_slice(certified.signing_key.serialize_pem().as_bytes()).unwrap();
        let tls = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(clients.unwrap())
            .with_single_cert(vec![certified.cert.der().clone()], key);

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let backend = Self {
            port: listener.local_addr().unwrap().port(),
            certificate: certified.cert.pem(),
            hangs: Arc::default(),
        };

        let acceptor = TlsAcceptor::from(Arc::new(tls.unwrap()));
        let hangs = backend.hangs.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(acceptor.clone(), stream, hangs.clone()));
            }
        });

        // Endpoints cannot have a loopback address.
        let spec = json!({"type": "ExternalName", "externalName": "localhost"});
        create(
            server,
            SERVICES,
            json!({"metadata": {"name": "backend"}, "spec": spec}),
        )
        .await;
        backend
    }

    pub(super) fn api_service(&self, group: &str) -> Value {
        json!({
            "metadata": {"name": format!("v1beta1.{group}")},
            "spec": {
                "group": group,
                "version": "v1beta1",
                "groupPriorityMinimum": 2000,
                "versionPriority": 10,
                "service": {"namespace": "default", "name": "backend", "port": self.port},
                "caBundle": STANDARD.encode(&self.certificate),
            },
        })
    }

    pub async fn register(&self, server: &TestServer, group: &str) {
        create(server, API_SERVICES, self.api_service(group)).await;
        wait_for_reason(server, &format!("v1beta1.{group}"), "Passed").await;
    }
}

async fn serve(acceptor: TlsAcceptor, stream: TcpStream, hangs: Arc<AtomicBool>) {
    let Ok(stream) = acceptor.accept(stream).await else {
        return;
    };

    let requests = AtomicUsize::new(0);
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        let hangs = hangs.load(Ordering::Relaxed);
        let earlier = requests.fetch_add(1, Ordering::Relaxed);
        async move {
            if hangs {
                std::future::pending::<()>().await;
            }

            // The server closes an idle connection just as a request arrives.
            if earlier > 0 && request.uri().path().ends_with("/closing") {
                return Err(io::Error::other("closing"));
            }

            let mut response = respond(request);
            response.headers_mut().insert(EARLIER_REQUESTS, earlier.into());
            Ok(response)
        }
    });

    let http = hyper::server::conn::http1::Builder::new();
    _ = http
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades()
        .await;
}

fn respond(request: Request<Incoming>) -> Response<Body> {
    let uri = request.uri().to_string();
    let document = match uri.rsplit('/').next().unwrap() {
        "v3" => json!({"paths": {"apis/fish.example.com/v1beta1": {"serverRelativeURL": "/x?hash=AB12"}}}),
        "v1beta1" if uri.starts_with("/apis/nets.") => json!({
            "resources": [{
                "name": "nets",
                "namespaced": true,
                "kind": "Net",
                "verbs": ["get", "list", "watch", "delete"],
            }],
        }),
        "v1beta1" if uri.starts_with("/apis") => json!({
            "resources": [
                {"name": "fish", "namespaced": true, "kind": "Fish", "verbs": ["get", "list"]},
                {"name": "fish/status", "namespaced": true, "kind": "Fish", "verbs": null},
            ],
        }),
        "nets?limit=500" => json!({"metadata": {"resourceVersion": "1"}, "items": [net("listed")]}),
        "listed" => net("listed"),
        last if last.starts_with("nets?watch=true") => {
            let event = format!("{}\n", json!({"type": "DELETED", "object": net("watched")}));
            return Response::new(event.into());
        }
        "fish?watch=1" => return open_watch(),
        "moved" => {
            let response = Response::builder().status(302).header("location", "/api");
            return response.body(Body::empty()).unwrap();
        }
        "exec" => return upgrade_to_echo(request),
        _ => {
            let headers = request.headers().iter();
            let headers: Vec<String> = headers
                .map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()))
                .collect();
            json!({"method": request.method().as_str(), "uri": uri, "headers": headers})
        }
    };

    Response::new(document.to_string().into())
}

/// A watch that sends one event and stays open.
fn open_watch() -> Response<Body> {
    let event = format!(
        "{}\n",
        json!({"type": "ADDED", "object": {"metadata": {"name": "cod"}}})
    );
    let events = futures::stream::iter([Ok::<_, Infallible>(event)]);
    Response::new(Body::from_stream(events.chain(futures::stream::pending())))
}

fn upgrade_to_echo(mut request: Request<Incoming>) -> Response<Body> {
    let upgrade = hyper::upgrade::on(&mut request);
    tokio::spawn(async move {
        let (mut reader, mut writer) = tokio::io::split(TokioIo::new(upgrade.await.unwrap()));
        _ = tokio::io::copy(&mut reader, &mut writer).await;
    });

    let response = Response::builder().status(101).header("connection", "Upgrade");
    response.header("upgrade", "echo").body(Body::empty()).unwrap()
}

/// An object that is larger than the limit on its metadata.
fn net(name: &str) -> Value {
    let metadata = json!({"namespace": "default", "name": name, "uid": name, "resourceVersion": "1"});
    json!({"metadata": metadata, "spec": "x".repeat(300 << 10)})
}
