//! A small client of the API.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use http::{Method, StatusCode};
use http_body_util::BodyExt as _;
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use k8s_openapi::serde::de::DeserializeOwned;
use kube::api::{ObjectList, WatchEvent};
use kube::client::{Body, ConfigExt as _};
use kube::config::{KubeConfigOptions, Kubeconfig};
use serde_json::Value;
use tower::ServiceBuilder;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const POLL_TIMEOUT: Duration = Duration::from_secs(3600);
/// The delay after the server has refused a request with 429.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// One HTTP/2 connection for all requests, as a kubelet has. svcnet's own client would open a second one
/// after a minute.
#[derive(Clone)]
pub(super) struct Api {
    client: kube::Client,
    user_agent: &'static str,
}

/// The events of a watch.
pub(super) struct Events {
    body: Body,
    buffer: Vec<u8>,
}

impl Api {
    pub(super) async fn connect(kubeconfig: &Path, user_agent: &'static str) -> Result<Self> {
        let kubeconfig = Kubeconfig::read_from(kubeconfig)?;
        let config = kube::Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
        let mut tls = config.rustls_client_config()?;
        tls.alpn_protocols = vec![b"h2".to_vec()];

        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        let http = Client::builder(TokioExecutor::new())
            .http2_only(true)
            .build::<_, Body>(HttpsConnector::from((tcp, tls)));
        let service = ServiceBuilder::new()
            .layer(config.base_uri_layer())
            .option_layer(config.auth_layer()?)
            .map_err(tower::BoxError::from)
            .service(http);

        Ok(Self {
            client: kube::Client::new(service, config.default_namespace),
            user_agent,
        })
    }

    pub(super) async fn list<K: Clone + DeserializeOwned>(&self, path: &str) -> Result<Vec<K>> {
        let body = self.call(Method::GET, path, &Value::Null).await?;
        let list: ObjectList<K> = serde_json::from_slice(&body)?;
        Ok(list.items)
    }

    /// Returns the body of a successful response. `object` is the request's body unless it is null. The error
    /// for any other response can be downcast to its [`StatusCode`].
    pub(super) async fn call(&self, method: Method, path: &str, object: &Value) -> Result<Vec<u8>> {
        let body = self.open(method, path, object).await?;
        Ok(body.collect().await?.to_bytes().into())
    }

    /// Begins with the existing objects, from the server's cache. `path` has a query.
    pub(super) async fn watch(&self, path: &str) -> Result<Events> {
        let path = format!("{path}&resourceVersion=0&watch=true&allowWatchBookmarks=true");
        Ok(Events {
            body: self.open(Method::GET, &path, &Value::Null).await?,
            buffer: Vec::new(),
        })
    }

    async fn open(&self, method: Method, path: &str, object: &Value) -> Result<Body> {
        let content_type = match method {
            Method::PATCH => "application/strategic-merge-patch+json",
            _ => "application/json",
        };

        loop {
            let body = match object {
                Value::Null => Body::empty(),
                object => Body::from(serde_json::to_vec(object)?),
            };
            let request = http::Request::builder()
                .method(&method)
                .uri(path)
                .header("content-type", content_type)
                .header("user-agent", self.user_agent);

            let response = self.client.send(request.body(body)?).await;
            let (head, body) = response.with_context(|| format!("{method} {path}"))?.into_parts();
            if head.status.is_success() {
                return Ok(body);
            }

            let message = body.collect().await?.to_bytes();
            if head.status != StatusCode::TOO_MANY_REQUESTS {
                let message = String::from_utf8_lossy(&message);
                return Err(anyhow!("{method} {path}: {message}").context(head.status));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

impl Events {
    /// The next event, or `None` when the watch is closed or broken.
    pub(super) async fn next<K: DeserializeOwned>(&mut self) -> Result<Option<WatchEvent<K>>> {
        loop {
            let mut line = Vec::new();
            std::io::BufRead::read_until(&mut &self.buffer[..], b'\n', &mut line)?;
            if line.ends_with(b"\n") {
                self.buffer.drain(..line.len());
                return Ok(Some(serde_json::from_slice(&line)?));
            }

            let Some(Ok(frame)) = self.body.frame().await else {
                return Ok(None);
            };
            if let Some(data) = frame.data_ref() {
                self.buffer.extend_from_slice(data);
            }
        }
    }

    /// Reads until the watch is closed or broken, without decoding.
    pub(super) async fn discard(mut self) {
        while let Some(Ok(_)) = self.body.frame().await {}
    }
}

/// Polls until `is_done` returns true.
pub(super) async fn until(what: &str, mut is_done: impl AsyncFnMut() -> Result<bool>) -> Result<()> {
    let deadline = Instant::now() + POLL_TIMEOUT;
    while !is_done().await? {
        ensure!(Instant::now() < deadline, "timed out waiting until {what}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
