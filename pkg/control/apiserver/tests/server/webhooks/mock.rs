//! A webhook server on loopback. The first segment of a request's path selects its behavior.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::ServerConfig;
use rustls_pki_types::PrivateKeyDer;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::Barrier;
use tokio::task::{JoinHandle, JoinSet};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

pub struct Mock {
    pub port: u16,
    /// In Base64.
    pub ca_bundle: String,
    state: Arc<State>,
    task: JoinHandle<()>,
}

/// A request that the mock has received.
pub struct Call {
    /// The path and query.
    pub uri: String,
    pub review: Value,
}

struct State {
    calls: Mutex<Vec<Call>>,
    connections: AtomicUsize,
    /// The `response` of `/reply`, without its uid.
    reply: Mutex<Value>,
    pair: Barrier,
    released: CancellationToken,
}

fn certificate_params() -> CertificateParams {
    CertificateParams::new(["127.0.0.1", "hook.default.svc"].map(String::from)).unwrap()
}

/// The certificate that the mock presents.
pub enum ServingCertificate {
    /// Signed by the CA.
    Leaf,
    /// The CA's own certificate, as with one from `openssl req -x509`.
    Ca,
}

impl Mock {
    /// Has a certificate from a CA, for 127.0.0.1 and the Service `hook` in `default`.
    pub async fn start() -> Self {
        Self::start_with(ServingCertificate::Leaf).await
    }

    pub async fn start_with(certificate: ServingCertificate) -> Self {
        let mut ca = certificate_params();
        let key = KeyPair::generate().unwrap();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let root = ca.self_signed(&key).unwrap();

        let leaf = certificate_params()
            .signed_by(&key, &Issuer::from_params(&ca, &key))
            .unwrap();
        let chain = match certificate {
            ServingCertificate::Leaf => vec![leaf.der().clone()],
            ServingCertificate::Ca => vec![root.der().clone()],
        };

        let tls = ServerConfig::builder_with_provider(Arc::new(svcnet_tls::ring_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(chain, PrivateKeyDer::try_from(key.serialize_der()).unwrap())
            .unwrap();

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let state = Arc::new(State {
            calls: Mutex::default(),
            connections: AtomicUsize::new(0),
            reply: Mutex::default(),
            pair: Barrier::new(2),
            released: CancellationToken::new(),
        });
        Self {
            port: listener.local_addr().unwrap().port(),
            ca_bundle: STANDARD.encode(root.pem()),
            task: tokio::spawn(serve(listener, TlsAcceptor::from(Arc::new(tls)), state.clone())),
            state,
        }
    }

    /// A webhook for all writes of ConfigMaps, named `NAME.example.com`.
    pub fn webhook(&self, name: &str, path: &str) -> Value {
        json!({
            "name": format!("{name}.example.com"),
            "clientConfig": {
                "url": format!("https://127.0.0.1:{}{path}", self.port),
                "caBundle": self.ca_bundle,
            },
            "rules": [{
                "operations": ["*"],
                "apiGroups": [""],
                "apiVersions": ["v1"],
                "resources": ["configmaps"],
            }],
            "sideEffects": "None",
            "admissionReviewVersions": ["v1"],
            "timeoutSeconds": 30,
        })
    }

    pub fn reply(&self, response: Value) {
        *self.state.reply.lock().unwrap() = response;
    }

    /// Lets `/held` respond.
    pub fn release(&self) {
        self.state.released.cancel();
    }

    pub fn reply_with_patch(&self, operations: &Value) {
        self.reply(patched(operations));
    }

    /// The calls since the last use of this or [`Self::paths`].
    pub fn calls(&self) -> Vec<Call> {
        std::mem::take(&mut self.state.calls.lock().unwrap())
    }

    pub fn paths(&self) -> Vec<String> {
        self.calls()
            .into_iter()
            .map(|call| call.uri.split('?').next().unwrap().to_string())
            .collect()
    }

    pub fn connections(&self) -> usize {
        self.state.connections.load(Ordering::SeqCst)
    }
}

impl Drop for Mock {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn serve(listener: TcpListener, acceptor: TlsAcceptor, state: Arc<State>) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        state.connections.fetch_add(1, Ordering::SeqCst);
        let acceptor = acceptor.clone();
        let state = state.clone();
        connections.spawn(async move {
            let Ok(stream) = acceptor.accept(stream).await else {
                return;
            };
            let service = service_fn(|request| respond(request, state.clone()));
            _ = http1::Builder::new()
                .serve_connection(TokioIo::new(stream), service)
                .await;
        });
    }
}

fn raw_response(code: u16, body: String) -> io::Result<Response<Full<Bytes>>> {
    Ok(Response::builder().status(code).body(Full::from(body)).unwrap())
}

async fn respond(request: Request<Incoming>, state: Arc<State>) -> io::Result<Response<Full<Bytes>>> {
    let uri = request.uri().clone();
    let review: Value = serde_json::from_slice(&request.collect().await.unwrap().to_bytes()).unwrap();
    state.calls.lock().unwrap().push(Call {
        uri: uri.to_string(),
        review: review.clone(),
    });

    let path = &uri.path()[1..];
    let mut response = match path.split_once('/').unwrap_or((path, "")) {
        ("allow", _) => json!({"allowed": true}),
        ("reply", _) => state.reply.lock().unwrap().clone(),
        ("set", key) => patched(&json!([{"op": "add", "path": format!("/data/{key}"), "value": "set"}])),
        ("pair", _) => {
            state.pair.wait().await;
            json!({"allowed": true})
        }
        ("held", _) => {
            state.released.cancelled().await;
            json!({"allowed": true})
        }
        ("convert", _) => converted(&review["request"]),
        ("hang", _) => std::future::pending().await,
        ("close", _) => return Err(io::ErrorKind::ConnectionAborted.into()),
        ("huge", _) => return raw_response(200, " ".repeat(9 << 20)),
        ("garbage", _) => return raw_response(200, "<html>".to_string()),
        _ => return raw_response(500, "broken".to_string()),
    };
    if response.get("uid").is_none() {
        response["uid"] = review["request"]["uid"].clone();
    }

    let review = json!({"apiVersion": review["apiVersion"], "kind": review["kind"], "response": response});
    raw_response(200, review.to_string())
}

/// `spec.host` of v1 is `spec.hostname` in v2.
fn converted(request: &Value) -> Value {
    let desired = request["desiredAPIVersion"].as_str().unwrap();
    let (from, to) = if desired.ends_with("/v2") {
        ("host", "hostname")
    } else {
        ("hostname", "host")
    };

    let mut objects = request["objects"].clone();
    for object in objects.as_array_mut().unwrap() {
        object["apiVersion"] = desired.into();
        let host = object["spec"].as_object_mut().unwrap().remove(from).unwrap();
        object["spec"][to] = host;
    }

    json!({"convertedObjects": objects, "result": {"status": "Success"}})
}

fn patched(operations: &Value) -> Value {
    json!({"allowed": true, "patchType": "JSONPatch", "patch": STANDARD.encode(operations.to_string())})
}
