//! A mutating webhook and an extension API server on loopback, whose responses have any shape and size.

use std::collections::{BTreeSet, HashMap};
use std::convert::Infallible;
use std::sync::{Arc, Mutex};

use anyhow::Result;
use axum::body::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use serde_json::{Value, json};
use svcnet_api::Fields as _;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use super::shapes::{self, Shape, Target};
use crate::bounds::client::{Api, JSON, encode_base64};

const GROUP_PATH: &str = "/apis/remote.test/v1";

pub(super) struct Extensions {
    shapes: Vec<Shape>,
    /// The size of the list that the server gets when it deletes a namespace.
    list_bytes: usize,
    /// Patches in Base64, by the name that requests them. Encoding is too slow to repeat.
    patches: Mutex<HashMap<String, Bytes>>,
    /// The collections that the server has listed.
    listed: Mutex<BTreeSet<String>>,
}

impl Extensions {
    /// Serves both on the current runtime, and registers them.
    pub(super) async fn start(admin: &Api, list_bytes: usize) -> Result<Arc<Self>> {
        let names = ["127.0.0.1", "remote.default.svc"].map(String::from);
        let certified = rcgen::generate_simple_self_signed(names)?;
        let key = PrivateKeyDer::Pkcs8(certified.signing_key.serialize_der().into());
        let tls = ServerConfig::builder_with_provider(Arc::new(svcnet_tls::ring_provider()))
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(vec![certified.cert.der().clone()], key)?;
        let acceptor = TlsAcceptor::from(Arc::new(tls));

        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let port = listener.local_addr()?.port();
        let extensions = Arc::new(Self {
            shapes: shapes::all(),
            list_bytes,
            patches: Mutex::default(),
            listed: Mutex::default(),
        });

        let handler = extensions.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(handler.clone().serve(acceptor.clone(), stream));
            }
        });

        register(admin, port, &encode_base64(certified.cert.pem())).await?;
        Ok(extensions)
    }

    pub(super) fn has_listed(&self, namespace: &str) -> bool {
        let collection = format!("/namespaces/{namespace}/reports");
        self.listed.lock().unwrap().contains(&collection)
    }

    async fn serve(self: Arc<Self>, acceptor: TlsAcceptor, stream: TcpStream) {
        let Ok(stream) = acceptor.accept(stream).await else {
            return;
        };
        let service = hyper::service::service_fn(async |request| {
            let body = Full::new(Bytes::from(self.respond(request).await));
            let response = Response::builder().header("content-type", JSON).body(body);
            Ok::<_, Infallible>(response.unwrap())
        });
        // The server closes the connection if a response is too large.
        _ = hyper::server::conn::http1::Builder::new()
            .serve_connection(TokioIo::new(stream), service)
            .await;
    }

    async fn respond(&self, request: Request<Incoming>) -> Vec<u8> {
        let path = request.uri().path().to_string();
        if path == "/mutate" {
            let body = request.into_body().collect().await.unwrap_or_default().to_bytes();
            return self.review(&serde_json::from_slice(&body).unwrap_or_default());
        }

        match path.strip_prefix(GROUP_PATH) {
            Some("") => {
                let verbs = ["get", "list", "delete"];
                let reports =
                    json!({"name": "reports", "namespaced": true, "kind": "Report", "verbs": verbs});
                let list = json!({
                    "kind": "APIResourceList",
                    "groupVersion": "remote.test/v1",
                    "resources": [reports],
                });
                list.to_string().into_bytes()
            }
            Some(collection) if collection.ends_with("/reports") => self.list(collection),
            Some(object) => match self.parse_name(object.rsplit('/').next().unwrap()) {
                Some((shape, bytes)) => shape.fill(r#"{"kind":"Report","x":"@"}"#, bytes),
                None => b"{}".to_vec(),
            },
            None => b"{}".to_vec(),
        }
    }

    /// Parses a name of the form `SHAPE-BYTES`.
    fn parse_name(&self, name: &str) -> Option<(&Shape, usize)> {
        let (index, bytes) = name.split_once('-')?;
        let index: usize = index.parse().ok()?;
        let bytes = bytes.parse().ok()?;
        let shape = self.shapes.get(index)?;
        Some((shape, bytes))
    }

    /// An empty list. Only the first response for a namespace is large, so that its deletion completes even
    /// if the server refuses that one.
    fn list(&self, collection: &str) -> Vec<u8> {
        let is_first = self.listed.lock().unwrap().insert(collection.to_string());
        let bytes = if is_first { self.list_bytes } else { 0 };
        let padding = shapes::repeat(br#"{"a":0},"#, bytes);
        [br#"{"metadata":{},"items":[],"x":["#, &padding[..], b"0]}"].concat()
    }

    fn review(&self, review: &Value) -> Vec<u8> {
        let request = &review["request"];
        let name = request["object"]["metadata"].text("name");
        let Some((shape, bytes)) = self.parse_name(name) else {
            return b"{}".to_vec();
        };

        let mut response = json!({
            "apiVersion": "admission.k8s.io/v1",
            "kind": "AdmissionReview",
            "response": {"uid": request["uid"], "allowed": true},
        });
        if shape.target == Target::WebhookResponse {
            response["response"]["x"] = json!("@");
            return shape.fill(&response.to_string(), bytes);
        }

        let mut patches = self.patches.lock().unwrap();
        let patch = patches.entry(name.to_string()).or_insert_with(|| {
            let patch = shape.fill(r#"[{"op":"add","path":"/x","value":"@"}]"#, bytes / 4 * 3);
            encode_base64(patch).as_str().unwrap().to_string().into()
        });

        response["response"]["patchType"] = json!("JSONPatch");
        response["response"]["patch"] = json!("@");
        let text = response.to_string();
        let (before, after) = text.split_once('@').unwrap();
        [before.as_bytes(), patch, after.as_bytes()].concat()
    }
}

async fn register(admin: &Api, port: u16, ca_bundle: &Value) -> Result<()> {
    let webhooks = json!({
        "metadata": {"name": "load"},
        "webhooks": [{
            "name": "mutate.load.test",
            "clientConfig": {"url": format!("https://127.0.0.1:{port}/mutate"), "caBundle": ca_bundle},
            "rules": [{
                "operations": ["CREATE"],
                "apiGroups": ["load.test"],
                "apiVersions": ["v1"],
                "resources": ["blobs"],
            }],
            "objectSelector": {"matchLabels": {"webhook": "yes"}},
            "sideEffects": "None",
            "admissionReviewVersions": ["v1"],
            "timeoutSeconds": 30,
        }],
    });
    let collection = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations";
    admin.create(collection, &webhooks).await?;

    // Endpoints cannot have a loopback address.
    let service = json!({
        "metadata": {"name": "remote"},
        "spec": {"type": "ExternalName", "externalName": "localhost"},
    });
    admin
        .create("/api/v1/namespaces/default/services", &service)
        .await?;

    let api_service = json!({
        "metadata": {"name": "v1.remote.test"},
        "spec": {
            "group": "remote.test",
            "version": "v1",
            "groupPriorityMinimum": 100,
            "versionPriority": 10,
            "service": {"namespace": "default", "name": "remote", "port": port},
            "caBundle": ca_bundle,
        },
    });
    let collection = "/apis/apiregistration.k8s.io/v1/apiservices";
    admin.create(collection, &api_service).await?;

    crate::bounds::until("the APIService is available", async || {
        let api_service = admin.get(&format!("{collection}/v1.remote.test")).await?;
        anyhow::ensure!(
            api_service["status"]["conditions"][0]["status"] == "True",
            "{api_service}"
        );
        Ok(())
    })
    .await
}
