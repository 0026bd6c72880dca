//! An extension API server that stores widgets in one namespace. Like a real one, it turns deletion policies
//! into finalizers, and collects no garbage itself.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};

use axum::body::Body;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{Method, Request, Response};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use rustls::server::ServerConfig;
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject as _;
use serde_json::{Value, json};
use svcnet_poll::future::wait_until;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

use super::WIDGETS;
use crate::actor::create;
use crate::aggregation::API_SERVICES;
use crate::harness::{EventType, TestServer};

#[derive(Default)]
struct Storage {
    objects: BTreeMap<String, Value>,
    /// The lines of a watch. Their number is the revision.
    events: watch::Sender<Vec<String>>,
}

/// Starts the server, and registers it for `example.com/v1`.
pub(super) async fn start(server: &TestServer) {
    let certified = rcgen::generate_simple_self_signed(["backend.default.svc".to_string()]).unwrap();
    let key = PrivateKeyDer::from_pem_slice(certified.signing_key.serialize_pem().as_bytes()).unwrap();
    let tls = ServerConfig::builder_with_provider(Arc::new(svcnet_tls::ring_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certified.cert.der().clone()], key);
    let acceptor = TlsAcceptor::from(Arc::new(tls.unwrap()));

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        let storage: Arc<Mutex<Storage>> = Arc::default();
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(acceptor.clone(), stream, storage.clone()));
        }
    });

    let spec = json!({"type": "ExternalName", "externalName": "localhost"});
    let service = json!({"metadata": {"name": "backend"}, "spec": spec});
    create(server, "/api/v1/namespaces/default/services", service).await;

    let api_service = json!({
        "metadata": {"name": "v1.example.com"},
        "spec": {
            "group": "example.com",
            "version": "v1",
            "groupPriorityMinimum": 2000,
            "versionPriority": 10,
            "service": {"namespace": "default", "name": "backend", "port": port},
            "caBundle": STANDARD.encode(certified.cert.pem()),
        },
    });

    create(server, API_SERVICES, api_service).await;
    wait_until("widgets are served", async || {
        server.get(WIDGETS).await.code == 200
    })
    .await;
}

async fn serve(acceptor: TlsAcceptor, stream: TcpStream, storage: Arc<Mutex<Storage>>) {
    if let Ok(stream) = acceptor.accept(stream).await {
        let service = service_fn(|request| respond(request, storage.clone()));
        _ = http1::Builder::new()
            .serve_connection(TokioIo::new(stream), service)
            .await;
    }
}

async fn respond(
    request: Request<Incoming>,
    storage: Arc<Mutex<Storage>>,
) -> Result<Response<Body>, Infallible> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    let mut body: Value = serde_json::from_slice(&body).unwrap_or_default();
    let query = head.uri.query().unwrap_or_default().as_bytes();
    let query: BTreeMap<String, String> = form_urlencoded::parse(query).into_owned().collect();

    if let Some(policy) = query.get("propagationPolicy") {
        body["propagationPolicy"] = json!(policy);
    }

    let mut storage = storage.lock().unwrap();
    if query.contains_key("watch") {
        let revision = query["resourceVersion"].parse().unwrap();
        return Ok(Response::new(storage.watch(revision)));
    }

    Ok(storage.handle(head.method, head.uri.path(), body))
}

fn json_response(code: u16, document: Value) -> Response<Body> {
    Response::builder()
        .status(code)
        .body(document.to_string().into())
        .unwrap()
}

impl Storage {
    fn handle(&mut self, method: Method, path: &str, mut body: Value) -> Response<Body> {
        let revision = self.events.borrow().len();
        let name = path.rsplit('/').next().unwrap();

        match (method, name, self.objects.get(name).cloned()) {
            (Method::GET, "v1", _) => {
                let verbs = ["create", "delete", "get", "list", "patch", "watch"];
                let resource =
                    json!({"name": "widgets", "namespaced": true, "kind": "Widget", "verbs": verbs});
                json_response(200, json!({"resources": [resource]}))
            }
            (Method::GET, "widgets", _) => {
                let items: Vec<&Value> = self.objects.values().collect();
                json_response(
                    200,
                    json!({"metadata": {"resourceVersion": revision.to_string()}, "items": items}),
                )
            }
            (Method::POST, "widgets", _) => {
                body["metadata"]["namespace"] = json!("default");
                body["metadata"]["uid"] = json!(format!("uid-{revision}"));
                json_response(201, self.store(body, EventType::Added))
            }
            (Method::GET, "garbled", _) => json_response(200, json!({"kind": "Status", "metadata": {}})),
            (Method::GET, _, Some(object)) => json_response(200, object),
            (_, _, Some(object)) if is_outdated(&body, &object) => {
                json_response(409, json!({"kind": "Status", "reason": "Conflict"}))
            }
            (Method::PATCH, _, Some(mut object)) => {
                json_patch::merge(&mut object, &body);
                json_response(200, self.store(object, EventType::Modified))
            }
            (Method::DELETE, _, Some(mut object)) => {
                mark_for_deletion(&mut object, &body);
                json_response(200, self.store(object, EventType::Modified))
            }
            _ => json_response(404, json!({"kind": "Status", "reason": "NotFound"})),
        }
    }

    /// Stores an object, or removes it if it is deleted and has no finalizer.
    fn store(&mut self, mut object: Value, mut event: EventType) -> Value {
        let revision = self.events.borrow().len() + 1;
        object["metadata"]["resourceVersion"] = json!(revision.to_string());

        let metadata = &object["metadata"];
        let name = metadata["name"].as_str().unwrap().to_string();
        if metadata["deletionTimestamp"].is_string() && metadata["finalizers"][0].is_null() {
            self.objects.remove(&name);
            event = EventType::Deleted;
        } else {
            self.objects.insert(name, object.clone());
        }

        let line = format!("{}\n", json!({"type": event, "object": object}));
        self.events.send_modify(|events| events.push(line));
        object
    }

    fn watch(&self, revision: usize) -> Body {
        let start = (self.events.subscribe(), revision);
        Body::from_stream(futures::stream::unfold(start, |(mut events, next)| async move {
            let line = events.wait_for(|all| all.len() > next).await.ok()?[next].clone();
            Some((Ok::<_, Infallible>(line), (events, next + 1)))
        }))
    }
}

/// Sets the deletion timestamp, and adds the finalizer of the propagation policy.
fn mark_for_deletion(object: &mut Value, options: &Value) {
    let metadata = &mut object["metadata"];
    metadata["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");

    let mut finalizers = metadata["finalizers"].as_array().cloned().unwrap_or_default();
    match options["propagationPolicy"].as_str() {
        Some("Foreground") => finalizers.push(json!("foregroundDeletion")),
        Some("Orphan") => finalizers.push(json!("orphan")),
        _ => {}
    }
    metadata["finalizers"] = json!(finalizers);
}

/// Whether a patch or a deletion requires another revision of the object.
fn is_outdated(body: &Value, object: &Value) -> bool {
    let mut required = ["metadata", "preconditions"]
        .iter()
        .map(|field| &body[field]["resourceVersion"]);
    required.any(|revision| revision.is_string() && *revision != object["metadata"]["resourceVersion"])
}
